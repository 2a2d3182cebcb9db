//! Validation of Deployments.

use tricorn_meta::FieldError;

use super::workload;
use crate::validation::{ErrorList, Field, int_or_percent, validate_int_or_percent, validate_max_100_percent};

pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    spec.get("replicas").check_non_negative(errors);
    workload::validate_selector(&spec, "deployment", errors);
    workload::validate_template(&spec, "ReplicaSet", errors);
    validate_strategy(&spec.get("strategy"), errors);
    for key in ["minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
        spec.get(key).check_non_negative(errors);
    }
    let deadline = spec.get("progressDeadlineSeconds");
    if deadline.int().is_some_and(|d| d <= spec.get("minReadySeconds").int().unwrap_or(0)) {
        deadline.invalid("must be greater than minReadySeconds", errors);
    }
}

fn validate_strategy(strategy: &Field<'_>, errors: &mut ErrorList) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "Recreate" if rolling.is_set() => rolling.forbidden("may not be specified when strategy `type` is 'Recreate'", errors),
        "Recreate" => {}
        "RollingUpdate" if !rolling.is_set() => rolling.required("this should be defaulted and never be nil", errors),
        "RollingUpdate" => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            validate_int_or_percent(&unavailable, errors);
            validate_int_or_percent(&surge, errors);
            let none = |field: &Field<'_>| int_or_percent(field.value).is_some_and(|(n, _)| n == 0);
            if none(&unavailable) && none(&surge) {
                errors.push(FieldError::invalid(&unavailable.path, unavailable.value.clone(), "may not be 0 when `maxSurge` is 0"));
            }
            validate_max_100_percent(&unavailable, errors);
        }
        _ => errors.push(FieldError::not_supported(&strategy.path, strategy.value.clone(), &["Recreate", "RollingUpdate"])),
    }
}
