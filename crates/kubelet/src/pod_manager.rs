//! The pod manager: starts a worker for each pod of the node, and passes it the changes from its source and from the runtime.

mod inventory;
mod orphans;
mod static_pods;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::runtime::watcher::{self, Event, watcher};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tricorn_client::retry_watch;

use crate::context::Context;
use crate::pod::spec;
use crate::pod::worker::WorkerHandle;
use crate::runtime::events::{self, RuntimeEvent};
use crate::sources::mirror::is_mirror;
use crate::sources::{is_static, is_static_uid};
use inventory::Inventory;

/// How often all containers and sandboxes are listed, in case events were lost.
const RELIST_INTERVAL: Duration = Duration::from_secs(10);
const EVENT_QUEUE_LENGTH: usize = 256;
/// How long a starting kubelet waits for the API before it turns to its checkpoints.
const FIRST_LIST_TIMEOUT: Duration = if cfg!(test) { Duration::from_millis(200) } else { Duration::from_secs(2) };
/// How often the manager checks on a runtime or a worker that it is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the admission of one listed pod may hold up the next.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(100);
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(2);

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

fn is_ending(pod: &Pod) -> bool {
    spec::is_terminal(pod) || pod.metadata.deletion_timestamp.is_some()
}

/// Watches the sources of pods and the runtime, and owns the pod workers.
pub struct PodManager {
    context: Arc<Context>,
    stop: CancellationToken,
    /// Separate from `stop`, so that the other managers learn first that an ended worker no longer means an ended pod.
    workers_stop: CancellationToken,
    inventory: Inventory,
    /// The list that the API is delivering.
    listing: Vec<Arc<Pod>>,
    /// What the previous kubelet ran, by UID, until the API has listed the pods.
    checkpointed: HashMap<String, Arc<Pod>>,
    /// Pods that reappeared in the API, as after a second restore, while their workers were terminating them. They get new workers afterwards.
    reappeared: HashMap<String, Arc<Pod>>,
    /// Whether the end of a worker lets another start, or a mirror pod go.
    awaits_worker: bool,
    prefetches: JoinSet<()>,
}

impl PodManager {
    /// A manager without pods.
    pub fn new(context: Arc<Context>, stop: CancellationToken) -> Self {
        let (workers_stop, inventory, listing, reappeared, prefetches) = Default::default();
        let checkpointed = context.sources.checkpointed_pods();
        Self { context, stop, workers_stop, inventory, listing, checkpointed, reappeared, awaits_worker: false, prefetches }
    }

    /// Runs until cancelled. Pods keep running afterwards.
    pub async fn run(mut self) {
        let (sender, runtime_events) = mpsc::channel(EVENT_QUEUE_LENGTH);
        let (context, stop) = (self.context.clone(), self.stop.clone());
        tokio::join!(events::subscribe(context, sender, stop.clone()), stop.run_until_cancelled(self.follow(runtime_events)));
        self.context.sources.mark_unsynced();
        self.workers_stop.cancel();
        // The handles stay, so that a cleanup that is still in progress takes no pod for an orphan.
        while self.handles().iter().any(|handle| !handle.is_finished()) {
            sleep(WORKER_POLL_INTERVAL).await;
        }
    }

    async fn follow(&mut self, mut runtime_events: mpsc::Receiver<RuntimeEvent>) {
        let api: Api<Pod> = Api::all(self.context.client.clone());
        let selector = format!("spec.nodeName={}", self.context.config.node_name);
        let mut watch = retry_watch("pods", watcher(api, watcher::Config::default().fields(&selector)).boxed());
        let mut static_pods = self.context.sources.static_pods.subscribe();
        let _ = static_pods.wait_for(Option::is_some).await;
        self.start(&mut watch).await;
        let [mut relist_timer, mut poll_timer] = [RELIST_INTERVAL, POLL_INTERVAL].map(interval);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        relist_timer.reset();
        loop {
            tokio::select! {
                Some(event) = watch.next() => if let Some(listed) = self.apply(event) {
                    self.apply_list(listed).await;
                },
                Some(event) = runtime_events.recv() => match event {
                    RuntimeEvent::Changed(id) => self.notify_worker(&id, WorkerHandle::wake).await,
                    RuntimeEvent::Exited(id) => self.notify_worker(&id, |handle| handle.container_exited(&id)).await,
                    RuntimeEvent::Interrupted => self.relist().await,
                },
                Ok(()) = static_pods.changed() => self.sync_static_pods(),
                Some(_) = self.prefetches.join_next() => {}
                _ = poll_timer.tick(), if self.awaits_worker => self.remove_finished_workers(),
                _ = relist_timer.tick() => self.relist().await,
            }
        }
    }

