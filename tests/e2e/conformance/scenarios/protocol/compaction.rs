//! Lists and watches at compacted revisions.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use tricorn_e2e::SingleServer;

use crate::conformance::api::{Api, is, url_encode};
use crate::conformance::case::Case;
use crate::conformance::scenarios::{config_map, core, create, create_namespace};

pub async fn run(api: &Api, server: &SingleServer) -> Case {
    let case = Case::new("compacted revisions");
    Box::pin(check_expiry(api, server, &case)).await;
    case
}

async fn check_expiry(api: &Api, server: &SingleServer, case: &Case) {
    let all = core(&create_namespace(api, case, "life-forgotten").await, "configmaps");
    for name in ["a", "b", "c", "d"] {
        create(api, case, &all, &config_map(name, json!({"of": "it"}))).await;
    }
    let first = api.get(&format!("{all}?limit=2&labelSelector=of%3Dit")).await;
    api.delete(&format!("{all}/a")).await;
    create(api, case, &all, &config_map("e", json!({"of": "it"}))).await;
    server.compact().await;
    // The cache keeps recent revisions after a compaction, so rewrite the token to an early revision.
    let Some(ancient) = of_revision(first.text("/metadata/continue"), 2) else { return case.fail("a token that cannot be read") };
    let then = 2;
    let next = format!("{all}?limit=2&labelSelector=of%3Dit&continue={}", url_encode(&ancient));
    case.eventually("the old token has expired", async || match api.get(&next).await {
        response if response.code == 410 => Ok(()),
        response => Err(response.code),
    })
    .await;
    let expired = api.get(&next).await;
    case.rejected("an expired token", &expired, 410, "Expired", "continue");
    let token = expired.text("/metadata/continue").to_owned();
    if case.check("it comes with another token", !token.is_empty(), &expired.body) {
        let rest = api.get(&format!("{all}?labelSelector=of%3Dit&continue={}", url_encode(&token))).await;
        case.equal(
            "the new token continues the list at the current revision",
            rest.names(),
            vec!["c".to_owned(), "d".to_owned(), "e".to_owned()],
        );
    }
    let exact = api.get(&format!("{all}?resourceVersion={then}&resourceVersionMatch=Exact")).await;
    case.rejected("an exact compacted version", &exact, 410, "Expired", "");
    let newer = api.get(&format!("{all}?resourceVersion={then}&resourceVersionMatch=NotOlderThan")).await;
    case.code("not older than a compacted version", &newer, 200);
    let mut watch = api.watch(&format!("{all}?watch=true&resourceVersion=1&timeoutSeconds=30")).await;
    let event = watch.next().await.unwrap_or_default();
    let expired_watch =
        watch.code == 410 || (is(&event, "ERROR") && event["object"]["code"] == 410 && event["object"]["reason"] == "Expired");
    case.check("a watch from a compacted version returns Expired", expired_watch, &event);
}

/// Rewrites a continue token to another revision.
fn of_revision(token: &str, revision: i64) -> Option<String> {
    let mut decoded: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token).ok()?).ok()?;
    decoded["rv"] = json!(revision);
    Some(URL_SAFE_NO_PAD.encode(decoded.to_string()))
}
