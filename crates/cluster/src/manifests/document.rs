//! Parses a file into objects, as `kubectl apply -f` does.

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use kube::core::{GroupVersion, GroupVersionKind};
use serde_json::{Map, Value};
use tricorn_apiserver::read_object;

/// Metadata that only the API sets. The output of `kubectl get -o yaml` has it, and could not be applied to another object with it.
const SERVER_METADATA: [&str; 5] = ["resourceVersion", "uid", "creationTimestamp", "generation", "managedFields"];

/// One object of a file.
#[derive(Debug)]
pub(super) struct Document {
    pub kind: GroupVersionKind,
    pub namespace: Option<String>,
    pub name: String,
    /// The whole object. As text it takes a fraction of the memory.
    pub json: String,
}

/// The objects in YAML or JSON text, with those of Lists.
pub(super) fn parse(text: &str) -> Result<Vec<Document>> {
    let text = text.trim_start_matches('\u{feff}');
    let mut documents = Vec::new();
    if let Ok(values) = serde_json::Deserializer::from_str(text).into_iter().collect::<Result<Vec<Value>, _>>() {
        values.into_iter().try_for_each(|value| flatten(value, &mut documents))?;
        return Ok(documents);
    }
    let read = |text: &str| read_object("application/yaml", text.as_bytes());
    for (lines_before, part) in split(text) {
        // Read again in its place, so that the error has the file's line number.
        let value = read(&part).or_else(|_| read(&("\n".repeat(lines_before) + &part)));
        let value = value.map_err(|status| anyhow!(status.message().replace("the body of the request", "it")));
        value.and_then(|value| flatten(value, &mut documents)).with_context(|| format!("the document at line {}", lines_before + 1))?;
    }
    Ok(documents)
}

/// The YAML documents that are not empty, each with the number of lines before it.
fn split(text: &str) -> Vec<(usize, String)> {
    let after_marker = |line: &str| line.strip_prefix("---").filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t'])).map(str::len);
    let mut parts = vec![(0, String::new())];
    for (number, line) in text.lines().enumerate() {
        if after_marker(line).is_some() {
            parts.push((number, String::new()));
        }
        if let Some((_, part)) = parts.last_mut() {
            part.extend([line, "\n"]);
        }
    }
    let has_content = |line: &str| {
        let rest = line[line.len() - after_marker(line).unwrap_or(line.len())..].trim();
        !(rest.is_empty() || rest == "..." || rest.starts_with(['#', '%']))
    };
    parts.retain(|(_, part)| part.lines().any(has_content));
    parts
}

fn flatten(mut object: Value, documents: &mut Vec<Document>) -> Result<()> {
    let text = |object: &Value, pointer: &str| object.pointer(pointer)?.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let (Some(api_version), Some(kind)) = (text(&object, "/apiVersion"), text(&object, "/kind")) else {
        bail!("an object needs an apiVersion and a kind");
    };
    if let Some(item_kind) = kind.strip_suffix("List")
        && let Some(items) = object.get_mut("items").filter(|items| items.is_array() || items.is_null())
    {
        for mut item in items.as_array_mut().map(std::mem::take).unwrap_or_default() {
            // The items of a PodList, for example, need not repeat their type.
            if let Some(fields) = item.as_object_mut().filter(|fields| !item_kind.is_empty() && !fields.contains_key("kind")) {
                fields.extend([("kind".to_owned(), item_kind.into()), ("apiVersion".to_owned(), api_version.as_str().into())]);
            }
            flatten(item, documents)?;
        }
        return Ok(());
    }
    let name = text(&object, "/metadata/name").with_context(|| format!("a {kind} needs a metadata.name that is a string"))?;
    let namespace = text(&object, "/metadata/namespace");
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|field, value| !value.is_null() && !SERVER_METADATA.contains(&field.as_str()));
        ensure!(metadata.get("namespace").is_none_or(Value::is_string), "{kind} {name}: metadata.namespace must be a string");
        for field in ["labels", "annotations"] {
            ensure!(metadata.get(field).is_none_or(Value::is_object), "{kind} {name}: metadata.{field} must be a mapping");
        }
    }
    // These become parts of a URL.
    let is_segment = |text: &str| !text.contains(['/', '%', '?', '#']) && ![".", ".."].contains(&text);
    let version: GroupVersion = api_version.parse().with_context(|| format!("{kind} {name}: apiVersion"))?;
    let segments = [&name, &version.group, &version.version].into_iter().chain(&namespace);
    if let Some(bad) = segments.into_iter().find(|text| !is_segment(text)) {
        bail!("{kind} {name}: {bad:?} is not valid in a name, namespace or apiVersion");
    }
    if (api_version.as_str(), kind.as_str()) == ("v1", "Secret") {
        encode_string_data(&mut object).with_context(|| format!("Secret {name}: data and stringData must map keys to strings"))?;
    }
    // Equal objects get equal text, and so equal digests, however their files are laid out.
    object.sort_all_objects();
    documents.push(Document { kind: version.with_kind(&kind), namespace, name, json: object.to_string() });
    Ok(())
}

