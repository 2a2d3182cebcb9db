//! The admission chain: mutating plugins that change an object before it is stored, and validating plugins that can reject it.
//!
//! This crate must not depend on HTTP, the store, or how webhooks are called. Plugins read other objects through [`ClusterReader`] and do no
//! other I/O. Webhooks and policies are passed in as [`ExternalAdmission`].
//!
//! A write passes these stages: patching, defaulting, field management, [`Chain::mutate`], schema validation, [`Chain::validate`],
//! [`Chain::charge`], storage. [`Chain::admit`] runs both admission phases at once.

mod attributes;
mod chain;
mod cluster_reader;
mod plugin;
pub mod plugins;

pub use attributes::{AdmissionAttributes, Operation};
pub use chain::{Chain, ExternalAdmission, Warnings};
pub use cluster_reader::{ClusterReader, ObjectList, ObjectVisitor};
pub use plugin::Plugin;
pub use plugins::Charges;
