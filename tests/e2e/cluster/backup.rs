//! Snapshot restore and disaster recovery.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{WatchEvent, WatchParams};
use tricorn_e2e::single_server::arguments;
use tricorn_e2e::{SingleServer, TestCluster, binary, run, until, within};
use tricorn_testbed::{kill_processes, start};

const TIMEOUT: Duration = Duration::from_secs(120);
const SERVERS: [&str; 3] = ["s1", "s2", "s3"];

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_restores_a_lost_cluster() {
    let Some(cluster) = TestCluster::start(|config| config.workers = 1).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let tricorn = async |arguments: &[&str]| run(binary(), arguments, &[("KUBECONFIG", &cluster.testbed.kubeconfig())]).await;
    cluster.kubectl("create configmap before").await.ok();
    assert!(tricorn(&["quota"]).await.ok().contains("no limit"));
    tricorn(&["quota", "10737418240"]).await.ok();
    // The quota and the snapshot come from the local state of whichever server gets the request.
    cluster.until_caught_up().await;
    assert!(tricorn(&["quota"]).await.ok().contains("of 10737418240 bytes used"));
    let file = cluster.scratch("monday.snap").display().to_string();
    tricorn(&["snapshot", "save", &file]).await.ok();
    cluster.kubectl("create configmap after").await.ok();
    let seen = version(&cluster, "after").await;

    let data = cluster.testbed.dir().join("s1").display().to_string();
    tricorn(&["snapshot", "restore", &file, "--data-dir", &data]).await.fails(1, &["in use by another tricorn process"]);
    for server in SERVERS {
        kill_processes(cluster.file(), server).await.unwrap();
    }
    // Simulate a new disk that has only the files saved with the backup.
    let dir = Path::new(&data);
    std::fs::remove_file(dir.join("store.json")).unwrap();
    let flags: Vec<String> = arguments(dir).0.into_iter().map(|word| if word == "a" { "s1".into() } else { word }).collect();
    tricorn(&flags.iter().map(String::as_str).collect::<Vec<_>>()).await.fails(1, &["has lost its store"]);
    // Without the keys, the snapshot is restored only for a member of `tricorn etcd`.
    let keyless = cluster.scratch("keyless");
    let restore = ["snapshot", "restore", &file, "--data-dir", keyless.to_str().unwrap()];
    tricorn(&restore).await.fails(1, &["no server could start"]);
    tricorn(&[&restore[..], &["--initial-cluster=default=http://127.0.0.1:2380"]].concat()).await.ok();
    tricorn(&arguments(&keyless).0.iter().map(String::as_str).collect::<Vec<_>>()).await.fails(1, &["has a store and no keys"]);
    // Restore from outside the host's namespace, so that the detected address is wrong.
    tricorn(&["snapshot", "restore", &file, "--data-dir", &data]).await.ok();
    for server in ["s2", "s3"] {
        std::fs::remove_dir_all(cluster.testbed.dir().join(server)).unwrap();
    }
    for server in SERVERS {
        start(cluster.file(), server).await.unwrap();
        cluster.testbed.server_ready(server).await.unwrap();
    }
    until("three servers vote", TIMEOUT, async || {
        let listed = tricorn(&["member", "list", "-o", "json"]).await.out;
        let members: serde_json::Value = serde_json::from_str(&listed).unwrap_or_default();
        let voting = members.as_array().into_iter().flatten().filter(|member| member["learner"] == false).count();
        if voting == 3 { Ok(()) } else { Err(listed) }
    })
    .await;
    cluster.until_caught_up().await;
    cluster.kubectl("get configmap before").await.ok();
    cluster.kubectl("get configmap after").await.fails(1, &["NotFound"]);
    // The quota is part of the replicated state.
    assert!(tricorn(&["quota", "-o", "json"]).await.ok().contains(r#""bytes":10737418240"#));
    // No revision that a client may have seen is reused.
    cluster.kubectl("create configmap anew").await.ok();
    assert!(version(&cluster, "anew").await > seen + 1_000_000);
    // The snapshot already shows the worker as ready, so only a new write proves that it reconnected.
    until("the worker renews its lease", TIMEOUT, async || {
        let output = cluster.kubectl("get lease w1 -n kube-node-lease -o jsonpath={.metadata.resourceVersion}").await;
        if output.out.parse::<i64>().is_ok_and(|renewed| renewed > seen) { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    cluster.testbed.node_ready("w1", true).await.unwrap();
    cluster.kubectl("create deployment again --image=tricorn.local/busybox:1 -- sleep 3600").await.ok();
    cluster.kubectl("wait --for=condition=Available deployment/again --timeout=120s").await.ok();
    drop(diagnostics);
    cluster.down().await;
}

/// A pod that exits once it has received SIGTERM and the file `go` exists.
const SLOW: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: slow}
spec:
  terminationGracePeriodSeconds: 600
  containers:
  - name: c
    image: tricorn.local/busybox:1
    command: [sh, -c, 'trap "touch /host/told" TERM; echo life >> /host/lives; until [ -e /host/told -a -e /host/go ]; do sleep 0.2; done; rm /host/told']
    volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: HOST_PATH, type: DirectoryOrCreate}}]
"#;

#[tokio::test(flavor = "multi_thread")]
async fn worker_follows_the_store_across_restores() {
    let Some(cluster) = TestCluster::start(|config| (config.servers, config.workers) = (1, 1)).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let tricorn = async |arguments: &[&str]| run(binary(), arguments, &[("KUBECONFIG", &cluster.testbed.kubeconfig())]).await.ok();
    let path = |name: &str| cluster.scratch(name).display().to_string();
    let restore = async |name: &str| {
        kill_processes(cluster.file(), "s1").await.unwrap();
        tricorn(&["snapshot", "restore", &path(name), "--data-dir", &cluster.testbed.dir().join("s1").display().to_string()]).await;
        start(cluster.file(), "s1").await.unwrap();
        cluster.testbed.server_ready("s1").await.unwrap();
    };
    let host = cluster.scratch("host");
    let has = async |file: &str, lines: usize| {
        let is_so = || std::fs::read_to_string(host.join(file)).is_ok_and(|text| text.lines().count() == lines);
        until(&format!("{file} has {lines} lines"), TIMEOUT, async || if is_so() { Ok(()) } else { Err("not yet") }).await;
    };
    tricorn(&["snapshot", "save", &path("early")]).await;
    cluster.apply(&SLOW.replace("HOST_PATH", &path("host"))).await.ok();
    has("lives", 1).await;
    tricorn(&["snapshot", "save", &path("late")]).await;

    // Restore the wrong snapshot first. Once the worker runs a pod created afterwards, it has relisted.
    restore("early").await;
    has("told", 0).await;
    restore("late").await;
    cluster.kubectl("run later --image=tricorn.local/busybox:1 -- true").await.ok();
    cluster.until_output("get pod later -o jsonpath={.status.containerStatuses[0].containerID}", &["containerd"]).await;
    std::fs::write(host.join("go"), "").unwrap();
    has("lives", 2).await;

    // A restored Node may have a different pod CIDR.
    let node = r#"{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}, "spec": {"podCIDR": "10.42.7.0/24"}}"#;
    std::fs::write(cluster.scratch("node.json"), node).unwrap();
    std::fs::remove_file(host.join("go")).unwrap();
    cluster.kubectl("wait --for=condition=Ready pod/slow --timeout=120s").await.ok();
    cluster.until_output(&format!("replace --force -f {}", path("node.json")), &["replaced"]).await;
    has("told", 0).await;
    cluster.until_output("get pod slow -o jsonpath={.status.containerStatuses[0].ready}", &["false"]).await;
    std::fs::write(host.join("go"), "").unwrap();
    cluster.until_output("get pod slow -o jsonpath={.status.podIP}", &["10.42.7."]).await;
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_runs_once_and_expires_old_watches() {
    let mut server = SingleServer::start().await;
    drop(server.follower().await);
    server.restart(&["--force-new-cluster"]).await;
    // Workers may have seen later revisions than the surviving server, and relist only on 410 Gone.
    let maps = kube::Api::<ConfigMap>::default_namespaced(server.client().await);
    let events = maps.watch(&WatchParams::default(), "1000000").await.unwrap();
    let first = within("the first watch event", TIMEOUT, pin!(events).next()).await;
    assert!(matches!(&first, Some(Ok(WatchEvent::Error(status))) if status.code == 410), "{first:?}");

    let mut second = server.follower().await;
    server.kill().await;
    let left = [server.arguments(), &["--force-new-cluster".into()]].concat();
    run(binary(), &left, &[]).await.fails(1, &["has been carried out", "start without it"]);
    server.restart(&[]).await;
    assert_eq!(server.store().await.member_list().await.unwrap().members().len(), 2);

    // A copy of the directory at another address would cast the member's vote twice.
    second.kill().await;
    let moved: Vec<String> =
        second.arguments().iter().map(|word| if word == "127.0.0.1" { "127.0.0.2" } else { word }.to_owned()).collect();
    run(binary(), &moved, &[]).await.fails(1, &["the others know this member at https://127.0.0.1"]);
}

/// On a new disk, the first server's unit bootstraps a fresh cluster before the operator has restored a backup.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_keys_are_used_only_with_their_own_data() {
    let real = SingleServer::start().await;
    real.store().await.put("/real", "data", None).await.unwrap();
    let snapshot = real.scratch("monday.snap").display().to_string();
    run(binary(), &["snapshot", "save", &snapshot], &[("KUBECONFIG", &real.kubeconfig())]).await.ok();
    let bring = async |name: &str, to: &Path| {
        run("cp", &["-r", &real.scratch("d").join(name).display().to_string(), &to.display().to_string()], &[]).await.ok()
    };

    let bare = real.scratch("bare");
    std::fs::create_dir(&bare).unwrap();
    bring("pki", &bare).await;
    run(binary(), &arguments(&bare).0, &[]).await.fails(1, &["the keys of a cluster, and not its data"]);

    let mut rebuilt = real.other_cluster().await;
    rebuilt.kill().await;
    let data = rebuilt.scratch("d");
    let (file, aside) = (data.join("server.json"), rebuilt.scratch("server.json"));
    std::fs::rename(&file, &aside).unwrap();
    run(binary(), &real.joining(&data), &[]).await.fails(1, &["belongs to another cluster"]);
    std::fs::rename(&aside, &file).unwrap();

    bring("pki", &data).await;
    run(binary(), rebuilt.arguments(), &[]).await.fails(1, &["do not belong to the cluster in server.json"]);
    bring("server.json", &data).await;
    run(binary(), rebuilt.arguments(), &[]).await.fails(1, &["but server.json names cluster", "tricorn snapshot restore"]);
    for _again in 0..3 {
        run(binary(), &["snapshot", "restore", &snapshot, "--data-dir", &data.display().to_string(), "--bump-revision=1000"], &[])
            .await
            .ok();
    }
    rebuilt.restart(&[]).await;
    // The follower joins with the token in the restored directory.
    let second = rebuilt.follower().await;
    let found = second.store().await.get("/real", None).await.unwrap();
    assert_eq!(found.count(), 1);
    assert!(found.header().unwrap().revision() > 1 << 50, "an earlier restore may have reached this revision");
}

async fn version(cluster: &TestCluster, name: &str) -> i64 {
    cluster.kubectl(&format!("get configmap {name} -o jsonpath={{.metadata.resourceVersion}}")).await.ok().parse().unwrap()
}
