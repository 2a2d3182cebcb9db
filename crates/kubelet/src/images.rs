//! Container images on the node: pulls from registries, imports of archives, the built-in pause image, garbage collection, and recovery
//! after a power loss.

mod access;
pub(crate) mod archive;
pub(crate) mod credentials;
pub(crate) mod durable;
pub mod gc;
mod hosts;
mod inventory;
mod origin;
pub(crate) mod pause;
mod progress;
pub(crate) mod pull;
pub(crate) mod reference;
pub mod registries;
mod store;

pub use inventory::{ListedImage, list, remove};
pub use store::import;
pub(crate) use store::import_pause;
