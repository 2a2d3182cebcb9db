use std::time::Instant;

use k8s_openapi::api::resource::v1::ResourceClaim;
use serde_json::{Value, json};

use super::*;
use crate::cache::Delta;
use crate::scheduler::{Action, Outcome};
use crate::testing::{Driver, delta, info, node, on, pod, with};

const NO_DEVICES: &str = "2 cannot allocate all claims";

fn class() -> Value {
    json!({"kind": "DeviceClass", "metadata": {"name": "gpu"},
        "spec": {"extendedResourceName": "example.com/gpu", "selectors": [{"cel": {"expression": "device.driver == 'd'"}}]}})
}

/// A pool with the name of its node. Device `n` has the attribute `index: n`.
fn slice(node: &str, count: usize) -> Value {
    let devices: Vec<Value> = (0..count).map(|n| json!({"name": format!("gpu{n}"), "attributes": {"index": {"int": n}}})).collect();
    let pool = json!({"name": node, "generation": 1, "resourceSliceCount": 1});
    json!({"kind": "ResourceSlice", "metadata": {"name": node}, "spec": {"driver": "d", "nodeName": node, "pool": pool, "devices": devices}})
}

fn claim_with(name: &str, devices: Value) -> Value {
    let metadata = json!({"name": name, "namespace": "default", "uid": name, "resourceVersion": "1"});
    json!({"kind": "ResourceClaim", "metadata": metadata, "spec": {"devices": devices}})
}

