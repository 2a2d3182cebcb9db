//! Tests that run a pod from start to end, on a fake runtime and a fake API.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures::future::BoxFuture;
use http_body_util::BodyExt;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use super::*;
use crate::cri::fake::FakeRuntime;
use crate::network::{NetworkStatus, NodeNetwork};
use crate::resources::claims::testing as dra;
use crate::testing;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Records the status patches and deletions of pods, and has no Services. While it is down, requests hang.
#[derive(Default)]
struct FakeApi {
    is_down: watch::Sender<bool>,
    statuses: Mutex<Vec<Value>>,
    is_deleted: AtomicBool,
}

impl FakeApi {
    async fn answer(self: Arc<Self>, request: http::Request<Body>) -> std::io::Result<http::Response<Body>> {
        drop(self.is_down.subscribe().wait_for(|is_down| !is_down).await);
        if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
            std::future::pending::<()>().await;
        } else if request.uri().path().ends_with("/services") {
            return Ok(http::Response::new(Body::from(br#"{"metadata": {"resourceVersion": "1"}, "items": []}"#.to_vec())));
        } else if request.uri().path().contains("/resourceclaims/") {
            return Ok(http::Response::new(Body::from(dra::claim("1", &["uid"]).to_string().into_bytes())));
        } else if request.method() == http::Method::DELETE {
            self.is_deleted.store(true, Ordering::SeqCst);
        } else if request.uri().path().ends_with("/status") {
            let patch: Value = serde_json::from_slice(&request.into_body().collect().await.unwrap().to_bytes()).unwrap();
            self.statuses.lock().push(patch["status"].clone());
        }
        Ok(http::Response::new(Body::from(br#"{"apiVersion": "v1", "kind": "Pod", "metadata": {}}"#.to_vec())))
    }
}

/// A node with one pod.
struct Node {
    root: tempfile::TempDir,
    runtime: FakeRuntime,
    api: Arc<FakeApi>,
    context: Arc<Context>,
    worker: WorkerHandle,
    stop: CancellationToken,
}

impl Node {
    async fn run(mut spec: Value) -> Self {
        for (_, list) in spec.as_object_mut().unwrap().iter_mut().filter(|(key, _)| key.ends_with("ontainers")) {
            list.as_array_mut().unwrap().iter_mut().for_each(|container| container["image"] = "app:1".into());
        }
        let pod = json!({"metadata": {"name": "web", "namespace": "default", "uid": "uid", "generation": 1}, "spec": spec});
        let (root, api, stop) = (tempfile::tempdir().unwrap(), Arc::<FakeApi>::default(), CancellationToken::new());
        let runtime = FakeRuntime::serve(&testing::config(root.path()).runtime_socket());
        runtime.add_image("app:1");
        let context = Self::context(root.path(), &api, &stop).await;
        context.sources.service_variables(&Pod::default()).await.unwrap();
        let worker = WorkerHandle::start(context.clone(), Arc::new(serde_json::from_value(pod).unwrap()), stop.clone());
        Self { root, runtime, api, context, worker, stop }
    }

    async fn context(root: &std::path::Path, api: &Arc<FakeApi>, stop: &CancellationToken) -> Arc<Context> {
        let api = api.clone();
        let client = tricorn_client::in_process(tower::service_fn(move |request| api.clone().answer(request)), "default");
        let mut config = testing::config(root);
        config.cgroup_parent = format!("/tricorn-test{}", root.file_name().unwrap().to_string_lossy().replace('.', "-"));
        let mut context = testing::context(config, client);
        (context.runtime.cdi, context.features.cdi) = (true, true);
        let context = Arc::new(context);
        tokio::spawn(crate::sources::run(context.clone(), stop.clone()));
        context.node.send_replace(Some(Arc::default()));
        context.resources.start().await.unwrap();
        context
    }

    /// Replaces the worker and the managers. The pod comes back as the API has it, which is without the latest status.
    async fn restart_agent(&mut self) {
        std::mem::take(&mut self.stop).cancel();
        self.until("the worker's end", |_| self.worker.is_finished()).await;
        self.context = Self::context(self.root.path(), &self.api, &self.stop).await;
        self.worker = WorkerHandle::start(self.context.clone(), self.worker.pod(), self.stop.clone());
    }

    fn change(&self, pointer: &str, value: Value) {
        let mut pod = serde_json::to_value(&*self.worker.pod()).unwrap();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        pod.pointer_mut(parent).unwrap()[key] = value;
        pod["metadata"]["generation"] = (pod["metadata"]["generation"].as_i64().unwrap() + 1).into();
        self.worker.update(Arc::new(serde_json::from_value(pod).unwrap()));
    }

    /// Waits until a container runs, and makes it exit.
    async fn exit(&self, name: &str, code: i32) {
        self.runtime.wait_for(name, |state| state.is_running(name)).await;
        self.runtime.exit(name, code);
        self.worker.wake();
    }

    /// Waits for a condition, which gets the worker's status, and returns that status.
    async fn until(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = serde_json::to_value(&self.worker.local_pod().status).unwrap();
            if condition(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {what}: {status:#}\n{:?}", self.runtime.state().calls);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn until_ready(&self) -> Value {
        self.until("Ready", |status| condition(status, "Ready")["status"] == "True").await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop.cancel();
        crate::cgroup::remove(&self.context.config.cgroup_parent);
    }
}

fn condition<'a>(status: &'a Value, kind: &str) -> &'a Value {
    status["conditions"].as_array().into_iter().flatten().find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

fn container<'a>(status: &'a Value, field: &str) -> &'a Value {
    status["containerStatuses"][0].pointer(field).unwrap_or(&Value::Null)
}

#[tokio::test]
async fn a_stopping_agent_lets_a_container_finish_its_start() {
    let node = Node::run(json!({"initContainers": [{"name": "init"}], "containers": [{"name": "app"}]})).await;
    node.runtime.update(|state| state.blocked.insert("StartContainer app".into()));
    node.exit("init", 0).await;
    node.runtime.wait_for("the call", |state| state.calls.contains(&"StartContainer app".into())).await;
    node.stop.cancel();
    tokio::task::yield_now().await;
    assert!(!node.worker.is_finished());
    node.runtime.update(|state| state.blocked.clear());
    node.until("the worker's end", |_| node.worker.is_finished()).await;
    assert!(node.runtime.state().is_running("app"));
}

#[tokio::test]
async fn a_pod_that_was_terminated_before_a_reboot_has_failed_although_it_exited_with_0() {
    let mut node = Node::run(json!({"restartPolicy": "Never", "containers": [{"name": "app"}]})).await;
    node.until_ready().await;
    node.worker.terminate(Termination::new("Terminated", "The node shuts down."));
    node.worker.stopped().await;
    node.stop.cancel();
    node.until("the worker's end", |_| node.worker.is_finished()).await;
    std::fs::remove_dir_all(node.context.config.checkpoints_dir().join("workers")).unwrap();
    node.restart_agent().await;
    let status = node.until("the end", |status| status["phase"] == "Failed").await;
    assert_eq!((&status["reason"], container(&status, "/state/terminated/exitCode")), (&json!("Terminated"), &json!(0)));
}

#[tokio::test]
async fn a_new_image_makes_the_pod_unready_only_if_its_start_is_slow() {
    let node = Node::run(json!({"containers": [{"name": "app"}]})).await;
    let is_written = |ready: &str| node.api.statuses.lock().last().is_some_and(|status| condition(status, "Ready")["status"] == ready);
    node.until("Ready in the API", |_| is_written("True")).await;
    node.runtime.add_image("app:2");
    node.runtime.update(|state| state.blocked.insert("StartContainer app".into()));
    let changed = Instant::now();
    node.change("/spec/containers/0/image", "app:2".into());
    node.until("not Ready in the API", |_| is_written("False")).await;
    assert!(changed.elapsed() >= reporting::REPLACEMENT_DELAY);
    node.runtime.update(|state| state.blocked.clear());
    node.until("Ready again", |_| is_written("True")).await;
}

#[tokio::test]
async fn a_rule_restarts_all_containers_in_the_same_sandbox() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [55]}}]);
    let containers = json!([{"name": "a", "restartPolicy": "Never", "restartPolicyRules": rules}, {"name": "b"}]);
    let mut node = Node::run(json!({"restartPolicy": "Never", "initContainers": [{"name": "init"}], "containers": containers})).await;
    node.exit("init", 0).await;
    node.until_ready().await;
    node.runtime.update(|state| state.blocked.insert("StopContainer b".into()));
    node.exit("a", 55).await;
    node.until("the condition", |status| condition(status, "AllContainersRestarting")["status"] == "True").await;
    node.runtime.update(|state| state.blocked.clear());
    let status = node.until("a new start", |status| container(status, "/state/waiting/reason") == "RestartingAllContainers").await;
    assert_eq!((&status["phase"], &condition(&status, "Initialized")["status"]), (&json!("Running"), &json!("True")));

    node.restart_agent().await;
    for name in ["init", "a", "b"] {
        node.exit(name, 0).await;
    }
    let status = node.until("success", |status| status["phase"] == "Succeeded").await;
    assert_eq!([container(&status, "/restartCount"), container(&status, "/lastState/terminated/exitCode")], [1, 55]);
    assert_eq!(node.runtime.calls("StartContainer"), ["init", "a", "b", "init", "a", "b"]);
    assert_eq!(node.runtime.calls("RunPodSandbox").len(), 1);
}

