//! How a starting server or agent finds its cluster: from its data directory, by joining with a token, or by creating a new one.

mod agent;
mod client;
mod server;
mod token_source;

pub use agent::{AgentJoinConfig, AgentMembership, join_agent, maintain_membership};
pub use server::{FirstStart, ServerJoinConfig, ServerMembership, join_server};
pub use token_source::TokenSource;
