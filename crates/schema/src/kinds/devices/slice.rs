//! Slices: which devices a driver has, how much of what is in them, and which nodes can use them.

use std::collections::HashMap;

use serde_json::Value;
use tricorn_meta::json::{list, text};
use tricorn_meta::{FieldError, Quantity, Timestamp, names};

use super::{EFFECTS, binding_conditions, bounded, name_of, pool, text_of, unique};
use crate::kinds::check::{At, Errors};
use crate::kinds::pod::scheduling;
use crate::kinds::volume;

const DEVICES_MAX: usize = 128;
/// As many of those that say more of themselves.
const RICH_DEVICES_MAX: usize = 64;
const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;

/// Writes down since when devices have their taints: tolerations for a time count from then. One that was there keeps its time.
pub(in crate::kinds) fn date_taints(slice: &mut Value, old: &Value, now: Timestamp) {
    let which = |device: &str, taint: &Value| [device, text(taint, "key"), text(taint, "effect")].map(str::to_owned);
    let mut known = HashMap::new();
    for device in list(old, "spec.devices") {
        known.extend(list(device, "taints").iter().filter_map(|taint| Some((which(text(device, "name"), taint), taint.get("timeAdded")?))));
    }
    for device in slice.pointer_mut("/spec/devices").and_then(Value::as_array_mut).into_iter().flatten() {
        // A name that is too long is refused later, and not copied for every taint before.
        let name: String = text(device, "name").chars().take(64).collect();
        let taints = device.get_mut("taints").and_then(Value::as_array_mut).into_iter().flatten();
        for taint in taints.filter(|taint| taint.is_object() && taint["timeAdded"].is_null()) {
            taint["timeAdded"] = known.get(&which(&name, taint)).map_or_else(|| now.rfc3339().into(), |time| (*time).clone());
        }
    }
}

pub(super) fn spec(spec: &At<'_>, errors: &mut Errors) {
    volume::driver(&spec.get("driver"), errors);
    let (name, count, generation) = (spec.at("pool.name"), spec.at("pool.resourceSliceCount"), spec.at("pool.generation"));
    pool(&name, errors);
    if count.int().unwrap_or(0) <= 0 {
        count.invalid_as(count.int().unwrap_or(0), "must be greater than zero", errors);
    }
    if generation.int().is_some_and(|n| n < 0) {
        generation.invalid("must be greater than or equal to zero", errors);
    }
    place(spec, errors);
    let (devices, counters) = (spec.get("devices"), spec.get("sharedCounters"));
    if devices.is_set() && counters.is_set() {
        spec.invalid_as("", "only one of `sharedCounters` or `devices` is allowed", errors);
    }
    let max = if devices.items().any(|device| is_rich(&device)) { RICH_DEVICES_MAX } else { DEVICES_MAX };
    let devices = bounded(&devices, max, errors);
    devices.iter().for_each(|one| device(one, spec.get("perDeviceNodeSelection").flag(), errors));
    unique(&devices, name_of, errors);
    let sets = bounded(&counters, COUNTER_SETS_MAX, errors);
    for set in &sets {
        set.get("name").need_named(names::dns1123_label, errors);
        amounts(&set.get("counters"), errors);
    }
    unique(&sets, name_of, errors);
}

/// Whether a device has taints or uses counters.
fn is_rich(device: &At<'_>) -> bool {
    !device.get("taints").is_empty() || !device.get("consumesCounters").is_empty()
}

/// Counters by their names.
fn amounts(counters: &At<'_>, errors: &mut Errors) {
    if !counters.need(errors) {
        return;
    }
    counters.at_most_items(COUNTERS_MAX, errors);
    if counters.len() <= COUNTERS_MAX {
        for (name, counter) in counters.entries() {
            names::dns1123_label(name).into_iter().for_each(|wrong| counter.invalid_as(name, wrong, errors));
        }
    }
}

/// Exactly one way to say which nodes have the devices.
fn place(spec: &At<'_>, errors: &mut Errors) {
    let [node, selector, all, each] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"].map(|key| spec.get(key));
    let mut given: Vec<&str> = Vec::new();
    if node.is_set() {
        if node.is_empty() {
            node.invalid("must be either unset or set to a non-empty string", errors);
        } else {
            given.push("`nodeName`");
            node.named(names::dns1123_subdomain, errors);
        }
    }
    if selector.is_set() {
        given.push("`nodeSelector`");
        scheduling::node_selector(&selector, errors);
        if selector.get("nodeSelectorTerms").len() != 1 {
            selector.get("nodeSelectorTerms").invalid("must have exactly one node selector term", errors);
        }
    }
    for (at, name) in [(&all, "`allNodes`"), (&each, "`perDeviceNodeSelection`")] {
        said(at, name, &mut given, errors);
    }
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match given.len() {
        0 => spec.required(ONE, errors),
        1 => {}
        _ => spec.invalid_as(format!("{{{}}}", given.join(", ")), format!("{ONE}, but multiple fields are set"), errors),
    }
}