    /// Starts the first workers: from the API if it answers promptly, or else from the checkpoints.
    async fn start(&mut self, watch: &mut BoxStream<'static, Event<Pod>>) {
        while let Err(error) = self.inventory.relist(&self.context.cri).await {
            tracing::debug!(%error, "failed to list containers and sandboxes; retrying");
            sleep(POLL_INTERVAL).await;
        }
        let first_list = async {
            loop {
                if let Some(listed) = self.apply(watch.next().await?) {
                    return Some(listed);
                }
            }
        };
        let listed = timeout(FIRST_LIST_TIMEOUT, first_list).await.ok().flatten();
        self.restore_resources(&self.wanted_static_pods());
        if let Some(listed) = listed {
            return self.apply_list(listed).await;
        }
        let can_go_on = |pod: &&Arc<Pod>| !is_static(pod) && !spec::is_terminal(pod) && self.inventory.has_ready_sandbox(spec::uid(pod));
        let pods: Vec<Arc<Pod>> = self.checkpointed.values().filter(can_go_on).cloned().collect();
        tracing::info!(pods = pods.len(), "no server has listed the pods yet; managing those that run from their checkpoints");
        self.restore_resources(&pods);
        self.sync_static_pods();
        for pod in pods {
            self.context.sources.set_unconfirmed(spec::uid(&pod), true);
            self.start_worker(pod);
        }
    }

    /// Handles an event of the watch. Returns the pods when a list is complete.
    fn apply(&mut self, event: Event<Pod>) -> Option<Vec<Arc<Pod>>> {
        let trimmed = |mut pod: Pod| {
            pod.metadata.managed_fields = None;
            Arc::new(pod)
        };
        match event {
            Event::Init => self.listing.clear(),
            Event::InitApply(pod) => self.listing.push(trimmed(pod)),
            Event::InitDone => return Some(std::mem::take(&mut self.listing)),
            Event::Apply(pod) if is_mirror(&pod) => self.update_mirror(trimmed(pod)),
            Event::Apply(pod) => self.update_pod(trimmed(pod)),
            Event::Delete(pod) if is_mirror(&pod) => {
                self.context.sources.mirrors.send_modify(|mirrors| mirrors.retain(|uid| uid != spec::uid(&pod)));
            }
            Event::Delete(pod) => {
                self.reappeared.remove(spec::uid(&pod));
                if let Some(handle) = self.handle(spec::uid(&pod)) {
                    self.context.sources.discard_checkpoint(spec::uid(&pod));
                    handle.mark_deleted();
                }
            }
        }
        None
    }

