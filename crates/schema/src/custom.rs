//! Defaulting, pruning and validation of custom resources against their CRD's structural schema. The schema itself is validated in
//! `kinds/structural.rs`.

mod defaults;
mod embedded;
pub(crate) mod field_path;
mod formats;
mod implicit;
mod lists;
pub(crate) mod pattern_budget;
pub(crate) mod rules;
mod validation;

pub use defaults::{apply_defaults, has_defaults, is_defaulted, is_pruned};
pub(crate) use implicit::visit_schemas;
pub use implicit::{add_type_and_object_meta, close_objects};
pub use pattern_budget::has_large_patterns;
pub use rules::{RuleOutcome, Rules, has_rules, skipped_rules_error};
pub use validation::SchemaValidator;
