//! Custom resources: CustomResourceDefinitions become endpoints, and say so in their status.

pub(crate) mod columns;
mod jsonpath;
mod kind;
mod lifecycle;
mod names;
mod published;
mod schemas;

pub(crate) use kind::{CustomKind, VERBS};
pub(crate) use lifecycle::{CLEANUP, begin_to_end, definitions, run};
pub(crate) use published::Published;
