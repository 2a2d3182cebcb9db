//! Field ownership after creates, updates and applies.

use crate::apps::{app, applied, at, created, fields, object, status_writer, updated, writer};
use serde_json::{Value, json};
use tricorn_patch::{WriteContext, apply, track_update};
use tricorn_schema::Definitions;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

#[test]
fn creator_owns_the_fields_in_the_request() {
    let app = created(
        "kubectl-create",
        1,
        json!({"replicas": 1, "selector": {"matchLabels": {"app": "a"}}, "strategy": {"type": "R", "rolling": {"surge": "25%"}},
            "containers": [{"name": "c", "image": "i", "resources": {}, "ports": [{"port": 80, "protocol": "TCP"}]}]}),
    );
    assert_eq!(
        app["metadata"]["managedFields"],
        json!([{"manager": "kubectl-create", "operation": "Update", "apiVersion": "apps/v1", "time": at(1), "fieldsType": "FieldsV1", "fieldsV1": {
            "f:spec": {
                "f:containers": {"k:{\"name\":\"c\"}": {".": {}, "f:image": {}, "f:name": {},
                    "f:ports": {".": {}, "k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}, "f:protocol": {}}}, "f:resources": {}}},
                "f:replicas": {}, "f:selector": {}, "f:strategy": {"f:rolling": {".": {}, "f:surge": {}}, "f:type": {}}}}}])
    );
}

#[test]
fn custom_resources_own_the_spec_field_itself() {
    let mut new = object(json!({"replicas": 1}));
    let time = at(1);
    let custom = WriteContext { builtin: false, ..writer("m", &time) };
    let spec = json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
    let kind = Definitions::from_openapi(&json!({"definitions": {"T": {"type": "object", "properties": {"spec": spec}}}}));
    track_update(kind.node("T").unwrap(), None, &mut new, &custom);
    assert_eq!(fields(&new, "m", "Update"), json!({"f:spec": {".": {}, "f:replicas": {}}}));
}

#[test]
fn changed_field_moves_to_the_writer() {
    let first = created("a", 1, json!({"replicas": 1, "paused": true}));
    let second = updated(&first, "b", 2, |o| o["spec"]["replicas"] = json!(2));
    assert_eq!(fields(&second, "a", "Update"), json!({"f:spec": {"f:paused": {}}}));
    assert_eq!(fields(&second, "b", "Update"), json!({"f:spec": {"f:replicas": {}}}));
    let third = updated(&second, "c", 3, |o| {
        o["spec"].as_object_mut().unwrap().remove("paused");
    });
    assert_eq!(fields(&third, "a", "Update"), Value::Null, "an empty entry is removed");
    assert_eq!(fields(&third, "c", "Update"), Value::Null, "removing is not owning");
}

#[test]
fn a_write_that_changes_nothing_changes_no_entry() {
    let first = created("a", 1, json!({"replicas": 1}));
    assert_eq!(updated(&first, "b", 2, |_| {}), first);
    let only_metadata = updated(&first, "b", 2, |o| o["metadata"]["resourceVersion"] = json!("7"));
    assert_eq!(only_metadata["metadata"]["managedFields"], first["metadata"]["managedFields"]);
}

#[test]
fn managed_fields_in_the_request() {
    let live = created("a", 1, json!({"replicas": 1}));
    let without = updated(&live, "a", 2, |o| {
        o["metadata"].as_object_mut().unwrap().remove("managedFields");
    });
    assert_eq!(without["metadata"]["managedFields"], live["metadata"]["managedFields"], "a request without managed fields keeps them");
    let reset = updated(&live, "a", 2, |o| o["metadata"]["managedFields"] = json!([{}]));
    assert_eq!(reset["metadata"].get("managedFields"), None, "the client cleared the entries");
    let garbage = updated(&live, "a", 2, |o| o["metadata"]["managedFields"] = json!([{"operation": "Jump"}]));
    assert_eq!(garbage["metadata"]["managedFields"], live["metadata"]["managedFields"]);
    let untracked = json!({"apiVersion": "apps/v1", "kind": "App", "metadata": {"uid": "u"}, "spec": {}});
    assert_eq!(updated(&untracked, "a", 2, |o| o["spec"]["replicas"] = json!(1))["metadata"].get("managedFields"), None);
}

#[test]
fn status_has_an_entry_of_its_own() {
    let live = created("a", 1, json!({"replicas": 1}));
    let mut new = live.clone();
    new["status"] = json!({"ready": 1, "conditions": [{"type": "Ok", "status": "True"}]});
    new["spec"]["replicas"] = json!(9);
    let time = at(2);
    track_update(app(), Some(&live), &mut new, &status_writer("a", &time));
    let entries = new["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!(entries.len(), 2);
    assert_eq!(entries[1]["subresource"], "status");
    assert_eq!(
        entries[1]["fieldsV1"],
        json!({"f:status": {".": {}, "f:conditions": {".": {}, "k:{\"type\":\"Ok\"}": {".": {}, "f:status": {}, "f:type": {}}}, "f:ready": {}}})
    );
    assert_eq!(entries[0]["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}), "the status subresource does not take the spec");
}

#[test]
fn oldest_update_entries_are_merged() {
    let mut live = created("first", 0, json!({"replicas": 1}));
    for i in 0..15u32 {
        live = updated(&live, &format!("m{i}"), i + 1, |o| o["metadata"]["labels"][format!("l{i}")] = json!("x"));
    }
    let entries = live["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!(entries.len(), 10);
    assert_eq!(entries[0]["manager"], "ancient-changes");
    let folded = entries[0]["fieldsV1"]["f:metadata"]["f:labels"].as_object().unwrap();
    assert!(folded.contains_key("f:l0") && folded.contains_key("f:l5") && !folded.contains_key("f:l6"), "{folded:?}");
    assert_eq!(entries[0]["fieldsV1"]["f:spec"], json!({"f:replicas": {}}));
}

#[test]
fn merged_update_entries_share_one_entry() {
    let mut live = created("a00", 1, json!({"replicas": 1}));
    for i in 1..15 {
        live = updated(&live, &format!("a{i:02}"), 1, |o| o["metadata"]["labels"][format!("l{i}")] = json!("x"));
    }
    let entries = live["metadata"]["managedFields"].as_array().unwrap();
    let folded = entries.iter().filter(|entry| entry["manager"] == "ancient-changes").count();
    let labels = entries.iter().filter_map(|entry| entry["fieldsV1"]["f:metadata"]["f:labels"].as_object());
    let owned: usize = labels.map(|labels| labels.keys().filter(|element| *element != ".").count()).sum();
    assert_eq!((entries.len(), folded, owned), (10, 1, 14));
}

#[test]
fn items_with_duplicate_keys_are_atomic() {
    let the_element = json!({"f:spec": {"f:containers": {"k:{\"name\":\"a\"}": {}}}});
    let mine = json!({"containers": [{"name": "a", "image": "k"}]});

    let live = created("m", 1, json!({"containers": [{"name": "a", "image": "i"}, {"name": "a", "image": "j"}]}));
    assert_eq!(fields(&live, "m", "Update"), the_element);
    let refused = applied(Some(&live), "me", 2, mine.clone(), false).unwrap_err();
    assert!(refused.message().ends_with(": .spec.containers[name=\"a\"]"), "{}", refused.message());
    let forced = applied(Some(&live), "me", 2, mine.clone(), true).unwrap();
    assert_eq!(forced["spec"], mine, "the applied item replaces all duplicates");

    let live = applied(None, "me", 1, mine, false).unwrap();
    let doubled = updated(&live, "other", 2, |o| o["spec"]["containers"].as_array_mut().unwrap().push(json!({"name": "a"})));
    assert_eq!((fields(&doubled, "me", "Apply"), fields(&doubled, "other", "Update")), (Value::Null, the_element));
    let left = applied(Some(&doubled), "me", 3, json!({}), false).unwrap();
    assert_eq!(left["spec"], doubled["spec"]);
}

#[test]
fn map_that_becomes_atomic_is_owned_as_a_whole() {
    let schema = |how: &str| {
        let text = json!({"type": "string"});
        let map = json!({"type": "object", "additionalProperties": text, "x-kubernetes-map-type": how});
        Definitions::from_openapi(&json!({"definitions": {"T": {"type": "object", "properties": {"apiVersion": text, "kind": text,
            "metadata": {"type": "object", "properties": {"name": text, "namespace": text}},
            "spec": {"type": "object", "properties": {"map": map}}}}}}))
    };
    let (before, now) = (schema("granular"), schema("atomic"));
    let time = at(1);
    let custom = |manager| WriteContext { builtin: false, ..writer(manager, &time) };
    let config = |value: &str| object(json!({"map": {"a": value}}));
    let live = apply(before.node("T").unwrap(), None, &config("1"), &custom("one"), false).unwrap();
    assert_eq!(fields(&live, "one", "Apply"), json!({"f:spec": {"f:map": {"f:a": {}}}}));

    let refused = apply(now.node("T").unwrap(), Some(&live), &config("2"), &custom("two"), false).unwrap_err();
    assert!(refused.message().ends_with("conflict with \"one\": .spec.map"), "{}", refused.message());
    let mut new = live.clone();
    new["spec"]["map"]["b"] = json!("2");
    track_update(now.node("T").unwrap(), Some(&live), &mut new, &custom("two"));
    assert_eq!((fields(&new, "one", "Apply"), fields(&new, "two", "Update")), (Value::Null, json!({"f:spec": {"f:map": {}}})));
}

#[test]
fn conflict_names_the_owner() {
    let live = created("kubectl-client-side-apply", 1, json!({"replicas": 1}));
    let refused = applied(Some(&live), "me", 2, json!({"replicas": 2}), false).unwrap_err();
    assert_eq!(refused.code(), 409);
    assert_eq!(
        refused.message(),
        "Apply failed with 1 conflict: conflict with \"kubectl-client-side-apply\" using apps/v1: .spec.replicas"
    );
    let cause = &refused.details().unwrap().causes[0];
    assert_eq!((cause.reason.as_str(), cause.field.as_str()), ("FieldManagerConflict", ".spec.replicas"));
    assert_eq!(cause.message, "conflict with \"kubectl-client-side-apply\" using apps/v1");

    let shared = applied(Some(&live), "me", 2, json!({"replicas": 1}), false).unwrap();
    assert_eq!(fields(&shared, "me", "Apply"), fields(&shared, "kubectl-client-side-apply", "Update"), "the same value is no conflict");

    let forced = applied(Some(&live), "me", 2, json!({"replicas": 2}), true).unwrap();
    assert_eq!((fields(&forced, "kubectl-client-side-apply", "Update"), &forced["spec"]["replicas"]), (Value::Null, &json!(2)));

    let other = applied(None, "one", 1, json!({"replicas": 1, "containers": [{"name": "c", "image": "i"}]}), false).unwrap();
    let refused = applied(Some(&other), "two", 2, json!({"replicas": 2, "containers": [{"name": "c", "image": "j"}]}), false).unwrap_err();
    assert_eq!(
        refused.message(),
        "Apply failed with 2 conflicts: conflicts with \"one\":\n- .spec.replicas\n- .spec.containers[name=\"c\"].image"
    );
}

#[test]
fn fields_no_longer_applied_are_pruned_unless_shared() {
    let first = applied(
        None,
        "me",
        1,
        json!({"replicas": 1, "paused": true, "containers": [{"name": "a", "image": "i"}, {"name": "b", "image": "i"}]}),
        false,
    )
    .unwrap();
    // Another applier holds one container too; the server has defaulted something in the other.
    let mut live =
        applied(Some(&first), "other", 2, json!({"containers": [{"name": "a", "resources": {"limits": {"cpu": "1"}}}]}), false).unwrap();
    live["spec"]["containers"][1]["ports"] = json!([{"port": 1, "protocol": "TCP"}]);
    let second = applied(Some(&live), "me", 3, json!({"replicas": 1}), false).unwrap();
    assert_eq!(second["spec"], json!({"replicas": 1, "containers": [{"name": "a", "resources": {"limits": {"cpu": "1"}}}]}));
    assert_eq!(fields(&second, "me", "Apply"), json!({"f:spec": {"f:replicas": {}}}));

    // Owning a field of a container does not keep the container.
    let live = updated(&first, "other", 2, |o| o["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}}));
    let second = applied(Some(&live), "me", 3, json!({"replicas": 1}), false).unwrap();
    assert_eq!((&second["spec"], fields(&second, "other", "Update")), (&json!({"replicas": 1}), Value::Null));

    let shared = applied(Some(&first), "two", 2, json!({"paused": true}), false).unwrap();
    let kept = applied(Some(&shared), "me", 3, json!({"replicas": 1}), false).unwrap();
    assert_eq!(kept["spec"], json!({"replicas": 1, "paused": true}), "another applier holds it");
    let gone = applied(Some(&kept), "two", 4, json!({}), false).unwrap();
    assert_eq!(gone["spec"], json!({"replicas": 1}));
}

#[test]
fn lists_merge_by_their_type() {
    let one = applied(None, "one", 1, json!({"args": ["a"], "containers": [{"name": "a"}, {"name": "b"}]}), false).unwrap();
    let two =
        applied(Some(&one), "two", 2, json!({"containers": [{"name": "x"}, {"name": "b", "image": "i"}, {"name": "y"}]}), false).unwrap();
    let names: Vec<&Value> = two["spec"]["containers"].as_array().unwrap().iter().map(|c| &c["name"]).collect();
    assert_eq!(names, ["a", "x", "b", "y"]);
    assert!(
        applied(Some(&two), "two", 3, json!({"args": ["b"]}), false).unwrap_err().message().ends_with("conflict with \"one\": .spec.args")
    );

    let mut config = object(json!({}));
    config.as_object_mut().unwrap().remove("spec");
    config["metadata"]["finalizers"] = json!(["x"]);
    let time = at(4);
    let three = apply(app(), Some(&two), &config, &writer("three", &time), false).unwrap();
    assert_eq!(fields(&three, "three", "Apply"), json!({"f:metadata": {"f:finalizers": {"v:\"x\"": {}}}}));
    config["metadata"]["finalizers"] = json!(["y"]);
    let four = apply(app(), Some(&three), &config, &writer("four", &time), false).unwrap();
    assert_eq!(four["metadata"]["finalizers"], json!(["x", "y"]));
}

#[test]
fn key_fields_may_be_left_to_their_defaults() {
    let live = created("m", 1, json!({"containers": [{"name": "c", "ports": [{"port": 80, "protocol": "TCP"}]}]}));
    let new =
        applied(Some(&live), "me", 2, json!({"containers": [{"name": "c", "ports": [{"port": 80, "name": "http"}]}]}), false).unwrap();
    assert_eq!(new["spec"]["containers"][0]["ports"], json!([{"port": 80, "protocol": "TCP", "name": "http"}]));
}

#[test]
fn configurations_that_cannot_be_applied() {
    let cases = [
        (json!({"replicas": "1"}), ".spec.replicas: expected numeric (int or float), got string"),
        (json!({"nope": 1}), ".spec.nope: field not declared in schema"),
        (json!({"containers": [{"name": "a"}, {"name": "a"}]}), ".spec.containers: duplicate entries for key [name=\"a\"]"),
        (
            json!({"containers": [{"image": "a"}]}),
            ".spec.containers: element 0: associative list with keys has an element that omits all key fields [\"name\"] (and doesn't have default values for any key fields)",
        ),
        (json!({"containers": [null]}), ".spec.containers: element 0: associative list with keys may not have a null element"),
        (json!({"args": ["a", 1]}), ".spec.args[1]: expected string, got number"),
    ];
    for (spec, want) in cases {
        let refused = applied(None, "me", 1, spec, false).unwrap_err();
        assert_eq!(refused.message(), format!("failed to create typed patch object (n/a; apps/v1, Kind=App): {want}"));
    }
    let mut with_fields = object(json!({}));
    with_fields["metadata"]["managedFields"] = json!([]);
    let time = at(1);
    assert_eq!(apply(app(), None, &with_fields, &writer("me", &time), false).unwrap_err().message(), "metadata.managedFields must be nil");
    let mut other = object(json!({}));
    other["apiVersion"] = json!("apps/v2");
    assert!(
        apply(app(), None, &other, &writer("me", &time), false)
            .unwrap_err()
            .message()
            .contains("Specified patch version: apps/v2, expected: apps/v1")
    );
}

#[test]
fn null_takes_a_field_out() {
    let live = applied(None, "me", 1, json!({"replicas": 1, "paused": true}), false).unwrap();
    let new = applied(Some(&live), "me", 2, json!({"replicas": 1, "paused": null}), false).unwrap();
    assert_eq!(new["spec"], json!({"replicas": 1}));

    let live = updated(&live, "other", 2, |o| o["spec"]["paused"] = json!(false));
    let refused = applied(Some(&live), "me", 3, json!({"replicas": 1, "paused": null}), false).unwrap_err();
    assert!(refused.message().ends_with(".spec.paused"), "{}", refused.message());
    let live = created("m", 1, json!({"containers": [{"name": "a", "resources": {}}]}));
    let new = applied(Some(&live), "me", 2, json!({"containers": [{"name": "a", "resources": null}]}), true).unwrap();
    assert_eq!(new["spec"], json!({"containers": [{"name": "a"}]}), "an empty struct too");
}

#[test]
fn untracked_fields_belong_to_before_first_apply() {
    let mut live = object(json!({"replicas": 1}));
    live["metadata"]["uid"] = json!("u");
    let refused = applied(Some(&live), "me", 2, json!({"replicas": 2}), false).unwrap_err();
    assert_eq!(refused.message(), "Apply failed with 1 conflict: conflict with \"before-first-apply\" using apps/v1: .spec.replicas");
    let new = applied(Some(&live), "me", 2, json!({"paused": true}), false).unwrap();
    assert_eq!(fields(&new, "before-first-apply", "Update"), json!({"f:spec": {"f:replicas": {}}}));
}

/// An object with `replicas` and `paused` set, and `last` as its last-applied annotation.
fn set_by_client(last: Value) -> Value {
    let mut live = object(json!({"replicas": 1, "paused": true}));
    live["metadata"]["annotations"] = json!({LAST_APPLIED: object(last).to_string()});
    let time = at(1);
    track_update(app(), None, &mut live, &writer("kubectl-client-side-apply", &time));
    live["metadata"]["uid"] = json!("u");
    live
}

#[test]
fn kubectl_takes_over_what_client_side_apply_set() {
    let live = set_by_client(json!({"replicas": 1}));
    assert!(applied(Some(&live), "me", 2, json!({"replicas": 3}), false).is_err());
    let new = applied(Some(&live), "kubectl", 2, json!({"replicas": 3}), false).unwrap();
    assert_eq!(new["spec"]["replicas"], 3);
    let annotation = new["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap();
    let annotation: Value = serde_json::from_str(annotation).unwrap();
    assert_eq!(annotation["spec"], json!({"replicas": 3}), "the annotation is updated");
    let refused = applied(Some(&live), "kubectl", 2, json!({"paused": false}), false).unwrap_err();
    assert!(refused.message().ends_with(".spec.paused"), "not set by client-side apply");

    let large = json!({"replicas": 3, "args": ["x".repeat(256 * 1024)]});
    let new = applied(Some(&live), "kubectl", 2, large, false).unwrap();
    assert_eq!(new["metadata"]["annotations"].get(LAST_APPLIED), None, "it exceeds the annotation size limit");
    let refused = applied(Some(&set_by_client(json!({"replicas": 1, "nope": 1}))), "kubectl", 2, json!({"replicas": 3}), false);
    assert!(refused.is_err(), "the annotation does not match the schema");
}

#[test]
fn times_move_only_with_changes() {
    let first = applied(None, "me", 1, json!({"replicas": 1}), false).unwrap();
    let same = applied(Some(&first), "me", 9, json!({"replicas": 1}), false).unwrap();
    assert_eq!(same, first);
    let more = applied(Some(&first), "me", 9, json!({"replicas": 1, "paused": true}), false).unwrap();
    assert_eq!(more["metadata"]["managedFields"][0]["time"], at(9));
    assert_eq!(first["metadata"]["managedFields"][0]["time"], at(1));
    let live = updated(&first, "other", 2, |o| o["spec"]["paused"] = json!(true));
    let shared = applied(Some(&live), "me", 9, json!({"replicas": 1, "paused": true}), false).unwrap();
    assert_eq!(shared["metadata"]["managedFields"][0]["time"], at(1), "owning more of the same is no change");
    assert_eq!(fields(&shared, "me", "Apply"), json!({"f:spec": {"f:paused": {}, "f:replicas": {}}}));
}
