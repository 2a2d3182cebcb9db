//! Managed fields entries in another API version than the write.

use crate::apps::{at, fields};
use serde_json::{Value, json};
use tricorn_patch::{FieldSet, VersionConverter, VersionedSchema, WriteContext, apply, track_update};
use tricorn_schema::{Definitions, SchemaNode};

/// A kind that has a single goal in version 1, and a list of them in version 2.
struct Scalers(Definitions);

impl Scalers {
    fn new() -> Self {
        let (text, number) = (json!({"type": "string"}), json!({"type": "integer"}));
        let goals = json!({"type": "array", "items": number, "x-kubernetes-list-type": "atomic"});
        let version = |spec: Value| {
            json!({"type": "object", "properties": {"apiVersion": text, "kind": text,
                "metadata": {"type": "object", "properties": {"name": text}}, "spec": {"type": "object", "properties": spec}}})
        };
        Self(Definitions::from_openapi(&json!({"definitions": {
            "x/v1": version(json!({"goal": number, "max": number})),
            "x/v2": version(json!({"goals": goals, "max": number}))}})))
    }

    fn in_version(&self, api_version: &str) -> VersionedSchema<'_> {
        VersionedSchema::new(self.0.node(api_version).unwrap(), self)
    }

    /// The object in version 2 after a plain write of it.
    fn updated(&self, live: &Value, manager: &str, goals: Value) -> Value {
        let mut new = live.clone();
        new["spec"]["goals"] = goals;
        track_update(self.in_version("x/v2"), Some(live), &mut new, &writer(manager, "x/v2", &at(2), &FieldSet::default()));
        new
    }

    fn applied(&self, live: Option<&Value>, api_version: &str, spec: Value) -> Result<Value, String> {
        let (time, reset) = (at(3), FieldSet::default());
        let written =
            apply(self.in_version(api_version), live, &scaler(api_version, spec), &writer("me", api_version, &time, &reset), false);
        written.map_err(|refusal| refusal.message().to_owned())
    }
}

impl VersionConverter for Scalers {
    fn node(&self, api_version: &str) -> Option<SchemaNode<'_>> {
        self.0.node(api_version)
    }

    fn convert(&self, object: &Value, api_version: &str) -> Value {
        let mut object = object.clone();
        object["apiVersion"] = json!(api_version);
        let (from, to) = if api_version == "x/v1" { ("goals", "goal") } else { ("goal", "goals") };
        if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
            && let Some(value) = spec.shift_remove(from)
        {
            spec.insert(to.to_owned(), if to == "goal" { value[0].clone() } else { json!([value]) });
        }
        object
    }
}

fn writer<'a>(manager: &'a str, api_version: &'a str, time: &'a str, reset: &'a FieldSet) -> WriteContext<'a> {
    WriteContext { manager, api_version, time, subresource: "", builtin: true, reset }
}

fn scaler(api_version: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": "Scaler", "metadata": {"name": "a"}, "spec": spec})
}

/// An object created in v1 and converted to v2.
fn created(scalers: &Scalers) -> Value {
    let mut made = scaler("x/v1", json!({"goal": 50, "max": 3}));
    track_update(scalers.in_version("x/v1"), None, &mut made, &writer("one", "x/v1", &at(1), &FieldSet::default()));
    scalers.convert(&made, "x/v2")
}

#[test]
fn ownership_changes_are_computed_in_the_owners_version() {
    let scalers = Scalers::new();
    let live = created(&scalers);
    // A second goal is not visible in v1.
    let more = scalers.updated(&live, "two", json!([50, 7]));
    assert_eq!(fields(&more, "one", "Update"), json!({"f:spec": {".": {}, "f:goal": {}, "f:max": {}}}));
    assert_eq!(fields(&more, "two", "Update"), json!({"f:spec": {"f:goals": {}}}));
    let other = scalers.updated(&more, "three", json!([60, 7]));
    assert_eq!(
        (fields(&other, "one", "Update"), fields(&other, "two", "Update")),
        (json!({"f:spec": {".": {}, "f:max": {}}}), Value::Null)
    );
    let refused = scalers.applied(Some(&live), "x/v2", json!({"goals": [60]})).unwrap_err();
    assert_eq!(refused, "Apply failed with 1 conflict: conflict with \"one\" using x/v1: .spec.goal");
    assert!(scalers.applied(Some(&live), "x/v2", json!({"goals": [50, 7]})).is_ok());
}

#[test]
fn apply_in_a_new_version_prunes_fields_applied_in_the_old_version() {
    let scalers = Scalers::new();
    let first = scalers.applied(None, "x/v1", json!({"goal": 50, "max": 3})).unwrap();
    let second = scalers.applied(Some(&scalers.convert(&first, "x/v2")), "x/v2", json!({"max": 3})).unwrap();
    assert_eq!(second["spec"], json!({"max": 3}));
    let entries = second["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!((entries.len(), &entries[0]["apiVersion"], &entries[0]["fieldsV1"]), (1, &json!("x/v2"), &json!({"f:spec": {"f:max": {}}})));
}

#[test]
fn entries_of_unserved_versions_are_dropped() {
    let scalers = Scalers::new();
    let mut live = created(&scalers);
    let mut ancient = live["metadata"]["managedFields"][0].clone();
    ancient["apiVersion"] = json!("x/v0");
    ancient["manager"] = json!("ancient");
    live["metadata"]["managedFields"].as_array_mut().unwrap().push(ancient);
    for written in [scalers.updated(&live, "two", json!([60])), scalers.applied(Some(&live), "x/v2", json!({"max": 3})).unwrap()] {
        assert_eq!(fields(&written, "ancient", "Update"), Value::Null);
        assert_ne!(fields(&written, "one", "Update"), Value::Null);
    }
}
