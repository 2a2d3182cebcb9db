//! Failover: servers and workers fail under client load.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::ResourceExt;
use kube::api::{Api, ListParams, ObjectMeta, Patch, PatchParams, PostParams, WatchEvent};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tricorn_e2e::{CommandOutput, TestCluster, binary, run, until};
use tricorn_testbed::{ClusterConfig, cut, heal, kill, kill_processes, start};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Writes must resume within this time after the leader fails.
const MAX_WRITE_GAP: Duration = Duration::from_secs(2);
/// The writer's timeout for one request. It is short, like that of a latency-sensitive client.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Creates ConfigMaps without pause, and remembers which were acknowledged, and when.
struct Writer {
    acknowledged: Arc<Mutex<Vec<(String, Instant)>>>,
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<()>,
}

impl Writer {
    fn start(client: kube::Client, prefix: &str) -> Self {
        let (acknowledged, stop) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
        let (seen, ended, prefix) = (acknowledged.clone(), stop.clone(), prefix.to_owned());
        let task = tokio::spawn(async move {
            let api: Api<ConfigMap> = Api::namespaced(client, "default");
            for n in 0.. {
                if ended.load(Ordering::Relaxed) {
                    return;
                }
                let name = format!("{prefix}-{n}");
                let object =
                    ConfigMap { metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() }, ..ConfigMap::default() };
                // A write that times out is indeterminate. It is not counted, and the next one uses a new name.
                let params = PostParams::default();
                match tokio::time::timeout(WRITE_TIMEOUT, api.create(&params, &object)).await {
                    Ok(Ok(_)) => seen.lock().push((name, Instant::now())),
                    Ok(Err(_)) => tokio::time::sleep(Duration::from_millis(20)).await,
                    Err(_) => {}
                }
            }
        });
        Self { acknowledged, stop, task }
    }

    fn count(&self) -> usize {
        self.acknowledged.lock().len()
    }

    /// When the first write after `moment` was acknowledged.
    fn first_after(&self, moment: Instant) -> Option<Instant> {
        self.acknowledged.lock().iter().map(|(_, at)| *at).find(|at| *at > moment)
    }

    async fn end(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
        self.acknowledged.lock().iter().map(|(name, _)| name.clone()).collect()
    }
}

/// A way to make a server unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Cut,
}

impl Fault {
    async fn inject(self, cluster: &TestCluster, server: &str) {
        match self {
            Self::Kill => kill_processes(cluster.file(), server).await.unwrap(),
            Self::Cut => cut(cluster.file(), server, None).await.unwrap(),
        }
    }

    async fn recover(self, cluster: &TestCluster, server: &str) {
        match self {
            Self::Kill => start(cluster.file(), server).await.unwrap(),
            Self::Cut => heal(cluster.file(), Some(server), None).await.unwrap(),
        }
    }
}

/// Runs kubectl on `host` against that one server, whatever the others could answer.
async fn kubectl_at(cluster: &TestCluster, host: &str, server: &str, line: &str) -> CommandOutput {
    let (kubeconfig, number) = (cluster.testbed.kubeconfig(), server.trim_start_matches('s'));
    cluster.on(host, &format!("kubectl --kubeconfig={} --server=https://172.30.0.1{number}:6443 {line}", kubeconfig.display())).await
}

/// The revisions and names of the ConfigMaps created after `from`, from a one-second watch on one server. Retries until there are some.
async fn watched(cluster: &TestCluster, server: &str, from: i64) -> Vec<(i64, String)> {
    let line = format!("get --raw /api/v1/namespaces/default/configmaps?watch=1&timeoutSeconds=1&resourceVersion={from}");
    let lines = until(&format!("{server} delivers events after {from}"), TIMEOUT, async || {
        let output = kubectl_at(cluster, "w1", server, &line).await;
        if output.code == Some(0) && !output.out.is_empty() { Ok(output.out) } else { Err(output.err) }
    })
    .await;
    let event = |line: &str| match serde_json::from_str(line).unwrap() {
        WatchEvent::Added(map) => revision_and_name(&map),
        other => panic!("{other:?}"),
    };
    lines.lines().map(event).collect()
}

fn revision_and_name(map: &ConfigMap) -> (i64, String) {
    (map.resource_version().unwrap().parse().unwrap(), map.name_any())
}

