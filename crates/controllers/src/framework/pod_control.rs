//! What all controllers of pods share: watching, claiming, creating and deleting pods, with expectations and back-off.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;
use kube::core::SelectorExt;
use parking_lot::Mutex;
use tricorn_client::{Change, Clock, Deletion, EventKind, Index, Informer, Key, Kind, Next, Objects, Queue, Recorder, RequestError};

use super::backoff::ReplacementBackoff;
use super::expectations::Expectations;
use super::own_writes::OwnWrites;
use super::owners::{claim_all, claim_candidates, controller_of, orphans_by_label};
use super::pacer::Pacer;
use super::parallelize::{self, slow_start};
use super::{Builder, Context, labels, pods};

/// A sync that creates or deletes more pods than this records one event for all of them.
const MAX_SEPARATE_EVENTS: usize = 3;

/// What a controller does to a pod.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Create,
    Delete,
}

/// The verb in event reasons and messages, as in `SuccessfulCreate`.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Create => "Create",
            Self::Delete => "Delete",
        })
    }
}

/// A kind whose objects own pods.
pub(crate) trait Workload: Kind {
    /// The source of its controller's events, and its field manager.
    const COMPONENT: &str;
    /// A finalizer that a pod gets when it is adopted and loses when it is released.
    const POD_FINALIZER: Option<&str> = None;

    fn label_selector(&self) -> Option<LabelSelector>;

    /// Whether a pod that matches the selector can be this object's.
    fn accepts(&self, _pod: &Pod) -> bool {
        true
    }

    /// Pods with the same key back off together.
    fn backoff_key(_pod: &Pod) -> String {
        String::new()
    }

    /// Whether losing this pod as a replica counts towards the back-off.
    fn is_loss(_pod: &Pod) -> bool {
        true
    }

    /// The message of the event about an action on a pod.
    fn event_message(&self, action: Action, pod: &str, error: Option<&str>) -> String {
        match (action, error) {
            (Action::Create, None) => format!("Created pod: {pod}"),
            (Action::Delete, None) => format!("Deleted pod: {pod}"),
            (Action::Create, Some(error)) => format!("Error creating: {error}"),
            (Action::Delete, Some(error)) => format!("Error deleting: {error}"),
        }
    }
}

/// A workload as one sync sees it.
pub(crate) struct SyncState<W> {
    pub(crate) key: Key,
    pub(crate) owner: Arc<W>,
    /// Whether the cache shows all earlier creations and deletions, so that pods may be counted.
    pub(crate) expectations_satisfied: bool,
    delays: HashMap<String, Duration>,
    /// Whether this sync has tried to create or delete a pod, or to write the status.
    has_written: AtomicBool,
    has_changed_pods: AtomicBool,
}

impl<W: Workload> SyncState<W> {
    /// Whether pods may be created and deleted.
    pub(crate) fn may_manage_pods(&self) -> bool {
        self.expectations_satisfied && self.owner.meta().deletion_timestamp.is_none()
    }

    /// Whether this sync has created or deleted a pod, which queues the workload again.
    pub(crate) fn has_changed_pods(&self) -> bool {
        self.has_changed_pods.load(Ordering::Relaxed)
    }

    /// Whether pods with this [`Workload::backoff_key`] may not be created yet.
    pub(crate) fn is_backing_off(&self, key: &str) -> bool {
        self.delays.contains_key(key)
    }
}

/// What is remembered of a workload between reconciles.
#[derive(Default)]
struct WorkloadState {
    uid: Option<String>,
    generation: Option<i64>,
    backoff: ReplacementBackoff,
}

/// The pods of all workloads of kind `W`.
pub(crate) struct PodControl<W> {
    pub(crate) objects: Objects,
    pub(crate) recorder: Recorder,
    pub(crate) clock: Clock,
    pub(crate) owners: Informer<W>,
    pub(crate) pods: Informer<Pod>,
    orphans: Index<Pod>,
    owners_by_selector: Index<W>,
    own_writes: OwnWrites<W>,
    pacer: Pacer,
    expectations: Expectations,
    states: Mutex<HashMap<Key, WorkloadState>>,
}

