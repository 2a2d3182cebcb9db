//! Consensus: openraft's log storage, state machine and network, and the tasks that track leadership and peers.

pub(crate) mod config;
pub(crate) mod errors;
pub(crate) mod fast_election;
pub(crate) mod heartbeats;
pub(crate) mod leadership;
pub(crate) mod log;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod pipelining;
pub(crate) mod probes;
mod reversion;
pub(crate) mod state_machine;
