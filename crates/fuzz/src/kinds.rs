//! Objects of built-in kinds, with whatever their types allow in them. Changes of JSON would seldom leave a known field, so the bytes are
//! read as choices: of a kind, and then again and again of a way through its type, and of a value at the end of that.

use anyhow::Result;
use serde_json::{Value, json};
use tricorn_meta::Timestamp;
use tricorn_schema::{Kind, Node, catalog, columns, defaults, kinds, mismatch, normalize, protobuf, prune};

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

/// Does with the object, and with its change, what the API server does; whether one of them is valid.
pub fn read(bytes: &[u8]) -> bool {
    let mut choices = Choices(bytes);
    let Some(resource) = catalog().resources().nth(choices.of(catalog().resources().len())) else { return false };
    let Some(node) = resource.schema() else { return false };
    let (group, kind) = (resource.group.as_str(), resource.kind.as_str());
    let metadata = json!({"name": "x", "namespace": if resource.namespaced { "default" } else { "" }, "resourceVersion": "1"});
    let (mut sent, mut old, mut part, mut is_valid) = (json!({"metadata": metadata}), None, None, false);
    for _ in 0..2 {
        while choices.0.first().is_some_and(|byte| *byte != CHANGE) {
            choices.fill(node, &mut sent, DEPTH);
        }
        let mut new = sent.clone();
        (new["apiVersion"], new["kind"]) = (resource.api_version().into(), kind.into());
        prune(node, &mut new);
        if mismatch(node, &new).is_some() {
            break;
        }
        defaults::default(group, kind, &mut new);
        match &old {
            None => kinds::prepare_for_create(group, kind, &mut new),
            Some(old) => kinds::prepare_for_update(group, kind, &mut new, old, part),
        }
        normalize(node, &mut new);
        let errors = match &old {
            None => kinds::validate_create(group, kind, resource.namespaced, &new),
            Some(old) => kinds::validate_update(group, kind, &new, old, part),
        };
        // Who lists in protobuf or as a table would fail for all objects, for the sake of one.
        if errors.is_empty() {
            is_valid = true;
            let read = protobuf::encode(&new).map(|bytes| protobuf::decode(&bytes));
            assert!(matches!(read, Ok(Ok(_))), "{read:?}: {new}");
        }
        columns::table(group, kind, &[&new], Timestamp::from_seconds(1_800_000_000));
        old = Some(new);
        choices.0.split_off_first();
        part = resource.subresources.get(choices.of(resource.subresources.len() + 1)).map(|part| part.name.as_str());
    }
    is_valid
}