/// Index function for [`labels::selecting`].
fn by_selector<W: Workload>(owner: &W) -> Vec<String> {
    labels::by_required_labels(owner, owner.label_selector().and_then(|selector| selector.match_labels).as_ref())
}

impl<W: Workload> PodControl<W> {
    /// Makes `builder` queue a workload whenever it, one of its pods or a pod that it could adopt changes.
    pub(crate) fn new(context: &Context, builder: &mut Builder) -> Arc<Self> {
        let this = Arc::new(Self {
            objects: context.objects_as(W::COMPONENT),
            recorder: context.recorder.named(W::COMPONENT),
            clock: context.clock.clone(),
            owners: builder.watches(),
            pods: builder.reads(),
            orphans: builder.index(orphans_by_label::<Pod>),
            owners_by_selector: builder.index(by_selector::<W>),
            own_writes: OwnWrites::new(builder),
            pacer: builder.pacer(),
            expectations: Expectations::default(),
            states: Mutex::default(),
        });
        let own = this.clone();
        builder.on_later_change(&this.pods, move |change, queue| own.pod_changed(change, queue));
        this
    }

    /// The key of the workload that controls a pod, if the cache has it.
    pub(crate) fn owner_of(&self, pod: &Pod) -> Option<Key> {
        let reference = controller_of(&pod.metadata).filter(|reference| reference.kind == W::kind(&()))?;
        let key = Key::new(pod.namespace().unwrap_or_default(), &reference.name);
        (self.owners.get(&key)?.meta().uid.as_ref() == Some(&reference.uid)).then_some(key)
    }

    fn pod_changed(&self, change: &Change<Pod>, queue: &Queue<Key>) {
        let (pod, is_gone) = (change.latest(), matches!(change, Change::Deleted(_)));
        let owner = self.owner_of(pod);
        if let Some(former) = change.old().and_then(|old| self.owner_of(old)).filter(|former| owner.as_ref() != Some(former)) {
            self.record_loss(&former, pod);
            queue.add(former);
        }
        if let Some(owner) = owner {
            if matches!(change, Change::Added(_)) {
                self.with_backoff(&owner, |backoff| backoff.appeared(&W::backoff_key(pod), pods::uid(pod)));
            }
            if is_gone || !pods::is_active(pod) {
                self.record_loss(&owner, pod);
            } else if is_relabelled(change) && self.owners.get(&owner).is_some_and(|workload| !selects(workload.as_ref(), pod)) {
                // Counted now, since the reconcile that releases the pod would replace it before the release is seen.
                self.with_backoff(&owner, |backoff| backoff.lost(&W::backoff_key(pod), pods::uid(pod), self.clock.instant()));
            }
            self.expectations.observe(&owner, change);
            queue.add(owner);
        } else if !is_gone && is_newly_adoptable(change) {
            let candidates = labels::selecting(&self.owners_by_selector, pod.as_ref());
            candidates.iter().filter(|owner| selects(owner.as_ref(), pod)).for_each(|owner| queue.add(Key::of(owner.as_ref())));
        }
    }

    fn record_loss(&self, owner: &Key, pod: &Pod) {
        if W::is_loss(pod) {
            self.with_backoff(owner, |backoff| backoff.lost(&W::backoff_key(pod), pods::uid(pod), self.clock.instant()));
        }
    }

    fn with_backoff(&self, owner: &Key, change: impl FnOnce(&mut ReplacementBackoff)) {
        if let Some(state) = self.states.lock().get_mut(owner) {
            change(&mut state.backoff);
        }
    }

