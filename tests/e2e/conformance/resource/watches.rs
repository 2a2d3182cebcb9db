//! Watches from a past version, and streaming lists.

use serde_json::Value;

use super::ResourceTest;
use crate::conformance::api::{is, url_encode};

pub async fn run(test: &ResourceTest<'_>, begin: &str) {
    history(test, begin).await;
    live(test).await;
}

/// All events of the first object, from before its creation.
async fn history(test: &ResourceTest<'_>, begin: &str) {
    let (api, case) = (test.api, test.case);
    let selector = url_encode(&format!("metadata.name={}", test.name(1)));
    let path = format!("{}?watch=true&resourceVersion={begin}&fieldSelector={selector}&timeoutSeconds=30", test.all());
    let mut watch = api.watch(&path).await;
    case.equal("a watch from a past version", watch.code, 200);
    let events = watch.until(|event| is(event, "DELETED")).await;
    let types: Vec<&str> = events.iter().map(|event| event["type"].as_str().unwrap_or_default()).collect();
    case.check("it begins with ADDED", types.first() == Some(&"ADDED"), &types);
    case.check("it ends with DELETED", types.last() == Some(&"DELETED"), &types);
    let between = types.len() > 2 && types[1..types.len() - 1].iter().all(|kind| *kind == "MODIFIED");
    case.check("between them all is MODIFIED", between, &types);
    let versions: Vec<u64> = events.iter().map(version).collect();
    case.check("versions grow", versions.is_sorted_by(|a, b| a < b), &versions);
    let unknown_field =
        events.iter().find(|event| event["object"]["kind"] != test.kind.kind || event["object"]["apiVersion"] != test.kind.api_version());
    case.check("every event has the right kind", unknown_field.is_none(), unknown_field);
}

fn version(event: &Value) -> u64 {
    event["object"]["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// A list that is streamed, and what comes after it.
async fn live(test: &ResourceTest<'_>) {
    let (api, case) = (test.api, test.case);
    test.create(5).await;
    let query = "watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=120";
    let path = format!("{}?{query}&labelSelector=walk%3Dconformance", test.all());
    let mut watch = api.watch(&path).await;
    let first = watch.until(|event| is(event, "BOOKMARK")).await;
    let added: Vec<&Value> = first.iter().filter(|event| is(event, "ADDED")).map(|event| &event["object"]["metadata"]["name"]).collect();
    case.equal("existing objects come first", added, vec![&Value::from(test.name(5))]);
    let bookmark = first.last().cloned().unwrap_or_default();
    case.equal(
        "a bookmark ends the initial events",
        &bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"],
        &Value::from("true"),
    );
    case.equal("the bookmark's kind", &bookmark["object"]["kind"], &Value::from(test.kind.kind.clone()));
    case.check("it has a version", version(&bookmark) > 0, &bookmark);
    test.create(6).await;
    let name = test.name(6);
    let events = watch.until(|event| is(event, "ADDED") && event["object"]["metadata"]["name"] == name).await;
    case.check("a creation is delivered", events.last().is_some_and(|event| is(event, "ADDED")), &events);
    test.remove(6).await;
    let events = watch.until(|event| is(event, "DELETED") && event["object"]["metadata"]["name"] == name).await;
    case.check("a deletion is delivered", events.last().is_some_and(|event| is(event, "DELETED")), &events);
    drop(watch);
    // Select only our objects, because other cases create and delete cluster-scoped ones.
    let path = format!("{}?watch=true&timeoutSeconds=1&resourceVersion=0&labelSelector=walk%3Dconformance", test.all());
    let ended = api.watch(&path).await.until(|_| false).await;
    case.check(
        "a watch ends at its timeout",
        !ended.is_empty() && ended.iter().all(|event| is(event, "ADDED") || is(event, "MODIFIED")),
        &ended,
    );
    let rejected = api.get(&format!("{}?watch=true&sendInitialEvents=true", test.all())).await;
    case.rejected("a streamed list without a match", &rejected, 422, "Invalid", "resourceVersionMatch");
    test.remove(5).await;
}
