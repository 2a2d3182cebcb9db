//! Validation of Leases, PriorityClasses and RuntimeClasses.

use std::collections::HashSet;

use tricorn_meta::names;

use super::pod::{resources, scheduling};
use crate::validation::{ErrorList, Field, metadata};

pub(super) fn validate(kind: &str, object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    match kind {
        "Lease" => {
            let seconds = spec.get("leaseDurationSeconds");
            if seconds.int().is_some_and(|s| s <= 0) {
                seconds.invalid("must be greater than 0", errors);
            }
            spec.get("leaseTransitions").check_non_negative(errors);
        }
        "PriorityClass" => {
            let name = object.at("metadata.name");
            let value = object.get("value");
            if name.text().starts_with("system-") {
                if let Some(why) = system_class_error(name.text(), value.int().unwrap_or(0), object.get("globalDefault").flag()) {
                    let message = "priority class names with 'system-' prefix are reserved for system use only. error";
                    name.forbidden(&format!("{message}: {why}"), errors);
                }
            } else if value.int().is_some_and(|v| v > 1_000_000_000) {
                value.forbidden("maximum allowed value of a user defined priority is 1000000000", errors);
            }
            object.get("preemptionPolicy").require_one_of(&["PreemptLowerPriority", "Never"], errors);
        }
        "RuntimeClass" => {
            object.get("handler").check_format(names::dns1123_label, errors);
            resources::validate_overhead(&object.at("overhead.podFixed").with_path(object.path.child("overhead")), errors);
            metadata::validate_labels(&object.at("scheduling.nodeSelector"), errors);
            let tolerations = object.at("scheduling.tolerations");
            scheduling::validate_tolerations(&tolerations, errors);
            let mut seen = HashSet::new();
            for item in tolerations.items() {
                let tolerated = ["key", "operator", "value", "effect"].map(|key| item.get(key).text());
                if !seen.insert(tolerated) {
                    item.duplicate(errors);
                }
            }
        }
        _ => {}
    }
}

/// The system priority classes and their values.
const SYSTEM_CLASSES: [(&str, i64); 2] = [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

/// Why a class with the `system-` prefix is not a valid system class.
fn system_class_error(name: &str, value: i64, by_default: bool) -> Option<String> {
    match SYSTEM_CLASSES.iter().find(|(known, _)| *known == name) {
        None => Some(format!("{name} is not a known system priority class")),
        Some((_, known)) if *known != value => Some(format!("value of {name} PriorityClass must be {known}")),
        Some(_) => by_default.then(|| format!("globalDefault of {name} PriorityClass must be false")),
    }
}

/// Validates immutable fields.
pub(super) fn validate_update(kind: &str, object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "PriorityClass" => {
            if object.get("value").int() != old_object.get("value").int() {
                object.get("value").forbidden("may not be changed in an update.", errors);
            }
            object.get("preemptionPolicy").check_immutable(&old_object.get("preemptionPolicy"), errors);
        }
        "RuntimeClass" => object.get("handler").check_immutable(&old_object.get("handler"), errors),
        _ => {}
    }
}
