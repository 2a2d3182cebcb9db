//! Get, list and watch.

use super::*;
use crate::testing::TABLE;

const METADATA: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

fn names(page: &Value) -> String {
    list(page, "items").iter().map(|item| text(item, "metadata.name")).collect()
}

#[tokio::test]
async fn every_view_shows_the_requested_version_from_one_conversion() {
    let fixture = Fixture::start().await;
    let mut expected = fixture.create("a", "h:1").await;
    fixture.create("b", "i:2").await;
    fixture.get(V1).await;
    assert!(fixture.calls().is_empty());
    expected["apiVersion"] = "sea.example/v2".into();
    (expected["spec"], expected["metadata"]["labels"]) = (json!({"host": "h", "port": "1"}), json!({"port": "1"}));
    assert_eq!(fixture.get(V2).await["items"][0], expected);
    assert_eq!(fixture.get(&format!("{V2}?pretty=true")).await["items"][0], expected);
    assert_eq!(fixture.get(&format!("{V2}/a")).await, expected);
    assert_eq!(fixture.api.get(V2, METADATA).await.1["items"][0]["metadata"], expected["metadata"]);
    for path in [V2.to_owned(), format!("{V2}/a")] {
        let row = &fixture.api.get(&format!("{path}?includeObject=Object"), TABLE).await.1["rows"][0];
        assert_eq!((&row["cells"], &row["object"]), (&json!(["a", "h"]), &expected));
    }
    assert_eq!(fixture.calls(), [2]);
    // A new revision is converted again, and so is everything after a change of the CRD.
    ok(fixture.api.patch(&format!("{V1}/b"), &json!({"spec": {"hostPort": "j:3"}})).await);
    assert_eq!(fixture.get(V2).await["items"][1]["spec"]["host"], "j");
    fixture.change_spec(json!({"names": {"shortNames": ["po"]}})).await;
    fixture.get(V2).await;
    assert_eq!(fixture.calls(), [2, 1, 2]);
    fixture.stop().await;
}

#[tokio::test]
async fn objects_stored_in_different_versions_are_listed_in_one() {
    let fixture = Fixture::start().await;
    fixture.create("a", "h:1").await;
    fixture.change_spec(json!({"versions": versions("v2")})).await;
    fixture.create("b", "i:2").await;
    assert_eq!([&fixture.stored("a").await["apiVersion"], &fixture.stored("b").await["apiVersion"]], ["sea.example/v1", "sea.example/v2"]);
    for (path, field, expected) in [(V1, "spec.hostPort", ["h:1", "i:2"]), (V2, "spec.host", ["h", "i"])] {
        let page = fixture.get(path).await;
        assert_eq!(list(&page, "items").iter().map(|item| text(item, field)).collect::<Vec<_>>(), expected);
    }
    // An update that changes nothing migrates the object, once.
    let migrated = ok(fixture.api.patch(&format!("{V1}/a"), &json!({})).await);
    assert_eq!((&fixture.stored("a").await["spec"], &migrated["metadata"]["generation"]), (&json!({"host": "h", "port": "1"}), &json!(1)));
    assert_eq!(ok(fixture.api.patch(&format!("{V1}/a"), &json!({})).await), migrated);
    fixture.stop().await;
}

#[tokio::test]
async fn defaults_come_from_the_stored_version_before_conversion() {
    let fixture = Fixture::start().await;
    fixture.api.create(V1, &json!({"kind": "Port", "metadata": {"name": "a"}, "spec": {}})).await;
    let mut changed = versions("v1");
    set(&mut changed[0], "schema.openAPIV3Schema.properties.spec.properties.size.default", 3);
    set(&mut changed[1], "schema.openAPIV3Schema.properties.spec.properties.host.default", "h");
    fixture.change_spec(json!({"versions": changed})).await;
    assert_eq!(fixture.get(V1).await["items"][0]["spec"], json!({"size": 3}));
    assert_eq!(fixture.get(V2).await["items"][0]["spec"], json!({"replicas": 3}));
    fixture.stop().await;
}