#[tokio::test]
async fn a_pod_is_managed_while_the_api_hangs_and_then_gets_one_status() {
    let mut node = Node::run(json!({"containers": [{"name": "app", "readinessProbe": {"exec": {"command": ["check"]}}}]})).await;
    node.api.is_down.send_replace(true);
    node.until_ready().await;
    node.exit("app", 1).await;
    node.until("a restart", |status| container(status, "/restartCount") == 1 && container(status, "/ready") == true).await;

    node.restart_agent().await;
    let status = node.until("a status", |status| !status.is_null()).await;
    assert_eq!(container(&status, "/ready"), true, "the probe's result was lost");
    node.exit("app", 1).await;
    node.until("the back-off", |status| container(status, "/state/waiting/reason") == "CrashLoopBackOff").await;

    node.change("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    tokio::time::timeout(TIMEOUT, node.worker.stopped()).await.unwrap();
    assert!(node.runtime.state().sandboxes.is_empty() && !node.api.is_deleted.load(Ordering::SeqCst));
    node.api.is_down.send_replace(false);
    node.until("the deletion", |_| node.worker.is_finished()).await;
    let statuses = node.api.statuses.lock();
    assert!(node.api.is_deleted.load(Ordering::SeqCst) && statuses.len() <= 3, "{statuses:?}");
    assert_eq!(statuses.last().unwrap()["phase"], "Failed");
    assert_eq!(std::fs::read_dir(node.context.config.checkpoints_dir().join("workers")).unwrap().count(), 0);
}

#[tokio::test]
async fn an_evicted_pod_frees_its_disk_and_stays_failed_after_a_restart_of_the_agent() {
    let mut node = Node::run(json!({"containers": [{"name": "app", "lifecycle": {"preStop": {"sleep": {"seconds": 30}}}}]})).await;
    node.until_ready().await;
    let logs = node.context.config.pod_log_dir("default", "web", "uid");
    assert!(node.worker.is_active() && logs.exists());
    node.api.is_down.send_replace(true);
    let eviction = Termination { is_disruption: true, ..Termination::new("Evicted", "low on memory") };
    node.worker.terminate(eviction.clone());
    node.worker.terminate(Termination { max_grace_period: Some(Duration::ZERO), ..eviction });
    tokio::time::timeout(TIMEOUT, node.worker.stopped()).await.unwrap();
    assert!(!node.worker.is_active() && !logs.exists() && node.runtime.state().containers.is_empty());

    node.restart_agent().await;
    node.api.is_down.send_replace(false);
    let status = node.until("a status", |status| !status.is_null()).await;
    tokio::time::timeout(TIMEOUT, node.worker.status_written()).await.unwrap();
    assert_eq!([&status["phase"], &node.api.statuses.lock().last().unwrap()["reason"]], ["Failed", "Evicted"]);
    assert_eq!(condition(&status, "DisruptionTarget")["reason"], "TerminationByKubelet");
    assert_eq!(container(&status, "/state/terminated/exitCode"), 137);
    assert_eq!(node.runtime.calls("StartContainer"), ["app"]);
}

#[tokio::test]
async fn a_resize_waits_for_the_memory_usage_and_follows_the_resize_policy() {
    let sized = |cpu: &str, memory: &str| json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}});
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let app = json!({"name": "app", "resources": sized("100m", "64Mi"), "resizePolicy": policy});
    let mut node = Node::run(json!({"restartPolicy": "OnFailure", "containers": [app]})).await;
    node.until_ready().await;
    let id = node.runtime.state().container("app").unwrap().status.id.clone();
    let using = |mebibytes: u64| cri::ContainerStats {
        attributes: Some(cri::ContainerAttributes { id: id.clone(), ..Default::default() }),
        memory: Some(cri::MemoryUsage { usage_bytes: Some(cri::UInt64Value { value: mebibytes << 20 }), ..Default::default() }),
        ..Default::default()
    };
    node.runtime.update(|state| state.stats = vec![using(40)]);
    node.change("/spec/containers/0/resources", sized("100m", "32Mi"));
    let status = node.until("the error", |status| condition(status, "PodResizeInProgress")["reason"] == "Error").await;
    assert!(condition(&status, "PodResizeInProgress")["message"].as_str().unwrap().contains("memory limit (33554432) below current usage"));
    assert_eq!([container(&status, "/allocatedResources/memory"), container(&status, "/resources/limits/memory")], ["32Mi", "64Mi"]);

    node.runtime.update(|state| state.stats = vec![using(10)]);
    node.restart_agent().await;
    let is_settled = |status: &Value| condition(status, "PodResizeInProgress").is_null() && container(status, "/ready") == true;
    let status = node.until("the resize", is_settled).await;
    assert_eq!([container(&status, "/resources"), &status["resources"]], [&sized("100m", "32Mi"); 2]);
    let in_force = || node.runtime.state().container("app").unwrap().status.resources.clone().unwrap().linux.unwrap();
    assert_eq!((in_force().memory_limit_in_bytes, node.runtime.calls("StartContainer").len()), (32 << 20, 1));

    node.change("/spec/containers/0/resources", sized("200m", "32Mi"));
    let status = node.until("the restart", |status| is_settled(status) && status["observedGeneration"] == 3).await;
    assert_eq!((in_force().cpu_quota, container(&status, "/restartCount")), (20_000, &json!(1)));
}

