//! Custom resources as handlers: the schemas, printer columns and conditions of CustomResourceDefinitions.

pub(crate) mod columns;
pub(crate) mod crd;
mod jsonpath;
mod kind;
mod schemas;

pub(crate) use kind::{CustomKind, RetirementSignal, VERBS, handlers, stored_handler};
