//! DeviceTaintRules: a taint, and the devices that it applies to.

use serde_json::Value;
use tricorn_meta::json::{set, text};
use tricorn_meta::{Timestamp, names};

use super::{slice, validate_pool};
use crate::kinds::{conditions, volume};
use crate::validation::{ErrorList, Field};

const CONDITIONS_MAX: usize = 8;

/// Sets `timeAdded` unless the client did. It starts again when the effect changes, so that tolerations count from when they began to
/// matter.
pub(in crate::kinds) fn set_rule_time(rule: &mut Value, old: &Value, now: Timestamp) {
    const TIME: &str = "spec.taint.timeAdded";
    const EFFECT: &str = "spec.taint.effect";
    let (given, before) = (text(rule, TIME), text(old, TIME));
    if given.is_empty() || given == before {
        let is_same = !before.is_empty() && text(rule, EFFECT) == text(old, EFFECT);
        set(rule, TIME, if is_same { before.to_owned() } else { now.rfc3339() });
    }
}

pub(super) fn validate_spec(spec: &Field<'_>, errors: &mut ErrorList) {
    let [driver, pool, device] = ["driver", "pool", "device"].map(|key| spec.get("deviceSelector").get(key));
    if driver.is_set() {
        volume::validate_driver_name(&driver, errors);
    }
    if pool.is_set() {
        validate_pool(&pool, errors);
    }
    if device.is_set() {
        device.check_format(names::dns1123_label, errors);
    }
    slice::validate_taint(&spec.get("taint"), errors);
}

/// Validates a status update of a rule.
pub(in crate::kinds) fn validate_rule_status(rule: &Field<'_>, errors: &mut ErrorList) {
    let list = rule.at("status.conditions");
    conditions::validate(&list, errors);
    list.check_max_items(CONDITIONS_MAX, errors);
}
