//! What nobody can mean: bodies that cannot be read, values that cannot be, names without end, paths that lead astray. Each is refused with
//! a Status, and the server goes on.

use serde_json::{Value, json};

use super::{config_map, core, create, group, home, pod};
use crate::conformance::api::{APPLY, Api, CBOR, JSON, JSON_PATCH, MERGE, PROTOBUF, STRATEGIC, YAML, quoted};
use crate::conformance::case::Case;

const APPLY_CBOR: &str = "application/apply-patch+cbor";
/// What every user may post.
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
/// No body may have more.
const BODY_BYTES: usize = 3 << 20;

/// Bodies that cannot be read, by the form that they are said to have.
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
    // Lengths that nothing follows, the largest that there are among them.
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

/// Those, and some that nest without end.
fn unreadable() -> Vec<(&'static str, Vec<u8>)> {
    let nested = [
        (JSON, "[".repeat(100_000)),
        (JSON, "{\"a\":".repeat(100_000)),
        (JSON, "[".repeat(200) + &"]".repeat(200)),
        (YAML, "[".repeat(2_000)),
        (YAML, "{a: ".repeat(2_000)),
        (YAML, "[".repeat(200) + &"]".repeat(200)),
    ];
    let nested = nested.into_iter().map(|(form, text)| (form, text.into_bytes()));
    // An array in an array.
    let nested = nested.chain([(CBOR, vec![0x81; 100_000])]);
    UNREADABLE.iter().map(|(form, bytes)| (*form, bytes.to_vec())).chain(nested).collect()
}

/// Whatever brings a body, with each that cannot be read.
pub async fn bodies(api: &Api, case: &Case) {
    let space = home(api, case, "life-unreadable").await;
    let all = core(&space, "configmaps");
    create(api, case, &all, &config_map("there", json!({}))).await;
    let one = format!("{all}/there");
    let widgets = format!("/apis/conformance.example.com/v1/namespaces/{space}/widgets");
    for (form, body) in unreadable() {
        let mut ways = vec![("POST", &*all, form), ("POST", &*widgets, form), ("POST", REVIEWS, form)];
        ways.extend([("PUT", &*one, form), ("DELETE", &*one, form)]);
        let patches: &[&str] = match form {
            JSON => &[MERGE, JSON_PATCH, STRATEGIC],
            YAML => &[APPLY],
            CBOR => &[APPLY_CBOR],
            _ => &[],
        };
        ways.extend(patches.iter().map(|patch| ("PATCH", &*one, *patch)));
        for (method, path, media) in ways {
            let headers = [("content-type", media), ("accept", JSON)];
            let answer = api.send(method, &format!("{path}?fieldManager=m"), &headers, body.clone()).await;
            let start = body[..body.len().min(40)].escape_ascii();
            case.check(&format!("{method} of {start} as {media} is refused"), case.answered(&answer, &body), answer.code);
        }
    }
    case.code("after all that it is there", &api.get(&one).await, 200);

    // A text that is written once, and meant ten thousand times.
    let (text, again) = ("x".repeat(10_000), "*text, ".repeat(10_000));
    let aliases = format!("kind: ConfigMap\nmetadata: {{name: a}}\ndata: {{a: &text {text}}}\nmore: [{again}]\n").into_bytes();
    let answer = api.send("POST", &format!("{all}?dryRun=All"), &[("content-type", YAML), ("accept", JSON)], aliases).await;
    case.code("a short document that says very much", &answer, 400);
    let long = api.send("POST", &all, &[("content-type", JSON), ("accept", JSON)], vec![b' '; BODY_BYTES + 1]).await;
    case.refused("a body that is too long", &long, 413, "RequestEntityTooLarge", "");
}

