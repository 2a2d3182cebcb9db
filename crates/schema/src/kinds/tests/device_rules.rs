//! Tests of device selectors, fractional capacity, DeviceTaintRules and the deallocation of claims.

use tricorn_meta::Timestamp;

use super::*;

#[test]
fn selectors_must_compile_and_be_cheap() {
    let classes = Fixture::new("resource.k8s.io", "DeviceClass", false, json!({}));
    let class = |expression: &str| json!({"spec": {"selectors": [{"cel": {"expression": expression}}]}});
    let costly = "abcdefg".chars().fold("true".to_owned(), |inner, name| format!("[0,1,2,3,4,5,6,7,8,9].all({name}, {inner})"));
    classes.accepts(&[class("device.driver == 'a.b'")]);
    classes.rejects(&[
        (class("device.x"), "spec.selectors[0].cel.expression: Invalid value: \"device.x\": compilation failed"),
        (class("1"), "spec.selectors[0].cel.expression: Invalid value: \"1\": must evaluate to bool"),
        (class(&costly), "spec.selectors[0].cel.expression: Forbidden: too complex, exceeds cost limit"),
    ]);
}

#[test]
fn a_capacity_range_can_have_fractions() {
    let spec = json!({"driver": "a.b", "nodeName": "n", "pool": {"name": "p", "resourceSliceCount": 1}});
    let slices = Fixture::new("resource.k8s.io", "ResourceSlice", false, json!({"spec": spec}));
    let with_policy = |policy: Value| {
        let capacity = json!({"c": {"value": "4", "requestPolicy": policy}});
        json!({"spec": {"devices": [{"name": "d", "allowMultipleAllocations": true, "capacity": capacity}]}})
    };
    let range = |default: &str, min: &str, step: &str| with_policy(json!({"default": default, "validRange": {"min": min, "step": step}}));
    slices.accepts(&[range("750m", "250m", "250m"), with_policy(json!({"default": "100m", "validValues": ["100m", "200m"]}))]);
    let at = |rest: &str| format!("spec.devices[0].capacity[c].requestPolicy.validRange.{rest}");
    slices.rejects(&[
        (range("600m", "250m", "250m"), &at("step: Invalid value: \"600m\": value is not a multiple")),
        (range("1500m", "1", "1"), &at("step: Invalid value: \"1500m\": value is not a multiple")),
        (range("1", "1", "1u"), &at("step: Invalid value: \"1u\": value cannot be represented as a milli value")),
        (range("1", "-1", "1"), &at("min: Invalid value: \"-1\": must be greater than or equal to 0")),
    ]);
}

#[test]
fn taint_rules_are_validated() {
    let rules = Fixture::new("resource.k8s.io", "DeviceTaintRule", false, json!({"spec": {"taint": {"key": "k", "effect": "None"}}}));
    let selecting = |selector: Value| json!({"spec": {"deviceSelector": selector}});
    rules.accepts(&[json!({}), selecting(json!({"driver": "a.b", "pool": "p/q", "device": "d"}))]);
    rules.rejects(&[
        (selecting(json!({"pool": ""})), "spec.deviceSelector.pool: Required value"),
        (selecting(json!({"device": "D"})), "spec.deviceSelector.device: Invalid value: \"D\""),
        (json!({"spec": {"taint": {"effect": "x"}}}), "spec.taint.effect: Unsupported value: \"x\""),
    ]);
}

#[test]
fn the_time_of_a_rule_follows_its_effect() {
    let (earlier, given, now) = ("2020-01-01T00:00:00Z", "2021-01-01T00:00:00Z", "2022-01-01T00:00:00Z");
    let rule = |effect: &str, time: Option<&str>| json!({"spec": {"taint": {"effect": effect, "timeAdded": time}}});
    let old = rule("None", Some(earlier));
    for (mut new, old, expected) in [
        (rule("None", None), &Value::Null, now),
        (rule("None", None), &old, earlier),
        (rule("NoExecute", Some(earlier)), &old, now),
        (rule("NoExecute", Some(given)), &old, given),
    ] {
        set_timestamps("resource.k8s.io", "DeviceTaintRule", &mut new, old, "", Timestamp::parse(now).unwrap());
        assert_eq!(new["spec"]["taint"]["timeAdded"], expected);
    }
}

#[test]
fn deallocation_drops_the_status_of_the_devices() {
    let devices = json!([{"driver": "a.b", "pool": "p", "device": "d"}]);
    let old = json!({"status": {"allocation": {"devices": {"results": devices}}, "devices": devices}});
    for (mut new, is_kept) in [(old.clone(), true), (json!({"status": {"devices": devices}}), false)] {
        prepare_for_update("resource.k8s.io", "ResourceClaim", &mut new, &old, Some("status"));
        assert_eq!(new["status"].get("devices").is_some(), is_kept);
    }
}