    /// Starts a sync; `None` if the workload is gone, or if the cache lacks its last status, whose arrival queues it again.
    /// Call it before reading pods from the cache.
    pub(crate) fn begin_sync(&self, key: Key) -> Option<SyncState<W>> {
        let (owner, mut states) = (self.owners.get(&key), self.states.lock());
        let Some(owner) = owner else {
            states.remove(&key);
            self.expectations.forget(&key);
            return None;
        };
        if self.own_writes.is_stale(&owner) {
            return None;
        }
        let (meta, state) = (owner.meta(), states.entry(key.clone()).or_default());
        if state.uid != meta.uid {
            self.expectations.forget(&key);
        }
        // A change of the spec may be the fix, so it ends the back-off.
        if (&state.uid, state.generation) != (&meta.uid, meta.generation) {
            *state = WorkloadState { uid: meta.uid.clone(), generation: meta.generation, backoff: ReplacementBackoff::default() };
        }
        if state.backoff.take_unreported() {
            let message = "Back-off replacing pods that keep failing or being removed; see the pods' status and events for the cause";
            self.recorder.event(owner.as_ref(), EventKind::Warning, "BackOff", message);
        }
        let delays = state.backoff.delays(self.clock.instant());
        Some(SyncState {
            expectations_satisfied: self.expectations.satisfied(&key),
            key,
            owner,
            delays,
            has_written: AtomicBool::new(false),
            has_changed_pods: AtomicBool::new(false),
        })
    }

    /// Writes the status of `updated`, unless the workload has changed since the sync began.
    pub(crate) async fn write_status(&self, sync: &SyncState<W>, updated: &W) -> Result<(), RequestError> {
        sync.has_written.store(true, Ordering::Relaxed);
        self.own_writes.record(&self.objects.update_status(updated).await?);
        Ok(())
    }

    /// Ends a sync that has looked at `items` pods and nodes. Returns when to reconcile again although nothing changes: after `delay`,
    /// when a back-off ends, or when expectations expire.
    pub(crate) fn end_sync(&self, sync: &SyncState<W>, items: usize, delay: Option<Duration>) -> Next {
        self.pacer.synced(&sync.key, items, sync.has_written.load(Ordering::Relaxed));
        Next::earliest([delay, sync.delays.values().min().copied(), self.expectations.time_until_expiry(&sync.key)])
    }

    /// The workload's pods, after it has adopted the orphans that match it and released the pods that no longer do.
    pub(crate) async fn claim(&self, sync: &SyncState<W>) -> Result<Vec<Arc<Pod>>, RequestError> {
        let owner = sync.owner.as_ref();
        let label_selector = owner.label_selector().unwrap_or_default();
        let Some(selector) = labels::workload_selector(&label_selector) else {
            return Ok(self.pods.controlled_by(owner.meta().uid.as_deref().unwrap_or_default()));
        };
        let candidates = claim_candidates(&self.orphans, owner, &label_selector);
        claim_all(&self.objects, candidates, owner, W::POD_FINALIZER, |pod| selector.matches(pod.labels()) && owner.accepts(pod)).await
    }

    /// Creates and deletes pods. While a key is backing off, its pods are not created, and its failed pods are kept for inspection.
    pub(crate) async fn execute(&self, sync: &SyncState<W>, to_create: Vec<Pod>, to_delete: Vec<Arc<Pod>>) -> Result<(), RequestError> {
        self.execute_with(sync, to_create, to_delete, |_| std::future::ready(Ok(()))).await
    }

