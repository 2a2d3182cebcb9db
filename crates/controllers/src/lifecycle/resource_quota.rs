//! The ResourceQuota controller: recomputes `status.used`. Admission charges for new objects, and this controller releases the usage of
//! deleted ones.

mod counter;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use kube::ResourceExt;
use kube::api::{ListParams, VersionMatch};
use serde_json::Value;
use tricorn_client::{Change, Clock, Informer, Key, Kind, Next, Objects, Queue, RequestError};
use tricorn_meta::Timestamp;

use self::counter::ObjectCounter;
use self::plan::Inventory;
use crate::framework::{Builder, Context, ControllerError, pacer, pods};

/// Delay between a change and the recount, so that many changes share one recount.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// The least time until the next recount, for each object that was evaluated, so that a large namespace cannot keep a core busy.
const DELAY_PER_OBJECT: Duration = Duration::from_micros(250);
/// Each quota is recounted at least this often. During a rolling upgrade, an older server may charge for an object that is never stored,
/// which no watch reports.
const RESYNC_SECONDS: u64 = 300;
/// Delay before a resource that is not served is looked for again.
const UNKNOWN_RETRY_SECONDS: u64 = 30;

struct Controller {
    quotas: Informer<ResourceQuota>,
    pods: Informer<Pod>,
    services: Informer<Service>,
    claims: Informer<PersistentVolumeClaim>,
    resource_claims: Informer<ResourceClaim>,
    device_classes: Informer<DeviceClass>,
    counter: ObjectCounter,
    queue: Queue<Key>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "resource_quota");
    let quotas = builder.reads::<ResourceQuota>();
    builder.on_change(&quotas, |change, queue| {
        // A charge by admission changes only the status, and needs no recount.
        if change.old().is_none_or(|old| old.spec != change.latest().spec) {
            queue.add(Key::of(change.latest().as_ref()));
        }
    });
    let (device_classes, all_quotas) = (builder.reads::<DeviceClass>(), quotas.clone());
    builder.on_change(&device_classes, move |_, queue| enqueue(queue, &all_quotas.all()));
    let this = Controller {
        pods: watch_usage(&mut builder, &quotas, |old: &Pod, new| {
            let has_ended = pods::is_terminal(old) != pods::is_terminal(new) || pods::is_deleting(old) != pods::is_deleting(new);
            old.spec != new.spec || has_ended || has_resize_progressed(old, new)
        }),
        services: watch_usage(&mut builder, &quotas, |old: &Service, new| old.spec != new.spec),
        claims: watch_usage(&mut builder, &quotas, |old: &PersistentVolumeClaim, new| old.spec != new.spec || old.status != new.status),
        resource_claims: watch_usage(&mut builder, &quotas, |old: &ResourceClaim, new| old.annotations() != new.annotations()),
        device_classes,
        counter: ObjectCounter::new(context.clone(), quotas.clone(), builder.queue()),
        queue: builder.queue(),
        quotas,
        objects: context.objects(),
        clock: context.clock.clone(),
    };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

/// The informer of `K`. The quotas of a namespace are queued when an object there is added, deleted, or `changes_usage`.
fn watch_usage<K: Kind>(builder: &mut Builder, quotas: &Informer<ResourceQuota>, changes_usage: fn(&K, &K) -> bool) -> Informer<K> {
    let (informer, quotas) = (builder.reads::<K>(), quotas.clone());
    builder.on_change(&informer, move |change, queue| {
        // Most namespaces have no quota, and that check is cheaper than comparing the objects.
        let quotas = quotas.in_namespace(change.latest().meta().namespace.as_deref().unwrap_or_default());
        if !quotas.is_empty() && !matches!(change, Change::Updated { old, new } if !changes_usage(old, new)) {
            enqueue(queue, &quotas);
        }
    });
    informer
}

/// Whether the resources that the kubelet reports for the containers have changed, or its verdict on a resize.
fn has_resize_progressed(old: &Pod, new: &Pod) -> bool {
    let [old_amounts, new_amounts] = [old, new].map(|pod| {
        let lists = pod.status.iter().flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
        lists.flatten().flatten().map(|status| (&status.resources, &status.allocated_resources))
    });
    old_amounts.ne(new_amounts) || pods::condition(old, "PodResizePending") != pods::condition(new, "PodResizePending")
}

