//! Prunes unknown fields, rejects values of the wrong JSON type, and reports unknown and duplicate fields as `fieldValidation` asks.

use crate::codec::decode::{Duplicates, cannot_be_handled};
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::rest::options::{FieldValidation, WriteParameters};
use serde_json::Value;
use tricorn_meta::Status;

/// At most this many fields are reported.
const MAX_FIELD_ERRORS: usize = 100;

/// Prunes and type-checks the body of a create or update, and reports its unknown and duplicate fields.
pub(crate) fn prune(
    context: &RequestContext,
    handler: &ResourceHandler,
    parameters: &WriteParameters,
    value: &mut Value,
    duplicates: &Duplicates,
) -> Result<(), Status> {
    let refused = |why: String| cannot_be_handled(&handler.kind, &handler.version, &why);
    // Upstream finds both kinds of error in one pass for built-in kinds, so they come in document order. For custom resources, unknown
    // fields come last.
    let whole = (handler.is_builtin() && !duplicates.fields.is_empty()).then(|| value.clone());
    let unknown = prune_and_check(handler, value).map_err(refused)?;
    let field_errors = match whole {
        Some(whole) => in_order(&whole, &unknown, &duplicates.fields),
        None => duplicates.field_errors().chain(unknown.iter().map(|path| unknown_field(path))).collect(),
    };
    apply_field_validation(context, parameters, &duplicates.lines, field_errors).map_err(refused)
}

/// Like [`prune`], for the result of a patch. `field_errors` are those of the patch document. An error is the bare reason.
pub(crate) fn read(
    context: &RequestContext,
    handler: &ResourceHandler,
    parameters: &WriteParameters,
    value: &mut Value,
    field_errors: &[String],
) -> Result<(), String> {
    let unknown = prune_and_check(handler, value)?;
    let field_errors = field_errors.iter().cloned().chain(unknown.iter().map(|path| unknown_field(path)));
    apply_field_validation(context, parameters, &[], field_errors.collect())
}

/// Prunes unknown fields and returns their paths, or fails with the reason for a type mismatch.
fn prune_and_check(handler: &ResourceHandler, value: &mut Value) -> Result<Vec<String>, String> {
    let unknown = handler.prune(value);
    handler.mismatch(value).map_or(Ok(unknown), |wrong| Err(wrong.reason))
}

/// The message for an unknown field.
pub(crate) fn unknown_field(path: &str) -> String {
    format!("unknown field \"{path}\"")
}

/// Reports field errors as warnings, as an error or not at all, according to `fieldValidation`.
pub(crate) fn report_field_errors(
    context: &RequestContext,
    parameters: &WriteParameters,
    kind: &str,
    version: &str,
    field_errors: Vec<String>,
) -> Result<(), Status> {
    apply_field_validation(context, parameters, &[], field_errors).map_err(|why| cannot_be_handled(kind, version, &why))
}

/// Like [`report_field_errors`], with YAML's duplicate keys in `lines`. An error is the bare reason.
pub(crate) fn apply_field_validation(
    context: &RequestContext,
    parameters: &WriteParameters,
    lines: &[String],
    mut field_errors: Vec<String>,
) -> Result<(), String> {
    field_errors.truncate(MAX_FIELD_ERRORS);
    match parameters.field_validation {
        FieldValidation::Warn => lines.iter().cloned().chain(field_errors).for_each(|message| context.warn(message)),
        FieldValidation::Strict if !(lines.is_empty() && field_errors.is_empty()) => {
            let lines = (!lines.is_empty()).then(|| unmarshal_errors(lines));
            let all: Vec<String> = lines.into_iter().chain(field_errors).collect();
            return Err(format!("strict decoding error: {}", all.join(", ")));
        }
        FieldValidation::Strict | FieldValidation::Ignore => {}
    }
    Ok(())
}

/// Joins YAML's duplicate key errors as Go's parser does.
pub(crate) fn unmarshal_errors(lines: &[String]) -> String {
    format!("yaml: unmarshal errors:\n  {}", lines.join("\n  "))
}

/// Sorts field errors into document order. Duplicates inside an unknown field are omitted, since upstream does not descend into it.
fn in_order(whole: &Value, unknown: &[String], duplicates: &[String]) -> Vec<String> {
    let is_below = |path: &str, other: &str| path.strip_prefix(other).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']));
    let visible_duplicates = duplicates.iter().filter(|path| !unknown.iter().any(|other| is_below(path, other)));
    let unknown = unknown.iter().take(MAX_FIELD_ERRORS).map(|path| (position(whole, path), unknown_field(path)));
    let mut all: Vec<_> = unknown.chain(visible_duplicates.map(|path| (position(whole, path), Duplicates::message(path)))).collect();
    all.sort();
    all.into_iter().map(|(_, message)| message).collect()
}

/// The position of a path in the document: the index of each segment among its siblings.
fn position<'a>(mut value: &'a Value, mut path: &'a str) -> Vec<usize> {
    let mut position = Vec::new();
    while let Some((number, inner, rest)) = step(value, path) {
        position.push(number);
        (value, path) = (inner, rest);
    }
    position
}