fn claim(name: &str, count: usize) -> Value {
    claim_with(name, json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu", "count": count}}]}))
}

fn allocated(claim: Value, node: &str, pods: &[&str]) -> Value {
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    let results = json!([{"request": "r", "driver": "d", "pool": node, "device": "gpu0"}]);
    let consumers: Vec<Value> = pods.iter().map(|pod| json!({"resource": "pods", "name": pod, "uid": pod})).collect();
    let allocation = json!({"devices": {"results": results}, "nodeSelector": {"nodeSelectorTerms": [term]}});
    with(with(claim, "/metadata/resourceVersion", json!("2")), "/status", json!({"allocation": allocation, "reservedFor": consumers}))
}

fn user(name: &str, claims: &[&str]) -> Value {
    with(pod(name, 0, "1"), "/spec/resourceClaims", claims.iter().map(|claim| json!({"name": claim, "resourceClaimName": claim})).collect())
}

fn cache(objects: impl IntoIterator<Item = Value>) -> Cache {
    let mut cache = Cache::default();
    for object in [class(), node("w1")].into_iter().chain(objects) {
        match object["kind"].as_str().unwrap() {
            "Node" => cache.set_node(delta(object).object),
            "DeviceClass" => cache.devices.apply_class(&delta(object)),
            "ResourceSlice" => cache.devices.pools.apply(&delta(object)),
            _ => _ = cache.devices.claims.apply(&delta(object)),
        }
    }
    cache
}

/// What PreBind would write for the pod on `w1`.
fn plan(pod: Value, cache: &Cache) -> Result<Vec<Value>, String> {
    let (pod, budget) = (info(pod), Budget::new(Duration::from_millis(10)));
    let claims = PodClaims::of(&pod, &cache.devices)?.unwrap();
    let plans = claims.plan(cache.node("w1").unwrap(), &budget).map_err(|failure| format!("{failure:?}"))?;
    Ok(plans.iter().map(|plan| json!({"claim": plan.claim.as_ref(), "allocation": plan.allocation, "mappings": plan.mappings})).collect())
}

#[test]
fn a_pod_waits_for_its_claim_its_class_and_a_complete_pool() {
    let templated = with(pod("p", 0, "1"), "/spec/resourceClaims", json!([{"name": "a", "resourceClaimTemplateName": "t"}]));
    let mut driver = Driver::new([templated.clone()]);
    driver.expect(&[]);
    driver.apply(with(templated, "/status/resourceClaimStatuses", json!([{"name": "a", "resourceClaimName": "c"}])));
    driver.expect(&["could not find ResourceClaim \"default/c\""]);
    driver.apply(claim("c", 2));
    driver.expect(&["pod is not owner"]);
    driver.delete(claim("c", 2));
    driver.apply(with(claim("c", 2), "/metadata/ownerReferences", json!([{"uid": "p", "controller": true}])));
    driver.expect(&["request r: device class gpu does not exist"]);

    let part = |name: &str, generation: i64, device: &str| {
        let part = with(slice("w2", 0), "/spec/pool", json!({"name": "w2", "generation": generation, "resourceSliceCount": 2}));
        with(with(part, "/metadata/name", json!(name)), "/spec/devices", json!([{"name": device}]))
    };
    for (object, expected) in [
        (class(), &[NO_DEVICES][..]),
        (part("a", 1, "x"), &[NO_DEVICES]),
        (part("b", 2, "y"), &[NO_DEVICES]),
        (part("a", 2, "y"), &["resource pool d/w2 is invalid: duplicate device name y"]),
        (part("a", 2, "x"), &["pre-bind", "bind w2"]),
    ] {
        driver.wait(10);
        driver.expect(&[]);
        driver.apply(object);
        driver.expect(expected);
    }
}

#[test]
fn two_pods_never_get_one_device() {
    let mut driver = Driver::new([class(), slice("w1", 1), claim("a", 1), claim("b", 1), user("p", &["a"]), user("q", &["b"])]);
    let (first, action) = driver.next_action().unwrap();
    assert!(matches!(action, Action::PreBind { .. }));
    driver.apply(user("sharer", &["a"]));
    driver.expect(&[NO_DEVICES, "resource claim default/a is in the process of being allocated"]);

    driver.apply(allocated(claim("a", 1), "w1", &["p"]));
    driver.scheduler.finish(&first, Outcome::PreBindWritten, driver.now);
    driver.wait(10);
    driver.expect(&["p: bind w1", "sharer: pre-bind", "sharer: bind w1"]);

    driver.apply(claim("a", 1));
    driver.expect(&["q: pre-bind", "q: bind w1"]);
}

#[test]
fn a_write_that_may_have_succeeded_keeps_its_devices() {
    let object = |claim: Value| delta::<ResourceClaim>(claim);
    let abandoned = |was_sent: bool| {
        let mut cache = cache([slice("w1", 1), claim("a", 1), claim("b", 1)]);
        let allocation = serde_json::from_value(plan(user("p", &["a"]), &cache).unwrap()[0]["allocation"].clone()).unwrap();
        let assumed = cache.devices.claims.assume(Some("a".to_owned()), allocation);
        assert!(!was_sent || assumed.begin_write(&object(claim("a", 1)).object));
        cache.devices.claims.close(&assumed);
        assert!(!assumed.begin_write(&object(claim("a", 1)).object));
        cache
    };
    let is_free = |cache: &Cache| plan(user("q", &["b"]), cache).is_ok();
    assert!(is_free(&abandoned(false)));
    assert!(!is_free(&abandoned(true)));
    assert!(plan(user("p", &["a"]), &abandoned(true)).is_ok(), "the claim itself can be written again");

    for (change, frees) in [
        (object(claim("a", 1)), false),
        (object(allocated(claim("a", 1), "w1", &["p"])), false),
        (object(with(claim("a", 1), "/metadata/resourceVersion", json!("2"))), true),
        (Delta { deleted: true, ..object(claim("a", 1)) }, true),
    ] {
        let mut cache = abandoned(true);
        assert_eq!((cache.devices.claims.apply(&change), is_free(&cache)), (frees, frees));
    }

    let (mut cache, now) = (abandoned(true), Instant::now());
    for (minutes, frees) in [(0, false), (4, false), (5, true)] {
        cache.devices.claims.expire(now + Duration::from_mins(minutes));
        assert_eq!(is_free(&cache), frees);
    }
}

#[test]
fn a_claim_that_keeps_the_pod_from_every_node_is_released_unless_others_use_it() {
    let full = on("w1", pod("big", 0, "4"));
    for (consumers, expected) in [
        (&[][..], "deallocating ResourceClaim c"),
        (&["p"], "deallocating ResourceClaim c"),
        (&["p", "q"], "giving up the reservation of ResourceClaim c"),
        (&["q"], "1 resourceclaim not available on the node. preemption:"),
        (&["q"; 256], "resourceclaim in use"),
    ] {
        Driver::new([class(), full.clone(), allocated(claim("c", 1), "w1", consumers), user("p", &["c"])]).expect(&[expected]);
    }
}

#[test]
fn a_pod_preempts_only_where_it_can_get_its_devices() {
    let urgent = with(user("p", &["c"]), "/spec/priority", json!(10));
    let objects = [class(), slice("w2", 1), claim("c", 1), on("w1", pod("a", 0, "4")), on("w2", pod("b", 5, "4")), urgent];
    Driver::new(objects).expect(&["preempt b on w2"]);
}

#[test]
fn a_taint_rule_keeps_devices_from_claims_that_do_not_tolerate_it() {
    let rule = json!({"kind": "DeviceTaintRule", "metadata": {"name": "t"},
        "spec": {"deviceSelector": {"pool": "w1"}, "taint": {"key": "k", "value": "v", "effect": "NoExecute"}}});
    let tolerant = |name: &str, value: &str| {
        let exactly = json!({"deviceClassName": "gpu", "tolerations": [{"key": "k", "value": value}]});
        claim_with(name, json!({"requests": [{"name": "r", "exactly": exactly}]}))
    };
    let objects = [class(), slice("w1", 2), rule.clone(), tolerant("a", "v"), tolerant("b", "other"), user("p", &["a"])];
    let mut driver = Driver::new(objects);
    driver.expect(&["pre-bind", "bind w1"]);
    driver.apply(user("q", &["b"]));
    driver.expect(&[NO_DEVICES]);
    driver.wait(10);
    driver.delete(rule);
    driver.expect(&["pre-bind", "bind w1"]);
}

#[test]
fn the_node_with_the_preferred_alternative_wins() {
    let entries = json!([{"name": "two", "deviceClassName": "gpu", "count": 2}, {"name": "one", "deviceClassName": "gpu"}]);
    let claim = claim_with("c", json!({"requests": [{"name": "r", "firstAvailable": entries}]}));
    Driver::new([class(), slice("w1", 1), slice("w2", 2), claim, user("p", &["c"])]).expect(&["pre-bind", "bind w2"]);
}

#[test]
fn a_selector_that_fails_on_one_node_keeps_the_pod_off_all() {
    let exactly = json!({"deviceClassName": "gpu", "selectors": [{"cel": {"expression": "device.attributes['d'].index == 0"}}]});
    let claim = claim_with("c", json!({"requests": [{"name": "r", "exactly": exactly}]}));
    let bare = with(slice("w2", 0), "/spec/devices", json!([{"name": "x"}]));
    Driver::new([class(), slice("w1", 1), bare, claim, user("p", &["c"])])
        .expect(&["claim default/c: selector #0 on device d/w2/x: CEL runtime error: no such key: index"]);
}

#[test]
fn the_result_has_the_configuration_of_the_chosen_requests_and_the_nodes_of_the_devices() {
    let config = |label: &str, requests: &[&str]| json!({"opaque": {"driver": "d", "parameters": {"is": label}}, "requests": requests});
    let entries = json!([{"name": "big", "deviceClassName": "gpu", "count": 9}, {"name": "small", "deviceClassName": "gpu"}]);
    let devices = json!({
        "requests": [{"name": "a", "exactly": {"deviceClassName": "gpu"}}, {"name": "b", "firstAvailable": entries}],
        "config": [config("unused", &["b/big"]), config("small", &["b/small"]), config("both", &["a", "b"])],
    });
    let selector = json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "host", "operator": "Exists"}]}]});
    let network = with(with(slice("w1", 2), "/spec/nodeName", Value::Null), "/spec/nodeSelector", selector.clone());
    let cache = cache([with(class(), "/spec/config", json!([config("class", &[])])), network, claim_with("c", devices)]);
    let opaque = |label: &str| config(label, &[])["opaque"].clone();
    let expected = json!({"nodeSelector": selector, "devices": {
        "results": [
            {"request": "a", "driver": "d", "pool": "w1", "device": "gpu0"},
            {"request": "b/small", "driver": "d", "pool": "w1", "device": "gpu1"},
        ],
        "config": [
            {"source": "FromClass", "opaque": opaque("class")},
            {"source": "FromClaim", "opaque": opaque("small"), "requests": ["b/small"]},
            {"source": "FromClaim", "opaque": opaque("both")},
        ],
    }});
    assert_eq!(plan(user("p", &["c", "c"]), &cache).unwrap().iter().map(|plan| &plan["allocation"]).collect::<Vec<_>>(), [&expected]);
}

