//! Structure-aware fuzzing of built-in kinds. Mutated JSON would rarely keep a known field, so the bytes are read as choices: first a
//! kind, then repeatedly a path through its schema and a value to set there.

use anyhow::Result;
use serde_json::{Value, json};
use tricorn_meta::Timestamp;
use tricorn_schema::{Resource, SchemaNode, ValueType, catalog, columns, defaults, find_type_mismatch, kinds, normalize, protobuf, prune};

/// In place of a path, this byte ends the old object. The remaining choices describe an update to it.
const UPDATE_MARKER: u8 = u8::MAX;
/// Depth limit, because schemas can be recursive.
const MAX_DEPTH: usize = 24;

struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    /// One of `count`; the first when no bytes are left.
    fn of(&mut self, count: usize) -> usize {
        self.0.split_off_first().map_or(0, |byte| usize::from(*byte) % count.max(1))
    }

    /// The text up to the next line feed.
    fn text(&mut self) -> String {
        let mut parts = self.0.splitn(2, |byte| *byte == b'\n');
        let text = parts.next().unwrap_or_default();
        self.0 = parts.next().unwrap_or_default();
        String::from_utf8_lossy(text).into_owned()
    }

    /// Sets values in an object, up to the next [`UPDATE_MARKER`].
    fn fill_all(&mut self, node: SchemaNode<'_>, object: &mut Value) {
        while self.0.first().is_some_and(|byte| *byte != UPDATE_MARKER) {
            self.fill(node, object, MAX_DEPTH);
        }
        self.0.split_off_first();
    }

    /// Sets one value in `slot`.
    fn fill(&mut self, node: SchemaNode<'_>, slot: &mut Value, depth: usize) {
        match node.kind() {
            ValueType::Object => {
                if !slot.is_object() {
                    *slot = json!({});
                }
                let fields: Vec<&str> = node.field_names().collect();
                let inner = match node.additional_properties() {
                    Some(inner) => Some((self.text(), inner)),
                    None => fields.get(self.of(fields.len() + 1)).and_then(|name| Some(((*name).to_owned(), node.field(name)?))),
                };
                if let Some((name, inner)) = inner.filter(|_| depth > 0) {
                    self.fill(inner, &mut slot[name], depth - 1);
                }
            }
            ValueType::Array => {
                let mut items = if let Value::Array(items) = slot.take() { items } else { Vec::new() };
                let at = self.of(items.len() + 1);
                if let Some(inner) = node.items() {
                    items.resize(items.len().max(at + 1), Value::Null);
                    self.fill(inner, &mut items[at], depth);
                }
                *slot = items.into();
            }
            ValueType::Boolean => *slot = (self.of(2) == 1).into(),
            ValueType::String => *slot = self.text().into(),
            ValueType::Integer => *slot = self.text().parse::<i64>().unwrap_or(1).into(),
            ValueType::Number | ValueType::IntOrString | ValueType::Quantity | ValueType::Any => {
                let text = self.text();
                *slot = serde_json::from_str(&text).unwrap_or(Value::String(text));
            }
        }
    }
}

/// Seeds: for each kind, an empty object and one with a few values.
pub fn seeds() -> Result<Vec<Vec<u8>>> {
    let kinds = (0..=u8::MAX).take(catalog().resources().len());
    Ok(kinds
        .flat_map(|kind| [vec![kind], [&[kind][..], b"\x03\x01\x02\x00\x05a\n\x03\x02\x00-1\n\xff\x00\x03\x00\x002147483647\n"].concat()])
        .collect())
}