/// A flag that says nothing else than yes.
fn said<'n>(flag: &At<'_>, name: &'n str, given: &mut Vec<&'n str>, errors: &mut Errors) {
    if flag.flag() {
        given.push(name);
    } else if flag.is_set() {
        flag.invalid("must be either unset or set to true", errors);
    }
}

/// The same for a device of a slice that leaves it to each, and for others, which have no say.
fn own_place(device: &At<'_>, has_say: bool, errors: &mut Errors) {
    let [node, selector, all] = ["nodeName", "nodeSelector", "allNodes"].map(|key| device.get(key));
    if !has_say {
        if node.is_set() || selector.is_set() || all.is_set() {
            let words = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            device.invalid_as(Value::Null, words, errors);
        }
        return;
    }
    let mut given: Vec<&str> = Vec::new();
    if node.is_set() && node.is_empty() {
        node.invalid("must not be empty", errors);
    } else if node.is_set() {
        given.push("`nodeName`");
        node.named(names::dns1123_subdomain, errors);
    }
    if selector.is_set() {
        given.push("`nodeSelector`");
        scheduling::node_selector(&selector, errors);
    }
    said(&all, "`allNodes`", &mut given, errors);
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
    match given.len() {
        0 => device.required(ONE, errors),
        1 => {}
        _ => device.invalid_as(format!("{{{}}}", given.join(", ")), ONE, errors),
    }
}

const PROPERTIES_MAX: usize = 32;
const TAINTS_MAX: usize = 16;
const CONSUMPTIONS_MAX: usize = 2;

fn device(at: &At<'_>, has_place: bool, errors: &mut Errors) {
    at.get("name").named(names::dns1123_label, errors);
    let (attributes, capacity) = (at.get("attributes"), at.get("capacity"));
    let all = attributes.len() + capacity.len();
    if all > PROPERTIES_MAX {
        at.invalid_as(all, format!("the total number of attributes and capacities must not exceed {PROPERTIES_MAX}"), errors);
    }
    for (name, one) in attributes.entries() {
        property(name, &one, errors);
        attribute(&one, errors);
    }
    for (name, one) in capacity.entries() {
        property(name, &one, errors);
        let (asked, value) = (one.get("requestPolicy"), Quantity::from_json(one.get("value").value));
        if !at.get("allowMultipleAllocations").flag() && asked.is_set() {
            asked.forbidden("allowMultipleAllocations must be true", errors);
        } else if asked.is_set() {
            policy(&asked, value.unwrap_or(Quantity::ZERO), errors);
        }
    }
    bounded(&at.get("taints"), TAINTS_MAX, errors).iter().for_each(|t| taint(t, errors));
    let consumptions = bounded(&at.get("consumesCounters"), CONSUMPTIONS_MAX, errors);
    for consumption in &consumptions {
        consumption.get("counterSet").need_named(names::dns1123_label, errors);
        amounts(&consumption.get("counters"), errors);
    }
    unique(&consumptions, |consumption| text_of(&consumption.get("counterSet")), errors);
    own_place(at, has_place, errors);
    binding_conditions(at, errors);
}

fn taint(at: &At<'_>, errors: &mut Errors) {
    at.get("key").named(names::qualified_name, errors);
    at.get("value").maybe_named(names::label_value, errors);
    at.get("effect").required_one_of(&EFFECTS, errors);
}

const IDENTIFIER: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
const ID_MAX_BYTES: usize = 32;

/// The name of an attribute or a capacity, which may have a domain before it. `at` is where it is told of.
pub(super) fn property(name: &str, at: &At<'_>, errors: &mut Errors) {
    let (domain, id) = match name.split('/').collect::<Vec<_>>()[..] {
        [id] => (None, id),
        [domain, id] => (Some(domain), id),
        // Upstream forgot these, and takes them.
        _ => return,
    };
    match domain {
        Some("") => at.invalid_as("", "the domain must not be empty", errors),
        Some(domain) => volume::driver(&At { value: &Value::from(domain), path: at.path.clone() }, errors),
        None => {}
    }
    if domain.is_some() && id.is_empty() {
        return at.invalid_as("", "the name must not be empty", errors);
    }
    if id.len() > ID_MAX_BYTES {
        errors.push(FieldError::too_long(&at.path, ID_MAX_BYTES));
    }
    let begins = id.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if !begins || !id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
        at.invalid_as(id, IDENTIFIER, errors);
    }
}

const VALUE_MAX_BYTES: usize = 64;

