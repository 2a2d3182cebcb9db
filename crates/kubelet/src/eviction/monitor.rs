//! Watches the signals of one pressure condition, and evicts one pod at a time while a resource is short.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::Instant;

use super::signal::{self, Condition};
use super::tracker::{Assessment, Shortage, Tracker};
use super::{REASON, ranking};
use crate::context::Context;
use crate::pod::worker::{Termination, WorkerHandle};
use crate::pod::{resources, spec};
use crate::{images, stats};

/// After the kubelet's start, no pod is evicted for this long: the pod that causes a shortage may not have its worker yet.
const STARTUP_DELAY: Duration = Duration::from_secs(5);
/// How long an evicted pod may take to stop, beyond its grace period, before the next one is chosen.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The runtime deletes the layers of removed containers in the background. No pod is evicted for disk space meanwhile.
const DISK_RELEASE_TIME: Duration = Duration::from_secs(5);
/// The time between two attempts to free disk space while there is no pod to evict.
const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often a lasting shortage is recorded as an event of the Node.
const EVENT_INTERVAL: Duration = Duration::from_mins(1);

/// A pod that was evicted and has not stopped yet.
struct Stopping {
    worker: Arc<WorkerHandle>,
    is_hard: bool,
    deadline: Instant,
}

struct Monitor {
    context: Arc<Context>,
    condition: Condition,
    tracker: Tracker,
    stopping: Option<Stopping>,
    /// The UIDs of evicted pods that did not stop in time. Choosing one again would free nothing.
    stuck: HashSet<String>,
    paused_until: Instant,
    last_event: Option<Instant>,
}

/// Runs forever, unless the condition has no thresholds.
pub(super) async fn run(context: Arc<Context>, condition: Condition) {
    let Some(mut monitor) = Monitor::new(context, condition, Instant::now() + STARTUP_DELAY) else { return };
    loop {
        let Assessment { shortage, interval, .. } = monitor.assess().await;
        if let Some(shortage) = shortage.filter(|shortage| monitor.may_act_on(shortage)) {
            monitor.relieve(shortage).await;
        }
        monitor.wait(interval).await;
    }
}

impl Monitor {
    fn new(context: Arc<Context>, condition: Condition, paused_until: Instant) -> Option<Self> {
        let tracker = Tracker::new(&context.config.eviction, condition)?;
        Some(Self { context, condition, tracker, stopping: None, stuck: HashSet::new(), paused_until, last_event: None })
    }

    /// Measures, and updates the Node's condition.
    async fn assess(&mut self) -> Assessment {
        let observations = signal::observe(&self.context, self.condition).await;
        let assessment = self.tracker.assess(&observations, Instant::now());
        if self.context.eviction.set(self.condition, assessment.is_under_pressure) {
            tracing::info!(condition = ?self.condition, under_pressure = assessment.is_under_pressure, "a pressure condition changed");
            self.context.node_status_changed.notify_one();
        }
        assessment
    }

    /// A hard threshold does not wait for a pod that is using the grace period of a soft one.
    fn may_act_on(&self, shortage: &Shortage) -> bool {
        Instant::now() >= self.paused_until && self.stopping.as_ref().is_none_or(|stopping| shortage.is_hard() && !stopping.is_hard)
    }

    /// Waits for the next measurement, which is due at once when the evicted pod has stopped.
    async fn wait(&mut self, interval: Duration) {
        let Some(stopping) = &mut self.stopping else { return tokio::time::sleep(interval).await };
        if tokio::time::timeout(interval, stopping.worker.stopped()).await.is_ok() {
            self.stopping = None;
            self.pause_for_disk(DISK_RELEASE_TIME);
        } else if Instant::now() >= stopping.deadline {
            // Without the runtime the next pod would not stop either, and all would be evicted in turn.
            if container_ids(&self.context).await.is_none() {
                stopping.deadline = Instant::now() + STOP_TIMEOUT;
                return;
            }
            let pod = stopping.worker.pod();
            tracing::warn!(pod = spec::display(&pod), "an evicted pod has not stopped in time");
            self.stuck.insert(spec::uid(&pod).to_owned());
            self.stopping = None;
        }
    }

