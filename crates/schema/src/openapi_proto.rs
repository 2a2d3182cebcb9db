//! Encodes OpenAPI documents as protobuf, directly from their JSON form, since the server never decodes them.
//!
//! This file has v2 (`application/com.github.proto-openapi.spec.v2.v1.0+protobuf`), the only format that kubectl before 1.27 accepts.

mod v3;

use serde_json::{Map, Value};

pub use v3::encode as encode_v3;

/// The v2 document, given in the JSON form, as protobuf.
pub fn encode(document: &Value) -> Vec<u8> {
    let mut out = Message::default();
    out.text(1, document.get("swagger"));
    if let Some(info) = document.get("info") {
        out.message(2, |m| {
            m.text(1, info.get("title"));
            m.text(2, info.get("version"));
        });
    }
    out.message(8, |paths| paths.named(2, document.get("paths"), path_item));
    out.message(9, |definitions| definitions.named(1, document.get("definitions"), schema));
    for requirement in items(document.get("security")) {
        out.message(12, |m| m.named(1, Some(requirement), |m, scopes| m.texts(1, Some(scopes))));
    }
    if let schemes @ Some(_) = document.get("securityDefinitions") {
        let key = |either: &mut Message, of: &Value| either.message(2, |m| m.record(&["type", "name", "in", "description"], of));
        out.message(13, |all| all.named(1, schemes, key));
    }
    out.bytes
}

fn entries(map: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    map.and_then(Value::as_object).into_iter().flatten()
}

fn items(list: Option<&Value>) -> impl Iterator<Item = &Value> {
    list.and_then(Value::as_array).into_iter().flatten()
}

/// A message being written.
#[derive(Default)]
struct Message {
    bytes: Vec<u8>,
}

