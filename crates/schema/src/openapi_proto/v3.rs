//! Encodes v3 documents (`application/com.github.proto-openapi.spec.v3.v1.0+protobuf`), which kubectl reads to see what a patch supports.
//! Field numbers are those of gnostic's `openapiv3/OpenAPIv3.proto`.

use serde_json::Value;

use super::{Message, items};

/// A v3 document, given in the JSON form, as protobuf.
pub fn encode(document: &Value) -> Vec<u8> {
    let mut out = Message::default();
    out.text(1, document.get("openapi"));
    if let Some(info) = document.get("info") {
        out.message(2, |m| {
            m.text(1, info.get("title"));
            m.text(6, info.get("version"));
        });
    }
    out.message(4, |paths| paths.named(1, document.get("paths"), path_item));
    out.message(5, |components| {
        components.message(1, |schemas| schemas.named(1, document.pointer("/components/schemas"), schema_or_reference));
        if let schemes @ Some(_) = document.pointer("/components/securitySchemes") {
            let key = |either: &mut Message, of: &Value| either.message(1, |m| m.record(&["type", "description", "name", "in"], of));
            components.message(7, |all| all.named(1, schemes, key));
        }
    });
    out.bytes
}

fn path_item(out: &mut Message, item: &Value) {
    for (field, method) in [(4, "get"), (5, "put"), (6, "post"), (7, "delete"), (8, "options"), (9, "head"), (10, "patch")] {
        if let Some(of) = item.get(method) {
            out.message(field, |m| operation(m, of));
        }
    }
    parameters(out, 13, item);
}

fn operation(out: &mut Message, of: &Value) {
    out.text(3, of.get("description"));
    items(of.get("tags")).for_each(|tag| out.text(1, Some(tag)));
    out.text(5, of.get("operationId"));
    parameters(out, 6, of);
    if let Some(body) = of.get("requestBody") {
        out.message(7, |either| {
            either.message(1, |m| {
                content(m, 2, body);
                m.flag(3, body.get("required"));
            });
        });
    }
    out.message(8, |responses| {
        responses.named(2, of.get("responses"), |either, response| {
            either.message(1, |m| {
                m.text(1, response.get("description"));
                content(m, 3, response);
            });
        });
    });
    out.extensions(13, of.as_object());
}

/// Writes the schemas of a body by media type.
fn content(out: &mut Message, field: u32, of: &Value) {
    if of.get("content").is_some() {
        out.message(field, |types| {
            types.named(1, of.get("content"), |m, media| {
                if let Some(schema) = media.get("schema") {
                    m.message(1, |either| schema_or_reference(either, schema));
                }
            });
        });
    }
}

fn parameters(out: &mut Message, field: u32, of: &Value) {
    for parameter in items(of.get("parameters")) {
        out.message(field, |either| {
            either.message(1, |m| {
                m.text(1, parameter.get("name"));
                m.text(2, parameter.get("in"));
                m.text(3, parameter.get("description"));
                m.flag(4, parameter.get("required"));
                if let Some(schema) = parameter.get("schema") {
                    m.message(10, |either| schema_or_reference(either, schema));
                }
            });
        });
    }
}

fn schema_or_reference(out: &mut Message, value: &Value) {
    match value.get("$ref") {
        Some(target) => out.message(2, |m| m.text(1, Some(target))),
        None => out.message(1, |m| schema(m, value)),
    }
}

fn schema(out: &mut Message, value: &Value) {
    let get = |key: &str| value.get(key);
    out.flag(1, get("nullable"));
    if let Some(documents) = get("externalDocs") {
        out.message(6, |m| {
            m.text(1, documents.get("description"));
            m.text(2, documents.get("url"));
        });
    }
    out.any(7, get("example"));
    out.text(9, get("title"));
    out.number(10, get("multipleOf"));
    out.number(11, get("maximum"));
    out.flag(12, get("exclusiveMaximum"));
    out.number(13, get("minimum"));
    out.flag(14, get("exclusiveMinimum"));
    out.integer(15, get("maxLength"));
    out.integer(16, get("minLength"));
    out.text(17, get("pattern"));
    out.integer(18, get("maxItems"));
    out.integer(19, get("minItems"));
    out.flag(20, get("uniqueItems"));
    out.integer(21, get("maxProperties"));
    out.integer(22, get("minProperties"));
    out.texts(23, get("required"));
    items(get("enum")).for_each(|one| out.any(24, Some(one)));
    out.text(25, get("type"));
    for (field, key) in [(26, "allOf"), (27, "oneOf"), (28, "anyOf")] {
        items(get(key)).for_each(|one| out.message(field, |either| schema_or_reference(either, one)));
    }
    if let Some(of) = get("not") {
        out.message(29, |m| schema(m, of));
    }
    if let Some(of) = get("items") {
        out.message(30, |all| all.message(1, |either| schema_or_reference(either, of)));
    }
    if get("properties").is_some() {
        out.message(31, |m| m.named(1, get("properties"), schema_or_reference));
    }
    match get("additionalProperties") {
        Some(Value::Bool(allowed)) => out.message(32, |either| either.choice(2, *allowed)),
        Some(of) => out.message(32, |either| either.message(1, |either| schema_or_reference(either, of))),
        None => {}
    }
    match get("default") {
        Some(number @ Value::Number(_)) => out.message(33, |m| m.number(1, Some(number))),
        Some(Value::Bool(flag)) => out.message(33, |m| m.choice(2, *flag)),
        Some(Value::String(text)) => out.message(33, |m| m.raw(3, text.as_bytes())),
        // gnostic cannot represent other defaults, so only their presence is written.
        Some(_) => out.message(33, |_| {}),
        None => {}
    }
    out.text(34, get("description"));
    out.text(35, get("format"));
    out.extensions(36, value.as_object());
}

#[cfg(test)]
mod tests;