fn attribute(at: &At<'_>, errors: &mut Errors) {
    let version = at.get("version");
    at.get("string").at_most_bytes(VALUE_MAX_BYTES, errors);
    if version.is_set() && !is_version(version.text()) {
        version.invalid("must be a string compatible with semver.org spec 2.0.0", errors);
    }
    version.at_most_bytes(VALUE_MAX_BYTES, errors);
    match at.map().into_iter().flatten().filter(|(_, value)| !value.is_null()).count() {
        0 => at.invalid_as("", "exactly one value must be specified", errors),
        1 => {}
        _ => at.invalid("exactly one value must be specified", errors),
    }
}

/// Whether the text is a version as semver.org has them: `1.2.3-rc.1+build.5`.
fn is_version(text: &str) -> bool {
    let (version, build) = text.split_once('+').map_or((text, None), |(version, build)| (version, Some(build)));
    let (numbers, early) = version.split_once('-').map_or((version, None), |(numbers, early)| (numbers, Some(early)));
    let is_word = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let has_letters = |part: &str| part.bytes().any(|b| !b.is_ascii_digit());
    let is_number = |part: &str| !part.is_empty() && !has_letters(part) && (part == "0" || !part.starts_with('0'));
    numbers.split('.').count() == 3
        && numbers.split('.').all(is_number)
        && early.is_none_or(|early| early.split('.').all(|part| is_number(part) || (is_word(part) && has_letters(part))))
        && build.is_none_or(|build| build.split('.').all(is_word))
}

const OPTIONS_MAX: usize = 10;

/// How much of a capacity a claim can ask for, where several may use the device.
fn policy(at: &At<'_>, capacity: Quantity, errors: &mut Errors) {
    let (values, range, default) = (at.get("validValues"), at.get("validRange"), at.get("default"));
    if !values.is_empty() && range.is_set() {
        let words = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time";
        return at.forbidden(words, errors);
    }
    match Quantity::from_json(default.value) {
        None if !values.is_empty() => default.required("required when validValues is defined", errors),
        None if range.is_set() => default.required("required when validRange is defined", errors),
        Some(default) if !values.is_empty() => options(&values, default, capacity, errors),
        Some(default) if range.is_set() => bounds(&range, default, capacity, errors),
        _ => {}
    }
}

fn options(list: &At<'_>, default: Quantity, capacity: Quantity, errors: &mut Errors) {
    let amount = |at: &At<'_>| Quantity::from_json(at.value).unwrap_or(Quantity::ZERO);
    let all: Vec<At<'_>> = list.items().collect();
    for [_, next] in all.array_windows().filter(|[one, next]| amount(one) > amount(next)) {
        next.invalid_as(amount(next).to_string(), "values must be sorted in ascending order", errors);
    }
    let options = bounded(list, OPTIONS_MAX, errors);
    for option in options.iter().filter(|option| amount(option) > capacity) {
        option.invalid_as(amount(option).to_string(), format!("option is larger than capacity value: {capacity}"), errors);
    }
    unique(&options, |option| amount(option).value().to_string(), errors);
    if !options.iter().any(|option| amount(option) == default) {
        list.invalid_as(default.to_string(), "default value is not valid according to the requestPolicy", errors);
    }
}

fn bounds(range: &At<'_>, default: Quantity, capacity: Quantity, errors: &mut Errors) {
    let [low, high, by] = ["min", "max", "step"].map(|key| range.get(key));
    let Some(min) = Quantity::from_json(low.value) else { return low.required("required when validRange is defined", errors) };
    let mut refuse = |at: &At<'_>, wrong: bool, shown: Quantity, words: String| {
        if wrong {
            at.invalid_as(shown.to_string(), words, errors);
        }
    };
    refuse(&low, min > capacity, min, format!("min is larger than capacity value: {capacity}"));
    refuse(&low, default < min, default, format!("default is less than min: {min}"));
    let max = Quantity::from_json(high.value);
    if let Some(max) = max {
        refuse(&high, min > max, min, format!("min is larger than max: {max}"));
        refuse(&high, max > capacity, max, format!("max is larger than capacity value: {capacity}"));
        refuse(&high, default > max, default, format!("default is more than max: {max}"));
    }
    let Some(step) = Quantity::from_json(by.value) else { return };
    if step <= Quantity::ZERO {
        return refuse(&by, true, step, "must be greater than zero".to_owned());
    }
    let first = min + step;
    refuse(&by, first > capacity, step, format!("one step {first} is larger than capacity value: {capacity}"));
    for value in [Some(default), max].into_iter().flatten() {
        let is_off = value.value().saturating_sub(min.value()) % step.value() != 0;
        refuse(&by, is_off, value, format!("value is not a multiple of a given step ({step}) from ({min})"));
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