fn step<'a>(value: &'a Value, path: &'a str) -> Option<(usize, &'a Value, &'a str)> {
    let (number, inner, rest) = match value {
        Value::Object(fields) => fields.iter().enumerate().find_map(|(number, (name, field))| {
            let rest = path.strip_prefix(name.as_str())?;
            (rest.is_empty() || rest.starts_with(['.', '['])).then_some((number, field, rest))
        })?,
        Value::Array(items) => {
            let (number, rest) = path.strip_prefix('[')?.split_once(']')?;
            let number = number.parse().ok()?;
            (number, items.get(number)?, rest)
        }
        _ => return None,
    };
    Some((number, inner, rest.strip_prefix('.').unwrap_or(rest)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::TestApi;
    use axum::body::Body;
    use http::Request;
    use http::header::{CONTENT_TYPE, WARNING};
    use http_body_util::BodyExt;
    use serde_json::{Value, json};

    const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
    const JSON: &str = r#"{"metadata": {"name": "d"}, "spec": {"unknown1": 1, "unknownDupe": 1, "unknownDupe": 2, "paused": true, "paused": false,
        "selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [
            {"name": "c", "image": "i", "unknownNested": 1, "imagePullPolicy": "Always", "imagePullPolicy": "Never"}]}}}}"#;
    const YAML: &str = "metadata: {name: d}\nspec:\n  paused: true\n  paused: false\n  replicas: 1\n  replicas: 2\n  foo: 1\n";

    /// Returns the status code, the message and the warnings.
    async fn send(api: &TestApi, method: &str, uri: &str, media: &str, body: &'static str) -> (u16, String, Vec<String>) {
        let response = api.request(Request::builder().method(method).uri(uri).header(CONTENT_TYPE, media), Body::from(body)).await;
        let text = |value: &http::HeaderValue| value.to_str().unwrap().replace('\\', "");
        let warnings = response.headers().get_all(WARNING).iter().map(text).collect();
        let code = response.status().as_u16();
        let body: Value = serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
        (code, body["message"].as_str().unwrap_or_default().to_owned(), warnings)
    }

    /// The documents and expected errors match upstream's integration tests.
    #[tokio::test(flavor = "multi_thread")]
    async fn field_errors_come_in_document_order() {
        let api = TestApi::start().await;
        let expected = [
            r#"unknown field "spec.unknown1""#,
            r#"unknown field "spec.unknownDupe""#,
            r#"duplicate field "spec.paused""#,
            r#"unknown field "spec.template.spec.containers[0].unknownNested""#,
            r#"duplicate field "spec.template.spec.containers[0].imagePullPolicy""#,
        ];
        let (code, why, _) = send(&api, "POST", &format!("{DEPLOYMENTS}?fieldValidation=Strict"), "application/json", JSON).await;
        assert!(code == 400 && why.ends_with(&format!("strict decoding error: {}", expected.join(", "))), "{why}");
        let (code, _, warnings) = send(&api, "POST", DEPLOYMENTS, "application/json", JSON).await;
        assert_eq!((code, warnings), (201, expected.map(|one| format!("299 - \"{one}\"")).to_vec()));

        let (_, why, _) = send(&api, "POST", &format!("{DEPLOYMENTS}?fieldValidation=Strict"), "application/yaml", YAML).await;
        let lines = "yaml: unmarshal errors:\n  line 4: key \"paused\" already set in map\n  line 6: key \"replicas\" already set in map";
        assert!(why.ends_with(&format!("strict decoding error: {lines}, unknown field \"spec.foo\"")), "{why}");
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn strict_validation_rejects_duplicates_in_a_patch() {
        let api = TestApi::start().await;
        let maps = "/api/v1/namespaces/default/configmaps";
        api.create(maps, &json!({"metadata": {"name": "a"}})).await;
        let strict = format!("{maps}/a?fieldManager=m&fieldValidation=Strict");
        let duplicates = r#"{"foo": 1, "data": {"a": "1", "a": "2"}}"#;
        let steps = r#"[{"op": "add", "path": "/foo", "value": 1, "strange": 1, "op": "add"}]"#;
        let applied = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata:\n  a: b\n  a: c\n";
        let both = r#"strict decoding error: duplicate field "data.a", unknown field "foo""#;
        let json_patch_errors =
            r#"strict decoding error: json patch unknown field "[0].strange", json patch duplicate field "[0].op", unknown field "foo""#;
        let yaml_errors =
            "error strict decoding patch: error converting YAML to JSON: yaml: unmarshal errors:\n  line 6: key \"a\" already set in map";
        for (media, body, code, expected) in [
            ("application/merge-patch+json", duplicates, 422, both),
            ("application/strategic-merge-patch+json", duplicates, 422, both),
            ("application/json-patch+json", steps, 422, json_patch_errors),
            ("application/apply-patch+yaml", applied, 400, yaml_errors),
        ] {
            let (found, why, _) = send(&api, "PATCH", &strict, media, body).await;
            assert!(found == code && why.ends_with(expected), "{media}: {found} {why}");
        }
        api.stop().await;
    }
}