#[tokio::test]
async fn a_rejected_pod_fails_without_touching_the_runtime() {
    let node = Node::run(json!({"os": {"name": "windows"}, "containers": [{"name": "app"}]})).await;
    let status = node.until("the rejection", |status| status["phase"] == "Failed").await;
    assert_eq!([&status["reason"], &status["qosClass"]], ["PodOSNotSupported", "BestEffort"]);
    assert!(status["containerStatuses"].is_null() && !node.worker.is_active() && node.runtime.calls("RunPodSandbox").is_empty());
}

#[tokio::test]
async fn a_container_that_vanishes_is_restarted_and_counted() {
    let node = Node::run(json!({"containers": [{"name": "app"}]})).await;
    node.until_ready().await;
    node.runtime.update(|state| state.containers.clear());
    node.worker.wake();
    let status = node.until("the restart", |status| container(status, "/restartCount") == 1).await;
    assert_eq!(container(&status, "/lastState/terminated/reason"), "ContainerStatusUnknown");
}

#[tokio::test]
async fn a_container_that_vanishes_fails_a_pod_that_may_not_restart() {
    let node = Node::run(json!({"restartPolicy": "Never", "containers": [{"name": "app"}]})).await;
    node.until_ready().await;
    node.runtime.update(|state| state.containers.clear());
    node.worker.wake();
    let status = node.until("the failure", |status| status["phase"] == "Failed").await;
    assert_eq!(container(&status, "/state/terminated/reason"), "ContainerStatusUnknown");
    assert_eq!(node.runtime.calls("StartContainer"), ["app"]);
}

