//! The pod manager: starts a worker for each pod of the node, and passes it the changes from the API and from the runtime.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::runtime::watcher;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tricorn_client::retry_watch;
use tricorn_proto::cri;

use crate::context::Context;
use crate::pod::worker::WorkerHandle;
use crate::pod::{labels, spec};
use crate::runtime::events::{self, RuntimeEvent};

/// How often all containers and sandboxes are listed, in case events were lost.
const RELIST_INTERVAL: Duration = Duration::from_secs(10);
const EVENT_QUEUE_LENGTH: usize = 256;

/// The pods of the node by UID.
pub type Pods = Arc<Mutex<HashMap<String, Arc<WorkerHandle>>>>;

/// The latest API object of each pod.
pub fn list(pods: &Pods) -> Vec<Arc<Pod>> {
    pods.lock().values().map(|handle| handle.pod()).collect()
}

/// Finds a pod by namespace and name. A current pod wins over a deleted one of the same name that is still terminating.
pub fn find(pods: &Pods, namespace: &str, name: &str) -> Option<Arc<Pod>> {
    let is_named = |pod: &Pod| spec::namespace(pod) == namespace && spec::name(pod) == name;
    pods.lock().values().filter(|handle| is_named(&handle.pod())).min_by_key(|handle| handle.is_removed()).map(|handle| handle.pod())
}

/// Watches the API and the runtime, and owns the pod workers.
pub struct PodManager {
    context: Arc<Context>,
    pods: Pods,
    stop: CancellationToken,
    /// Separate from `stop`, because with `stop_pods_on_shutdown` the workers must first terminate their pods.
    workers_stop: CancellationToken,
    /// The pod UID and the state of each container and sandbox at the last relist.
    known: HashMap<String, (String, i32)>,
    listed: HashSet<String>,
    /// Pods that reappeared in the API, as after a second restore, while their workers were terminating them. They get new workers afterwards.
    reappeared: HashMap<String, Arc<Pod>>,
    synced: bool,
}

impl PodManager {
    /// A manager without pods.
    pub fn new(context: Arc<Context>, stop: CancellationToken) -> Self {
        let pods = context.pods.clone();
        let (workers_stop, known, listed, reappeared) = Default::default();
        Self { context, pods, stop, workers_stop, known, listed, reappeared, synced: false }
    }

    /// Runs until cancelled. Pods keep running afterwards, unless `stop_pods_on_shutdown` is set.
    pub async fn run(mut self) {
        let (sender, mut runtime_events) = mpsc::channel(EVENT_QUEUE_LENGTH);
        let event_task = tokio::spawn(events::subscribe(self.context.clone(), sender, self.stop.clone()));
        let api: Api<Pod> = Api::all(self.context.client.clone());
        let selector = format!("spec.nodeName={}", self.context.config.node_name);
        let mut watch = retry_watch("pods", watcher(api, watcher::Config::default().fields(&selector)).boxed());
        let mut relist_timer = tokio::time::interval(RELIST_INTERVAL);
        loop {
            tokio::select! {
                () = self.stop.cancelled() => break,
                Some(event) = watch.next() => self.apply(event).await,
                Some(event) = runtime_events.recv() => match event {
                    RuntimeEvent::Changed(id) => self.notify_worker(&id, WorkerHandle::wake).await,
                    RuntimeEvent::Exited(id) => self.notify_worker(&id, |handle| handle.container_exited(&id)).await,
                    RuntimeEvent::Interrupted => self.relist().await,
                },
                _ = relist_timer.tick() => self.relist().await,
            }
        }
        self.shut_down().await;
        let _ = event_task.await;
    }

    async fn shut_down(self) {
        let handles: Vec<Arc<WorkerHandle>> = self.pods.lock().drain().map(|(_, handle)| handle).collect();
        self.workers_stop.cancel();
        for handle in handles {
            if let Ok(handle) = Arc::try_unwrap(handle) {
                handle.join().await;
            }
        }
    }

    async fn apply(&mut self, event: watcher::Event<Pod>) {
        match event {
            watcher::Event::Init => self.listed.clear(),
            watcher::Event::InitApply(pod) => {
                self.listed.insert(spec::uid(&pod).to_owned());
                self.update_pod(Arc::new(pod));
            }
            watcher::Event::InitDone => {
                let gone: Vec<Arc<WorkerHandle>> =
                    self.pods.lock().iter().filter(|(uid, _)| !self.listed.contains(*uid)).map(|(_, handle)| handle.clone()).collect();
                gone.iter().for_each(|handle| handle.mark_missing());
                self.reappeared.retain(|uid, _| self.listed.contains(uid));
                if !std::mem::replace(&mut self.synced, true) {
                    self.relist().await;
                    self.adopt_directories();
                    self.context.sources.mark_synced();
                }
            }
            watcher::Event::Apply(pod) => self.update_pod(Arc::new(pod)),
            watcher::Event::Delete(pod) => {
                self.reappeared.remove(spec::uid(&pod));
                if let Some(handle) = self.handle(spec::uid(&pod)) {
                    handle.mark_deleted();
                }
            }
        }
    }

