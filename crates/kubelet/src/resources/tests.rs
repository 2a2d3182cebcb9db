//! Tests of the manager with a fake API, and with the host's cgroups.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::cgroup::{self, Hierarchy};
use crate::pod::worker::WorkerHandle;
use crate::testing;

/// A pod with one container, unless `extra` replaces it in the spec.
pub(super) fn pod(uid: &str, requests: &Value, extra: &Value) -> Pod {
    let mut spec = json!({"containers": [{"name": "main", "resources": {"requests": requests}}]});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    serde_json::from_value(json!({"metadata": {"name": uid, "uid": uid}, "spec": spec})).unwrap()
}

/// The context of a node with a cgroup tree of its own. Its watch has not seen the label `disk`, which the API has.
pub(super) fn context(root: &Path) -> Arc<Context> {
    let api = tower::service_fn(async |_| {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1", "labels": {"disk": "ssd"}}});
        Ok::<_, std::io::Error>(http::Response::new(kube::client::Body::from(node.to_string().into_bytes())))
    });
    let mut config = testing::config(root);
    config.cgroup_parent = format!("/tricorn-test{}", root.file_name().unwrap().display());
    config.resources.pod_max_pids = Some(50);
    let mut context = testing::context(config, tricorn_client::in_process(api, "default"));
    context.runtime.cdi = true;
    context.node.send_replace(Some(Arc::default()));
    Arc::new(context)
}

pub(super) async fn until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), poll).await.unwrap();
}

/// A pod that requests so many tenths of the node's CPU.
fn sized(context: &Context, uid: &str, tenths: i64) -> Arc<Pod> {
    Arc::new(pod(uid, &json!({"cpu": format!("{}m", context.machine.milli_cpu * tenths / 10)}), &json!({})))
}

/// Gives the pod a worker that never syncs.
fn add_worker(context: &Arc<Context>, pod: &Arc<Pod>) {
    let stopped = CancellationToken::new();
    stopped.cancel();
    let handle = WorkerHandle::start(context.clone(), pod.clone(), stopped);
    context.pods.lock().insert(crate::pod::spec::uid(pod).into(), Arc::new(handle));
}

/// Removes a test's cgroups when it ends.
struct Tree(String);

impl Tree {
    async fn start(context: &Context) -> Self {
        let tree = Self(context.config.cgroup_parent.clone());
        context.resources.start().await.unwrap();
        tree
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        cgroup::remove(&self.0);
    }
}

fn hierarchy(context: &Context) -> &Hierarchy {
    &context.resources.cgroups.hierarchy
}

#[tokio::test]
async fn a_pod_waits_for_the_node_and_is_rejected_only_by_its_latest_version() {
    let root = tempfile::tempdir().unwrap();
    let context = context(root.path());
    let selecting = |disk: &str| Arc::new(pod(disk, &json!({}), &json!({"nodeSelector": {"disk": disk}})));
    let (known, ssd) = (context.node.send_replace(None), selecting("ssd"));
    let mut admission = Box::pin(context.resources.admit(&context, &ssd));
    assert!(futures::poll!(&mut admission).is_pending());
    context.node.send_replace(known);
    assert_eq!(admission.await, Ok(()));
    assert_eq!(context.resources.admit(&context, &selecting("hdd")).await.unwrap_err().reason, "NodeAffinity");
}

#[tokio::test]
async fn a_pod_waits_until_a_deleted_one_has_released_its_resources() {
    let root = tempfile::tempdir().unwrap();
    let context = context(root.path());
    let (deleted, new) = (sized(&context, "deleted", 6), sized(&context, "new", 6));
    context.resources.admit(&context, &deleted).await.unwrap();
    let mut admission = Box::pin(context.resources.admit(&context, &new));
    assert!(futures::poll!(&mut admission).is_pending());
    context.resources.release(&context, "deleted");
    assert_eq!(admission.await, Ok(()));
}

#[tokio::test]
async fn a_deferred_resize_stays_deferred_across_a_restart_until_there_is_room() {
    let root = tempfile::tempdir().unwrap();
    let first = context(root.path());
    let (small, large) = (sized(&first, "a", 2), sized(&first, "a", 6));
    first.resources.admit(&first, &small).await.unwrap();
    first.resources.admit(&first, &sized(&first, "b", 6)).await.unwrap();

    let context = context(root.path());
    context.resources.restore(&large);
    let allocation = context.resources.allocate(&context, &large);
    assert_eq!((allocation.pod, allocation.pending.unwrap().reason.as_str()), (small, "Deferred"));
    context.resources.release(&context, "b");
    let allocation = context.resources.allocate(&context, &large);
    assert_eq!((&allocation.pod, allocation.pending), (&large, None));
    let saved = context.resources.checkpoints.load::<Pod>();
    assert!(saved.len() == 1 && Entry::of(&saved[0].1).matches(&large));
}

