//! Sets of field paths and their encoding in `metadata.managedFields`, like `fieldpath` in structured-merge-diff.

mod element;
mod encode;
mod set;

pub(crate) use element::{display, field, key_element, value};
pub(crate) use encode::{subtract_encoded, union_encoded};
pub use set::FieldSet;