    fn handle(&self, uid: &str) -> Option<Arc<WorkerHandle>> {
        self.pods.lock().get(uid).cloned()
    }

    fn update_pod(&mut self, pod: Arc<Pod>) {
        let uid = spec::uid(&pod).to_owned();
        match self.handle(&uid) {
            Some(handle) if !handle.is_removed() => handle.update(pod),
            Some(_) => drop(self.reappeared.insert(uid, pod)),
            None => {
                let handle = WorkerHandle::start(self.context.clone(), pod, self.workers_stop.clone());
                self.pods.lock().insert(uid, Arc::new(handle));
            }
        }
    }

    /// Calls `notify` for the worker of the pod that owns the container or sandbox `id`.
    async fn notify_worker(&mut self, id: &str, notify: impl FnOnce(&WorkerHandle)) {
        if !self.known.contains_key(id) {
            self.relist().await;
        }
        let handle = self.known.get(id).and_then(|(uid, _)| self.handle(uid));
        if let Some(handle) = handle {
            notify(&handle);
        }
    }

    /// Lists the runtime's containers and sandboxes, wakes the workers of pods that changed, and adopts pods that the API no longer has.
    async fn relist(&mut self) {
        let current = match self.list_runtime().await {
            Ok(current) => current,
            Err(error) => {
                tracing::debug!(%error, "failed to relist containers and sandboxes");
                return;
            }
        };
        let mut changed_pods: HashSet<&str> = HashSet::new();
        for (id, (uid, state, _)) in &current {
            if self.known.get(id).is_none_or(|(_, before)| before != state) {
                changed_pods.insert(uid);
            }
        }
        for (id, (uid, _)) in &self.known {
            if !current.contains_key(id) {
                changed_pods.insert(uid);
            }
        }
        for handle in changed_pods.iter().filter_map(|uid| self.handle(uid)) {
            handle.wake();
        }
        if self.synced {
            for (uid, _, labels) in current.values() {
                if self.handle(uid).is_none() {
                    self.adopt_orphan(uid, labels);
                }
            }
        }
        self.pods.lock().retain(|_, handle| !handle.is_finished());
        std::mem::take(&mut self.reappeared).into_values().for_each(|pod| self.update_pod(pod));
        let pods = self.pods.clone();
        self.context.objects.evict_unused(|uid| pods.lock().contains_key(uid));
        self.known = current.into_iter().map(|(id, (uid, state, _))| (id, (uid, state))).collect();
    }

    /// Adopts orphaned pod directories. The runtime does not know a pod that never had a sandbox, but it may still have Secrets mounted.
    fn adopt_directories(&self) {
        let entries = std::fs::read_dir(self.context.config.pods_dir()).into_iter().flatten().flatten();
        let names =
            entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).flat_map(|entry| entry.file_name().into_string());
        let is_uid = |name: &String| name.len() == 36 && name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        for uid in names.filter(|name| is_uid(name) && self.handle(name).is_none()) {
            self.adopt_orphan(&uid, &HashMap::new());
        }
    }

    /// Starts a worker that terminates a pod which was deleted while the kubelet was not running.
    fn adopt_orphan(&self, uid: &str, labels: &HashMap<String, String>) {
        let get = |key: &str| labels.get(key).cloned();
        let pod = Pod {
            metadata: ObjectMeta {
                name: get(labels::POD_NAME),
                namespace: get(labels::POD_NAMESPACE),
                uid: Some(uid.to_owned()),
                ..Default::default()
            },
            spec: None,
            status: None,
        };
        tracing::info!(pod = spec::display(&pod), "terminating an orphaned pod");
        let handle = WorkerHandle::start(self.context.clone(), Arc::new(pod), self.workers_stop.clone());
        handle.mark_deleted();
        self.pods.lock().insert(uid.to_owned(), Arc::new(handle));
    }

    /// Containers and sandboxes by id: pod UID, state, labels.
    async fn list_runtime(&self) -> crate::Result<BTreeMap<String, (String, i32, HashMap<String, String>)>> {
        let cri = &self.context.cri;
        let containers = cri.list_containers("the node", cri::ListContainersRequest::default()).await?.containers;
        let sandboxes = cri.list_pod_sandbox("the node", cri::ListPodSandboxRequest::default()).await?.items;
        let containers = containers.into_iter().map(|container| (container.id, container.state, container.labels));
        let sandboxes = sandboxes.into_iter().map(|sandbox| (sandbox.id, sandbox.state, sandbox.labels));
        Ok(containers
            .chain(sandboxes)
            .filter_map(|(id, state, labels)| Some((id, (labels.get(labels::POD_UID)?.clone(), state, labels))))
            .collect())
    }
}
