//! Read-your-writes on a follower, which acknowledges a write before its caches have it. A follower without a leader must also end its
//! watches.

use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::time::Duration;
use tricorn_e2e::{SingleServer, binary, run, single_server, spawn, until, within};

/// Each attempt is a race that a server without a cache barrier nearly always loses.
const ATTEMPTS: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(60);
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

struct Requester {
    client: kube::Client,
    user: Option<&'static str>,
}

impl Requester {
    /// The response body, or the error's status code.
    async fn send(&self, method: &str, path: &str, body: Value) -> Result<Value, u16> {
        let request = http::Request::builder().method(method).uri(path).header("content-type", "application/json");
        let request = self.user.into_iter().fold(request, |request, user| request.header("impersonate-user", user));
        let response = self.client.request(request.body(body.to_string().into_bytes()).unwrap()).await;
        response.map_err(|error| match error {
            kube::Error::Api(status) => status.code,
            other => panic!("{method} {path}: {other}"),
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_on_a_follower_see_its_previous_write() {
    let leader = SingleServer::start().await;
    let follower = leader.lagging_follower().await;
    let admin = Requester { client: follower.client().await, user: None };
    let owner = Requester { client: follower.client().await, user: Some("owner") };
    let binding = |name: &str, kind: &str| {
        let (role, user) = (json!({"kind": kind, "name": name}), json!({"kind": "User", "name": "owner"}));
        json!({"metadata": {"name": name}, "roleRef": role, "subjects": [user]})
    };
    let rules = json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"], "verbs": ["create", "list"]}]);
    admin.send("POST", &format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "owner"}, "rules": rules})).await.unwrap();
    admin.send("POST", &format!("{RBAC}/clusterrolebindings"), binding("owner", "ClusterRole")).await.unwrap();
    until("the owner has its rights", TIMEOUT, async || owner.send("GET", &format!("{RBAC}/roles"), Value::Null).await).await;

    for name in (0..ATTEMPTS).map(|number| format!("n{number}")) {
        let named = json!({"metadata": {"name": name}});
        let (core, rbac) = (format!("/api/v1/namespaces/{name}"), format!("{RBAC}/namespaces/{name}"));
        admin.send("POST", "/api/v1/namespaces", named.clone()).await.unwrap();

        owner.send("POST", &format!("{rbac}/roles"), json!({"metadata": {"name": name}, "rules": rules})).await.unwrap();
        assert_eq!(owner.send("POST", &format!("{rbac}/rolebindings"), binding(&name, "Role")).await.err(), None, "a new role is bound");

        let limits = json!([{"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}}]);
        admin.send("POST", &format!("{core}/limitranges"), json!({"metadata": {"name": name}, "spec": {"limits": limits}})).await.unwrap();
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
        let claim = json!({"metadata": {"name": name}, "spec": spec});
        assert_eq!(admin.send("POST", &format!("{core}/persistentvolumeclaims"), claim).await, Err(403), "a new LimitRange is enforced");

        let (secrets, secret) = (format!("{core}/secrets"), format!("{core}/secrets/{name}"));
        admin.send("POST", &secrets, named.clone()).await.unwrap();
        admin.send("DELETE", &secret, json!({})).await.unwrap();
        assert_eq!(admin.send("PUT", &format!("{secret}?dryRun=All"), named.clone()).await, Err(404), "a dry run on a deleted object");

        for options in ["", "&sendInitialEvents=false&resourceVersionMatch=NotOlderThan"] {
            admin.send("POST", &secrets, named.clone()).await.unwrap();
            admin.send("DELETE", &secret, json!({})).await.unwrap();
            let watch = http::Request::get(format!("{secrets}?watch=true{options}")).body(Vec::new()).unwrap();
            let mut events = admin.client.request_events::<Value>(watch).await.unwrap().boxed();
            let made = admin.send("POST", &secrets, named.clone()).await.unwrap();
            let first = within("the first event", TIMEOUT, events.try_next()).await.unwrap();
            assert!(matches!(&first, Some(kube::api::WatchEvent::Added(object)) if *object == made), "{options}: {first:?}");
            admin.send("DELETE", &secret, json!({})).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kind_that_was_defined_at_another_server_is_served_at_once() {
    let leader = SingleServer::start().await;
    let follower = leader.lagging_follower().await;
    let (there, here) =
        (Requester { client: leader.client().await, user: None }, Requester { client: follower.client().await, user: None });
    for group in (0..ATTEMPTS).map(|number| format!("g{number}.example")) {
        let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]);
        let spec = json!({"group": group, "scope": "Cluster", "names": {"plural": "hats", "kind": "Hat"}, "versions": versions});
        let definition = json!({"metadata": {"name": format!("hats.{group}")}, "spec": spec});
        there.send("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await.unwrap();
        let paths = [format!("/apis/{group}/v1"), format!("/apis/{group}/v1/hats")];
        futures::future::try_join_all(paths.iter().map(|path| here.send("GET", path, Value::Null))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_a_leader_ends_and_rejects_watches() {
    let leader = SingleServer::start().await;
    let follower = leader.follower().await;
    let client = follower.client().await;
    let watch = || http::Request::get("/api/v1/secrets?watch=true&resourceVersion=0").body(kube::client::Body::empty()).unwrap();
    let open = client.send(watch()).await.unwrap();
    assert_eq!(open.status(), 200);
    drop(leader);
    within("the watch ends", TIMEOUT, open.into_body().collect_bytes()).await.unwrap();
    assert_eq!(client.send(watch()).await.unwrap().status(), 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_server_is_removed_by_its_name() {
    let first = SingleServer::start().await;
    let _second = first.follower().await;
    let member = async |words: &[&str]| run(binary(), &[&["member"], words].concat(), &[("KUBECONFIG", &first.kubeconfig())]).await;
    member(&["promote", "b"]).await.fails(1, &["can only promote a learner"]);
    member(&["update", "b", "--peer-urls", "nowhere"]).await.fails(1, &["with host and port"]);
    let listed: Vec<Value> = serde_json::from_str(&member(&["list", "-o", "json"]).await.ok()).unwrap();
    let known = listed.iter().find(|one| one["name"] == "b").unwrap()["peer_urls"][0].as_str().unwrap();
    let both = format!("{known},https://127.0.0.1:1");
    member(&["update", "b", "--peer-urls", &both]).await.ok();
    assert!(member(&["list"]).await.ok().contains(&both));
    member(&["remove", "b"]).await.ok();
    let listed: Vec<Value> = serde_json::from_str(&member(&["list", "-o", "json"]).await.ok()).unwrap();
    assert_eq!(listed.iter().map(|one| &one["name"]).collect::<Vec<_>>(), ["a"]);
    member(&["remove", "a"]).await.fails(1, &["the last voter cannot be removed"]);
}

/// The first server has no quorum without the second, so it could not serve a second join request.
#[tokio::test(flavor = "multi_thread")]
async fn server_that_exits_right_after_promotion_comes_back() {
    let first = SingleServer::start().await;
    let (data, log) = (first.scratch("second"), first.scratch("second.log"));
    let arguments = first.joining(&data);
    // Block the kubeconfig, which is the first file that it writes after its promotion.
    std::fs::create_dir_all(data.join("kubeconfig")).unwrap();
    assert!(!within("it ends", TIMEOUT, spawn(&arguments, &log).wait()).await.unwrap().success());
    std::fs::remove_dir(data.join("kubeconfig")).unwrap();
    let _second = spawn(&arguments, &log);
    let text = || std::fs::read_to_string(&log).unwrap();
    until("it is back", TIMEOUT, async || if data.join("kubeconfig").is_file() { Ok(()) } else { Err(text()) }).await;
    until("both take a write", TIMEOUT, async || first.store().await.put("/k", "v", None).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn half_joined_server_that_was_removed_is_not_added_again() {
    let first = SingleServer::start().await;
    let (data, log) = (first.scratch("second"), first.scratch("second.log"));
    let mut second = spawn(&first.joining(&data), &log);
    until("it has joined", TIMEOUT, async || std::fs::metadata(data.join("kubeconfig"))).await;
    let member = async |words: &[&str]| run(binary(), &[&["member"], words].concat(), &[("KUBECONFIG", &first.kubeconfig())]).await.ok();
    member(&["remove", "b"]).await;
    within("it ends", TIMEOUT, second.wait()).await.unwrap();
    // Simulates a kill before it wrote this file.
    std::fs::remove_file(data.join("server.json")).unwrap();
    assert!(!within("it ends", TIMEOUT, spawn(&first.joining(&data), &log).wait()).await.unwrap().success());
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(text.contains("empty its data directory"), "{text}");
    assert_eq!(serde_json::from_str::<Vec<Value>>(&member(&["list", "-o", "json"]).await).unwrap().len(), 1);
}

/// Such a cluster would be empty, yet trusted by the real cluster's workers and clients.
#[tokio::test(flavor = "multi_thread")]
async fn half_joined_server_cannot_bootstrap_with_the_cluster_keys() {
    let first = SingleServer::start().await;
    let (data, log) = (first.scratch("second"), first.scratch("second.log"));
    let fails = async |arguments: &[String]| assert!(!within("it ends", TIMEOUT, spawn(arguments, &log).wait()).await.unwrap().success());
    // Block the first file that it writes after receiving the keys.
    std::fs::create_dir_all(data.join("pki/server.key")).unwrap();
    fails(&first.joining(&data)).await;
    std::fs::remove_dir(data.join("pki/server.key")).unwrap();
    fails(&single_server::arguments(&data).0).await;
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(text.contains("go on with --join"), "{text}");
}