impl Message {
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes.push((value as u8) | 0x80);
            value >>= 7;
        }
        self.bytes.push(value as u8);
    }

    fn tag(&mut self, field: u32, wire: u32) {
        self.varint(u64::from(field << 3 | wire));
    }

    fn raw(&mut self, field: u32, bytes: &[u8]) {
        self.tag(field, 2);
        self.varint(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    fn string(&mut self, field: u32, text: &str) {
        if !text.is_empty() {
            self.raw(field, text.as_bytes());
        }
    }

    fn text(&mut self, field: u32, value: Option<&Value>) {
        self.string(field, value.and_then(Value::as_str).unwrap_or_default());
    }

    fn texts(&mut self, field: u32, list: Option<&Value>) {
        items(list).filter_map(Value::as_str).for_each(|text| self.raw(field, text.as_bytes()));
    }

    /// Writes the strings at `keys` as fields 1, 2, and so on.
    fn record(&mut self, keys: &[&str], of: &Value) {
        (1..).zip(keys).for_each(|(field, key)| self.text(field, of.get(key)));
    }

    fn flag(&mut self, field: u32, value: Option<&Value>) {
        if value.and_then(Value::as_bool) == Some(true) {
            self.choice(field, true);
        }
    }

    /// Writes a boolean member of a `oneof`, which must be present even if false.
    fn choice(&mut self, field: u32, flag: bool) {
        self.tag(field, 0);
        self.varint(u64::from(flag));
    }

    fn number(&mut self, field: u32, value: Option<&Value>) {
        if let Some(number) = value.and_then(Value::as_f64) {
            self.tag(field, 1);
            self.bytes.extend_from_slice(&number.to_le_bytes());
        }
    }

    fn integer(&mut self, field: u32, value: Option<&Value>) {
        if let Some(number) = value.and_then(Value::as_u64) {
            self.tag(field, 0);
            self.varint(number);
        }
    }

    fn message(&mut self, field: u32, write: impl FnOnce(&mut Message)) {
        let mut inner = Message::default();
        write(&mut inner);
        self.raw(field, &inner.bytes);
    }

    /// Writes a map as repeated name and value entries.
    fn named(&mut self, field: u32, map: Option<&Value>, write: impl Fn(&mut Message, &Value)) {
        for (name, value) in entries(map) {
            self.message(field, |entry| {
                entry.string(1, name);
                entry.message(2, |m| write(m, value));
            });
        }
    }

    /// Writes a gnostic `Any`, which holds YAML. JSON is valid YAML.
    fn any(&mut self, field: u32, value: Option<&Value>) {
        if let Some(value) = value {
            self.message(field, |m| m.string(2, &value.to_string()));
        }
    }

    fn extensions(&mut self, field: u32, map: Option<&Map<String, Value>>) {
        for (key, value) in map.into_iter().flatten().filter(|(key, _)| key.starts_with("x-")) {
            self.message(field, |named| {
                named.string(1, key);
                named.any(2, Some(value));
            });
        }
    }
}

fn path_item(out: &mut Message, item: &Value) {
    for (field, method) in [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (6, "options"), (7, "head"), (8, "patch")] {
        if let Some(of) = item.get(method) {
            out.message(field, |m| operation(m, of));
        }
    }
    parameters(out, 9, item);
}

fn operation(out: &mut Message, of: &Value) {
    out.text(3, of.get("description"));
    items(of.get("tags")).for_each(|tag| out.text(1, Some(tag)));
    out.text(5, of.get("operationId"));
    out.texts(6, of.get("produces"));
    out.texts(7, of.get("consumes"));
    parameters(out, 8, of);
    out.message(9, |responses| {
        responses.named(1, of.get("responses"), |either, response| {
            either.message(1, |m| {
                m.text(1, response.get("description"));
                if let Some(of) = response.get("schema") {
                    m.message(2, |item| item.message(1, |m| schema(m, of)));
                }
            });
        });
    });
    out.extensions(13, of.as_object());
}

fn parameters(out: &mut Message, field: u32, of: &Value) {
    for one in items(of.get("parameters")) {
        out.message(field, |item| item.message(1, |m| parameter(m, one)));
    }
}

/// Writes a parameter, whose message type depends on its location.
fn parameter(out: &mut Message, of: &Value) {
    let location = of.get("in").and_then(Value::as_str).unwrap_or_default();
    if location == "body" {
        out.message(1, |m| {
            m.text(1, of.get("description"));
            m.text(2, of.get("name"));
            m.string(3, location);
            m.flag(4, of.get("required"));
            if let Some(value) = of.get("schema") {
                m.message(5, |m| schema(m, value));
            }
        });
        return;
    }
    let (field, kind, unique) = if location == "path" { (4, 5, 19) } else { (3, 6, 20) };
    out.message(2, |other| {
        other.message(field, |m| {
            m.flag(1, of.get("required"));
            m.string(2, location);
            m.text(3, of.get("description"));
            m.text(4, of.get("name"));
            m.text(kind, of.get("type"));
            m.flag(unique, of.get("uniqueItems"));
        });
    });
}

fn schema(out: &mut Message, value: &Value) {
    let get = |key: &str| value.get(key);
    out.text(1, get("$ref"));
    out.text(2, get("format"));
    out.text(3, get("title"));
    out.text(4, get("description"));
    out.any(5, get("default"));
    out.number(7, get("maximum"));
    out.number(9, get("minimum"));
    out.integer(11, get("maxLength"));
    out.integer(12, get("minLength"));
    out.text(13, get("pattern"));
    out.integer(14, get("maxItems"));
    out.integer(15, get("minItems"));
    out.flag(16, get("uniqueItems"));
    out.texts(19, get("required"));
    items(get("enum")).for_each(|value| out.any(20, Some(value)));
    match get("additionalProperties") {
        Some(of @ Value::Object(_)) => out.message(21, |item| item.message(1, |m| schema(m, of))),
        Some(Value::Bool(allowed)) => out.message(21, |item| item.choice(2, *allowed)),
        _ => {}
    }
    match get("type") {
        Some(Value::String(kind)) => out.message(22, |m| m.string(1, kind)),
        Some(kinds @ Value::Array(_)) => out.message(22, |m| m.texts(1, Some(kinds))),
        _ => {}
    }
    if let Some(of) = get("items") {
        out.message(23, |m| m.message(1, |m| schema(m, of)));
    }
    items(get("allOf")).for_each(|of| out.message(24, |m| schema(m, of)));
    if get("properties").is_some() {
        out.message(25, |m| m.named(1, get("properties"), schema));
    }
    out.extensions(31, value.as_object());
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn small_document_has_the_expected_bytes() {
        let bytes = encode(&json!({"swagger": "2.0", "definitions": {"A": {"type": "object", "x-b": 1}}}));
        let schema =
            [0xb2, 0x01, 8, 0x0a, 6, b'o', b'b', b'j', b'e', b'c', b't', 0xfa, 0x01, 10, 0x0a, 3, b'x', b'-', b'b', 0x12, 3, 0x12, 1, b'1'];
        let mut expected = vec![0x0a, 3, b'2', b'.', b'0', 0x42, 0, 0x4a];
        expected.push(u8::try_from(schema.len() + 7).unwrap_or(0));
        expected.extend([0x0a, u8::try_from(schema.len() + 5).unwrap_or(0), 0x0a, 1, b'A', 0x12, u8::try_from(schema.len()).unwrap_or(0)]);
        expected.extend(schema);
        assert_eq!(bytes, expected);
    }

    #[test]
    fn the_whole_document_is_written() {
        let definitions = crate::openapi::definitions_with_descriptions();
        let document = crate::openapi::v2(&definitions, crate::catalog().resources(), &[]);
        let bytes = encode(&document);
        assert!(bytes.len() > 500_000, "{}", bytes.len());
        let security = b"\x62\x11\x0a\x0f\x0a\x0bBearerToken\x12\0\x6a\x4f\x0a\x4d\x0a\x0bBearerToken\x12\x3e\x12\x3c\
            \x0a\x06apiKey\x12\x0dauthorization\x1a\x06header\x22\x1bBearer Token authentication";
        assert!(bytes.ends_with(security));
    }
}
