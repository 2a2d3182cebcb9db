//! JSON patch, merge patch, strategic merge patch, server-side apply and field ownership (`metadata.managedFields`).
//!
//! This crate is pure. It must not depend on storage, authentication or a clock: the time of a write is an argument. It sees kinds only
//! through their schema, so built-in and custom resources share one code path.
//!
//! - [`json_patch`], [`merge_patch`], [`strategic_merge`]: the three patch types that do not track ownership themselves.
//! - [`apply`]: server-side apply. Returns the merged object with its managed fields, or the conflicts.
//! - [`merge_configuration`]: the merge of server-side apply without ownership, for mutating admission policies.
//! - [`to_scale`] and [`from_scale`]: map managed fields between an object and its Scale subresource.
//! - [`track_update`]: runs before admission on every other write, and assigns the changed fields to its manager.

mod apply;
mod compare;
mod conflict;
mod fieldpath;
mod json;
mod managed_fields;
mod merge;
mod mutation;
mod prune;
mod reconcile;
mod reset;
mod scale;
mod strategic;
mod track;
mod typed;
mod validate;
mod versions;

pub use apply::apply;
pub use conflict::{Conflict, Conflicts};
pub use fieldpath::FieldSet;
pub use json::{JsonPatchError, MAX_JSON_PATCH_OPERATIONS, json_patch, json_patched, merge_patch};
pub use managed_fields::{MAX_UPDATE_MANAGERS, WriteContext, validate_managed_fields};
pub use mutation::merge_configuration;
pub use reset::{reset_custom_fields, reset_fields};
pub use scale::{from_scale, to_scale};
pub use strategic::strategic_merge;
pub use track::track_update;
pub use versions::{VersionConverter, VersionedSchema};
