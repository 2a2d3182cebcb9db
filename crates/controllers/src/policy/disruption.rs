//! The disruption controller: keeps the status of each PodDisruptionBudget current.
//!
//! The eviction subresource takes from `disruptionsAllowed` and lists the pod in `disruptedPods` in one write. This controller's writes are
//! conditional on the version that it counted from, so it never gives back a disruption that was just granted.

mod plan;
mod scale;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use tricorn_client::{Change, Clock, EventKind, Index, Informer, Key, Next, Objects, Queue, Recorder, RequestError};

use crate::framework::{Builder, Context, ControllerError, labels, owners, pods};

/// How often a budget is counted again if it depends on an owner that is not watched, or could not be counted.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

struct Controller {
    budgets: Informer<PodDisruptionBudget>,
    budgets_by_selector: Index<PodDisruptionBudget>,
    pods: Informer<Pod>,
    pods_by_label: Index<Pod>,
    scales: scale::Scales,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "disruption").workers(2);
    let (budgets, budgets_by_selector) = (builder.watches(), builder.index(by_selector));
    let this = Arc::new(Controller {
        scales: scale::Scales::new(&mut builder, &budgets_by_selector, context.client.clone()),
        budgets,
        budgets_by_selector,
        pods: builder.reads(),
        pods_by_label: builder.index(pods::by_label),
        objects: context.objects(),
        recorder: context.recorder.clone(),
        clock: context.clock.clone(),
    });
    let controller = this.clone();
    builder.on_later_change(&this.pods, move |change: &Change<Pod>, queue: &Queue<Key>| controller.pod_changed(change, queue));
    builder.reconcile(this, Controller::reconcile).await
}

fn label_selector(budget: &PodDisruptionBudget) -> Option<&LabelSelector> {
    budget.spec.as_ref()?.selector.as_ref()
}

/// An empty selector selects every pod of the namespace, and a missing one none.
fn selector(budget: &PodDisruptionBudget) -> Option<Selector> {
    label_selector(budget)?.clone().try_into().ok()
}

/// Index function for [`labels::selecting`].
fn by_selector(budget: &PodDisruptionBudget) -> Vec<String> {
    label_selector(budget).map_or_default(|selector| labels::by_required_labels(budget, selector.match_labels.as_ref()))
}

/// The budgets that select `pod`.
fn covering(by_selector: &Index<PodDisruptionBudget>, pod: &Pod) -> Vec<Arc<PodDisruptionBudget>> {
    let mut budgets = labels::selecting(by_selector, pod);
    budgets.retain(|budget| selector(budget).is_some_and(|selector| selector.matches(pod.labels())));
    budgets.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
    budgets
}

/// Whether two versions of a pod are the same to every budget.
fn counts_alike(old: &Pod, new: &Pod) -> bool {
    (pods::uid(old), pods::is_ready(old), pods::is_deleting(old)) == (pods::uid(new), pods::is_ready(new), pods::is_deleting(new))
        && (old.labels(), old.owner_references()) == (new.labels(), new.owner_references())
}

impl Controller {
    fn pod_changed(&self, change: &Change<Pod>, queue: &Queue<Key>) {
        if matches!(change, Change::Updated { old, new } if counts_alike(old, new)) {
            return;
        }
        let pod = change.latest();
        let former = change.old().filter(|old| old.labels() != pod.labels()).map_or_default(|old| covering(&self.budgets_by_selector, old));
        let current = covering(&self.budgets_by_selector, pod);
        former.iter().chain(&current).for_each(|budget| queue.add(Key::of(budget.as_ref())));
        if current.len() > 1 && !matches!(change, Change::Deleted(_)) {
            let names = Vec::from_iter(current.iter().map(|budget| budget.name_any()));
            let message = format!("Pod matches multiple PodDisruptionBudgets ({}), so it cannot be evicted", names.join(", "));
            self.recorder.event(&**pod, EventKind::Warning, "MultiplePodDisruptionBudgets", message);
        }
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(budget) = self.budgets.get(&key) else { return Ok(Next::Done) };
        let selected = self.selected_pods(&budget, &key.namespace);
        if selected.is_empty() {
            self.recorder.event(&*budget, EventKind::Normal, "NoPods", "No matching pods found");
        }
        let scale = if plan::needs_scale(&budget) { self.scale(&budget, &key.namespace, &selected).await } else { Ok((0, false)) };
        let now = self.clock.now();
        match scale.and_then(|(scale, polled)| Ok((plan::plan(&budget, &selected, scale, now)?, polled))) {
            Ok((plan, polled)) => {
                self.write(&budget, plan.status).await?;
                for pod in plan.not_deleted {
                    let message = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
                    self.recorder.event(pod, EventKind::Warning, "NotDeleted", message);
                }
                let waits = [plan.recheck.map(|time| self.clock.until(time)), polled.then_some(POLL_INTERVAL)];
                Ok(waits.into_iter().flatten().min().map_or(Next::Done, Next::After))
            }
            Err(cause) => {
                let message = format!("Failed to calculate the number of expected pods: {cause}");
                self.recorder.event(&*budget, EventKind::Warning, "CalculateExpectedPodCountFailed", message);
                self.write(&budget, plan::failed(&budget, cause, now)).await?;
                Ok(Next::After(POLL_INTERVAL))
            }
        }
    }

    fn selected_pods(&self, budget: &PodDisruptionBudget, namespace: &str) -> Vec<Arc<Pod>> {
        let Some(selector) = selector(budget) else { return Vec::new() };
        let mut candidates = match label_selector(budget).and_then(|selector| selector.match_labels.as_ref()) {
            Some(labels) if !labels.is_empty() => pods::selected(&self.pods_by_label, namespace, labels),
            _ => self.pods.in_namespace(namespace),
        };
        candidates.retain(|pod| selector.matches(pod.labels()));
        candidates
    }

    async fn scale(&self, budget: &PodDisruptionBudget, namespace: &str, selected: &[Arc<Pod>]) -> Result<(i32, bool), String> {
        if let Some(pod) = selected.iter().find(|pod| owners::controller_of(&pod.metadata).is_none()) {
            let message = format!(
                "Pod {} has no controller, so it is not among the expected pods. Set spec.minAvailable to an integer to count such pods.",
                pods::name(pod)
            );
            self.recorder.event(budget, EventKind::Warning, "UnmanagedPods", message);
        }
        self.scales.total(namespace, selected).await
    }

    async fn write(&self, budget: &PodDisruptionBudget, status: PodDisruptionBudgetStatus) -> Result<(), RequestError> {
        if budget.status.as_ref() != Some(&status) {
            self.objects.update_status(&PodDisruptionBudget { status: Some(status), ..budget.clone() }).await?;
        }
        Ok(())
    }
}