/// A minimal valid spec, for kinds where random choices would not find one.
fn minimal_spec(kind: &str) -> Value {
    let labels = json!({"a": "b"});
    let pod = |restart| json!({"containers": [{"name": "c", "image": "i"}], "restartPolicy": restart});
    let template = |restart| json!({"metadata": {"labels": labels}, "spec": pod(restart)});
    match kind {
        "Pod" => pod("Always"),
        "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet" => {
            json!({"selector": {"matchLabels": labels}, "template": template("Always")})
        }
        "ReplicationController" => json!({"template": template("Always")}),
        "Job" => json!({"manualSelector": true, "selector": {"matchLabels": labels}, "template": template("Never")}),
        "CronJob" => json!({"schedule": "1 * * * *", "jobTemplate": {"spec": {"template": template("Never")}}}),
        "Service" => json!({"ports": [{"name": "a", "port": 80}]}),
        "PersistentVolume" => json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": 1}, "hostPath": {"path": "/a"}}),
        "PersistentVolumeClaim" => json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": 1}}}),
        "HorizontalPodAutoscaler" => {
            json!({"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}})
        }
        _ => Value::Null,
    }
}

/// Creates and then updates the object as the API server would. Returns whether the object is valid.
pub fn read(bytes: &[u8]) -> bool {
    let mut choices = Choices(bytes);
    let Some(resource) = catalog().resources().nth(choices.of(catalog().resources().len())) else { return false };
    let Some(node) = resource.schema().filter(|_| resource.has_verb("update")) else { return false };
    let metadata = json!({"name": "x", "namespace": if resource.namespaced { "default" } else { "" }, "resourceVersion": "1"});
    let mut sent = json!({"metadata": metadata, "spec": minimal_spec(&resource.kind)});
    choices.fill_all(node, &mut sent);
    let Some((created, is_valid)) = admit(resource, node, sent.clone(), None) else { return false };
    // As upstream, a Node with a duplicate address is rejected only on update.
    let is_valid = is_valid && (resource.kind != "Node" || created["status"]["addresses"].get(1).is_none());
    let subresources = resource
        .subresources
        .iter()
        .filter(|subresource| subresource.kind == resource.gvk() && subresource.verbs.iter().any(|verb| verb == "update"));
    let subresource = subresources.clone().nth(choices.of(subresources.count() + 1)).map(|subresource| subresource.name.as_str());
    choices.fill_all(node, &mut sent);
    // Also update an invalid object, since it may have been stored under older rules.
    let changed = admit(resource, node, sent, Some((&created, subresource))).filter(|(_, is_update_valid)| is_valid && *is_update_valid);
    for stored in is_valid.then_some(&created).into_iter().chain(changed.as_ref().map(|(changed, _)| changed)) {
        // A stored object must survive a round trip. Otherwise lists of its kind fail, or its finalizers cannot be removed.
        let read = protobuf::encode(stored).ok().and_then(|bytes| protobuf::decode(&bytes).ok());
        for read in [Some(stored.clone()), read] {
            let again = read.and_then(|read| admit(resource, node, read, Some((stored, None))));
            assert!(again == Some((stored.clone(), true)), "written back, {stored} is {}", json!(again));
        }
    }
    is_valid
}

/// The result of a create, or of an update of `old` through a subresource, and whether it is valid. `None` if a field has the wrong type.
fn admit(resource: &Resource, node: SchemaNode<'_>, mut new: Value, old: Option<(&Value, Option<&str>)>) -> Option<(Value, bool)> {
    let (group, kind) = (resource.group.as_str(), resource.kind.as_str());
    (new["apiVersion"], new["kind"]) = (resource.api_version().into(), kind.into());
    prune(node, &mut new);
    if find_type_mismatch(node, &new).is_some() {
        return None;
    }
    defaults::apply_defaults(group, kind, &mut new);
    match old {
        None => kinds::prepare_for_create(group, kind, &mut new),
        Some((old, subresource)) => kinds::prepare_for_update(group, kind, &mut new, old, subresource),
    }
    normalize(node, &mut new);
    let errors = match old {
        None => kinds::validate_create(group, kind, resource.namespaced, &new),
        Some((old, subresource)) => kinds::validate_update(group, kind, &new, old, subresource),
    };
    columns::table(group, kind, &[&new], Timestamp::from_seconds(1_800_000_000));
    Some((new, errors.is_empty()))
}