/// Counts the attempts to attach a pod, which fail at once.
#[derive(Default)]
struct BrokenNetwork(AtomicUsize);

impl NodeNetwork for BrokenNetwork {
    fn status(&self) -> NetworkStatus {
        NetworkStatus::Ready
    }

    fn attach<'a>(&'a self, _: &'a Pod, _: &'a [IpAddr], _: Option<&'a std::path::Path>) -> BoxFuture<'a, Result<(), String>> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Box::pin(async { Err("broken".into()) })
    }

    fn detach(&self, _: &str) {}
}

#[tokio::test]
async fn a_container_waits_for_its_policies_and_the_attempts_are_paced() {
    let mut node = Node::run(json!({"containers": [{"name": "app"}]})).await;
    std::mem::take(&mut node.stop).cancel();
    node.until("the worker's end", |_| node.worker.is_finished()).await;
    let (network, began) = (Arc::<BrokenNetwork>::default(), Instant::now());
    let context = Context { network: network.clone(), ..testing::context(node.context.config.clone(), testing::unreachable_api()) };
    context.node.send_replace(Some(Arc::default()));
    node.worker = WorkerHandle::start(Arc::new(context), node.worker.pod(), node.stop.clone());
    node.until("a second attempt", |_| network.0.load(Ordering::SeqCst) > 1).await;
    assert!(began.elapsed() >= RETRY_DELAY && node.runtime.calls("CreateContainer").is_empty());
}

