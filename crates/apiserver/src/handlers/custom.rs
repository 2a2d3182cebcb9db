//! Custom resources: CustomResourceDefinitions become endpoints, and say so in their status.

pub(crate) mod columns;
pub(crate) mod crd;
mod jsonpath;
mod kind;
mod schemas;

pub(crate) use kind::{CustomKind, RetirementSignal, VERBS, handlers, stored_handler};
