//! Validation of ResourceSlices: a driver's devices, their capacity, and the nodes that can use them.

use std::collections::HashMap;

use serde_json::Value;
use tricorn_meta::json::{list, text};
use tricorn_meta::{FieldError, Quantity, Timestamp, names};

use super::{EFFECTS, bounded_items, name_of, text_of, validate_binding_conditions, validate_pool, validate_unique};
use crate::kinds::pod::scheduling;
use crate::kinds::volume;
use crate::validation::{ErrorList, Field};

const DEVICES_MAX: usize = 128;
/// The lower limit for slices whose devices have taints or consume counters.
const ADVANCED_DEVICES_MAX: usize = 64;
const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;

/// Sets `timeAdded` on device taints, from which `tolerationSeconds` counts. An existing taint keeps its time.
pub(in crate::kinds) fn set_taint_times(slice: &mut Value, old: &Value, now: Timestamp) {
    let which = |device: &str, taint: &Value| [device, text(taint, "key"), text(taint, "effect")].map(str::to_owned);
    let mut known = HashMap::new();
    for device in list(old, "spec.devices") {
        known.extend(list(device, "taints").iter().filter_map(|taint| Some((which(text(device, "name"), taint), taint.get("timeAdded")?))));
    }
    for device in slice.pointer_mut("/spec/devices").and_then(Value::as_array_mut).into_iter().flatten() {
        // Validation rejects an overlong name later. Truncate it so that it is not copied for every taint.
        let name: String = text(device, "name").chars().take(64).collect();
        let taints = device.get_mut("taints").and_then(Value::as_array_mut).into_iter().flatten();
        for taint in taints.filter(|taint| taint.is_object() && taint["timeAdded"].is_null()) {
            taint["timeAdded"] = known.get(&which(&name, taint)).map_or_else(|| now.rfc3339().into(), |time| (*time).clone());
        }
    }
}

pub(super) fn validate_spec(spec: &Field<'_>, errors: &mut ErrorList) {
    volume::validate_driver_name(&spec.get("driver"), errors);
    let (name, count, generation) = (spec.at("pool.name"), spec.at("pool.resourceSliceCount"), spec.at("pool.generation"));
    validate_pool(&name, errors);
    if count.int().unwrap_or(0) <= 0 {
        count.invalid_with_value(count.int().unwrap_or(0), "must be greater than zero", errors);
    }
    if generation.int().is_some_and(|n| n < 0) {
        generation.invalid("must be greater than or equal to zero", errors);
    }
    validate_node_selection(spec, errors);
    let (devices, counters) = (spec.get("devices"), spec.get("sharedCounters"));
    if devices.is_set() && counters.is_set() {
        spec.invalid_with_value("", "only one of `sharedCounters` or `devices` is allowed", errors);
    }
    let max = if devices.items().any(|device| has_taints_or_counters(&device)) { ADVANCED_DEVICES_MAX } else { DEVICES_MAX };
    let devices = bounded_items(&devices, max, errors);
    devices.iter().for_each(|one| validate_device(one, spec.get("perDeviceNodeSelection").flag(), errors));
    validate_unique(&devices, name_of, errors);
    let sets = bounded_items(&counters, COUNTER_SETS_MAX, errors);
    for set in &sets {
        set.get("name").require_format(names::dns1123_label, errors);
        validate_counters(&set.get("counters"), errors);
    }
    validate_unique(&sets, name_of, errors);
}

fn has_taints_or_counters(device: &Field<'_>) -> bool {
    !device.get("taints").is_empty() || !device.get("consumesCounters").is_empty()
}

/// Validates a map of counters.
fn validate_counters(counters: &Field<'_>, errors: &mut ErrorList) {
    if !counters.require(errors) {
        return;
    }
    counters.check_max_items(COUNTERS_MAX, errors);
    if counters.len() <= COUNTERS_MAX {
        for (name, counter) in counters.entries() {
            names::dns1123_label(name).into_iter().for_each(|problem| counter.invalid_with_value(name, problem, errors));
        }
    }
}

