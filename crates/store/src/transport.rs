//! Connections between members: the [`link::Transport`] interface, its gRPC implementation, and what is known about each peer.

pub(crate) mod bind;
pub(crate) mod grpc;
pub(crate) mod heartbeat_stream;
pub(crate) mod link;
pub(crate) mod links;
pub(crate) mod peers;

use std::time::Duration;

/// The pause between attempts to reach an unreachable member. It is short so that a returning member is noticed quickly.
pub(crate) const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