#[tokio::test]
async fn cgroups_get_their_limits_and_only_grow_before_a_resize() {
    let root = tempfile::tempdir().unwrap();
    let context = context(root.path());
    let (manager, _tree) = (&context.resources, Tree::start(&context).await);
    let limited = |cpu: &str, memory: &str| {
        let resources = json!({"requests": {"cpu": "250m"}, "limits": {"cpu": cpu, "memory": memory}});
        Arc::new(pod("a", &json!({}), &json!({"containers": [{"name": "main", "resources": resources}]})))
    };
    let (before, after) = (limited("1", "64Mi"), limited("500m", "128Mi"));
    let (node, path) = (manager.node_cgroup_path(), manager.pod_cgroup_path(&before));
    assert_eq!(path, format!("{}/kubepods/burstable/poda", context.config.cgroup_parent));
    let is_unified = hierarchy(&context).is_unified;
    let read = |path: &str, v1: &str, v2: &str| {
        let text = std::fs::read_to_string(hierarchy(&context).file(path, if is_unified { v2 } else { v1 })).unwrap();
        text.split_whitespace().next().unwrap().parse::<i64>().unwrap()
    };
    let limits = || (read(&path, "cpu.cfs_quota_us", "cpu.max"), read(&path, "memory.limit_in_bytes", "memory.max"));

    manager.ensure_pod_cgroup(&before).await.unwrap();
    assert_eq!((limits(), read(&path, "pids.max", "pids.max")), ((100_000, 64 << 20), 50));
    manager.grow_pod_cgroup(&after).await.unwrap();
    assert_eq!(limits(), (100_000, 128 << 20));
    manager.ensure_pod_cgroup(&after).await.unwrap();
    assert_eq!(limits(), (50_000, 128 << 20));

    upkeep::enforce_allocatable(&context).await;
    assert_eq!(read(&node, "memory.limit_in_bytes", "memory.max"), context.machine.memory_bytes);
    let weights = || ["burstable", "besteffort"].map(|class| read(&format!("{node}/{class}"), "cpu.shares", "cpu.weight"));
    let admitted = async {
        manager.admit(&context, &after).await.unwrap();
        until(|| weights() == if is_unified { [10, 1] } else { [256, 2] }).await;
    };
    tokio::select! {
        () = upkeep::update_burstable_weight(manager) => unreachable!(),
        () = admitted => {}
    }
}

#[tokio::test]
async fn the_sweep_ends_what_an_orphan_has_left_and_spares_known_pods() {
    let root = tempfile::tempdir().unwrap();
    let context = context(root.path());
    let (manager, _tree) = (&context.resources, Tree::start(&context).await);
    let (known, orphan) = (sized(&context, "known", 1), sized(&context, "orphan", 0));
    for pod in [&known, &orphan] {
        manager.restore(pod);
        manager.ensure_pod_cgroup(pod).await.unwrap();
    }
    add_worker(&context, &known);
    let directory = |pod: &Pod| -> PathBuf { hierarchy(&context).file(&manager.pod_cgroup_path(pod), "pids.max").parent().unwrap().into() };
    let mut process = tokio::process::Command::new("sleep").arg("60").kill_on_drop(true).spawn().unwrap();
    std::fs::create_dir(directory(&orphan).join("left")).unwrap();
    std::fs::write(directory(&orphan).join("left/cgroup.procs"), process.id().unwrap().to_string()).unwrap();

    let stop = CancellationToken::new();
    stop.cancel();
    upkeep::sweep(&context, &stop).await.unwrap();
    assert!(directory(&orphan).exists(), "a kubelet that stops removes nothing");
    upkeep::sweep(&context, &CancellationToken::new()).await.unwrap();
    assert_eq!(process.wait().await.unwrap().signal(), Some(libc::SIGKILL));
    assert!(directory(&known).exists() && !directory(&orphan).exists());
    assert_eq!(manager.ledger.lock().entries.keys().collect::<Vec<_>>(), ["known"]);
    manager.remove_pod_cgroup("known").await;
    assert!(!directory(&known).exists());
}
