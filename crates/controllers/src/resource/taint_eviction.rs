//! Deletes the pods whose devices have a NoExecute taint that their claims do not tolerate, and reports the progress in the status of each
//! DeviceTaintRule.

mod plan;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::device_taints::rule_selects;
use tricorn_client::resource_claims::{self, allocated_devices, consumers};
use tricorn_client::{Clock, Deletion, EventKind, Index, Informer, Key, Next, Objects, Queue, Recorder, RequestError};

use self::plan::{NO_EXECUTE, Progress};
use crate::framework::{Builder, Context, ControllerError, pods};

const WORKERS: usize = 8;
/// The delay between an eviction and the update of its rules' status, so that many evictions share one write.
const STATUS_DELAY: Duration = Duration::from_secs(1);
/// How often a rule's pending pods are counted again, while it has any.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Work {
    Pod(Key),
    Rule(String),
}

impl fmt::Display for Work {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pod(key) => write!(formatter, "pod {key}"),
            Self::Rule(name) => write!(formatter, "rule {name}"),
        }
    }
}

struct Controller {
    pods: Informer<Pod>,
    claims: Informer<ResourceClaim>,
    slices_by_pool: Index<ResourceSlice>,
    rules: Informer<DeviceTaintRule>,
    /// For each rule's UID, the UIDs of the pods that were evicted and are still in the cache, and the number of all evicted pods.
    evicted: Mutex<HashMap<String, (BTreeSet<String>, usize)>>,
    queue: Queue<Work>,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::<Work>::new(&context, "device_taint_eviction").workers(WORKERS);
    let this = Controller {
        pods: builder.reads(),
        claims: builder.reads(),
        slices_by_pool: builder.index(|slice: &ResourceSlice| vec![pool_id(&slice.spec.driver, &slice.spec.pool.name)]),
        rules: context.informers.of(),
        evicted: Mutex::default(),
        queue: builder.queue(),
        objects: context.objects(),
        recorder: context.recorder.named("device-taint-eviction-controller"),
        clock: context.clock.clone(),
    };
    builder.on_change(&this.pods, |change, queue| {
        let pod = &**change.latest();
        if pods::node(pod).is_some() && resource_claims::of_pod(pod).next().is_some() {
            queue.add(Work::Pod(Key::of(pod)));
        }
    });
    builder.on_change(&this.claims, |change, queue| enqueue_consumers(change.latest(), queue));
    let claims_by_pool = builder.index(|claim: &ResourceClaim| {
        let pools: BTreeSet<_> = allocated_devices(claim).iter().map(|device| pool_id(&device.driver, &device.pool)).collect();
        pools.into_iter().collect()
    });
    let slices = this.slices_by_pool.clone();
    builder.on_change(this.slices_by_pool.informer(), move |change, queue| {
        let spec = &change.latest().spec;
        let pool = pool_id(&spec.driver, &spec.pool.name);
        if slices.get(&pool).iter().any(|slice| plan::has_evicting_taint(slice)) {
            claims_by_pool.get(&pool).iter().for_each(|claim| enqueue_consumers(claim, queue));
        }
    });
    let claims = this.claims.clone();
    builder.on_change_if_served(&this.rules, move |change, queue| {
        let rule = change.latest();
        queue.add(Work::Rule(rule.name_any()));
        if rule.spec.taint.effect == NO_EXECUTE && change.old().is_none_or(|old| old.spec != rule.spec) {
            let all = claims.all();
            let selected = all.iter().filter(|claim| allocated_devices(claim).iter().any(|device| selects(rule, device)));
            selected.for_each(|claim| enqueue_consumers(claim, queue));
        }
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

fn pool_id(driver: &str, pool: &str) -> String {
    format!("{driver}/{pool}")
}

fn selects(rule: &DeviceTaintRule, device: &DeviceRequestAllocationResult) -> bool {
    rule_selects(rule, &device.driver, &device.pool, &device.device)
}

fn consumer_keys(claim: &ResourceClaim) -> impl Iterator<Item = Key> {
    let pods = consumers(claim).iter().filter(|consumer| consumer.resource == "pods");
    pods.map(move |consumer| Key::new(claim.namespace().unwrap_or_default(), &consumer.name))
}

fn enqueue_consumers(claim: &ResourceClaim, queue: &Queue<Work>) {
    consumer_keys(claim).for_each(|key| queue.add(Work::Pod(key)));
}

impl Controller {
    async fn reconcile(self: Arc<Self>, work: Work) -> Result<Next, RequestError> {
        let result = match work {
            Work::Pod(key) => self.sync_pod(&key).await,
            Work::Rule(name) => self.sync_rule(&name).await,
        };
        result.or_else(|error| if error.is_gone() { Ok(Next::Done) } else { Err(error) })
    }

    /// The pod, if it has a node and has not begun to end.
    fn evictable(&self, key: &Key) -> Option<Arc<Pod>> {
        self.pods.get(key).filter(|pod| pods::is_active(pod) && pods::node(pod).is_some())
    }

    /// The devices of the claims that are reserved for the pod.
    fn devices_of(&self, pod: &Pod) -> Vec<DeviceRequestAllocationResult> {
        let claims = resource_claims::of_pod(pod).filter_map(|reference| {
            let claim = self.claims.get(&Key::new(pod.namespace()?, reference.name()?))?;
            (reference.admits(&claim, pod) && resource_claims::is_reserved_for(&claim, pod)).then_some(claim)
        });
        claims.flat_map(|claim| allocated_devices(&claim).to_vec()).collect()
    }

    async fn sync_pod(&self, key: &Key) -> Result<Next, RequestError> {
        let Some(pod) = self.evictable(key) else { return Ok(Next::Done) };
        let devices = self.devices_of(&pod);
        let by_driver = devices
            .iter()
            .filter_map(|device| plan::deadline_by_slices(&self.slices_by_pool.get(&pool_id(&device.driver, &device.pool)), device));
        let evicting = self.rules.all().into_iter().filter(|rule| rule.spec.taint.effect == NO_EXECUTE);
        let rules: Vec<_> = evicting.filter_map(|rule| Some((deadline_by_rule(&rule, &devices)?, rule))).collect();
        let Some(deadline) = by_driver.chain(rules.iter().map(|(deadline, _)| *deadline)).min() else { return Ok(Next::Done) };
        let now = self.clock.now();
        let mut next = Next::Done;
        if now < deadline {
            next = Next::After(deadline.duration_since(now).unsigned_abs());
        } else {
            self.evict(key, &pod).await?;
            let mut evicted = self.evicted.lock();
            for (_, rule) in &rules {
                let (recent, count) = evicted.entry(rule.uid().unwrap_or_default()).or_default();
                *count += usize::from(recent.insert(pods::uid(&pod).to_owned()));
            }
        }
        rules.iter().for_each(|(_, rule)| self.queue.add_after(Work::Rule(rule.name_any()), STATUS_DELAY));
        Ok(next)
    }

    async fn evict(&self, key: &Key, pod: &Pod) -> Result<(), RequestError> {
        self.recorder.event(pod, EventKind::Normal, "DeviceTaintManagerEviction", "Marking for deletion");
        let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"conditions": [{
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "DeletionByDeviceTaintManager",
            "message": "Device Taint manager: deleting due to NoExecute taint",
            "lastTransitionTime": Time(self.clock.now()),
        }]}});
        self.objects.strategic_status::<Pod>(key.namespace(), &key.name, patch).await?;
        self.objects.delete::<Pod>(key.namespace(), &key.name, &Deletion::of_uid(pods::uid(pod))).await
    }

