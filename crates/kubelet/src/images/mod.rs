//! Images on the node: the built-in pause image, the import of archives into containerd, and what a loss of power leaves of them.

pub mod archive;
pub(crate) mod durable;
pub mod pause;
mod store;

pub use store::{import, import_pause};