#[tokio::test]
async fn selectors_see_converted_objects_and_fill_pages() {
    let fixture = Fixture::start().await;
    for (name, host_port) in [("a", "h:1"), ("b", "i:2"), ("c", "h:2"), ("d", "h:1"), ("e", "i:1")] {
        fixture.create(name, host_port).await;
    }
    // Neither a name nor a plain page needs other objects to be converted.
    assert_eq!(names(&fixture.get(&format!("{V2}?fieldSelector=metadata.name=e,spec.host=i")).await), "e");
    assert_eq!(fixture.get(&format!("{V2}?limit=2")).await["metadata"]["remainingItemCount"], 3);
    assert_eq!(fixture.calls(), [1, 2]);
    for (selector, pages) in [("fieldSelector=spec.host=h", ["ac", "d"]), ("labelSelector=port=1", ["ad", "e"])] {
        let mut token = String::new();
        for expected in pages {
            let page = fixture.get(&format!("{V2}?{selector}&limit=2&continue={token}")).await;
            assert_eq!(names(&page), expected);
            token = text(&page, "metadata.continue").to_owned();
        }
        assert_eq!(token, "");
    }
    assert_eq!(names(&fixture.get(&format!("{V1}?fieldSelector=spec.hostPort=h:1")).await), "ad");
    assert_eq!(fixture.api.get(&format!("{V1}?fieldSelector=spec.host=h"), "").await.0, 400);
    let deleted = ok(fixture.api.delete(&format!("{V2}?fieldSelector=spec.host=h")).await);
    assert_eq!((names(&deleted), &deleted["items"][0]["spec"]["host"]), ("acd".to_owned(), &json!("h")));
    assert_eq!(names(&fixture.get(V1).await), "be");
    fixture.stop().await;
}

#[tokio::test]
async fn a_watch_selects_on_converted_objects() {
    let fixture = Fixture::start().await;
    fixture.create("a", "h:1").await;
    fixture.create("b", "i:1").await;
    let initial = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut events = fixture.watch(&format!("{V2}?watch=true&fieldSelector=spec.host=h&{initial}")).await;
    let mut revisions = Vec::new();
    for (name, host_port) in [("b", "i:2"), ("b", "h:2"), ("b", "h:3"), ("a", "i:4")] {
        let patched = ok(fixture.api.patch(&format!("{V1}/{name}"), &json!({"spec": {"hostPort": host_port}})).await);
        revisions.push(patched["metadata"]["resourceVersion"].clone());
    }
    ok(fixture.api.delete(&format!("{V1}/a")).await);
    ok(fixture.api.delete(&format!("{V1}/b")).await);
    let mut seen = Vec::new();
    for expected in ["ADDED a 1", "BOOKMARK  ", "ADDED b 2", "MODIFIED b 3", "DELETED a 1", "DELETED b 3"] {
        let event = events.next().await;
        assert_eq!(["type", "object.metadata.name", "object.spec.port"].map(|path| text(&event, path)).join(" "), expected);
        seen.push(event["object"]["metadata"]["resourceVersion"].clone());
    }
    assert_eq!(seen[2..5], revisions[1..]);
    fixture.stop().await;
}

#[tokio::test]
async fn watchers_share_one_conversion() {
    let fixture = Fixture::start().await;
    let path = format!("{V2}?watch=true");
    let mut watches = futures::future::join_all((0..20).map(|_| fixture.watch(&path))).await;
    fixture.create("a", "h:1").await;
    let events = futures::future::join_all(watches.iter_mut().map(Events::next)).await;
    assert!(events.iter().all(|event| event["object"]["spec"]["host"] == "h"));
    assert_eq!(fixture.calls(), [1]);
    fixture.stop().await;
}

#[tokio::test]
async fn a_failed_conversion_ends_a_watch_and_its_successor_misses_nothing() {
    let fixture = Fixture::start().await;
    let path = format!("{V2}?watch=true&resourceVersion={}", text(&fixture.get(V2).await, "metadata.resourceVersion"));
    let mut events = fixture.watch(&path).await;
    fixture.fail(|answer| *answer = Value::Null);
    fixture.create("a", "h:1").await;
    let event = events.next().await;
    assert_eq!((&event["type"], &event["object"]["code"], events.next().await), (&json!("ERROR"), &json!(500), Value::Null));
    fixture.fail(|_| {});
    assert_eq!(fixture.watch(&path).await.next().await["object"]["spec"]["host"], "h");
    fixture.stop().await;
}
