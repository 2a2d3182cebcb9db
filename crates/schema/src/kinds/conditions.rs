//! Validation of the standard `metav1.Condition`, which newer kinds have in their status.

use std::collections::HashSet;

use tricorn_meta::{FieldError, names};

use crate::validation::{ErrorList, Field};

const REASON_MAX_BYTES: usize = 1024;
const MESSAGE_MAX_BYTES: usize = 32 * 1024;
const REASON: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";

/// Validates a list of conditions.
pub(super) fn validate(list: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for condition in list.items() {
        let [kind, status, since, reason, message] =
            ["type", "status", "lastTransitionTime", "reason", "message"].map(|key| condition.get(key));
        kind.with_path(condition.path.clone()).check_unique(&mut seen, errors);
        if kind.is_empty() {
            kind.required("is required", errors);
        } else {
            kind.check_format(names::qualified_name, errors);
        }
        status.require_one_of(&["False", "True", "Unknown"], errors);
        let generation = condition.get("observedGeneration");
        if generation.int().is_some_and(|n| n < 0) {
            generation.invalid("must be greater than or equal to zero", errors);
        }
        if since.is_empty() {
            since.required("", errors);
        }
        if reason.is_empty() {
            reason.required("", errors);
        } else if !is_reason(reason.text()) {
            errors.push(FieldError::invalid(&reason.path, reason.text(), REASON));
        }
        reason.check_max_bytes(REASON_MAX_BYTES, errors);
        message.check_max_bytes(MESSAGE_MAX_BYTES, errors);
    }
}

fn is_reason(text: &str) -> bool {
    let is_word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(|b| is_word(b) || b == b',' || b == b':')
        && text.bytes().next_back().is_some_and(is_word)
}