/// The API does not store `stringData`, so we would own no field that shows a later change.
fn encode_string_data(secret: &mut Value) -> Option<()> {
    let Some(texts) = secret.as_object_mut()?.remove("stringData").filter(|texts| !texts.is_null()) else { return Some(()) };
    let mut data = secret["data"].as_object().cloned().or_else(|| secret["data"].is_null().then(Map::new))?;
    for (key, text) in texts.as_object()? {
        data.insert(key.clone(), BASE64_STANDARD.encode(text.as_str()?).into());
    }
    secret["data"] = data.into();
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";
    const B: &str = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "b"}}"#;

    fn names(text: &str) -> String {
        parse(text).unwrap().iter().map(|document| document.name.as_str()).collect()
    }

    #[test]
    fn files_are_read_as_people_and_programs_write_them() {
        assert_eq!(names(""), "");
        assert_eq!(names("# nothing\n---\n...\n"), "");
        assert_eq!(names(&format!("\u{feff}---\n{A}--- # empty\n--- {B}\n---\n").replace('\n', "\r\n")), "ab");
        assert_eq!(names(&format!("{A}data:\n  text: |\n    ---\n")), "a");
        assert_eq!(names(&format!("{B}\n{B}")), "bb");
        assert_eq!(names(&format!("apiVersion: v1\nkind: List\nitems: [{B}, {B}]\n---\n{A}")), "bba");
        assert_eq!(names("apiVersion: v1\nkind: PodList\nitems: [{metadata: {name: p}}]"), "p");
        assert_eq!(names("apiVersion: example.org/v1\nkind: AllowList\nmetadata: {name: l}"), "l");
    }

    #[test]
    fn layout_and_the_servers_metadata_do_not_change_an_object() {
        let exported = "metadata: {uid: u, name: b, resourceVersion: '7', labels: null}\nkind: ConfigMap\napiVersion: v1";
        assert_eq!(parse(exported).unwrap()[0].json, parse(B).unwrap()[0].json);
        assert!(parse(&format!("{A}mode: 0644")).unwrap()[0].json.contains(":420"));
    }

    #[test]
    fn a_secrets_string_data_becomes_data() {
        let json = |rest: &str| parse(&format!("{{apiVersion: v1, kind: Secret, metadata: {{name: s}}, {rest}}}")).unwrap().remove(0).json;
        assert_eq!(json("data: {a: YQ==, b: YQ==}, stringData: {b: b}"), json("data: {a: YQ==, b: Yg==}"));
    }

    #[test]
    fn errors_name_the_line_and_do_not_quote_values() {
        for (bad, expected) in [
            ("password: swordfish\nname: a: b", "line 6"),
            ("- swordfish", "line 4"),
            ("kind: Pod", "apiVersion"),
            ("{apiVersion: v1, kind: Pod, metadata: {generateName: a}}", "metadata.name"),
            ("{apiVersion: v1, kind: Pod, metadata: {name: a, labels: [b]}}", "metadata.labels"),
            ("{apiVersion: v1, kind: Pod, metadata: {name: a, namespace: 1}}", "metadata.namespace"),
            ("{apiVersion: v1, kind: Pod, metadata: {name: a/status}}", "not valid"),
        ] {
            let error = format!("{:#}", parse(&format!("{A}---\n{bad}")).unwrap_err());
            assert!(error.contains(expected) && !error.contains("swordfish"), "{error}");
        }
    }
}
