//! Patches of the maximum request size must finish in seconds: no algorithm may be quadratic.

use std::time::{Duration, Instant};

use crate::apps::{app, applied, at, created, object, updated, writer};
use serde_json::{Value, json};
use tricorn_patch::{json_patch, merge_patch, strategic_merge, track_update};
use tricorn_schema::Definitions;

const ITEMS: usize = 50_000;
const LIMIT: Duration = Duration::from_secs(120);

fn containers(from: usize, image: &str) -> Value {
    // Reverse name order is the worst case for a sorted list.
    (from..from + ITEMS).rev().map(|i| json!({"name": i.to_string(), "image": image})).collect()
}

#[test]
fn writes_of_large_lists() {
    let start = Instant::now();
    let live = created("a", 1, json!({"containers": containers(0, "x")}));
    let live = updated(&live, "b", 2, |o| o["spec"]["containers"] = containers(ITEMS / 2, "y"));
    let other = applied(Some(&live), "me", 3, json!({"containers": containers(ITEMS, "z")}), true).unwrap();
    assert_eq!(other["spec"]["containers"].as_array().unwrap().len(), ITEMS + ITEMS / 2);
    let mut replaced = object(json!({"containers": []}));
    let time = at(4);
    track_update(app(), Some(&other), &mut replaced, &writer("c", &time));
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
}

#[test]
fn strategic_merges_of_large_lists() {
    let definitions = Definitions::from_openapi(&json!({"definitions": {"T": {"type": "object", "properties": {
        "words": {"type": "array", "items": {"type": "string"}, "x-kubernetes-patch-strategy": "merge"},
        "items": {"type": "array", "x-kubernetes-patch-strategy": "merge", "x-kubernetes-patch-merge-key": "name",
            "items": {"type": "object", "properties": {"name": {"type": "string"}, "image": {"type": "string"}}}}}}}}));
    let node = definitions.node("T").unwrap();
    let words = |from: usize| (from..from + ITEMS).map(|i| json!(i.to_string())).collect::<Value>();
    let mut target = json!({"items": containers(0, "x"), "words": words(0)});
    let patch = json!({"items": containers(ITEMS / 2, "y"), "$setElementOrder/items": containers(ITEMS / 2, ""), "words": words(ITEMS / 2),
        "$deleteFromPrimitiveList/words": words(0), "$setElementOrder/words": words(ITEMS / 2)});
    let start = Instant::now();
    strategic_merge(node, &mut target, &patch).unwrap();
    assert_eq!(target["items"].as_array().unwrap().len(), ITEMS + ITEMS / 2);
    assert_eq!(target["words"].as_array().unwrap().len(), ITEMS);
    for (mentions, is_merged) in [(64, true), (65, false)] {
        assert_eq!(strategic_merge(node, &mut target, &json!({"items": vec![json!({"name": "1"}); mentions]})).is_ok(), is_merged);
    }
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
}

#[test]
fn patches_of_large_maps() {
    let definitions = Definitions::from_openapi(&json!({"definitions": {"T": {"type": "object", "properties": {
        "data": {"type": "object", "additionalProperties": {"type": "string"}}}}}}));
    let node = definitions.node("T").unwrap();
    let data = |value: Value| (0..8 * ITEMS).map(|i| (i.to_string(), value.clone())).collect::<Value>();
    let full = json!({"data": data(json!("x"))});
    let mut nulls = data(Value::Null);
    let start = Instant::now();
    let mut target = full.clone();
    merge_patch(&mut target, &json!({"data": nulls})).unwrap();
    assert_eq!(target, json!({"data": {}}));

    nulls["$retainKeys"] = (0..8 * ITEMS).map(|i| i.to_string()).collect();
    let mut target = full.clone();
    strategic_merge(node, &mut target, &json!({"data": nulls})).unwrap();
    assert_eq!(target, json!({"data": {}}));

    let mut target = full;
    strategic_merge(node, &mut target, &json!({"data": data(json!([]))})).unwrap();
    assert_eq!(target["data"]["0"], json!([]));
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
}

#[test]
fn many_managers_are_folded_at_once() {
    let entry = |i: usize| {
        json!({"manager": i.to_string(), "operation": "Update", "apiVersion": "apps/v1", "time": at(1), "fieldsType": "FieldsV1",
            "fieldsV1": {"f:metadata": {"f:labels": {(format!("f:{i}")): {}}}}})
    };
    let live = created("a", 1, json!({"replicas": 1}));
    let start = Instant::now();
    let new = updated(&live, "b", 2, |o| {
        o["spec"]["replicas"] = json!(2);
        o["metadata"]["managedFields"] = (0..ITEMS).map(entry).collect();
    });
    assert_eq!(new["metadata"]["managedFields"].as_array().unwrap().len(), 10);
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
}

/// A long key is repeated in the path of every field below it.
#[test]
fn error_messages_are_bounded() {
    let key = "x".repeat(100_000);
    let spec = |field: &str| {
        let ports: Value = (0..1000).map(|port| json!({"port": port, (field): "a"})).collect();
        json!({"containers": [{"name": key, "ports": ports}]})
    };
    let live = created("a", 1, spec("name"));
    let mut others = spec("name");
    others["containers"][0]["ports"].as_array_mut().unwrap().iter_mut().for_each(|port| port["name"] = json!("b"));
    for (wrong, why) in [(others, "conflict"), (spec("nope"), "not declared")] {
        let refused = applied(Some(&live), "me", 2, wrong, false).unwrap_err();
        assert!(refused.message().contains(why) && refused.message().len() < 4 << 20, "{}", refused.message().len());
    }
}

#[test]
fn json_patch_limits_moved_values() {
    let moves = [json!({"op": "move", "from": "/a", "path": "/b"}), json!({"op": "move", "from": "/b", "path": "/a"})];
    let shifts = [json!({"op": "add", "path": "/a/0", "value": 0}), json!({"op": "remove", "path": "/a/0"})];
    let appends = [json!({"op": "add", "path": "/a/-", "value": 0}), json!({"op": "remove", "path": "/a/-1"})];
    for (pair, is_done) in [(moves, false), (shifts, false), (appends, true)] {
        let patch = pair.into_iter().cycle().take(10_000).collect();
        assert_eq!(json_patch(&mut json!({"a": vec![0; ITEMS]}), &patch).is_ok(), is_done);
    }
}