/// Exactly one field must say which nodes have the devices.
fn validate_node_selection(spec: &Field<'_>, errors: &mut ErrorList) {
    let [node, selector, all, each] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"].map(|key| spec.get(key));
    let mut given: Vec<&str> = Vec::new();
    if node.is_set() {
        if node.is_empty() {
            node.invalid("must be either unset or set to a non-empty string", errors);
        } else {
            given.push("`nodeName`");
            node.check_format(names::dns1123_subdomain, errors);
        }
    }
    if selector.is_set() {
        given.push("`nodeSelector`");
        scheduling::validate_node_selector(&selector, errors);
        if selector.get("nodeSelectorTerms").len() != 1 {
            selector.get("nodeSelectorTerms").invalid("must have exactly one node selector term", errors);
        }
    }
    for (field, name) in [(&all, "`allNodes`"), (&each, "`perDeviceNodeSelection`")] {
        validate_true_or_unset(field, name, &mut given, errors);
    }
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match given.len() {
        0 => spec.required(ONE, errors),
        1 => {}
        _ => spec.invalid_with_value(format!("{{{}}}", given.join(", ")), format!("{ONE}, but multiple fields are set"), errors),
    }
}

/// The flag must be true or unset. If it is true, its name is added to `given`.
fn validate_true_or_unset<'n>(flag: &Field<'_>, name: &'n str, given: &mut Vec<&'n str>, errors: &mut ErrorList) {
    if flag.flag() {
        given.push(name);
    } else if flag.is_set() {
        flag.invalid("must be either unset or set to true", errors);
    }
}

/// A device must select its nodes if the slice has `perDeviceNodeSelection`, and must not otherwise.
fn validate_device_node_selection(device: &Field<'_>, per_device: bool, errors: &mut ErrorList) {
    let [node, selector, all] = ["nodeName", "nodeSelector", "allNodes"].map(|key| device.get(key));
    if !per_device {
        if node.is_set() || selector.is_set() || all.is_set() {
            let message = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            device.invalid_with_value(Value::Null, message, errors);
        }
        return;
    }
    let mut given: Vec<&str> = Vec::new();
    if node.is_set() && node.is_empty() {
        node.invalid("must not be empty", errors);
    } else if node.is_set() {
        given.push("`nodeName`");
        node.check_format(names::dns1123_subdomain, errors);
    }
    if selector.is_set() {
        given.push("`nodeSelector`");
        scheduling::validate_node_selector(&selector, errors);
    }
    validate_true_or_unset(&all, "`allNodes`", &mut given, errors);
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
    match given.len() {
        0 => device.required(ONE, errors),
        1 => {}
        _ => device.invalid_with_value(format!("{{{}}}", given.join(", ")), ONE, errors),
    }
}

const PROPERTIES_MAX: usize = 32;
const TAINTS_MAX: usize = 16;
const CONSUMPTIONS_MAX: usize = 2;

fn validate_device(field: &Field<'_>, per_device: bool, errors: &mut ErrorList) {
    field.get("name").check_format(names::dns1123_label, errors);
    let (attributes, capacity) = (field.get("attributes"), field.get("capacity"));
    let all = attributes.len() + capacity.len();
    if all > PROPERTIES_MAX {
        field.invalid_with_value(all, format!("the total number of attributes and capacities must not exceed {PROPERTIES_MAX}"), errors);
    }
    for (name, one) in attributes.entries() {
        validate_qualified_name(name, &one, errors);
        validate_attribute(&one, errors);
    }
    for (name, one) in capacity.entries() {
        validate_qualified_name(name, &one, errors);
        let (request_policy, value) = (one.get("requestPolicy"), Quantity::from_json(one.get("value").value));
        if !field.get("allowMultipleAllocations").flag() && request_policy.is_set() {
            request_policy.forbidden("allowMultipleAllocations must be true", errors);
        } else if request_policy.is_set() {
            validate_request_policy(&request_policy, value.unwrap_or(Quantity::ZERO), errors);
        }
    }
    bounded_items(&field.get("taints"), TAINTS_MAX, errors).iter().for_each(|t| validate_taint(t, errors));
    let consumptions = bounded_items(&field.get("consumesCounters"), CONSUMPTIONS_MAX, errors);
    for consumption in &consumptions {
        consumption.get("counterSet").require_format(names::dns1123_label, errors);
        validate_counters(&consumption.get("counters"), errors);
    }
    validate_unique(&consumptions, |consumption| text_of(&consumption.get("counterSet")), errors);
    validate_device_node_selection(field, per_device, errors);
    validate_binding_conditions(field, errors);
}

