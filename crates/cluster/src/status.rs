//! The health of a cluster, for `tricorn status`. Each server reports on itself without needing a quorum. A [`Survey`] asks all of them at
//! their own addresses, and a pure function draws the conclusions.

mod assess;
mod findings;
mod known_servers;
mod report;
mod summary;
mod survey;

pub use known_servers::{bypass_missing_vip, record_servers};
pub use report::{MemberHealth, ServerReport};
pub(crate) use report::{members, peer_host};
pub use summary::{ClusterStatus, Health, Nodes, ServerState, ServerSummary, VipStatus};
pub use survey::{Survey, get_report};
