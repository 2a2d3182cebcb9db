//! Network plumbing that servers and agents share: accepting connections, socket options, write coalescing, one HTTP/1 request and retry delays.
//!
//! It depends on no other Tricorn crate and knows nothing of etcd or Kubernetes.

mod backoff;
mod coalescer;
mod http1;
mod tcp;

pub use backoff::Backoff;
pub use coalescer::{CoalescedStream, Flusher, coalesce_writes};
pub use http1::{ConnectionTask, send_request};
pub use tcp::{accept, listen_on_all, min_retransmit_timeout, set_low_latency};