    fn pause_for_disk(&mut self, duration: Duration) {
        if self.condition == Condition::Disk {
            self.paused_until = Instant::now() + duration;
        }
    }

    async fn relieve(&mut self, mut shortage: Shortage) {
        self.record_event(&shortage);
        if self.condition == Condition::Disk {
            let Some(remaining) = self.collect_garbage().await else { return };
            shortage = remaining;
        }
        if !self.evict_one(&shortage).await {
            self.pause_for_disk(DISK_RETRY_INTERVAL);
        }
    }

    fn record_event(&mut self, shortage: &Shortage) {
        if self.last_event.is_some_and(|last| last.elapsed() < EVENT_INTERVAL) {
            return;
        }
        self.last_event = Some(Instant::now());
        self.context.warn_about_node("EvictionThresholdMet", format!("Attempting to reclaim {}", shortage.threshold.signal.resource()));
    }

    /// Removes dead containers and unused images, and returns the shortage that remains. No pod is evicted before the runtime has had its turn.
    async fn collect_garbage(&mut self) -> Option<Shortage> {
        let before = container_ids(&self.context).await?;
        if let Err(error) = images::gc::reclaim(&self.context).await {
            tracing::warn!(%error, "failed to remove unused images and containers under disk pressure");
        }
        let remaining = self.assess().await.shortage?;
        if before.is_subset(&container_ids(&self.context).await?) && !self.is_cleaning_up() {
            return Some(remaining);
        }
        tokio::time::sleep(DISK_RELEASE_TIME).await;
        self.assess().await.shortage
    }

    /// Whether a pod that has ended, as by exceeding its own limit, still has files that are about to be deleted.
    fn is_cleaning_up(&self) -> bool {
        stats::workers(&self.context).iter().any(|worker| {
            let pod = worker.local_pod();
            spec::is_terminal(&pod) && !self.stuck.contains(spec::uid(&pod)) && worker.stopped().now_or_never().is_none()
        })
    }

    /// Returns `false` if the shortage stays and no pod is worth evicting.
    async fn evict_one(&mut self, shortage: &Shortage) -> bool {
        let (context, signal) = (&self.context, shortage.threshold.signal);
        self.stuck.retain(|uid| context.pods.lock().contains_key(uid));
        let mut candidates: Vec<_> = stats::active_workers(context).into_iter().map(|worker| (worker.local_pod(), worker)).collect();
        candidates.retain(|(pod, _)| !resources::is_critical(pod) && !self.stuck.contains(spec::uid(pod)));
        let pods = candidates.iter().map(|(pod, worker)| (pod.clone(), worker.observed())).collect();
        let measured = ranking::measure(context, signal, pods).await;
        // Measuring can take a minute. Meanwhile the pod that caused the shortage may have ended, or freed what it used.
        let Some(current) = self.assess().await.shortage.filter(|current| current.threshold == shortage.threshold) else { return true };
        let least = ranking::least_worthwhile(&current, measured.iter().map(|consumption| consumption.total));
        let worthwhile = candidates.into_iter().zip(measured).filter(|(_, consumption)| consumption.total >= least);
        let Some(((pod, worker), consumption)) = worthwhile.min_by_key(|((pod, _), consumption)| ranking::rank(signal, pod, consumption))
        else {
            return false;
        };
        let (context, is_hard) = (&self.context, shortage.is_hard());
        let grace_period = if is_hard { Duration::ZERO } else { context.config.eviction.max_pod_grace_period };
        let message = ranking::message(shortage, &pod, &consumption);
        let termination = Termination { reason: REASON.into(), message, max_grace_period: Some(grace_period), is_disruption: true };
        super::evict(context, &worker, signal.name(), termination);
        self.stopping = Some(Stopping { worker, is_hard, deadline: Instant::now() + grace_period + STOP_TIMEOUT });
        true
    }
}

