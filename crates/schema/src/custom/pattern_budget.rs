//! Limits the memory that the compiled `pattern` regular expressions of one CRD take.

use std::collections::HashSet;

use serde_json::{Map, Value};
use tricorn_cel::regex::{LARGE_PATTERN_BYTES, compiled_bytes};

/// The total size of the compiled patterns of one CRD.
const MAX_CRD_BYTES: usize = 128 << 20;

/// Whether all patterns in `schemas` together fit the limit for one CRD.
pub(crate) fn fits_crd_budget(schemas: &Value) -> bool {
    fits_budget(schemas, MAX_CRD_BYTES)
}

/// Whether validating against `schema` can take seconds and many megabytes to recompile its patterns. This call can be equally slow.
pub fn has_large_patterns(schema: &Value) -> bool {
    !fits_budget(schema, LARGE_PATTERN_BYTES)
}

/// Whether the compiled patterns fit in `capacity_bytes`. Stops compiling once they do not.
fn fits_budget(schemas: &Value, capacity_bytes: usize) -> bool {
    let (mut seen, mut left, mut bytes) = (HashSet::new(), vec![schemas], 0);
    while let Some(schema) = left.pop().filter(|_| bytes <= capacity_bytes) {
        if let Some(pattern) = schema["pattern"].as_str().filter(|pattern| seen.insert(*pattern)) {
            bytes += compiled_bytes(pattern);
        }
        left.extend(schema.as_object().into_iter().flat_map(Map::values).chain(schema.as_array().into_iter().flatten()));
    }
    bytes <= capacity_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crd_budget_counts_each_distinct_pattern_once() {
        let fit = |sorts: usize| fits_crd_budget(&(0..10_000).map(|at| serde_json::json!({"pattern": (at % sorts).to_string()})).collect());
        assert_eq!((fit(100), fit(10_000)), (true, false));
    }
}
