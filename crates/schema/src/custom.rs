//! Defaulting, pruning and validation of custom resources against their CRD's structural schema. The schema itself is validated in
//! `kinds/structural.rs`.

mod defaults;
mod embedded;
mod formats;
mod implicit;
mod lists;
mod pattern;
pub(crate) mod regex_cache;
mod validation;

pub use defaults::{default, has_defaults, is_defaulted, is_pruned};
pub(crate) use implicit::visit_schemas;
pub use implicit::{closed, with_own_fields};
pub use regex_cache::has_large_patterns;
pub use validation::Rules;
