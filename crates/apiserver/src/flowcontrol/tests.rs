#![allow(clippy::unwrap_used)]
use super::*;
use crate::http::Query;
use crate::testing::{TestApi, within};
use axum::body::Body;
use futures::FutureExt;
use http::{Method, Request};
use serde_json::json;

fn user(name: &str, groups: &[&str]) -> UserInfo {
    UserInfo::new(name, groups.iter().copied().chain(["system:authenticated"]))
}

#[test]
fn the_default_flow_schemas_classify_requests() {
    let flow = FlowController::new(600);
    let (node, account) = (user("system:node:w1", &["system:nodes"]), UserInfo::service_account);
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/a";
    for (user, method, path, expected) in [
        (user("root", &["system:masters"]), Method::DELETE, "/api/v1/nodes/a", "exempt"),
        (UserInfo::anonymous(), Method::GET, "/readyz", "probes"),
        (UserInfo::anonymous(), Method::GET, "/readyz/etcd", "probes"),
        (UserInfo::anonymous(), Method::GET, "/readyzz", "global-default"),
        (UserInfo::anonymous(), Method::POST, "/readyz", "global-default"),
        (node.clone(), Method::PATCH, "/api/v1/nodes/w1/status", "system-node-high"),
        (node.clone(), Method::GET, "/api/v1/nodes/w1/proxy", "system-nodes"),
        (node.clone(), Method::PUT, lease, "system-node-high"),
        (node, Method::GET, "/apis/coordination.k8s.io/v1/leases", "system-nodes"),
        (account("kube-system", "any"), Method::PUT, lease, "system-leader-election"),
        (account("kube-system", "any"), Method::DELETE, lease, "kube-system-service-accounts"),
        (account("shop", "any"), Method::PUT, lease, "service-accounts"),
        (user("system:kube-scheduler", &[]), Method::GET, "/api/v1/pods", "kube-scheduler"),
        (user("eve", &[]), Method::GET, "/api/v1/pods", "global-default"),
        (UserInfo::new("alone", ["no group"]), Method::GET, "/api/v1/pods", "catch-all"),
    ] {
        let info = RequestInfo::parse(&method, path, &Query::default());
        assert_eq!(flow.classify(&user, &info).unwrap().name, expected, "{} {method} {path}", user.name);
    }
}

/// A server with one seat for all but superusers, and queues of length one.
async fn narrow() -> TestApi {
    let api = TestApi::start().await;
    let everything = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]}]);
    api.allow_eve(&everything);
    let queue = json!({"type": "Queue", "queuing": {"queues": 64, "handSize": 1, "queueLengthLimit": 1}});
    let level = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": 0, "limitResponse": queue}});
    let rules = json!([{"subjects": [{"kind": "User", "user": {"name": "*"}}], "resourceRules": everything}]);
    let schema = |level: &str, precedence: i32| json!({"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "distinguisherMethod": {"type": "ByUser"}, "rules": rules});
    api.server.limits.flow.as_ref().unwrap().configure(vec![
        json!({"kind": "PriorityLevelConfiguration", "metadata": {"name": "narrow", "uid": "of-level"}, "spec": level}),
        json!({"kind": "FlowSchema", "metadata": {"name": "dangling"}, "spec": schema("none", 2)}),
        json!({"kind": "FlowSchema", "metadata": {"name": "all", "uid": "of-schema"}, "spec": schema("narrow", 3)}),
    ]);
    api
}

fn metric_value(api: &TestApi, name: &str, word: &str) -> u64 {
    let text = api.server.render_metrics().unwrap();
    let is_match =
        |line: &&str| line.starts_with(&format!("apiserver_flowcontrol_{name}")) && line.contains("narrow") && line.contains(word);
    text.lines().find(is_match).map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
}

#[tokio::test]
async fn each_user_queues_separately_until_the_queue_is_full() {
    let api = narrow().await;
    let list = |query: &str| Request::get(format!("/api/v1/namespaces?{query}"));
    let endless = Body::from_stream(futures::stream::pending::<std::io::Result<&'static str>>());
    let mut slow = Box::pin(api.as_eve(Request::post("/api/v1/namespaces"), endless));
    assert!((&mut slow).now_or_never().is_none());

    assert_eq!(api.as_eve(list("timeout=40ms"), "").await.status(), 429);
    assert!(api.as_eve(list(""), "").now_or_never().is_none());
    let (mut second, mut other) = (Box::pin(api.as_eve(list(""), "")), Box::pin(api.request_as(user("bob", &[]), list(""), "")));
    assert!((&mut second).now_or_never().is_none() && (&mut other).now_or_never().is_none());
    let refused = api.as_eve(list(""), "").await;
    let header = |name| refused.headers()[name].to_str().unwrap();
    assert_eq!((refused.status().as_u16(), header(http::header::RETRY_AFTER)), (429, "1"));
    assert_eq!([SCHEMA_UID, LEVEL_UID].map(header), ["of-schema", "of-level"]);
    assert_eq!(["time-out", "cancelled", "queue-full"].map(|reason| metric_value(&api, "rejected", reason)), [1; 3]);
    assert_eq!(["current_inqueue", "current_executing_seats"].map(|name| metric_value(&api, name, "")), [2, 1]);
    assert!(api.server.limits.flow.as_ref().unwrap().dump().contains("narrow, 2, false, false, 2, 1\n"));
    assert_eq!(api.request(list(""), "").await.status(), 200, "superusers are exempt");

    drop(slow);
    assert_eq!(within(other).await.status(), 403, "the flow that has had less service goes first");
    assert_eq!(within(second).await.status(), 200);
    assert_eq!(["current_inqueue", "current_executing_seats", "dispatched"].map(|name| metric_value(&api, name, "")), [0, 0, 3]);
    api.stop().await;
}

#[tokio::test]
async fn a_watch_needs_a_seat_only_to_start() {
    let api = narrow().await;
    let watch = api.as_eve(Request::get("/api/v1/namespaces?watch=1"), "").await;
    assert_eq!(
        (watch.status().as_u16(), metric_value(&api, "dispatched", ""), metric_value(&api, "current_executing_seats", "")),
        (200, 1, 0)
    );
    api.stop().await;
}
