//! Smoke tests of `tricorn bench`: every workload runs and reports its operations and the server's resource use.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tricorn_e2e::{CommandOutput, SingleServer, binary, run, run_within, until};

const TIMEOUT: Duration = Duration::from_secs(300);

async fn bench(kubeconfig: &Path, line: &str) -> CommandOutput {
    let line = format!("bench api --total 1100 --clients 4 --value-size 64 --output json {line}");
    run_within(TIMEOUT, binary(), &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", kubeconfig)]).await
}

#[tokio::test]
async fn interrupted_bench_leaves_no_data() {
    // The bench ignores a temporary directory on tmpfs.
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut bench =
        tokio::process::Command::new(binary()).args(["bench", "calm"]).env("TMPDIR", dir.path()).kill_on_drop(true).spawn().unwrap();
    let is_empty = || dir.path().read_dir().unwrap().next().is_none();
    until("the bench has started", TIMEOUT, async || if is_empty() { Err("it has no directory") } else { Ok(()) }).await;
    run("kill", &[bench.id().unwrap().to_string()], &[]).await.ok();
    assert_eq!(tokio::time::timeout(TIMEOUT, bench.wait()).await.unwrap().unwrap().code(), Some(1));
    assert!(is_empty());
}

#[tokio::test]
#[ignore = "long: make test-long"]
async fn crowds_bench_measures_tricorn_and_etcd() {
    let output = run_within(TIMEOUT, binary(), &["bench", "crowds", "--percent", "1", "-o", "json"], &[]).await;
    let rows: Vec<Value> = serde_json::from_str(&output.ok()).unwrap();
    assert_eq!(rows.iter().map(|row| row["count"].as_u64().unwrap()).collect::<Vec<_>>(), [10, 100, 500, 5, 5, 1, 5]);
    assert!(rows.iter().all(|row| (0..2).all(|side| row["rss_bytes"][side].as_u64().unwrap() > 10 << 20)), "{rows:?}");
}

/// Runs a bench for one second per workload with one impairment, and returns its rows.
async fn impaired([verb, flag, amount]: [&str; 3]) -> Vec<Value> {
    let output = run_within(TIMEOUT, binary(), &["bench", verb, flag, amount, "--duration", "1", "-o", "json"], &[]).await;
    serde_json::from_str(&output.ok()).unwrap()
}

/// Regression test: writes must succeed at this round-trip time. Latencies have only a lower bound, which holds on a busy machine too.
#[tokio::test]
#[ignore = "long: make test-long"]
async fn distance_bench_measures_tricorn_and_etcd() {
    let rows = impaired(["distance", "--round-trips", "60"]).await;
    assert_eq!(rows.len(), 4);
    for measured in rows.iter().flat_map(|row| row["measured"].as_array().unwrap()) {
        assert!(measured["operations"].as_u64().unwrap() > 0 && measured["p50_ms"].as_f64().unwrap() >= 60.0, "{measured}");
    }
}

#[tokio::test]
#[ignore = "long: make test-long"]
async fn packet_loss_bench_measures_tricorn_and_etcd() {
    let rows = impaired(["losses", "--percent", "2"]).await;
    let loads: Vec<_> = rows.iter().map(|row| json!([row["loss_percent"], row["workload"]])).collect();
    assert_eq!(loads, ["put", "put", "range", "range"].map(|workload| json!([2, workload])));
    for measured in rows.iter().flat_map(|row| row["measured"].as_array().unwrap()) {
        assert!(measured["operations"].as_u64().unwrap() > 0, "{measured}");
    }
}

/// A write is acknowledged only after an fsync that started after it arrived.
#[tokio::test]
#[ignore = "long: make test-long"]
async fn slow_disk_bench_measures_tricorn_and_etcd() {
    let rows = impaired(["disks", "--syncs", "40"]).await;
    let loads: Vec<_> = rows.iter().map(|row| json!([row["sync_ms"], row["workload"]])).collect();
    assert_eq!(loads, ["put", "put", "mixed", "mixed"].map(|workload| json!([40, workload])));
    for measured in rows[..2].iter().flat_map(|row| row["measured"].as_array().unwrap()) {
        assert!(measured["operations"].as_u64().unwrap() > 0 && measured["p50_ms"].as_f64().unwrap() >= 40.0, "{measured}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn api_bench_runs_every_workload() {
    let server = SingleServer::start().await;
    let line = format!("--lists 3 --watchers 5 --watched-writes 20 --pids {}", server.pid());
    let output = bench(&server.kubeconfig(), &line).await;
    let steps = output.err.clone();
    let found: Value = serde_json::from_str(&output.ok()).unwrap();
    let singles = 1100;
    let mut seen = Vec::new();
    for load in found["measurements"].as_array().unwrap() {
        let (name, operations) = (load["workload"].as_str().unwrap(), load["operations"].as_u64().unwrap());
        assert_eq!((&load["errors"], load["first_error"].is_null()), (&Value::from(0), true), "{load}");
        assert!(load["p50_ms"].as_f64().unwrap() > 0.0 && load["rss_bytes"].as_u64().unwrap() > 10 << 20, "{load}");
        // The kernel counts CPU time in 10 ms ticks, and a few lists may take less.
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
    assert_eq!(steps.lines().collect::<Vec<_>>(), wanted.map(|(name, _)| name), "without a terminal there is one line per step");

    let found: Value = serde_json::from_str(&bench(&server.kubeconfig(), "--workloads pods").await.ok()).unwrap();
    let pods = &found["measurements"][0];
    assert_eq!(json!([pods["workload"], pods["operations"], pods["errors"]]), json!(["pods", singles / 5, 0]), "{found}");
    for (resource, left) in [("pods", 0), ("serviceaccounts", 1)] {
        let all = http::Request::get(format!("/api/v1/namespaces/default/{resource}")).body(Vec::new()).unwrap();
        let all: Value = server.client().await.request(all).await.unwrap();
        assert_eq!(all["items"].as_array().map(Vec::len), Some(left), "{all}");
    }

    // A single workload sets up its own data, needs only the `edit` role, and cleans up.
    let found = bench(&editor_kubeconfig(&server).await, "--workloads list-paged --lists 1").await.ok();
    let found: Value = serde_json::from_str(&found).unwrap();
    assert_eq!(found["measurements"].as_array().map(Vec::len), Some(1), "{found}");
    let all = http::Request::get("/api/v1/namespaces/default/configmaps").body(Vec::new()).unwrap();
    let left: Value = server.client().await.request(all).await.unwrap();
    let left: Vec<_> = left["items"].as_array().unwrap().iter().map(|object| &object["metadata"]["name"]).collect();
    assert_eq!(left, ["kube-root-ca.crt"]);
}

#[tokio::test]
async fn cluster_bench_runs_every_load_and_cleans_up() {
    let server = SingleServer::start().await;
    let loads = "pods,anti-affinity,zone-spread,deployments,rolling-update,jobs,daemon-set,stateful-sets,preemption,custom-resources,\
                 namespace-deletion,config-maps,capacity";
    let sizes = "--nodes 3 --pods 5 --spread-pods 4 --deployments 2 --replicas 2 --jobs 1 --stateful-sets 1 --objects 8 --watchers 3";
    let line = format!("bench cluster --output json --loads {loads} {sizes} --kubeconfig {}", server.kubeconfig().display());
    let output = run_within(TIMEOUT, binary(), &Vec::from_iter(line.split(' ')), &[]).await;
    let found: Value = serde_json::from_str(&output.ok()).unwrap();
    let rows = found["ours"].as_array().unwrap();
    let counts = rows.iter().map(|row| (row["workload"].as_str().unwrap(), row["operations"].as_u64().unwrap()));
    let expected = [
        ("nodes", 3),
        ("pods", 5),
        ("anti-affinity", 3),
        ("zone-spread", 4),
        ("deployments", 4),
        ("rolling-update", 4),
        ("jobs", 2),
        ("daemon-set", 3),
        ("stateful-sets", 2),
        ("preemption", 3),
        ("custom-resources", 16),
        ("namespace-deletion", 2),
        ("config-map-create", 8),
        ("config-map-update", 8),
        ("config-map-list", 40),
        ("config-map-watch", 6),
        ("capacity-create", 5),
        ("capacity-list", 31),
        ("capacity-delete", 5),
    ];
    assert_eq!(Vec::from_iter(counts), expected);
    // Each pod is at least created, bound and reported ready.
    assert!(rows[1]["store_writes"].as_u64().unwrap() >= 15, "{found}");
    for collection in [
        "/api/v1/namespaces",
        "/api/v1/nodes",
        "/api/v1/pods",
        "/api/v1/persistentvolumes",
        "/apis/coordination.k8s.io/v1/leases",
        "/apis/scheduling.k8s.io/v1/priorityclasses",
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
    ] {
        let ours = http::Request::get(format!("{collection}?labelSelector=tricorn-bench-run")).body(Vec::new()).unwrap();
        let left: Value = server.client().await.request(ours).await.unwrap();
        assert_eq!(left["items"], json!([]), "{collection}");
    }
}

#[tokio::test]
async fn api_bench_runs_the_extension_workloads_and_cleans_up() {
    let server = SingleServer::start().await;
    let line = "bench api --total 40 --clients 4 --lists 2 --output json --workloads webhook,policies,rules,list-converted";
    let output = run_within(TIMEOUT, binary(), &Vec::from_iter(line.split(' ')), &[("KUBECONFIG", &server.kubeconfig())]).await;
    let found: Value = serde_json::from_str(&output.ok()).unwrap();
    let counts = found["measurements"].as_array().unwrap().iter().map(|load| json!([load["workload"], load["operations"]]));
    let expected = json!([["webhook", 40], ["policies", 40], ["rules", 40], ["list-converted-1st", 1], ["list-converted", 2]]);
    assert_eq!(Value::from_iter(counts), expected, "{found}");
    for collection in [
        "/api/v1/namespaces/default/configmaps",
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
        "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies",
    ] {
        let left = server.client().await.request_text(http::Request::get(collection).body(Vec::new()).unwrap()).await.unwrap();
        assert!(!left.contains("bench-"), "{left}");
    }
}

/// A kubeconfig with the token of a service account that has the `edit` role in one namespace.
async fn editor_kubeconfig(server: &SingleServer) -> PathBuf {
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
    until("the editor may edit", TIMEOUT, async || {
        let wanted = json!({"namespace": "default", "verb": "create", "resource": "configmaps"});
        let review = json!({"spec": {"user": "system:serviceaccount:default:editor", "resourceAttributes": wanted}});
        let response = post("/apis/authorization.k8s.io/v1/subjectaccessreviews", review).await;
        if response["status"]["allowed"] == true { Ok(()) } else { Err(response) }
    })
    .await;
    let token = post("/api/v1/namespaces/default/serviceaccounts/editor/token", json!({"spec": {}})).await;
    let mut config: Value = serde_saphyr::from_str(&std::fs::read_to_string(server.kubeconfig()).unwrap()).unwrap();
    config["users"][0]["user"] = json!({"token": token["status"]["token"]});
    let path = server.scratch("editor.kubeconfig");
    std::fs::write(&path, config.to_string()).unwrap();
    path
}