    async fn sync_rule(&self, name: &str) -> Result<Next, RequestError> {
        let Some(rule) = self.rules.named(name) else {
            let existing: BTreeSet<String> = self.rules.all().iter().filter_map(|rule| rule.uid()).collect();
            self.evicted.lock().retain(|uid, _| existing.contains(uid));
            return Ok(Next::Done);
        };
        let progress = self.progress(&rule);
        if let Some(condition) = plan::new_condition(&rule, &progress, self.clock.now()) {
            let patch = json!({"metadata": {"uid": rule.metadata.uid}, "status": {"conditions": [condition]}});
            self.objects.strategic_status::<DeviceTaintRule>(None, name, patch).await?;
        }
        let is_evicting = rule.spec.taint.effect == NO_EXECUTE && progress.pending_pods > 0;
        Ok(if is_evicting { Next::After(RECOUNT_INTERVAL) } else { Next::Done })
    }

    /// What the rule selects, and whom it evicts or would evict with the effect NoExecute.
    fn progress(&self, rule: &DeviceTaintRule) -> Progress {
        let (mut allocated, mut users) = (0, Vec::new());
        for claim in self.claims.all() {
            let selected = allocated_devices(&claim).iter().filter(|device| selects(rule, device)).count();
            allocated += selected;
            users.extend(consumer_keys(&claim).filter(|_| selected > 0).filter_map(|key| self.evictable(&key)));
        }
        users.retain(|pod| deadline_by_rule(rule, &self.devices_of(pod)).is_some());
        let evicted_pods = self.evicted.lock().get_mut(&rule.uid().unwrap_or_default()).map_or(0, |(recent, count)| {
            recent.retain(|uid| users.iter().any(|pod| pods::uid(pod) == uid));
            *count
        });
        let pools = self.slices_by_pool.values();
        Progress {
            published_devices: pools.iter().map(|pool| plan::count_selected(&self.slices_by_pool.get(pool), rule)).sum(),
            allocated_devices: allocated,
            pending_pods: users.iter().map(|pod| pods::uid(pod)).collect::<BTreeSet<_>>().len(),
            pending_namespaces: users.iter().map(|pod| &pod.metadata.namespace).collect::<BTreeSet<_>>().len(),
            evicted_pods,
        }
    }
}

fn deadline_by_rule(rule: &DeviceTaintRule, devices: &[DeviceRequestAllocationResult]) -> Option<Timestamp> {
    devices.iter().filter(|device| selects(rule, device)).filter_map(|device| plan::deadline(&rule.spec.taint, device)).min()
}