    /// Like [`PodControl::execute`], but creates a pod only after `prepare` has succeeded for it.
    pub(crate) async fn execute_with<F: Future<Output = Result<(), RequestError>>>(
        &self,
        sync: &SyncState<W>,
        mut to_create: Vec<Pod>,
        mut to_delete: Vec<Arc<Pod>>,
        prepare: impl Fn(&Pod) -> F,
    ) -> Result<(), RequestError> {
        to_create.retain(|pod| !sync.is_backing_off(&W::backoff_key(pod)));
        to_delete.retain(|pod| !(pods::is_terminal(pod) && sync.is_backing_off(&W::backoff_key(pod))));
        if to_create.is_empty() && to_delete.is_empty() {
            return Ok(());
        }
        sync.has_written.store(true, Ordering::Relaxed);
        self.expectations.expect(&sync.key, to_create.len(), &to_delete, &self.pods);
        let now = self.clock.instant();
        self.with_backoff(&sync.key, |backoff| to_create.iter().for_each(|pod| backoff.creating(W::backoff_key(pod), now)));
        let (mut created, mut deleted, mut errors) = (Vec::new(), Vec::new(), Vec::<RequestError>::new());
        for batch in slow_start(to_create.len()) {
            // Whatever rejected one pod, such as a quota, would reject the rest. AlreadyExists concerns only that one pod.
            if errors.iter().any(|error| !error.is_already_exists()) {
                batch.for_each(|_| self.expectations.creation_observed(&sync.key));
                continue;
            }
            let requests: Vec<_> = to_create[batch].iter().map(|pod| self.create(sync, pod, prepare(pod))).collect();
            for result in join_all(requests).await {
                match result {
                    Ok(name) => created.push(name),
                    Err(error) => errors.push(error),
                }
            }
        }
        self.report_success(sync, Action::Create, &created);
        for (result, pod) in parallelize::each(to_delete, |pod| async move { (self.delete(sync, &pod).await, pod) }).await {
            match result {
                Ok(()) => deleted.push(pod.name_any()),
                Err(error) => errors.push(error),
            }
        }
        self.report_success(sync, Action::Delete, &deleted);
        sync.has_changed_pods.store(!created.is_empty() || !deleted.is_empty(), Ordering::Relaxed);
        errors.into_iter().rfind(|error| !error.is_namespace_terminating()).map_or(Ok(()), Err)
    }

    /// Returns the name of the new pod.
    async fn create(
        &self,
        sync: &SyncState<W>,
        pod: &Pod,
        prepare: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<String, RequestError> {
        let created = async {
            prepare.await?;
            self.objects.create(pod).await
        };
        created.await.map(|created| created.name_any()).inspect_err(|error| {
            self.expectations.creation_observed(&sync.key);
            if !error.is_namespace_terminating() && !error.is_already_exists() {
                self.report_failure(sync, Action::Create, pod, error);
            }
        })
    }

    async fn delete(&self, sync: &SyncState<W>, pod: &Pod) -> Result<(), RequestError> {
        let deleted = self.objects.delete::<Pod>(sync.key.namespace(), pods::name(pod), &Deletion::of_uid(pods::uid(pod))).await;
        deleted.inspect_err(|error| {
            self.expectations.deletion_observed(&sync.key, pods::uid(pod));
            // A conflict means that the UID precondition failed: the pod is already gone, and another has its name.
            if !error.is_conflict() {
                self.report_failure(sync, Action::Delete, pod, error);
            }
        })
    }

    fn report_success(&self, sync: &SyncState<W>, action: Action, pods: &[String]) {
        let owner = sync.owner.as_ref();
        let record = |message| self.recorder.event(owner, EventKind::Normal, &format!("Successful{action}"), message);
        match pods {
            [first, others @ ..] if pods.len() > MAX_SEPARATE_EVENTS => {
                record(format!("{} (and {} more: {})", owner.event_message(action, first, None), others.len(), others.join(", ")));
            }
            _ => pods.iter().for_each(|pod| record(owner.event_message(action, pod, None))),
        }
    }

    fn report_failure(&self, sync: &SyncState<W>, action: Action, pod: &Pod, error: &RequestError) {
        let message = sync.owner.event_message(action, pods::name(pod), Some(&error.message()));
        self.recorder.event(sync.owner.as_ref(), EventKind::Warning, &format!("Failed{action}"), message);
    }
}

fn selects(owner: &impl Workload, pod: &Pod) -> bool {
    owner.label_selector().and_then(|selector| labels::workload_selector(&selector)).is_some_and(|selector| selector.matches(pod.labels()))
}

/// Whether the pod is new or its labels have changed.
fn is_relabelled(change: &Change<Pod>) -> bool {
    change.old().is_none_or(|old| old.labels() != change.latest().labels())
}

/// Whether the pod is an orphan, and is new, relabelled or newly orphaned.
fn is_newly_adoptable(change: &Change<Pod>) -> bool {
    let is_owned = |pod: &Arc<Pod>| controller_of(&pod.metadata).is_some();
    !is_owned(change.latest()) && (is_relabelled(change) || change.old().is_some_and(is_owned))
}