/// Makes `server` the leader, fails it while a client writes, and checks recovery time, watches, controllers and durability.
async fn lose_the_leader(cluster: &TestCluster, fault: Fault, server: &str) {
    let (leader, round) = (server.to_owned(), format!("{fault:?}-{server}").to_lowercase());
    until(&format!("{server} leads"), TIMEOUT, async || {
        if cluster.leader().await == server {
            return Ok(());
        }
        // Another server may win the election, so this is retried.
        let moved = run(binary(), &["member", "move-leader", server], &[("KUBECONFIG", &cluster.testbed.kubeconfig())]).await;
        Err(format!("{}{}", moved.out, moved.err))
    })
    .await;
    let api: Api<ConfigMap> = Api::namespaced(cluster.client().await, "default");
    let from: i64 = api.list(&ListParams::default().limit(1)).await.unwrap().metadata.resource_version.unwrap().parse().unwrap();
    let writer = Writer::start(cluster.client().await, &format!("w{round}"));
    until("writes are acknowledged", TIMEOUT, async || if writer.count() > 20 { Ok(()) } else { Err(writer.count()) }).await;
    let mut events = watched(cluster, server, from).await;
    let injected_at = Instant::now();
    fault.inject(cluster, &leader).await;
    // An in-flight write may still be acknowledged, so count only those after the fault is in place.
    let started = Instant::now();
    let first = until("writes resume", TIMEOUT, async || writer.first_after(started).ok_or("none yet")).await;
    let gap = first.duration_since(injected_at);
    eprintln!("{fault:?} of {leader}: first write after {gap:?}");
    assert!(gap <= MAX_WRITE_GAP, "{fault:?} of {leader}: writes resumed only after {gap:?}");
    // The watch resumes on another server.
    events.extend(watched(cluster, if server == "s1" { "s2" } else { "s1" }, events.last().unwrap().0).await);
    // Controllers act again: a new Deployment gets its pods from the new leader.
    let name = format!("after-{round}");
    cluster.kubectl(&format!("create deployment {name} --image=tricorn.local/busybox:1 --replicas=1 -- sleep 3600")).await.ok();
    cluster.kubectl(&format!("wait --for=condition=Available deployment/{name} --timeout=120s")).await.ok();
    cluster.kubectl(&format!("delete deployment {name} --wait=false")).await.ok();
    eprintln!("{fault:?} of {leader}: a new Deployment has its pod after {:?}", injected_at.elapsed());

    fault.recover(cluster, &leader).await;
    cluster.testbed.server_ready(&leader).await.unwrap();
    let acknowledged = writer.end().await;
    cluster.until_caught_up().await;
    let api: Api<ConfigMap> = Api::namespaced(cluster.client().await, "default");
    let mut maps: Vec<(i64, String)> = api.list(&ListParams::default()).await.unwrap().iter().map(revision_and_name).collect();
    maps.sort();
    let watchable = from + 1..=events.last().unwrap().0;
    assert!(maps.iter().filter(|(revision, _)| watchable.contains(revision)).eq(&events), "{fault:?} of {leader}: {events:?} of {maps:?}");
    let there: std::collections::HashSet<String> = maps.into_iter().map(|(_, name)| name).collect();
    let lost: Vec<_> = acknowledged.iter().filter(|name| !there.contains(*name)).collect();
    assert!(lost.is_empty(), "{fault:?} of {leader}: {} of {} acknowledged writes are missing: {lost:?}", lost.len(), acknowledged.len());
    members_agree(cluster).await;
}

/// The keys below `/registry` of a member at a revision that all have, as etcdctl shows them.
async fn keys(cluster: &TestCluster, address: &str, revision: Option<i64>) -> serde_json::Value {
    let pki = cluster.testbed.dir().join("pki");
    let file = |name: &str| pki.join(name).display().to_string();
    let revision = revision.map_or(String::new(), |revision| format!(" --rev={revision}"));
    // etcdctl must run on a host that can reach the members.
    let line = format!(
        "env ETCDCTL_API=3 etcdctl --endpoints=https://{address}:2379 --cacert={} --cert={} --key={} get --prefix --keys-only /registry -w json{revision}",
        file("ca.crt"),
        file("etcd-client.crt"),
        file("etcd-client.key"),
    );
    serde_json::from_str(&cluster.on("s1", &line).await.ok()).unwrap()
}