/// `None` if the runtime does not answer.
async fn container_ids(context: &Context) -> Option<HashSet<String>> {
    let listed = context.cri.list_containers("the node", Default::default()).await.ok()?;
    Some(listed.containers.into_iter().map(|container| container.id).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::cri::fake::FakeRuntime;
    use crate::eviction::{Amount, EvictionConfig, EvictionFlags};
    use crate::testing;

    struct Cgroups(String);

    impl Drop for Cgroups {
        fn drop(&mut self) {
            crate::cgroup::remove(&self.0);
        }
    }

    #[tokio::test]
    async fn disk_pressure_evicts_the_largest_pod_that_is_not_critical_and_then_waits() {
        let (root, stop) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        let mut config = testing::config(root.path());
        config.cgroup_parent = format!("/tricorn-test{}", root.path().file_name().unwrap().to_string_lossy().replace('.', "-"));
        config.eviction = EvictionConfig::parse(EvictionFlags { hard: Some("nodefs.inodesFree<1E"), ..Default::default() }).unwrap();
        let (_cgroups, runtime) = (Cgroups(config.cgroup_parent.clone()), FakeRuntime::serve(&config.runtime_socket()));
        runtime.add_image("app:1");
        let context = Arc::new(testing::context(config, testing::unreachable_api()));
        context.node.send_replace(Some(Arc::default()));
        context.sources.mark_services_listed();
        context.resources.start().await.unwrap();
        let mut workers = Vec::new();
        for (name, priority) in [("small", 0), ("large", 0), ("critical", 2_000_000_000)] {
            let spec = json!({"priority": priority, "containers": [{"name": name, "image": "app:1"}]});
            let pod = serde_json::from_value(json!({"metadata": {"name": name, "namespace": "default", "uid": name}, "spec": spec}));
            let worker = Arc::new(WorkerHandle::start(context.clone(), Arc::new(pod.unwrap()), stop.clone()));
            context.pods.lock().insert(name.into(), worker.clone());
            let deadline = Instant::now() + Duration::from_secs(10);
            while !worker.observed().latest(name).is_some_and(|instance| instance.running()) {
                assert!(Instant::now() < deadline, "{name} does not run: {:?}", worker.local_pod().status);
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            workers.push(worker);
        }

        let mut monitor = Monitor::new(context.clone(), Condition::Disk, Instant::now()).unwrap();
        let shortage = monitor.assess().await.shortage.unwrap();
        assert!(!monitor.evict_one(&shortage).await && context.eviction.pressure().disk, "no pod is worth evicting");
        for (name, inodes) in [("small", 30_000), ("large", 50_000), ("critical", 90_000)] {
            let id = runtime.state().container(name).unwrap().status.id.clone();
            runtime.set_layer_inodes(&id, inodes);
        }
        runtime.fail("ListContainers", tonic::Status::unavailable("down"));
        monitor.relieve(shortage).await;
        assert!(monitor.stopping.is_none(), "no image could be removed first");
        runtime.update(|state| state.failures.clear());
        let mut past = shortage;
        past.threshold.amount = Amount::Percent(1.0);
        assert!(monitor.evict_one(&past).await && monitor.stopping.is_none(), "that threshold is no longer met");
        monitor.relieve(shortage).await;
        assert!(!monitor.may_act_on(&shortage), "the evicted pod is still stopping");
        monitor.wait(Duration::from_secs(10)).await;

        assert!(monitor.stopping.is_none() && !monitor.may_act_on(&shortage), "the runtime is still deleting its layers");
        let status = workers[1].local_pod().status.clone().unwrap();
        assert_eq!((status.phase.as_deref(), status.reason.as_deref()), (Some("Failed"), Some(REASON)));
        assert!(status.message.unwrap().starts_with("The node was low on resource: inodes. "));
        assert_eq!(["small", "large", "critical"].map(|name| runtime.state().is_running(name)), [true, false, true]);
        assert!(!context.config.pod_log_dir("default", "large", "large").exists());
        stop.cancel();
    }
}
