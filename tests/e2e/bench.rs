//! `tricorn bench api` against a server: every load works and counts what it did, and what the server took for it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tricorn_e2e::{LoneServer, Ran, binary, run, run_within, until};

const SOON: Duration = Duration::from_secs(300);

async fn bench(kubeconfig: &Path, line: &str) -> Ran {
    let line = format!("bench api --total 1100 --clients 4 --value-size 64 --output json {line}");
    run_within(SOON, binary(), &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", kubeconfig)]).await
}

#[tokio::test]
async fn a_bench_that_is_interrupted_leaves_no_data() {
    // It passes over a directory in memory.
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut bench =
        tokio::process::Command::new(binary()).args(["bench", "calm"]).env("TMPDIR", dir.path()).kill_on_drop(true).spawn().unwrap();
    let is_empty = || dir.path().read_dir().unwrap().next().is_none();
    until("it has begun", SOON, async || if is_empty() { Err("it has no directory") } else { Ok(()) }).await;
    run("kill", &[bench.id().unwrap().to_string()], &[]).await.ok();
    assert_eq!(tokio::time::timeout(SOON, bench.wait()).await.unwrap().unwrap().code(), Some(1));
    assert!(is_empty());
}

#[tokio::test]
#[ignore = "long: make test-long"]
async fn every_crowd_is_measured_on_both_sides() {
    let ran = run_within(SOON, binary(), &["bench", "crowds", "--percent", "1", "-o", "json"], &[]).await;
    let rows: Vec<Value> = serde_json::from_str(&ran.ok()).unwrap();
    assert_eq!(rows.iter().map(|row| row["count"].as_u64().unwrap()).collect::<Vec<_>>(), [10, 100, 500, 5, 5, 1, 5]);
    assert!(rows.iter().all(|row| (0..2).all(|side| row["rss_bytes"][side].as_u64().unwrap() > 10 << 20)), "{rows:?}");
}

/// The rows of a second of each load, on members with one handicap.
async fn handicapped([verb, flag, amount]: [&str; 3]) -> Vec<Value> {
    let ran = run_within(SOON, binary(), &["bench", verb, flag, amount, "--duration", "1", "-o", "json"], &[]).await;
    serde_json::from_str(&ran.ok()).unwrap()
}

/// At this distance nothing could be written once. A busy machine makes nothing quicker than light, so only that is asked of the times.
#[tokio::test]
#[ignore = "long: make test-long"]
async fn members_that_are_far_apart_are_measured_on_both_sides() {
    let rows = handicapped(["distance", "--round-trips", "60"]).await;
    assert_eq!(rows.len(), 4);
    for measured in rows.iter().flat_map(|row| row["measured"].as_array().unwrap()) {
        assert!(measured["operations"].as_u64().unwrap() > 0 && measured["p50_ms"].as_f64().unwrap() >= 60.0, "{measured}");
    }
}

#[tokio::test]
#[ignore = "long: make test-long"]
async fn members_that_lose_packets_are_measured_on_both_sides() {
    let rows = handicapped(["losses", "--percent", "2"]).await;
    let loads: Vec<_> = rows.iter().map(|row| json!([row["loss_percent"], row["workload"]])).collect();
    assert_eq!(loads, ["put", "put", "range", "range"].map(|workload| json!([2, workload])));
    for measured in rows.iter().flat_map(|row| row["measured"].as_array().unwrap()) {
        assert!(measured["operations"].as_u64().unwrap() > 0, "{measured}");
    }
}

/// No write is answered before a sync that has begun after it came.
#[tokio::test]
#[ignore = "long: make test-long"]
async fn members_with_slow_disks_are_measured_on_both_sides() {
    let rows = handicapped(["disks", "--syncs", "40"]).await;
    let loads: Vec<_> = rows.iter().map(|row| json!([row["sync_ms"], row["workload"]])).collect();
    assert_eq!(loads, ["put", "put", "mixed", "mixed"].map(|workload| json!([40, workload])));
    for measured in rows[..2].iter().flat_map(|row| row["measured"].as_array().unwrap()) {
        assert!(measured["operations"].as_u64().unwrap() > 0 && measured["p50_ms"].as_f64().unwrap() >= 40.0, "{measured}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_load_on_the_api_does_what_it_says() {
    let server = LoneServer::start().await;
    let line = format!("--lists 3 --watchers 5 --watched-writes 20 --pids {}", server.pid());
    let ran = bench(&server.kubeconfig(), &line).await;
    let steps = ran.err.clone();
    let found: Value = serde_json::from_str(&ran.ok()).unwrap();
    let singles = 1100;
    let mut seen = Vec::new();
    for load in found["measurements"].as_array().unwrap() {
        let (name, operations) = (load["workload"].as_str().unwrap(), load["operations"].as_u64().unwrap());
        assert_eq!((&load["errors"], load["first_error"].is_null()), (&Value::from(0), true), "{load}");
        assert!(load["p50_ms"].as_f64().unwrap() > 0.0 && load["rss_bytes"].as_u64().unwrap() > 10 << 20, "{load}");
        // The kernel counts in hundredths of a second: some lists may take less.
        assert!(load["cpu_us_per_operation"].as_f64().unwrap() > 0.0 || operations < singles, "{load}");
        seen.push((name, operations));
    }
    let wanted = [
        ("create", singles),
        ("get", singles),
        ("list", 3),
        ("list-paged", 3),
        ("list-selected", 3),
        ("update", singles),
        ("patch", singles),
        ("mixed", singles),
        ("watch", 100),
        ("delete", singles),
    ];
    assert_eq!(seen, wanted);
    assert_eq!(steps.lines().collect::<Vec<_>>(), wanted.map(|(name, _)| name), "without a terminal, a line a step");

    let found: Value = serde_json::from_str(&bench(&server.kubeconfig(), "--workloads pods").await.ok()).unwrap();
    let pods = &found["measurements"][0];
    assert_eq!(json!([pods["workload"], pods["operations"], pods["errors"]]), json!(["pods", singles / 5, 0]), "{found}");
    for (resource, left) in [("pods", 0), ("serviceaccounts", 1)] {
        let all = http::Request::get(format!("/api/v1/namespaces/default/{resource}")).body(Vec::new()).unwrap();
        let all: Value = server.client().await.request(all).await.unwrap();
        assert_eq!(all["items"].as_array().map(Vec::len), Some(left), "{all}");
    }

    // One alone is given what it needs, by whoever may change a namespace, and leaves nothing behind.
    let found = bench(&of_an_editor(&server).await, "--workloads list-paged --lists 1").await.ok();
    let found: Value = serde_json::from_str(&found).unwrap();
    assert_eq!(found["measurements"].as_array().map(Vec::len), Some(1), "{found}");
    let all = http::Request::get("/api/v1/namespaces/default/configmaps").body(Vec::new()).unwrap();
    let left: Value = server.client().await.request(all).await.unwrap();
    let left: Vec<_> = left["items"].as_array().unwrap().iter().map(|object| &object["metadata"]["name"]).collect();
    assert_eq!(left, ["kube-root-ca.crt"]);
}

/// The kubeconfig of a service account that shows a token, and may do no more than change what is in one namespace.
async fn of_an_editor(server: &LoneServer) -> PathBuf {
    let client = server.client().await;
    let post = async |path: &str, object: Value| -> Value {
        let request = http::Request::post(path).header("content-type", "application/json").body(object.to_string().into_bytes());
        client.request(request.unwrap()).await.unwrap()
    };
    post("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "editor"}})).await;
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"});
    let subjects = json!([{"kind": "ServiceAccount", "namespace": "default", "name": "editor"}]);
    let binding = json!({"metadata": {"name": "editor"}, "roleRef": role, "subjects": subjects});
    post("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", binding).await;
    until("the editor may edit", SOON, async || {
        let wanted = json!({"namespace": "default", "verb": "create", "resource": "configmaps"});
        let review = json!({"spec": {"user": "system:serviceaccount:default:editor", "resourceAttributes": wanted}});
        let answer = post("/apis/authorization.k8s.io/v1/subjectaccessreviews", review).await;
        if answer["status"]["allowed"] == true { Ok(()) } else { Err(answer) }
    })
    .await;
    let token = post("/api/v1/namespaces/default/serviceaccounts/editor/token", json!({"spec": {}})).await;
    let mut config: Value = serde_yaml_ng::from_str(&std::fs::read_to_string(server.kubeconfig()).unwrap()).unwrap();
    config["users"][0]["user"] = json!({"token": token["status"]["token"]});
    let path = server.scratch("editor.kubeconfig");
    std::fs::write(&path, config.to_string()).unwrap();
    path
}
