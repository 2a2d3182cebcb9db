//! A server that follows acknowledges a write before its caches have it. What its client asks next must not show that. Nor may it keep its clients
//! waiting when it has nobody to follow.

use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::time::Duration;
use tricorn_e2e::{LoneServer, binary, lone, run, spawn, until, within};

/// Each is a race, which a server that does not wait loses nearly always.
const TRIES: usize = 10;
const SOON: Duration = Duration::from_secs(60);
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

struct Asker {
    client: kube::Client,
    user: Option<&'static str>,
}

impl Asker {
    /// The answer, or the code of the refusal.
    async fn ask(&self, method: &str, path: &str, body: Value) -> Result<Value, u16> {
        let request = http::Request::builder().method(method).uri(path).header("content-type", "application/json");
        let request = self.user.into_iter().fold(request, |request, user| request.header("impersonate-user", user));
        let answer = self.client.request(request.body(body.to_string().into_bytes()).unwrap()).await;
        answer.map_err(|error| match error {
            kube::Error::Api(status) => status.code,
            other => panic!("{method} {path}: {other}"),
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_comes_next_has_seen_the_write() {
    let leader = LoneServer::start().await;
    let follower = leader.late_follower().await;
    let admin = Asker { client: follower.client().await, user: None };
    let owner = Asker { client: follower.client().await, user: Some("owner") };
    let binding = |name: &str, kind: &str| {
        let (role, user) = (json!({"kind": kind, "name": name}), json!({"kind": "User", "name": "owner"}));
        json!({"metadata": {"name": name}, "roleRef": role, "subjects": [user]})
    };
    let rules = json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"], "verbs": ["create", "list"]}]);
    admin.ask("POST", &format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "owner"}, "rules": rules})).await.unwrap();
    admin.ask("POST", &format!("{RBAC}/clusterrolebindings"), binding("owner", "ClusterRole")).await.unwrap();
    until("the owner has its rights", SOON, async || owner.ask("GET", &format!("{RBAC}/roles"), Value::Null).await).await;

    for name in (0..TRIES).map(|number| format!("n{number}")) {
        let named = json!({"metadata": {"name": name}});
        let (core, rbac) = (format!("/api/v1/namespaces/{name}"), format!("{RBAC}/namespaces/{name}"));
        admin.ask("POST", "/api/v1/namespaces", named.clone()).await.unwrap();

        owner.ask("POST", &format!("{rbac}/roles"), json!({"metadata": {"name": name}, "rules": rules})).await.unwrap();
        assert_eq!(owner.ask("POST", &format!("{rbac}/rolebindings"), binding(&name, "Role")).await.err(), None, "a new role is bound");

        let limits = json!([{"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}}]);
        admin.ask("POST", &format!("{core}/limitranges"), json!({"metadata": {"name": name}, "spec": {"limits": limits}})).await.unwrap();
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
        let claim = json!({"metadata": {"name": name}, "spec": spec});
        assert_eq!(admin.ask("POST", &format!("{core}/persistentvolumeclaims"), claim).await, Err(403), "new limits count");

        let (secrets, secret) = (format!("{core}/secrets"), format!("{core}/secrets/{name}"));
        admin.ask("POST", &secrets, named.clone()).await.unwrap();
        admin.ask("DELETE", &secret, json!({})).await.unwrap();
        assert_eq!(admin.ask("PUT", &format!("{secret}?dryRun=All"), named.clone()).await, Err(404), "a dry run on what is gone");

        for options in ["", "&sendInitialEvents=false&resourceVersionMatch=NotOlderThan"] {
            admin.ask("POST", &secrets, named.clone()).await.unwrap();
            admin.ask("DELETE", &secret, json!({})).await.unwrap();
            let watch = http::Request::get(format!("{secrets}?watch=true{options}")).body(Vec::new()).unwrap();
            let mut events = admin.client.request_events::<Value>(watch).await.unwrap().boxed();
            let made = admin.ask("POST", &secrets, named.clone()).await.unwrap();
            let first = within("the first event", SOON, events.try_next()).await.unwrap();
            assert!(matches!(&first, Some(kube::api::WatchEvent::Added(object)) if *object == made), "{options}: {first:?}");
            admin.ask("DELETE", &secret, json!({})).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kind_that_was_defined_at_another_server_is_served_at_once() {
    let leader = LoneServer::start().await;
    let follower = leader.late_follower().await;
    let (there, here) = (Asker { client: leader.client().await, user: None }, Asker { client: follower.client().await, user: None });
    for group in (0..TRIES).map(|number| format!("g{number}.example")) {
        let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]);
        let spec = json!({"group": group, "scope": "Cluster", "names": {"plural": "hats", "kind": "Hat"}, "versions": versions});
        let definition = json!({"metadata": {"name": format!("hats.{group}")}, "spec": spec});
        there.ask("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await.unwrap();
        let paths = [format!("/apis/{group}/v1"), format!("/apis/{group}/v1/hats")];
        futures::future::try_join_all(paths.iter().map(|path| here.ask("GET", path, Value::Null))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_a_leader_lets_nobody_wait_for_changes() {
    let leader = LoneServer::start().await;
    let follower = leader.follower().await;
    let client = follower.client().await;
    let watch = || http::Request::get("/api/v1/secrets?watch=true&resourceVersion=0").body(kube::client::Body::empty()).unwrap();
    let open = client.send(watch()).await.unwrap();
    assert_eq!(open.status(), 200);
    drop(leader);
    within("the watch ends", SOON, open.into_body().collect_bytes()).await.unwrap();
    assert_eq!(client.send(watch()).await.unwrap().status(), 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_server_is_removed_by_its_name() {
    let first = LoneServer::start().await;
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

/// Then the first one has no quorum without it, and could not answer if it asked to join again.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_server_that_ends_just_when_it_has_got_its_vote_comes_back() {
    let first = LoneServer::start().await;
    let (data, log) = (first.scratch("second"), first.scratch("second.log"));
    let arguments = first.joining(&data);
    // That is the next thing that it writes.
    std::fs::create_dir_all(data.join("kubeconfig")).unwrap();
    assert!(!within("it ends", SOON, spawn(&arguments, &log).wait()).await.unwrap().success());
    std::fs::remove_dir(data.join("kubeconfig")).unwrap();
    let _second = spawn(&arguments, &log);
    let said = || std::fs::read_to_string(&log).unwrap();
    until("it is back", SOON, async || if data.join("kubeconfig").is_file() { Ok(()) } else { Err(said()) }).await;
    until("both take a write", SOON, async || first.store().await.put("/k", "v", None).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_removed_when_it_had_half_joined_is_not_added_again() {
    let first = LoneServer::start().await;
    let (data, log) = (first.scratch("second"), first.scratch("second.log"));
    let mut second = spawn(&first.joining(&data), &log);
    until("it has joined", SOON, async || std::fs::metadata(data.join("kubeconfig"))).await;
    let member = async |words: &[&str]| run(binary(), &[&["member"], words].concat(), &[("KUBECONFIG", &first.kubeconfig())]).await.ok();
    member(&["remove", "b"]).await;
    within("it ends", SOON, second.wait()).await.unwrap();
    // As when it was killed before it wrote that.
    std::fs::remove_file(data.join("server.json")).unwrap();
    assert!(!within("it ends", SOON, spawn(&first.joining(&data), &log).wait()).await.unwrap().success());
    let said = std::fs::read_to_string(&log).unwrap();
    assert!(said.contains("empty its data directory"), "{said}");
    assert_eq!(serde_json::from_str::<Vec<Value>>(&member(&["list", "-o", "json"]).await).unwrap().len(), 1);
}

/// It would be empty, and trusted by the workers and clients of the real one.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_has_half_joined_begins_no_cluster_with_those_keys() {
    let first = LoneServer::start().await;
    let (data, log) = (first.scratch("second"), first.scratch("second.log"));
    let fails = async |arguments: &[String]| assert!(!within("it ends", SOON, spawn(arguments, &log).wait()).await.unwrap().success());
    // That is the next thing that it writes when it has the keys.
    std::fs::create_dir_all(data.join("pki/server.key")).unwrap();
    fails(&first.joining(&data)).await;
    std::fs::remove_dir(data.join("pki/server.key")).unwrap();
    fails(&lone::arguments(&data).0).await;
    let said = std::fs::read_to_string(&log).unwrap();
    assert!(said.contains("go on with --join"), "{said}");
}