#[test]
fn hopeless_searches_end_early() {
    let names: Vec<String> = (0..17).map(|n| n.to_string()).collect();
    let many = cache(names.iter().map(|name| claim(name, 1)).chain([slice("w1", 16)]));
    let pod = user("p", &names.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(plan(pod, &many).unwrap_err(), "Node(\"cannot allocate all claims\")");

    let requests = json!([{"name": "a", "exactly": {"deviceClassName": "gpu", "count": 16}}, {"name": "b", "exactly": {"deviceClassName": "gpu", "count": 2}}]);
    let hard = claim_with("c", json!({"requests": requests, "constraints": [{"requests": ["b"], "matchAttribute": "d/index"}]}));
    assert!(plan(user("p", &["c"]), &cache([slice("w1", 64), hard])).unwrap_err().contains("timed out trying to allocate devices"));
    assert!(plan(user("p", &["c"]), &cache([claim("c", 33)])).unwrap_err().contains("exceeds the claim limit of 32"));
}

#[test]
fn binding_conditions_must_be_true_and_failure_conditions_false() {
    let result =
        json!({"driver": "d", "pool": "p", "device": "x", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Failed"]});
    for (condition, status, expected) in [("Attached", "False", Some(false)), ("Attached", "True", Some(true)), ("Failed", "True", None)] {
        let device = json!({"driver": "d", "pool": "p", "device": "x", "conditions": [{"type": condition, "status": status, "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
        let claim = with(claim("c", 1), "/status", json!({"allocation": {"devices": {"results": [result]}}, "devices": [device]}));
        assert_eq!(reservation::can_be_bound(&delta(claim.clone()).object).ok(), expected);
        let outcome: &[&str] = if expected.is_some() { &["pre-bind", "bind"] } else { &["deallocating ResourceClaim c"] };
        Driver::new([claim, user("p", &["c"])]).expect(outcome);
    }
}

#[test]
fn an_extended_resource_comes_from_a_class_where_the_node_has_none() {
    let container = |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"cpu": "0", "example.com/gpu": count}}});
    let spec =
        json!({"initContainers": [container("i", "4"), container("j", "1")], "containers": [container("a", "1"), container("b", "2")]});
    let pod = with(pod("p", 0, "0"), "/spec", spec);
    let plans = plan(pod.clone(), &cache([slice("w1", 4)])).unwrap();
    let list =
        |list: &Value, show: fn(&Value) -> String| list.as_array().unwrap().iter().map(show).collect::<Vec<_>>().join(" ").replace('"', "");
    assert_eq!(
        list(&plans[0]["claim"]["spec"]["devices"]["requests"], |request| format!("{}={}", request["name"], request["exactly"]["count"])),
        "container-0-request-1=1 container-2-request-1=1 container-3-request-1=2"
    );
    let mappings = list(&plans[0]["mappings"], |mapping| format!("{}={}", mapping["containerName"], mapping["requestName"]));
    assert_eq!(mappings.replace("container-", "").replace("-request-1", ""), "a=2 b=3 i=2 i=3 j=2 i=0");

    let mut driver = Driver::new([slice("w2", 4), pod.clone()]);
    driver.expect(&["2 Insufficient example.com/gpu"]);
    driver.wait(10);
    driver.apply(class());
    driver.expect(&["pre-bind", "bind w2"]);
    Driver::new([class(), with(node("w1"), "/status/allocatable", json!({"pods": "9", "example.com/gpu": "4"})), pod.clone()])
        .expect(&["bind w1"]);

    let leftover = with(with(plans[0]["claim"].clone(), "/metadata/name", json!("old")), "/metadata/uid", json!("old"));
    Driver::new([class(), slice("w2", 4), leftover, pod]).expect(&["deleting ResourceClaim old"]);
}
