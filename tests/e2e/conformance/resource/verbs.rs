//! Verbs that discovery does not list must be rejected.

use serde_json::json;

use super::ResourceTest;
use crate::conformance::api::MERGE;

/// Each verb with its method, whether it addresses one object, and its query.
const VERBS: [(&str, &str, bool, &str); 8] = [
    ("create", "POST", false, ""),
    ("list", "GET", false, ""),
    ("watch", "GET", false, "?watch=true"),
    ("deletecollection", "DELETE", false, ""),
    ("get", "GET", true, ""),
    ("update", "PUT", true, ""),
    ("patch", "PATCH", true, ""),
    ("delete", "DELETE", true, ""),
];

pub async fn unlisted(test: &ResourceTest<'_>) {
    let kind = test.kind;
    // A path that has no verb at all is not served.
    let one_is_served = ["get", "update", "patch", "delete"].iter().any(|verb| kind.has(verb));
    for (verb, method, one, query) in VERBS.into_iter().filter(|(verb, ..)| !kind.has(verb)) {
        let path = if one { test.one(1) } else { test.all() };
        let code = send(test, method, &format!("{path}{query}")).await;
        let expected: &[u16] = if one && !one_is_served { &[404, 405] } else { &[405] };
        test.case.check(&format!("the unlisted verb {verb} returns {expected:?}"), expected.contains(&code), code);
    }
    for below in &kind.subresources {
        let path = format!("{}/{}", test.one(1), below.name);
        for (verb, method) in [("get", "GET"), ("create", "POST"), ("update", "PUT"), ("patch", "PATCH"), ("delete", "DELETE")] {
            if below.verbs.iter().any(|one| one == verb) {
                continue;
            }
            let code = send(test, method, &path).await;
            test.case.equal(&format!("{verb} of {}, which is not listed", below.name), code, 405);
        }
    }
    if one_is_served {
        let missing = test.api.get(&format!("{}/nothing", test.one(1))).await;
        test.case.code("a subresource that is not listed", &missing, 404);
    }
}

async fn send(test: &ResourceTest<'_>, method: &str, path: &str) -> u16 {
    let (media, body) = match method {
        "GET" | "DELETE" => ("application/json", Vec::new()),
        "PATCH" => (MERGE, json!({}).to_string().into_bytes()),
        _ => ("application/json", test.object(1).to_string().into_bytes()),
    };
    test.api.send(method, path, &[("content-type", media), ("accept", "application/json")], body).await.code
}