pub(super) fn validate_taint(field: &Field<'_>, errors: &mut ErrorList) {
    field.get("key").check_format(names::qualified_name, errors);
    field.get("value").check_format_if_set(names::label_value, errors);
    field.get("effect").require_one_of(&EFFECTS, errors);
}

const IDENTIFIER: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
const ID_MAX_BYTES: usize = 32;

/// Validates the name of an attribute or capacity, which can have a domain prefix. Errors are reported at `field`.
pub(super) fn validate_qualified_name(name: &str, field: &Field<'_>, errors: &mut ErrorList) {
    let (domain, id) = match name.split('/').collect::<Vec<_>>()[..] {
        [id] => (None, id),
        [domain, id] => (Some(domain), id),
        // Upstream accepts names with more slashes, by oversight.
        _ => return,
    };
    match domain {
        Some("") => field.invalid_with_value("", "the domain must not be empty", errors),
        Some(domain) => volume::validate_driver_name(&Field { value: &Value::from(domain), path: field.path.clone() }, errors),
        None => {}
    }
    if domain.is_some() && id.is_empty() {
        return field.invalid_with_value("", "the name must not be empty", errors);
    }
    if id.len() > ID_MAX_BYTES {
        errors.push(FieldError::too_long(&field.path, ID_MAX_BYTES));
    }
    let begins = id.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if !begins || !id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
        field.invalid_with_value(id, IDENTIFIER, errors);
    }
}

const VALUE_MAX_BYTES: usize = 64;

fn validate_attribute(field: &Field<'_>, errors: &mut ErrorList) {
    let version = field.get("version");
    field.get("string").check_max_bytes(VALUE_MAX_BYTES, errors);
    if version.is_set() && !is_version(version.text()) {
        version.invalid("must be a string compatible with semver.org spec 2.0.0", errors);
    }
    version.check_max_bytes(VALUE_MAX_BYTES, errors);
    match field.map().into_iter().flatten().filter(|(_, value)| !value.is_null()).count() {
        0 => field.invalid_with_value("", "exactly one value must be specified", errors),
        1 => {}
        _ => field.invalid("exactly one value must be specified", errors),
    }
}

/// Whether `text` is a semantic version such as `1.2.3-rc.1+build.5`.
fn is_version(text: &str) -> bool {
    let (version, build) = text.split_once('+').map_or((text, None), |(version, build)| (version, Some(build)));
    let (numbers, prerelease) = version.split_once('-').map_or((version, None), |(numbers, prerelease)| (numbers, Some(prerelease)));
    let is_word = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let has_letters = |part: &str| part.bytes().any(|b| !b.is_ascii_digit());
    let is_number = |part: &str| !part.is_empty() && !has_letters(part) && (part == "0" || !part.starts_with('0'));
    numbers.split('.').count() == 3
        && numbers.split('.').all(is_number)
        && prerelease.is_none_or(|prerelease| prerelease.split('.').all(|part| is_number(part) || (is_word(part) && has_letters(part))))
        && build.is_none_or(|build| build.split('.').all(is_word))
}

const OPTIONS_MAX: usize = 10;

/// Validates how much of a shared device's capacity a claim can request.
fn validate_request_policy(field: &Field<'_>, capacity: Quantity, errors: &mut ErrorList) {
    let (values, range, default) = (field.get("validValues"), field.get("validRange"), field.get("default"));
    if !values.is_empty() && range.is_set() {
        let message = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time";
        return field.forbidden(message, errors);
    }
    match Quantity::from_json(default.value) {
        None if !values.is_empty() => default.required("required when validValues is defined", errors),
        None if range.is_set() => default.required("required when validRange is defined", errors),
        Some(default) if !values.is_empty() => validate_policy_values(&values, default, capacity, errors),
        Some(default) if range.is_set() => validate_policy_range(&range, default, capacity, errors),
        _ => {}
    }
}

