//! Objects of built-in kinds, with whatever their types allow in them. Changes of JSON would seldom leave a known field, so the bytes are
//! read as choices: of a kind, and then again and again of a way through its type, and of a value at the end of that.

use anyhow::Result;
use serde_json::{Value, json};
use tricorn_meta::Timestamp;
use tricorn_schema::{Kind, Node, Resource, catalog, columns, defaults, kinds, mismatch, normalize, protobuf, prune};

/// In the place of a way: what has been chosen so far is the old object, and the rest changes it.
const CHANGE: u8 = u8::MAX;
/// Schemas hold schemas.
const DEPTH: usize = 24;

struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    /// One of `count`; the first when no bytes are left.
    fn of(&mut self, count: usize) -> usize {
        self.0.split_off_first().map_or(0, |byte| usize::from(*byte) % count.max(1))
    }

    /// Up to the next line feed.
    fn text(&mut self) -> String {
        let mut parts = self.0.splitn(2, |byte| *byte == b'\n');
        let text = parts.next().unwrap_or_default();
        self.0 = parts.next().unwrap_or_default();
        String::from_utf8_lossy(text).into_owned()
    }

    /// Sets values in an object, up to the next [`CHANGE`].
    fn fill_all(&mut self, node: Node<'_>, object: &mut Value) {
        while self.0.first().is_some_and(|byte| *byte != CHANGE) {
            self.fill(node, object, DEPTH);
        }
        self.0.split_off_first();
    }

    /// Sets one value in `place`.
    fn fill(&mut self, node: Node<'_>, place: &mut Value, depth: usize) {
        match node.kind() {
            Kind::Object => {
                if !place.is_object() {
                    *place = json!({});
                }
                let fields: Vec<&str> = node.field_names().collect();
                let inner = match node.additional() {
                    Some(inner) => Some((self.text(), inner)),
                    None => fields.get(self.of(fields.len() + 1)).and_then(|name| Some(((*name).to_owned(), node.field(name)?))),
                };
                if let Some((name, inner)) = inner.filter(|_| depth > 0) {
                    self.fill(inner, &mut place[name], depth - 1);
                }
            }
            Kind::Array => {
                let mut items = if let Value::Array(items) = place.take() { items } else { Vec::new() };
                let at = self.of(items.len() + 1);
                if let Some(inner) = node.items() {
                    items.resize(items.len().max(at + 1), Value::Null);
                    self.fill(inner, &mut items[at], depth);
                }
                *place = items.into();
            }
            Kind::Boolean => *place = (self.of(2) == 1).into(),
            Kind::String => *place = self.text().into(),
            Kind::Integer => *place = self.text().parse::<i64>().unwrap_or(1).into(),
            Kind::Number | Kind::IntOrString | Kind::Quantity | Kind::Any => {
                let text = self.text();
                *place = serde_json::from_str(&text).unwrap_or(Value::String(text));
            }
        }
    }
}

/// Of each kind one with nothing, and one with a few values.
pub fn seeds() -> Result<Vec<Vec<u8>>> {
    let kinds = (0..=u8::MAX).take(catalog().resources().len());
    Ok(kinds
        .flat_map(|kind| [vec![kind], [&[kind][..], b"\x03\x01\x02\x00\x05a\n\x03\x02\x00-1\n\xff\x00\x03\x00\x002147483647\n"].concat()])
        .collect())
}

/// What makes an object valid, for kinds where chance would not come upon it.
fn least_spec(kind: &str) -> Value {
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

/// Does with the object, and with its change, what the API server does; whether the object is valid.
pub fn read(bytes: &[u8]) -> bool {
    let mut choices = Choices(bytes);
    let Some(resource) = catalog().resources().nth(choices.of(catalog().resources().len())) else { return false };
    let Some(node) = resource.schema().filter(|_| resource.has_verb("update")) else { return false };
    let metadata = json!({"name": "x", "namespace": if resource.namespaced { "default" } else { "" }, "resourceVersion": "1"});
    let mut sent = json!({"metadata": metadata, "spec": least_spec(&resource.kind)});
    choices.fill_all(node, &mut sent);
    let Some((made, is_valid)) = written(resource, node, sent.clone(), None) else { return false };
    // As upstream, only a change is refused for an address that a Node has twice.
    let is_valid = is_valid && (resource.kind != "Node" || made["status"]["addresses"].get(1).is_none());
    let parts = resource.subresources.iter().filter(|part| part.kind == resource.gvk() && part.verbs.iter().any(|verb| verb == "update"));
    let part = parts.clone().nth(choices.of(parts.count() + 1)).map(|part| part.name.as_str());
    choices.fill_all(node, &mut sent);
    // Also of one that is not valid: it may have been stored under other rules.
    let changed = written(resource, node, sent, Some((&made, part))).filter(|(_, is_too)| is_valid && *is_too);
    for stored in is_valid.then_some(&made).into_iter().chain(changed.as_ref().map(|(changed, _)| changed)) {
        // Who cannot read it cannot list its kind, and who cannot write it back cannot take a finalizer away.
        let read = protobuf::encode(stored).ok().and_then(|bytes| protobuf::decode(&bytes).ok());
        for read in [Some(stored.clone()), read] {
            let again = read.and_then(|read| written(resource, node, read, Some((stored, None))));
            assert!(again == Some((stored.clone(), true)), "written back, {stored} is {}", json!(again));
        }
    }
    is_valid
}

/// What is made of a new object, or of the change of an old one through a subresource, and whether that is valid; none if it has wrong types.
fn written(resource: &Resource, node: Node<'_>, mut new: Value, old: Option<(&Value, Option<&str>)>) -> Option<(Value, bool)> {
    let (group, kind) = (resource.group.as_str(), resource.kind.as_str());
    (new["apiVersion"], new["kind"]) = (resource.api_version().into(), kind.into());
    prune(node, &mut new);
    if mismatch(node, &new).is_some() {
        return None;
    }
    defaults::default(group, kind, &mut new);
    match old {
        None => kinds::prepare_for_create(group, kind, &mut new),
        Some((old, part)) => kinds::prepare_for_update(group, kind, &mut new, old, part),
    }
    normalize(node, &mut new);
    let errors = match old {
        None => kinds::validate_create(group, kind, resource.namespaced, &new),
        Some((old, part)) => kinds::validate_update(group, kind, &new, old, part),
    };
    columns::table(group, kind, &[&new], Timestamp::from_seconds(1_800_000_000));
    Some((new, errors.is_empty()))
}
