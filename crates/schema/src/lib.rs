//! The schemas of the Kubernetes kinds, with their defaulting, validation, table columns, discovery, OpenAPI and protobuf encoding.
//!
//! This crate is pure. It must not depend on sockets, files, a clock or a store: the current time is always an argument.

pub mod admission_cel;
pub mod catalog;
pub mod columns;
pub mod cron;
pub mod custom;
pub mod defaults;
pub mod discovery;
pub mod fields;
pub mod kinds;
mod lazy_path;
pub mod mismatch;
pub mod node;
pub mod normalization;
pub mod openapi;
pub mod openapi_proto;
pub mod protobuf;
pub mod pruning;
pub mod usage;
mod validation;

pub use catalog::{Catalog, Resource, Subresource, catalog, definition_name, definitions};
pub use mismatch::{TypeMismatch, find_custom_type_mismatch, find_type_mismatch};
pub use node::{Definitions, ListType, MapType, PatchStrategies, Presence, RootSchema, SchemaNode, ValueType};
pub use normalization::{normalize, normalize_builtin, normalize_custom, normalize_metadata, zero_object};
pub use pruning::{prune, prune_unknown};