fn validate_policy_values(list: &Field<'_>, default: Quantity, capacity: Quantity, errors: &mut ErrorList) {
    let amount = |field: &Field<'_>| Quantity::from_json(field.value).unwrap_or(Quantity::ZERO);
    let all: Vec<Field<'_>> = list.items().collect();
    for [_, next] in all.array_windows().filter(|[one, next]| amount(one) > amount(next)) {
        next.invalid_with_value(amount(next).to_string(), "values must be sorted in ascending order", errors);
    }
    let options = bounded_items(list, OPTIONS_MAX, errors);
    for option in options.iter().filter(|option| amount(option) > capacity) {
        option.invalid_with_value(amount(option).to_string(), format!("option is larger than capacity value: {capacity}"), errors);
    }
    validate_unique(&options, |option| value_key(amount(option)), errors);
    if !options.iter().any(|option| amount(option) == default) {
        list.invalid_with_value(default.to_string(), "default value is not valid according to the requestPolicy", errors);
    }
}

fn is_whole(amount: Quantity) -> bool {
    amount == Quantity::from_integer(amount.value())
}

/// The same text for the different spellings of one amount.
fn value_key(amount: Quantity) -> String {
    if is_whole(amount) { amount.value().to_string() } else { amount.to_string() }
}

fn validate_policy_range(range: &Field<'_>, default: Quantity, capacity: Quantity, errors: &mut ErrorList) {
    let [low, high, by] = ["min", "max", "step"].map(|key| range.get(key));
    let Some(min) = Quantity::from_json(low.value) else { return low.required("required when validRange is defined", errors) };
    let mut reject_if = |field: &Field<'_>, problem: bool, reported: Quantity, message: String| {
        if problem {
            field.invalid_with_value(reported.to_string(), message, errors);
        }
    };
    reject_if(&low, min > capacity, min, format!("min is larger than capacity value: {capacity}"));
    reject_if(&low, default < min, default, format!("default is less than min: {min}"));
    let max = Quantity::from_json(high.value);
    if let Some(max) = max {
        reject_if(&high, min > max, min, format!("min is larger than max: {max}"));
        reject_if(&high, max > capacity, max, format!("max is larger than capacity value: {capacity}"));
        reject_if(&high, default > max, default, format!("default is more than max: {max}"));
    }
    let step = Quantity::from_json(by.value);
    let given = [("default", Some(default)), ("min", Some(min)), ("max", max), ("step", step)];
    let given = || given.into_iter().filter_map(|(key, amount)| Some((key, amount?)));
    // Steps are counted in whole units, or in thousandths if any amount has a fraction. Each amount must be exact in that unit.
    let is_fractional = given().any(|(_, amount)| !is_whole(amount) && amount.value() < i64::MAX);
    let units = |amount: Quantity| if is_fractional { amount.milli_value() } else { amount.value() };
    let mut is_exact = true;
    for (key, amount) in given().filter(|(_, amount)| is_fractional && *amount != Quantity::from_milli(amount.milli_value())) {
        is_exact = false;
        reject_if(&range.get(key), true, amount, "value cannot be represented as a milli value".to_owned());
    }
    let Some(step) = step.filter(|_| is_exact) else { return };
    if step <= Quantity::ZERO {
        return reject_if(&by, true, step, "must be greater than zero".to_owned());
    }
    let first = min + step;
    reject_if(&by, first > capacity, step, format!("one step {first} is larger than capacity value: {capacity}"));
    for (key, amount) in given().filter(|(_, amount)| !is_fractional && (amount.is_negative() || !is_whole(*amount))) {
        is_exact = false;
        let bound =
            if amount.is_negative() { "be greater than or equal to 0".to_owned() } else { format!("not be larger than {}", i64::MAX) };
        reject_if(&range.get(key), true, amount, format!("must {bound}"));
    }
    for value in [Some(default), max].into_iter().flatten().filter(|_| is_exact) {
        let is_off = units(value).saturating_sub(units(min)).checked_rem(units(step)) != Some(0);
        reject_if(&by, is_off, value, format!("value is not a multiple of a given step ({step}) from ({min})"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_those_of_semver() {
        for (text, expected) in [
            ("1.2.3", true),
            ("0.0.0", true),
            ("1.2.3-rc.1", true),
            ("1.2.3-0a.x-y+build.007", true),
            ("1.2.3+a-b", true),
            ("1.2", false),
            ("1.2.3.4", false),
            ("01.2.3", false),
            ("1.2.3-01", false),
            ("1.2.3-", false),
            ("1.2.3+", false),
            ("1.2.3+a+b", false),
            ("v1.2.3", false),
            ("", false),
        ] {
            assert_eq!(is_version(text), expected, "{text}");
        }
    }
}
