//! Malformed requests: unparsable bodies, invalid values, overlong names and path traversal. Each must be rejected with a Status, and the
//! server must keep running.

use serde_json::{Value, json};

use crate::conformance::api::{APPLY, Api, CBOR, JSON, JSON_PATCH, MERGE, PROTOBUF, STRATEGIC, YAML, url_encode};
use crate::conformance::case::Case;
use crate::conformance::scenarios::{config_map, core, create, create_namespace, group, pod};

const APPLY_CBOR: &str = "application/apply-patch+cbor";
/// An endpoint that every user may POST to.
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
/// The server's request body limit.
const MAX_BODY_BYTES: usize = 3 << 20;

/// Unparsable bodies, by content type.
const UNREADABLE: &[(&str, &[u8])] = &[
    (JSON, b"{"),
    (JSON, b"nonsense"),
    (JSON, b"{} {}"),
    (JSON, b"{'a': 1}"),
    (JSON, b"{\"a\": 1,}"),
    (JSON, b"{\"a\": 01}"),
    (JSON, b"{\"a\": 1e999}"),
    (JSON, b"{\"a\": \"\\ud800\"}"),
    (JSON, b"{\"a\": \"\xff\xfe\"}"),
    (JSON, b"{\"a\": \"\0\"}"),
    (YAML, b"a: b: c"),
    (YAML, b"{a"),
    (YAML, b"a: *nobody"),
    (YAML, b"{[a]: b}"),
    (YAML, b"a: \xff\xfe"),
    (YAML, b"a: \0"),
    // Lengths without content, including the largest possible ones.
    (PROTOBUF, b"{}"),
    (PROTOBUF, b"k8s\0"),
    (PROTOBUF, b"k8s\0\x0a\x05\x0a"),
    (PROTOBUF, b"k8s\0\x12\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"),
    (CBOR, b"\xa1"),
    (CBOR, b"\xff"),
    (CBOR, b"\x62\xc3\x28"),
    (CBOR, b"\xa2\x41a\x01\x41a\x02"),
    (CBOR, b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff"),
];

/// `UNREADABLE` plus deeply nested documents.
fn unreadable() -> Vec<(&'static str, Vec<u8>)> {
    let nested = [
        (JSON, "[".repeat(100_000)),
        (JSON, "{\"a\":".repeat(100_000)),
        (JSON, "[".repeat(200) + &"]".repeat(200)),
        (YAML, "[".repeat(2_000)),
        (YAML, "{a: ".repeat(2_000)),
        (YAML, "[".repeat(200) + &"]".repeat(200)),
    ];
    let nested = nested.into_iter().map(|(content_type, text)| (content_type, text.into_bytes()));
    // An array in an array.
    let nested = nested.chain([(CBOR, vec![0x81; 100_000])]);
    UNREADABLE.iter().map(|(content_type, bytes)| (*content_type, bytes.to_vec())).chain(nested).collect()
}

/// Sends every unparsable body with every method that takes one.
pub async fn bodies(api: &Api, case: &Case) {
    let namespace = create_namespace(api, case, "life-unreadable").await;
    let all = core(&namespace, "configmaps");
    create(api, case, &all, &config_map("there", json!({}))).await;
    let one = format!("{all}/there");
    let widgets = format!("/apis/conformance.example.com/v1/namespaces/{namespace}/widgets");
    for (content_type, body) in unreadable() {
        let mut requests = vec![("POST", &*all, content_type), ("POST", &*widgets, content_type), ("POST", REVIEWS, content_type)];
        requests.extend([("PUT", &*one, content_type), ("DELETE", &*one, content_type)]);
        let patches: &[&str] = match content_type {
            JSON => &[MERGE, JSON_PATCH, STRATEGIC],
            YAML => &[APPLY],
            CBOR => &[APPLY_CBOR],
            _ => &[],
        };
        requests.extend(patches.iter().map(|patch| ("PATCH", &*one, *patch)));
        for (method, path, media) in requests {
            let headers = [("content-type", media), ("accept", JSON)];
            let response = api.send(method, &format!("{path}?fieldManager=m"), &headers, body.clone()).await;
            let start = body[..body.len().min(40)].escape_ascii();
            case.check(&format!("{method} of {start} as {media} is refused"), case.well_formed(&response, &body), response.code);
        }
    }
    case.code("the object still exists", &api.get(&one).await, 200);

    // An alias bomb: one long string referenced ten thousand times.
    let (text, again) = ("x".repeat(10_000), "*text, ".repeat(10_000));
    let aliases = format!("kind: ConfigMap\nmetadata: {{name: a}}\ndata: {{a: &text {text}}}\nmore: [{again}]\n").into_bytes();
    let response = api.send("POST", &format!("{all}?dryRun=All"), &[("content-type", YAML), ("accept", JSON)], aliases).await;
    case.code("a YAML alias bomb", &response, 400);
    let long = api.send("POST", &all, &[("content-type", JSON), ("accept", JSON)], vec![b' '; MAX_BODY_BYTES + 1]).await;
    case.rejected("a body that is too long", &long, 413, "RequestEntityTooLarge", "");
}

/// Invalid values for a pod, by JSON pointer.
fn invalid_values() -> Vec<(&'static str, Value)> {
    let long = "a".repeat(100_000);
    vec![
        ("/metadata", json!("x")),
        ("/metadata/name", json!(5)),
        ("/metadata/name", json!("a".repeat(254))),
        ("/metadata/name", json!(long)),
        ("/metadata/name", json!("../a")),
        ("/metadata/name", json!("a\u{0}b")),
        ("/metadata/labels", json!(["a"])),
        ("/metadata/labels", json!({"a": 1})),
        ("/metadata/labels", json!({"a": "b".repeat(64)})),
        ("/metadata/labels", json!({long.clone(): "a"})),
        ("/metadata/annotations", json!({"a": "b".repeat(300_000)})),
        ("/metadata/finalizers", json!("a/b")),
        ("/spec", json!([])),
        ("/spec/priority", json!("1")),
        ("/spec/priority", json!(2_147_483_648_u64)),
        ("/spec/activeDeadlineSeconds", json!(u64::MAX)),
        ("/spec/activeDeadlineSeconds", json!(1e300)),
        ("/spec/activeDeadlineSeconds", json!(1.5)),
        ("/spec/containers", json!({})),
        ("/spec/containers", json!("c")),
        ("/spec/containers/0", json!("c")),
        ("/spec/containers/0/name", json!(long)),
        ("/spec/containers/0/ports", json!([{"containerPort": "80"}])),
        ("/spec/containers/0/ports", json!([{"containerPort": 70_000}])),
        ("/spec/containers/0/resources", json!({"limits": {"cpu": "much"}})),
        ("/spec/hostNetwork", json!("true")),
    ]
}

pub async fn values(api: &Api, case: &Case) {
    let all = core(&create_namespace(api, case, "life-impossible").await, "pods");
    for (pointer, value) in invalid_values() {
        let mut object = pod("p", json!({}));
        let (above, field) = pointer.rsplit_once('/').unwrap();
        match object.pointer_mut(above).unwrap() {
            Value::Array(items) => items[0] = value,
            holder => holder[field] = value,
        }
        let response = api.post(&format!("{all}?dryRun=All"), &object).await;
        let excerpt: String = object.pointer(pointer).map(Value::to_string).unwrap_or_default().chars().take(40).collect();
        case.check(&format!("{pointer} = {excerpt} is refused"), case.well_formed(&response, b""), response.code);
    }
    // The error for thousands of duplicate fields must be truncated.
    let twice = format!("{{{}\"metadata\": {{\"name\": \"p\"}}}}", "\"apiVersion\": \"v1\", ".repeat(50_000)).into_bytes();
    let strict = api.send("POST", &format!("{all}?fieldValidation=Strict"), &[("content-type", JSON)], twice).await;
    case.rejected("many duplicate fields", &strict, 400, "BadRequest", "duplicate field \"apiVersion\"");
    case.check("the error is short", strict.bytes.len() < 10_000, strict.bytes.len());
}

/// Reviews and other create-only resources, with fields of the wrong type.
pub async fn reviews(api: &Api, case: &Case) {
    let namespace = create_namespace(api, case, "life-questions").await;
    create(api, case, &core(&namespace, "pods"), &pod("p", json!({}))).await;
    let mut paths = ["tokenreviews", "selfsubjectreviews"].map(|plural| format!("/apis/authentication.k8s.io/v1/{plural}")).to_vec();
    for plural in ["subjectaccessreviews", "selfsubjectaccessreviews", "selfsubjectrulesreviews"] {
        paths.push(format!("/apis/authorization.k8s.io/v1/{plural}"));
    }
    paths.push(group("authorization.k8s.io", &namespace, "localsubjectaccessreviews"));
    paths.extend(["bindings", "pods/p/binding", "pods/p/eviction", "serviceaccounts/default/token"].map(|below| core(&namespace, below)));
    for path in paths {
        for part in ["metadata", "spec", "target", "deleteOptions"] {
            let inside = json!({"annotations": 1, "audiences": 1, "name": 1, "preconditions": 1, "resourceAttributes": 1});
            for odd in [json!("x"), json!(1), json!(["x"]), inside] {
                let object = json!({ part: odd });
                let response = api.post(&format!("{path}?dryRun=All"), &object).await;
                let rejected = case.well_formed(&response, object.to_string().as_bytes());
                // Only `metadata` exists in every kind, so only it must be rejected.
                case.check(&format!("POST {path} of {object} is refused"), rejected || part != "metadata", response.code);
            }
        }
    }
}

/// Path traversal, invalid escapes and invalid query options.
pub async fn paths(api: &Api, case: &Case) {
    let namespace = create_namespace(api, case, "life-astray").await;
    let all = core(&namespace, "configmaps");
    create(api, case, &core(&namespace, "secrets"), &json!({"metadata": {"name": "s"}})).await;
    let long = "a".repeat(50_000);
    for path in [
        format!("{all}/.."),
        format!("{all}/%2e%2e"),
        format!("{all}/..%2F..%2Fsecrets%2F{namespace}%2Fs"),
        format!("{all}/../secrets/s"),
        format!("{all}/s%00"),
        format!("{all}/%ff%fe"),
        format!("{all}/%zz"),
        format!("{all}/{long}"),
        format!("{all}/s/{}", "a/".repeat(10_000)),
        format!("{all}%3Fwatch=true/s"),
        format!("/api/v1/namespaces/{namespace}/../../../../etc/passwd"),
        format!("//api//v1//namespaces//{namespace}//secrets//s"),
        "/apis/../api/v1/secrets".to_owned(),
        format!("/apis/{long}/v1/pods/a"),
    ] {
        for method in ["GET", "PUT", "PATCH", "DELETE"] {
            let media = if method == "PATCH" { MERGE } else { JSON };
            let body = if method == "GET" { Vec::new() } else { b"{}".to_vec() };
            let response = api.send(method, &path, &[("content-type", media), ("accept", JSON)], body).await;
            let excerpt: String = path.chars().take(100).collect();
            case.check(&format!("{method} {excerpt} is refused"), case.well_formed(&response, b""), response.code);
        }
    }
    case.code("the secret is still there", &api.get(&format!("{}/s", core(&namespace, "secrets"))).await, 200);

    let options = [
        "limit",
        "continue",
        "labelSelector",
        "fieldSelector",
        "resourceVersion",
        "resourceVersionMatch",
        "timeoutSeconds",
        "timeout",
        "sendInitialEvents",
        "includeObject",
        "pretty",
    ];
    let odd =
        ["-1", "x", "%00", "%ff", "%zz", "1e999", "99999999999999999999", "in%20(", "%7B%7D", "e30", &url_encode("ß=!,==;in(a"), &long];
    for option in options {
        for value in odd {
            let response = api.get(&format!("{all}?{option}={value}")).await;
            case.well_formed(&response, b"");
        }
    }
}
