//! The node's containerd: its process, its native API, its events, and cleanup.

pub mod api;
pub mod cleanup;
pub mod containerd;
pub mod events;

pub use cleanup::cleanup;
pub use containerd::{Containerd, SNAPSHOTTER};
