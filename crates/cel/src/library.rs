//! The function libraries that Kubernetes adds to standard CEL.

use crate::Overload;

pub(crate) const TYPE_NAMES: &[&str] = &[];

pub(crate) fn overloads() -> Vec<Overload> {
    Vec::new()
}

pub(crate) fn mutation_overloads() -> Vec<Overload> {
    Vec::new()
}

pub(crate) mod regex {
    use crate::regex::{compiled_bytes, is_cached};

    /// Charges for compiling a pattern.
    pub(crate) fn admit(pattern: &str) -> Result<(), crate::Error> {
        if is_cached(pattern) { Ok(()) } else { crate::charge_work(compiled_bytes(pattern) as u64 / 2) }
    }
}
