//! Validating and mutating admission policies. The decisions are in [`tricorn_admission::policy`]; this module reads what they need and
//! carries them out.

mod evaluation;
mod metrics;
mod mutating;
mod params;
mod selection;
mod validating;

pub(super) use evaluation::match_conditions;
pub(super) use mutating::MutatingPolicies;
pub(crate) use params::check_param_access;
pub(super) use validating::ValidatingPolicies;

#[cfg(test)]
mod tests;
