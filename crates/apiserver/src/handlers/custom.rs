//! Custom resources as handlers: the schemas, printer columns and conditions of CustomResourceDefinitions.

pub(crate) mod columns;
pub(crate) mod crd;
mod jsonpath;
mod kind;
mod schemas;
mod webhook;

pub(crate) use kind::{CustomKind, RetirementSignal, VERBS, go_type, handlers, stored_handler};
pub(crate) use webhook::ConversionWebhook;
