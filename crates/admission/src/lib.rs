//! The admission chain: mutating plugins that change an object before it is stored, and validating plugins that can reject it.
//!
//! This crate must not depend on HTTP, the store, or how webhooks are called. Plugins read other objects through [`ClusterReader`] and do no
//! other I/O. The API server runs webhooks and policies after the plugins of each phase, and selects them with [`Matcher`].
//!
//! A write passes these stages: patching, defaulting, field management, [`Chain::mutate`], the kind's strategy, schema validation, [`Chain::validate`],
//! [`Chain::charge`], storage. [`Chain::admit`] runs both admission phases at once.

mod attributes;
mod chain;
mod cluster_reader;
pub mod expression;
mod matching;
mod plugin;
pub mod plugins;
pub mod policy;
mod reinvocation;
mod selection;

pub use attributes::{AdmissionAttributes, Operation, RequestOptions};
pub use chain::{Chain, Phase, Warnings};
pub use cluster_reader::{ClusterReader, ObjectList, ObjectVisitor};
pub use matching::{Matched, Matcher, read_namespace};
pub use plugin::Plugin;
pub use plugins::Charges;
pub use reinvocation::Reinvocation;
pub use selection::PluginSelection;