/// Where in a pod which value cannot be.
fn impossible() -> Vec<(&'static str, Value)> {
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
    let all = core(&home(api, case, "life-impossible").await, "pods");
    for (place, value) in impossible() {
        let mut object = pod("p", json!({}));
        let (above, field) = place.rsplit_once('/').unwrap();
        match object.pointer_mut(above).unwrap() {
            Value::Array(items) => items[0] = value,
            holder => holder[field] = value,
        }
        let answer = api.post(&format!("{all}?dryRun=All"), &object).await;
        let shown: String = object.pointer(place).map(Value::to_string).unwrap_or_default().chars().take(40).collect();
        case.check(&format!("{place} = {shown} is refused"), case.answered(&answer, b""), answer.code);
    }
    // Thousands of fields that are there twice are told of, as far as an answer has room.
    let twice = format!("{{{}\"metadata\": {{\"name\": \"p\"}}}}", "\"apiVersion\": \"v1\", ".repeat(50_000)).into_bytes();
    let strict = api.send("POST", &format!("{all}?fieldValidation=Strict"), &[("content-type", JSON)], twice).await;
    case.refused("one field very often", &strict, 400, "BadRequest", "duplicate field \"apiVersion\"");
    case.check("in few words", strict.bytes.len() < 10_000, strict.bytes.len());
}

/// What is posted and stored nowhere, with parts that are something else.
pub async fn questions(api: &Api, case: &Case) {
    let space = home(api, case, "life-questions").await;
    create(api, case, &core(&space, "pods"), &pod("p", json!({}))).await;
    let mut paths = ["tokenreviews", "selfsubjectreviews"].map(|plural| format!("/apis/authentication.k8s.io/v1/{plural}")).to_vec();
    for plural in ["subjectaccessreviews", "selfsubjectaccessreviews", "selfsubjectrulesreviews"] {
        paths.push(format!("/apis/authorization.k8s.io/v1/{plural}"));
    }
    paths.push(group("authorization.k8s.io", &space, "localsubjectaccessreviews"));
    paths.extend(["bindings", "pods/p/binding", "pods/p/eviction", "serviceaccounts/default/token"].map(|below| core(&space, below)));
    for path in paths {
        for part in ["metadata", "spec", "target", "deleteOptions"] {
            let inside = json!({"annotations": 1, "audiences": 1, "name": 1, "preconditions": 1, "resourceAttributes": 1});
            for odd in [json!("x"), json!(1), json!(["x"]), inside] {
                let object = json!({ part: odd });
                let answer = api.post(&format!("{path}?dryRun=All"), &object).await;
                let refused = case.answered(&answer, object.to_string().as_bytes());
                // Every kind has it, and knows what it is.
                case.check(&format!("POST {path} of {object} is refused"), refused || part != "metadata", answer.code);
            }
        }
    }
}

/// Paths that lead nowhere, and least of all to where they point; and options that are none.
pub async fn paths(api: &Api, case: &Case) {
    let space = home(api, case, "life-astray").await;
    let all = core(&space, "configmaps");
    create(api, case, &core(&space, "secrets"), &json!({"metadata": {"name": "s"}})).await;
    let long = "a".repeat(50_000);
    for path in [
        format!("{all}/.."),
        format!("{all}/%2e%2e"),
        format!("{all}/..%2F..%2Fsecrets%2F{space}%2Fs"),
        format!("{all}/../secrets/s"),
        format!("{all}/s%00"),
        format!("{all}/%ff%fe"),
        format!("{all}/%zz"),
        format!("{all}/{long}"),
        format!("{all}/s/{}", "a/".repeat(10_000)),
        format!("{all}%3Fwatch=true/s"),
        format!("/api/v1/namespaces/{space}/../../../../etc/passwd"),
        format!("//api//v1//namespaces//{space}//secrets//s"),
        "/apis/../api/v1/secrets".to_owned(),
        format!("/apis/{long}/v1/pods/a"),
    ] {
        for method in ["GET", "PUT", "PATCH", "DELETE"] {
            let media = if method == "PATCH" { MERGE } else { JSON };
            let body = if method == "GET" { Vec::new() } else { b"{}".to_vec() };
            let answer = api.send(method, &path, &[("content-type", media), ("accept", JSON)], body).await;
            let shown: String = path.chars().take(100).collect();
            case.check(&format!("{method} {shown} is refused"), case.answered(&answer, b""), answer.code);
        }
    }
    case.code("the secret is still there", &api.get(&format!("{}/s", core(&space, "secrets"))).await, 200);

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
    let odd = ["-1", "x", "%00", "%ff", "%zz", "1e999", "99999999999999999999", "in%20(", "%7B%7D", "e30", &quoted("ß=!,==;in(a"), &long];
    for option in options {
        for value in odd {
            let answer = api.get(&format!("{all}?{option}={value}")).await;
            case.answered(&answer, b"");
        }
    }
}
