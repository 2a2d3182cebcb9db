//! The pod manager with its sources and real workers, between a fake API and a fake runtime.

use serde_json::{Value, json};

use super::*;
use crate::config::KubeletConfig;
use crate::cri::fake::FakeRuntime;
use crate::sources::fake_api::{FakeApi, until};
use crate::testing;

/// What outlives a kubelet.
pub struct Host {
    pub api: FakeApi,
    pub runtime: FakeRuntime,
    pub root: tempfile::TempDir,
    config: KubeletConfig,
}

/// One run of the kubelet.
pub struct Run {
    pub context: Arc<Context>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Host {
    pub fn new() -> Self {
        let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
        let mut config = testing::config(root.path());
        config.cgroup_parent = format!("/tricorn-test{}", root.path().file_name().unwrap().to_string_lossy().replace('.', "-"));
        let runtime = FakeRuntime::serve(&config.runtime_socket());
        runtime.add_image("app:1");
        std::fs::create_dir_all(&config.static_pods_dir).unwrap();
        let spec = json!({"clusterIP": "10.43.0.1", "ports": [{"port": 443}]});
        api.put("services", json!({"metadata": {"namespace": "default", "name": "kubernetes"}, "spec": spec}));
        Self { api, runtime, root, config }
    }

    pub async fn start(&self) -> Run {
        let context = Arc::new(testing::context(self.config.clone(), self.api.client()));
        context.resources.start().await.unwrap();
        context.node.send_replace(Some(Arc::new(serde_json::from_value(json!({"metadata": {"name": "w1", "uid": "node"}})).unwrap())));
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        tasks.spawn(crate::sources::run(context.clone(), stop.clone()));
        tasks.spawn(PodManager::new(context.clone(), stop.clone()).run());
        Run { context, stop, tasks }
    }

    /// Waits until the API shows the pod as running.
    pub async fn running(&self, name: &str) -> Value {
        until(&format!("{name} runs"), || self.api.get("pods", name).is_some_and(|pod| pod["status"]["phase"] == "Running")).await;
        self.api.get("pods", name).unwrap()
    }

    /// Writes the manifest of the static pod `web`, with one container of this name.
    fn write_manifest(&self, container: &str) {
        let mut pod = pod(container);
        pod["metadata"]["name"] = "web".into();
        pod["spec"]["hostNetwork"] = true.into();
        std::fs::write(self.config.static_pods_dir.join("web.json"), pod.to_string()).unwrap();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        crate::cgroup::remove(&self.config.cgroup_parent);
    }
}

impl Run {
    pub async fn stop(self) {
        self.stop.cancel();
        self.tasks.join_all().await;
    }
}

/// A pod with one container of the same name.
pub fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": "default", "name": name, "uid": format!("uid-{name}")},
        "spec": {"nodeName": "w1", "containers": [{"name": name, "image": "app:1", "imagePullPolicy": "Never"}]},
    })
}

#[tokio::test]
async fn without_a_server_containers_restart_only_in_sandboxes_that_run() {
    let host = Host::new();
    let mut kept = pod("kept");
    kept["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "settings"}}]);
    host.api.put("configmaps", json!({"metadata": {"name": "settings"}, "data": {"COLOUR": "red"}}));
    [kept, pod("lost"), pod("evicted")].into_iter().for_each(|pod| host.api.put("pods", pod));
    let run = host.start().await;
    for name in ["kept", "lost", "evicted"] {
        host.running(name).await;
    }
    run.context.sources.discard_checkpoint("uid-evicted");
    run.stop().await;

    host.api.fail_with(Some(503));
    let old = ["kept", "lost", "evicted"].map(|name| host.runtime.exit(name, 1));
    let stop_sandbox = |name: &str| {
        host.runtime.update(|state| {
            let sandbox = state.sandboxes.iter_mut().find(|sandbox| sandbox.config.metadata.as_ref().unwrap().name == name).unwrap();
            sandbox.status.set_state(tricorn_proto::cri::PodSandboxState::SandboxNotready);
        });
    };
    stop_sandbox("lost");
    let run = host.start().await;
    host.runtime.wait_for("the restart", |state| state.is_running("kept")).await;
    let restarted = host.runtime.state().container("kept").unwrap().clone();
    assert_ne!(restarted.status.id, old[0]);
    assert!(["COLOUR", "KUBERNETES_SERVICE_HOST"].iter().all(|name| restarted.config.envs.iter().any(|variable| variable.key == *name)));
    assert_eq!(Vec::from_iter(run.context.pods.lock().keys().cloned()), ["uid-kept"]);
    assert!(!run.context.sources.is_synced() && host.runtime.state().sandboxes.len() == 3);

    stop_sandbox("kept");
    let handle = run.context.pods.lock()["uid-kept"].clone();
    handle.wake();
    host.runtime.wait_for("the container's stop", |state| !state.is_running("kept")).await;
    host.api.delete("pods", "kept");
    host.api.delete("pods", "evicted");
    host.api.fail_with(None);
    host.runtime.wait_for("the API's pods", |state| state.is_running("lost")).await;
    host.runtime.wait_for("the removal", |state| state.container("kept").is_none() && state.container("evicted").is_none()).await;
    assert_eq!(host.runtime.calls("RunPodSandbox").iter().filter(|pod| pod.contains("kept")).count(), 1);
    run.stop().await;
}

#[tokio::test]
async fn a_static_pod_runs_without_a_server_and_is_mirrored_later() {
    let host = Host::new();
    host.api.fail_with(Some(503));
    host.write_manifest("first");
    let run = host.start().await;
    host.runtime.wait_for("the static pod", |state| state.is_running("first")).await;

    host.api.fail_with(None);
    let mirror = host.running("web-w1").await;
    assert_eq!(mirror["metadata"]["ownerReferences"][0]["uid"], "node");
    host.api.delete("pods", "web-w1");
    assert_ne!(host.running("web-w1").await["metadata"]["uid"], mirror["metadata"]["uid"]);
    assert_eq!(host.runtime.calls("StartContainer"), ["first"]);

    std::fs::remove_file(host.config.static_pods_dir.join("web.json")).unwrap();
    until("the mirror pod is gone", || host.api.get("pods", "web-w1").is_none()).await;
    assert!(host.runtime.state().sandboxes.is_empty());
    run.stop().await;
}

#[tokio::test]
async fn a_changed_static_pod_starts_after_the_old_one_has_stopped() {
    let host = Host::new();
    host.api.fail_with(Some(503));
    host.write_manifest("first");
    let run = host.start().await;
    host.runtime.wait_for("the first pod", |state| state.is_running("first")).await;
    host.write_manifest("second");
    host.runtime.wait_for("the second pod", |state| state.is_running("second")).await;
    run.stop().await;
    host.write_manifest("third");
    let run = host.start().await;
    host.runtime.wait_for("the third pod", |state| state.is_running("third")).await;
    let calls = host.runtime.state().calls.clone();
    let order: Vec<&String> = calls.iter().filter(|call| call.starts_with("StartContainer") || call.starts_with("StopContainer")).collect();
    assert_eq!(
        order,
        ["StartContainer first", "StopContainer first", "StartContainer second", "StopContainer second", "StartContainer third"]
    );
    run.stop().await;
}
