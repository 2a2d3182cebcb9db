//! A backup brings a cluster back that has lost all of its servers.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{WatchEvent, WatchParams};
use tricorn_e2e::lone::arguments;
use tricorn_e2e::{Lab, LoneServer, binary, run, until, within};
use tricorn_testbed::{kill, start};

const SOON: Duration = Duration::from_secs(120);
const SERVERS: [&str; 3] = ["s1", "s2", "s3"];

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_brings_a_lost_cluster_back() {
    let Some(lab) = Lab::start(|config| config.workers = 1).await else { return };
    let watch = lab.watch_over();
    let tricorn = async |arguments: &[&str]| run(binary(), arguments, &[("KUBECONFIG", &lab.cluster.kubeconfig())]).await;
    lab.kubectl("create configmap before").await.ok();
    assert!(tricorn(&["quota"]).await.ok().contains("no bound"));
    tricorn(&["quota", "10737418240"]).await.ok();
    // What is said of the quota, and a snapshot, are of the server that is asked, which need not be the one that was asked before.
    lab.caught_up().await;
    assert!(tricorn(&["quota"]).await.ok().contains("of 10737418240 bytes used"));
    let file = lab.scratch("monday.snap").display().to_string();
    tricorn(&["snapshot", "save", &file]).await.ok();
    lab.kubectl("create configmap after").await.ok();
    let seen = version(&lab, "after").await;

    let data = lab.cluster.dir().join("s1").display().to_string();
    tricorn(&["snapshot", "restore", &file, "--data-dir", &data]).await.fails(1, &["in use by another tricorn process"]);
    for server in SERVERS {
        kill(lab.file(), server).await.unwrap();
    }
    // As on a new disk, with what was kept beside the backup.
    let dir = Path::new(&data);
    std::fs::remove_file(dir.join("store.json")).unwrap();
    let flags: Vec<String> = arguments(dir).0.into_iter().map(|word| if word == "a" { "s1".into() } else { word }).collect();
    tricorn(&flags.iter().map(String::as_str).collect::<Vec<_>>()).await.fails(1, &["has lost its store"]);
    // Before the keys are back, it is restored for `tricorn etcd`.
    let keyless = lab.scratch("keyless");
    tricorn(&["snapshot", "restore", &file, "--data-dir", &keyless.display().to_string()]).await.ok();
    tricorn(&arguments(&keyless).0.iter().map(String::as_str).collect::<Vec<_>>()).await.fails(1, &["has a store and no keys"]);
    // From outside of its host, so that its address is guessed wrong.
    tricorn(&["snapshot", "restore", &file, "--data-dir", &data]).await.ok();
    for server in ["s2", "s3"] {
        std::fs::remove_dir_all(lab.cluster.dir().join(server)).unwrap();
    }
    for server in SERVERS {
        start(lab.file(), server).await.unwrap();
        lab.cluster.server_ready(server).await.unwrap();
    }
    until("three servers vote", SOON, async || {
        let listed = tricorn(&["member", "list", "-o", "json"]).await.out;
        let members: serde_json::Value = serde_json::from_str(&listed).unwrap_or_default();
        let voting = members.as_array().into_iter().flatten().filter(|member| member["learner"] == false).count();
        if voting == 3 { Ok(()) } else { Err(listed) }
    })
    .await;
    lab.caught_up().await;
    lab.kubectl("get configmap before").await.ok();
    lab.kubectl("get configmap after").await.fails(1, &["NotFound"]);
    // What was said of the quota belongs to the state.
    assert!(tricorn(&["quota", "-o", "json"]).await.ok().contains(r#""bytes":10737418240"#));
    // No revision that somebody may have seen is given again.
    lab.kubectl("create configmap anew").await.ok();
    assert!(version(&lab, "anew").await > seen + 1_000_000);
    // Workers and controllers go on with what was restored. That the worker is ready is in the snapshot already; that it has found the
    // new cluster is seen in what it writes there.
    until("the worker renews its lease", SOON, async || {
        let ran = lab.kubectl("get lease w1 -n kube-node-lease -o jsonpath={.metadata.resourceVersion}").await;
        if ran.out.parse::<i64>().is_ok_and(|renewed| renewed > seen) { Ok(()) } else { Err(format!("{ran:?}")) }
    })
    .await;
    lab.cluster.node_ready("w1", true).await.unwrap();
    lab.kubectl("create deployment again --image=tricorn.local/busybox:1 -- sleep 3600").await.ok();
    lab.kubectl("wait --for=condition=Available deployment/again --timeout=120s").await.ok();
    drop(watch);
    lab.down().await;
}

/// It ends when it is told to, and there is the file `go`.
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
async fn a_worker_follows_the_store_wherever_it_is_put_back_to() {
    let Some(lab) = Lab::start(|config| (config.servers, config.workers) = (1, 1)).await else { return };
    let watch = lab.watch_over();
    let tricorn = async |arguments: &[&str]| run(binary(), arguments, &[("KUBECONFIG", &lab.cluster.kubeconfig())]).await.ok();
    let path = |name: &str| lab.scratch(name).display().to_string();
    let restore = async |name: &str| {
        kill(lab.file(), "s1").await.unwrap();
        tricorn(&["snapshot", "restore", &path(name), "--data-dir", &lab.cluster.dir().join("s1").display().to_string()]).await;
        start(lab.file(), "s1").await.unwrap();
        lab.cluster.server_ready("s1").await.unwrap();
    };
    let host = lab.scratch("host");
    let has = async |file: &str, lines: usize| {
        let is_so = || std::fs::read_to_string(host.join(file)).is_ok_and(|text| text.lines().count() == lines);
        until(&format!("{file} has {lines} lines"), SOON, async || if is_so() { Ok(()) } else { Err("not yet") }).await;
    };
    tricorn(&["snapshot", "save", &path("early")]).await;
    lab.apply(&SLOW.replace("HOST_PATH", &path("host"))).await.ok();
    has("lives", 1).await;
    tricorn(&["snapshot", "save", &path("late")]).await;

    // The wrong one first. The worker has listed anew when it runs a pod that is made afterwards.
    restore("early").await;
    has("told", 0).await;
    restore("late").await;
    lab.kubectl("run later --image=tricorn.local/busybox:1 -- true").await.ok();
    lab.until_says("get pod later -o jsonpath={.status.containerStatuses[0].containerID}", &["containerd"]).await;
    std::fs::write(host.join("go"), "").unwrap();
    has("lives", 2).await;

    // Its Node has another range, as it may in a snapshot.
    let node = r#"{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}, "spec": {"podCIDR": "10.42.7.0/24"}}"#;
    std::fs::write(lab.scratch("node.json"), node).unwrap();
    std::fs::remove_file(host.join("go")).unwrap();
    lab.kubectl("wait --for=condition=Ready pod/slow --timeout=120s").await.ok();
    lab.until_says(&format!("replace --force -f {}", path("node.json")), &["replaced"]).await;
    has("told", 0).await;
    lab.until_says("get pod slow -o jsonpath={.status.containerStatuses[0].ready}", &["false"]).await;
    std::fs::write(host.join("go"), "").unwrap();
    lab.until_says("get pod slow -o jsonpath={.status.podIP}", &["10.42.7."]).await;
    drop(watch);
    lab.down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_forced_once_and_who_has_watched_it_begins_anew() {
    let mut server = LoneServer::start().await;
    drop(server.follower().await);
    server.restart(&["--force-new-cluster"]).await;
    // Workers may have seen more than the server that is left, and list anew only when their revision is too old.
    let maps = kube::Api::<ConfigMap>::default_namespaced(server.client().await);
    let told = maps.watch(&WatchParams::default(), "1000000").await.unwrap();
    let first = within("the watch is answered", SOON, pin!(told).next()).await;
    assert!(matches!(&first, Some(Ok(WatchEvent::Error(status))) if status.code == 410), "{first:?}");

    let mut second = server.follower().await;
    server.kill().await;
    let left = [server.arguments(), &["--force-new-cluster".into()]].concat();
    run(binary(), &left, &[]).await.fails(1, &["has been carried out", "start without it"]);
    server.restart(&[]).await;
    assert_eq!(server.store().await.member_list().await.unwrap().members().len(), 2);

    // A copy would vote in its place.
    second.kill().await;
    let moved: Vec<String> =
        second.arguments().iter().map(|word| if word == "127.0.0.1" { "127.0.0.2" } else { word }.to_owned()).collect();
    run(binary(), &moved, &[]).await.fails(1, &["the others know this member at https://127.0.0.1"]);
}

/// On a new disk the unit of the first server begins a cluster of its own, before anybody has brought a backup.
#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_cluster_are_used_with_its_data_only() {
    let real = LoneServer::start().await;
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

    let mut rebuilt = real.beside().await;
    rebuilt.kill().await;
    let data = rebuilt.scratch("d");
    let (file, aside) = (data.join("server.json"), rebuilt.scratch("server.json"));
    std::fs::rename(&file, &aside).unwrap();
    run(binary(), &real.joining(&data), &[]).await.fails(1, &["belongs to another cluster"]);
    std::fs::rename(&aside, &file).unwrap();

    bring("pki", &data).await;
    run(binary(), rebuilt.arguments(), &[]).await.fails(1, &["are not those of the cluster in server.json"]);
    bring("server.json", &data).await;
    run(binary(), rebuilt.arguments(), &[]).await.fails(1, &["server.json beside it", "tricorn snapshot restore"]);
    for _again in 0..3 {
        run(binary(), &["snapshot", "restore", &snapshot, "--data-dir", &data.display().to_string(), "--bump-revision=1000"], &[])
            .await
            .ok();
    }
    rebuilt.restart(&[]).await;
    // With the token that lies there.
    let second = rebuilt.follower().await;
    let found = second.store().await.get("/real", None).await.unwrap();
    assert_eq!(found.count(), 1);
    assert!(found.header().unwrap().revision() > 1 << 50, "an earlier restore may have gone so far");
}

async fn version(lab: &Lab, name: &str) -> i64 {
    lab.kubectl(&format!("get configmap {name} -o jsonpath={{.metadata.resourceVersion}}")).await.ok().parse().unwrap()
}