fn enqueue(queue: &Queue<Key>, quotas: &[Arc<ResourceQuota>]) {
    for quota in quotas {
        queue.add_after(Key::of(quota.as_ref()), BATCH_DELAY);
    }
}

fn to_json<K: Kind>(object: &K) -> Value {
    serde_json::to_value(object).unwrap_or(Value::Null)
}

fn not_older_than(version: &str) -> ListParams {
    ListParams::default().matching(VersionMatch::NotOlderThan).at(version)
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(quota) = self.quotas.get(&key) else {
            self.counter.retain_for(&self.quotas.all());
            return Ok(Next::Done);
        };
        let now = Timestamp::from_millis(self.clock.now().as_millisecond());
        let mut recount = plan::recount(&quota, &self.inventory(&quota, None).await?, now);
        if plan::lowers(&quota, &recount.status) {
            // The informers may not have the object that was charged last. Dropping its charge would let the quota be exceeded.
            let version = quota.metadata.resource_version.as_deref();
            recount = plan::recount(&quota, &self.inventory(&quota, version).await?, now);
        }
        if !plan::same(quota.status.as_ref(), &recount.status) {
            // An update conflicts if something was charged since the quota was read.
            let updated = ResourceQuota { status: Some(recount.status), ..quota.as_ref().clone() };
            match self.objects.update_status(&updated).await {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        let seconds = if recount.incomplete { UNKNOWN_RETRY_SECONDS } else { RESYNC_SECONDS };
        let expiry = recount.next.and_then(|at| u64::try_from(at.seconds_since(now)).ok()).map_or(seconds, |left| left + 1);
        Ok(Next::After(Duration::from_secs(seconds.min(expiry))))
    }

    /// The objects that the quota limits, by group and plural: from the informers, or at least as new as `version`.
    async fn inventory<'a>(
        &self,
        quota: &'a ResourceQuota,
        version: Option<&str>,
    ) -> Result<BTreeMap<(&'a str, &'a str), Inventory>, RequestError> {
        let namespace = quota.metadata.namespace.as_deref().unwrap_or_default();
        let (mut inventory, mut evaluated) = (BTreeMap::new(), 0);
        for (group, plural) in plan::resources(quota) {
            let objects = match (group, plural) {
                ("", "pods") => self.read(&self.pods, namespace, version).await?,
                ("", "services") => self.read(&self.services, namespace, version).await?,
                ("", "persistentvolumeclaims") => self.read(&self.claims, namespace, version).await?,
                plan::RESOURCE_CLAIMS => self.read(&self.resource_claims, namespace, version).await?,
                _ => self.counter.count(group, plural, namespace, version).await?.map_or(Inventory::Unknown, Inventory::Number),
            };
            if let Inventory::Objects(objects) = &objects {
                evaluated += objects.len();
            }
            inventory.insert((group, plural), objects);
        }
        self.queue.hold(Key::of(quota), pacer::times(DELAY_PER_OBJECT, evaluated));
        if plan::limits_extended_resources(quota) {
            let classes = match version {
                Some(version) => {
                    self.objects.list::<DeviceClass>(None, &not_older_than(version)).await?.items.iter().map(to_json).collect()
                }
                None => self.device_classes.all().iter().map(|class| to_json(&**class)).collect(),
            };
            inventory.insert(plan::DEVICE_CLASSES, Inventory::DeviceClasses(classes));
        }
        Ok(inventory)
    }

    async fn read<K: Kind>(&self, informer: &Informer<K>, namespace: &str, version: Option<&str>) -> Result<Inventory, RequestError> {
        Ok(Inventory::Objects(match version {
            Some(version) => self.objects.list::<K>(Some(namespace), &not_older_than(version)).await?.items.iter().map(to_json).collect(),
            None => informer.in_namespace(namespace).iter().map(|object| to_json(&**object)).collect(),
        }))
    }
}