/// Every member shows the same keys at the same revision.
async fn members_agree(cluster: &TestCluster) {
    let first = keys(cluster, "172.30.0.11", None).await;
    let revision = first["header"]["revision"].as_i64().unwrap();
    let at = |response: &serde_json::Value| {
        response["kvs"].as_array().unwrap().iter().map(|kv| (kv["key"].clone(), kv["mod_revision"].clone())).collect::<Vec<_>>()
    };
    assert!(at(&first).len() > 100, "{first}");
    for member in ["172.30.0.11", "172.30.0.12", "172.30.0.13"] {
        let response = keys(cluster, member, Some(revision)).await;
        assert_eq!(at(&response), at(&first), "{member} shows other keys at revision {revision}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_the_loss_of_each_leader() {
    let Some(cluster) = TestCluster::start(|config| config.workers = 1).await else { return };
    let diagnostics = cluster.dump_on_failure();
    for fault in [Fault::Kill, Fault::Cut] {
        for server in ["s1", "s2", "s3"] {
            lose_the_leader(&cluster, fault, server).await;
        }
    }
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_of_a_lost_worker_run_elsewhere() {
    // Nodes send a heartbeat every ten seconds, and one late heartbeat must not mark a node as lost.
    let start = |config: &mut tricorn_testbed::ClusterConfig| config.server_args = vec!["--node-monitor-grace-period=25".into()];
    let Some(cluster) = TestCluster::start(start).await else { return };
    let diagnostics = cluster.dump_on_failure();
    // A node is Ready a moment before its taint goes, and until then all pods would go to the other one.
    until("both workers take pods", TIMEOUT, async || {
        let taints = cluster.kubectl("get nodes -o jsonpath={.items[*].spec.taints}").await.ok();
        if taints.trim().is_empty() { Ok(()) } else { Err(taints) }
    })
    .await;
    let manifest = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: mover}
spec:
  replicas: 2
  selector: {matchLabels: {app: mover}}
  template:
    metadata: {labels: {app: mover}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations:
      - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 1}
      - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 1}
      containers: [{name: c, image: 'tricorn.local/busybox:1', command: [sleep, '3600']}]
";
    cluster.apply(manifest).await.ok();
    cluster.kubectl("rollout status deployment/mover --timeout=120s").await.ok();
    let nodes = cluster.kubectl("get pods -l app=mover -o jsonpath={.items[*].spec.nodeName}").await.ok();
    assert!(nodes.contains("w1") && nodes.contains("w2"), "pods should be spread: {nodes}");
    // Simulates a power failure that truncated unsynced files.
    let emptied = cluster.on("w1", "find /var/lib/cni/results -type f -print -exec truncate -s 0 {} +").await.ok();
    assert!(emptied.contains("/tricorn-"), "{emptied}");
    kill(cluster.file(), "w1").await.unwrap();
    cluster.testbed.node_ready("w1", false).await.unwrap();
    until("two pods run on w2", TIMEOUT, async || {
        let pods = cluster.kubectl("get pods -l app=mover --field-selector=spec.nodeName=w2,status.phase=Running -o name").await.ok();
        if pods.lines().count() == 2 { Ok(()) } else { Err(cluster.kubectl("get pods -o wide").await.out) }
    })
    .await;
    // Simulates an agent that joined when there was only one server.
    let membership = cluster.testbed.dir().join("w1/agent.json");
    let known = || serde_json::from_slice::<serde_json::Value>(&std::fs::read(&membership).unwrap()).unwrap();
    let mut early = known();
    early["servers"].as_array_mut().unwrap().truncate(1);
    std::fs::write(&membership, early.to_string()).unwrap();
    tricorn_testbed::start(cluster.file(), "w1").await.unwrap();
    cluster.testbed.node_ready("w1", true).await.unwrap();
    until("the pod that has moved is gone from it", TIMEOUT, async || {
        let left = cluster.kubectl("get pods -l app=mover --field-selector=spec.nodeName=w1 -o name").await.ok();
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
    until("it knows of all servers", TIMEOUT, async || known()["servers"].get(2).map(drop).ok_or("not yet")).await;
    // The node controller sets this on a partitioned node. The kubelet must post its status again although nothing changed locally.
    let unknown = Patch::Strategic(serde_json::json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}));
    Api::<Node>::all(cluster.client().await).patch_status("w1", &PatchParams::default(), &unknown).await.unwrap();
    cluster.kubectl("wait --for=condition=Ready node/w1 --timeout=60s").await.ok();
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test]
async fn etcdctl_is_installed() {
    // Other tests need etcdctl. This makes its absence obvious instead of looking like a product failure.
    run("etcdctl", &["version"], &[]).await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_hung_disk_steps_down_and_rejects_watches() {
    let Some(cluster) = TestCluster::start(|config| config.workers = 0).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let leader = cluster.leader().await;
    let other = if leader == "s1" { "s2" } else { "s1" };
    let at = async |server: &str, line: &str| kubectl_at(&cluster, other, server, line).await;
    let host = async || cluster.status().await.hosts.into_iter().find(|host| host.name == leader).unwrap();
    let mut hold = tokio::process::Command::new("python3");
    hold.arg(TestCluster::repository().join("tests/python/hold.py")).args([&host().await.pid.unwrap().to_string(), "apply", "raft-log"]);
    let mut hold = hold.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let line = BufReader::new(hold.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    if line != "held" {
        return eprintln!("skipped: threads cannot be held here: {line}");
    }
    let mut tries = 0;
    until("a write is acknowledged", TIMEOUT, async || {
        tries += 1;
        at(other, &format!("create configmap try-{tries}")).await.result()
    })
    .await;
    assert_eq!(host().await.state, "stalled");
    at(&leader, "get --raw /readyz").await.fails(1, &["[-]etcd failed"]);
    until("it rejects watches", TIMEOUT, async || {
        let output = at(&leader, "get --raw /api/v1/configmaps?watch=1&resourceVersion=0&timeoutSeconds=1").await;
        if output.err.contains("watch at another") { Ok(()) } else { Err(output.err) }
    })
    .await;

    drop(hold);
    cluster.until_caught_up().await;
    at(&leader, &format!("get configmap try-{tries}")).await.ok();
    at(&leader, "get --raw /api/v1/configmaps?watch=1&resourceVersion=0&timeoutSeconds=1").await.ok();
    drop(diagnostics);
    cluster.down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_corrupt_sst_files_repairs_itself() {
    let scrubbing = |config: &mut ClusterConfig| {
        (config.workers, config.restart) = (0, true);
        config.server_args.push("--scrub-interval=2s".into());
    };
    let Some(cluster) = TestCluster::start(scrubbing).await else { return };
    let diagnostics = cluster.dump_on_failure();
    let leader = cluster.leader().await;
    let writer = Writer::start(cluster.client().await, "rot");
    let pki = cluster.testbed.dir().join("pki");
    let keys = format!("--cacert {0}/ca.crt --cert {0}/etcd-client.crt --key {0}/etcd-client.key", pki.display());
    let etcdctl = format!("env ETCDCTL_API=3 etcdctl --endpoints https://172.30.0.1{}:2379 {keys}", &leader[1..]);
    // Creates SST files.
    cluster.on(&leader, &format!("{etcdctl} --command-timeout 25s defrag")).await.ok();
    let state = cluster.testbed.dir().join(&leader).join("state-1");
    for path in std::fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().path()) {
        if path.extension().is_some_and(|kind| kind == "sst") {
            std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"rotten", 20).unwrap();
        }
    }

    until("its state is replaced", TIMEOUT, async || if state.exists() { Err("it is still there") } else { Ok(()) }).await;
    cluster.until_caught_up().await;
    let acknowledged = writer.end().await;
    let listed =
        until("it serves", TIMEOUT, async || kubectl_at(&cluster, &leader, &leader, "get configmaps -o name").await.result()).await;
    let listed: BTreeSet<&str> = listed.lines().filter_map(|line| line.strip_prefix("configmap/")).collect();
    assert!(!acknowledged.is_empty() && acknowledged.iter().all(|name| listed.contains(name.as_str())));
    drop(diagnostics);
    cluster.down().await;
}
