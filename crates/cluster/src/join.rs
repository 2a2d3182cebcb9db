//! How a starting server or agent finds its cluster: from its data directory, by joining with a token, or by creating a new one.

mod agent;
mod client;
mod server;
mod server_worker;
mod token_source;

pub use agent::{AgentJoinConfig, AgentMembership, join_agent, maintain_membership};
pub use client::server_uri;
pub use server::{FirstStart, ServerJoinConfig, ServerMembership, join_server};
pub use server_worker::{OwnServer, agent_dir, join_own_server, keep_role_labels, server_worker_dir, share_data_dir};
pub use token_source::TokenSource;