#[tokio::test]
async fn a_pod_with_a_claim_starts_after_its_driver_and_ends_after_it() {
    let containers = json!([{"name": "a", "resources": {"claims": [{"name": "e"}]}}]);
    let spec = json!({"restartPolicy": "Never", "containers": containers, "resourceClaims": [{"name": "e", "resourceClaimName": "gpu"}]});
    let (node, driver) = (Node::run(spec).await, dra::FakeDriver::default());
    let _registered = driver.register(&node.context, "dra.sock");
    let health = json!([{"name": "claim:e", "resources": [{"resourceID": dra::CDI_DEVICE, "health": "Healthy"}]}]);
    node.until("the device's health", |status| status["containerStatuses"][0]["allocatedResourcesStatus"] == health).await;
    node.runtime.wait_for("a", |state| state.is_running("a")).await;
    assert_eq!(node.runtime.state().container("a").unwrap().config.cdi_devices[0].name, dra::CDI_DEVICE);

    driver.set_failing(true);
    node.exit("a", 0).await;
    let status = node.until("a second attempt", |_| driver.calls().starts_with("prepare unprepare unprepare")).await;
    assert_eq!(status["phase"], "Running");
    driver.set_failing(false);
    let _replaced = driver.register(&node.context, "new.sock");
    node.until("the end", |status| status["phase"] == "Succeeded").await;
    assert!(!node.context.resources.claims.is_held_by("uid"));
}