    async fn apply_list(&mut self, pods: Vec<Arc<Pod>>) {
        let listed: HashSet<String> = pods.iter().map(|pod| spec::uid(pod).to_owned()).collect();
        for handle in self.handles() {
            let pod = handle.pod();
            if !is_static_uid(spec::uid(&pod)) && !listed.contains(spec::uid(&pod)) {
                self.context.sources.discard_checkpoint(spec::uid(&pod));
                handle.mark_missing();
            }
        }
        self.reappeared.retain(|uid, _| listed.contains(uid));
        self.context.sources.mirrors.send_modify(|mirrors| mirrors.retain(|uid| listed.contains(uid)));
        let (mirrors, mut pods): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| is_mirror(pod));
        mirrors.into_iter().for_each(|mirror| self.update_mirror(mirror));
        self.restore_resources(&pods);
        self.sync_static_pods();
        let needs_admission =
            |pod: &Pod| !is_ending(pod) && self.handle(spec::uid(pod)).is_none() && !self.inventory.has_sandbox(spec::uid(pod));
        pods.sort_by(|one, other| one.metadata.creation_timestamp.cmp(&other.metadata.creation_timestamp));
        let (new, known): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| needs_admission(pod));
        known.into_iter().for_each(|pod| self.update_pod(pod));
        for pod in new {
            let handle = self.start_worker(pod);
            // If not all of them fit, the older pods are to win.
            let decided = async {
                while !handle.is_active() && !spec::is_terminal(&handle.local_pod()) {
                    sleep(WORKER_POLL_INTERVAL).await;
                }
            };
            let _ = timeout(ADMISSION_TIMEOUT, decided).await;
        }
        if !self.context.sources.is_synced() {
            self.adopt_orphans();
            self.adopt_directories();
            for uid in std::mem::take(&mut self.checkpointed).into_keys().filter(|uid| self.handle(uid).is_none()) {
                self.context.sources.forget(&uid);
            }
            self.context.sources.mark_synced();
        }
    }

    /// Accounts for the pods that ran before the kubelet started, so that no new pod is admitted in their place.
    fn restore_resources(&self, pods: &[Arc<Pod>]) {
        for pod in pods {
            if self.handle(spec::uid(pod)).is_none() && !spec::is_terminal(pod) && self.inventory.has_sandbox(spec::uid(pod)) {
                self.context.resources.restore(pod);
            }
        }
    }

    fn handle(&self, uid: &str) -> Option<Arc<WorkerHandle>> {
        self.context.pods.lock().get(uid).cloned()
    }

    fn handles(&self) -> Vec<Arc<WorkerHandle>> {
        self.context.pods.lock().values().cloned().collect()
    }

    /// Passes a pod from the API to its worker.
    fn update_pod(&mut self, pod: Arc<Pod>) {
        let (sources, uid) = (&self.context.sources, spec::uid(&pod));
        if is_ending(&pod) {
            sources.remove_checkpoint(uid);
        }
        match self.handle(uid) {
            Some(handle) if !handle.is_removed() => {
                // An ending pod stays unconfirmed, since its worker may be in the middle of a sync with the checkpoint's version.
                if !is_ending(&pod) {
                    sources.set_unconfirmed(uid, false);
                }
                handle.update(pod.clone());
                self.save_checkpoint(uid, handle);
            }
            Some(handle) if !handle.is_finished() => {
                self.reappeared.insert(uid.to_owned(), pod.clone());
                self.awaits_worker = true;
            }
            finished => {
                if finished.is_some() {
                    sources.forget(uid);
                }
                self.start_worker(pod);
            }
        }
    }

    fn start_worker(&mut self, pod: Arc<Pod>) -> Arc<WorkerHandle> {
        let uid = spec::uid(&pod).to_owned();
        // Locked first, so that other tasks find the worker as soon as it has created anything.
        let mut pods = self.context.pods.lock();
        let handle = Arc::new(WorkerHandle::start(self.context.clone(), pod.clone(), self.workers_stop.clone()));
        pods.insert(uid.clone(), handle.clone());
        drop(pods);
        self.context.pod_changes.send_replace(());
        self.save_checkpoint(&uid, handle.clone());
        if self.inventory.has_ready_sandbox(&uid) && !spec::is_terminal(&pod) {
            let context = self.context.clone();
            self.prefetches.spawn(async move { context.objects.prefetch(&pod).await });
        }
        handle
    }

    fn save_checkpoint(&self, uid: &str, handle: Arc<WorkerHandle>) {
        let pod = move || {
            // The worker's version has the latest status and the allocated resources, but may not show the pod's end yet.
            let latest = Some(handle.pod()).filter(|pod| is_ending(pod)).unwrap_or_else(|| handle.local_pod());
            Some(latest).filter(|pod| pod.spec.is_some() && !spec::is_terminal(pod))
        };
        self.context.sources.save_checkpoint(uid, pod);
    }

    /// Calls `notify` for the worker of the pod that owns the container or sandbox `id`.
    async fn notify_worker(&mut self, id: &str, notify: impl FnOnce(&WorkerHandle)) {
        if let Some(uid) = self.inventory.owner(&self.context.cri, id).await
            && let Some(handle) = self.handle(&uid)
        {
            notify(&handle);
            self.save_checkpoint(&uid, handle);
        }
    }

    /// Lists the runtime's containers and sandboxes, wakes the workers of pods that changed, and adopts pods that no source has.
    async fn relist(&mut self) {
        match self.inventory.relist(&self.context.cri).await {
            Ok(changed) => {
                for (uid, handle) in changed.iter().filter_map(|uid| Some((uid, self.handle(uid)?))) {
                    handle.wake();
                    self.save_checkpoint(uid, handle);
                }
            }
            Err(error) => return tracing::debug!(%error, "failed to relist containers and sandboxes"),
        }
        if self.context.sources.is_synced() {
            self.adopt_orphans();
            // The Node authorizer denies the objects of a pod that has finished.
            let pods = list(&self.context.pods);
            let users: HashSet<&str> = pods.iter().filter(|pod| !spec::is_terminal(pod)).map(|pod| spec::uid(pod)).collect();
            self.context.objects.evict_unused(|uid| users.contains(uid));
        }
        self.remove_finished_workers();
    }

    /// Removes the workers that have ended, and starts those that had to wait for them.
    fn remove_finished_workers(&mut self) {
        let finished: Vec<String> = self.context.pods.lock().extract_if(|_, handle| handle.is_finished()).map(|(uid, _)| uid).collect();
        for uid in finished {
            self.inventory.forget(&uid);
            self.context.sources.forget(&uid);
            if is_static_uid(&uid) {
                self.context.sources.mirrors.send_modify(|mirrors| mirrors.remove_static_pod(&uid));
            }
        }
        self.context.pod_changes.send_replace(());
        self.awaits_worker = false;
        std::mem::take(&mut self.reappeared).into_values().for_each(|pod| self.update_pod(pod));
        self.sync_static_pods();
    }
}
