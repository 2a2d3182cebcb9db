//! The part that ReplicaSets and ReplicationControllers share: claim pods, carry out the plan, report counts.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use tricorn_client::{Change, Key, Queue, RequestError};

use super::plan::{self, Counts};
use crate::framework::context::now;
use crate::framework::owners::{Claim, claim, controller_of, release_patch};
use crate::framework::pod_control::{Hands, adoption};
use crate::framework::pods;
use crate::framework::templates;

/// What both kinds have in common.
pub(super) struct Wish<'a> {
    pub(super) meta: &'a ObjectMeta,
    pub(super) reference: OwnerReference,
    pub(super) about: ObjectReference,
    pub(super) selector: Selector,
    pub(super) desired: i32,
    pub(super) min_ready_seconds: i32,
    pub(super) template: &'a PodTemplateSpec,
    /// Owners whose pods count when nodes are evened out, such as the older ReplicaSets of the same Deployment.
    pub(super) sibling_uids: Vec<String>,
}

/// What came of it.
pub(super) struct Outcome {
    pub(super) counts: Counts,
    /// Reason and message of a condition ReplicaFailure, if something was refused.
    pub(super) failure: Option<(&'static str, String)>,
    pub(super) look_again: Option<Duration>,
    pub(super) error: Option<RequestError>,
}

impl Hands {
    /// Wakes the owner, of this kind, of every pod that changes, and keeps the expectations.
    pub(super) fn follow_pods(
        self: &Arc<Self>,
        kind: &'static str,
        queue: &Queue<Key>,
        matching_owners: impl Fn(&Pod) -> Vec<Key> + Send + Sync + 'static,
    ) {
        let (hands, queue) = (self.clone(), queue.clone());
        self.pods.on_change(move |change| {
            hands.expectations.follow(kind, change, &queue);
            if controller_of(&change.latest().metadata).is_none() && !matches!(change, Change::Deleted(_)) {
                matching_owners(change.latest()).into_iter().for_each(|owner| queue.add(owner));
            }
        });
    }

    /// Brings the pods of `wish` nearer to what it says.
    pub(super) async fn sync(&self, key: &Key, wish: &Wish<'_>) -> Result<Outcome, RequestError> {
        let settled = self.expectations.satisfied(key);
        let owned = self.claim_pods(key, wish).await?;
        let mut outcome = Outcome { counts: Counts::default(), failure: None, look_again: None, error: None };
        if settled && wish.meta.deletion_timestamp.is_none() {
            let plan = plan::plan(wish.desired, &owned, &self.crowding(wish), now());
            let pod = |_: usize| templates::pod_from(wish.template, &key.namespace, wish.reference.clone());
            if let Err(error) = self.carry_out(key, &wish.about, plan.create, pod, &plan.delete).await {
                outcome.failure = Some((if plan.create > 0 { "FailedCreate" } else { "FailedDelete" }, error.message()));
                outcome.error = Some(error);
            }
        }
        let empty = BTreeMap::new();
        let wanted = wish.template.metadata.as_ref().and_then(|meta| meta.labels.as_ref()).unwrap_or(&empty);
        let carries_all = |pod: &Pod| wanted.iter().all(|(name, value)| pod.labels().get(name) == Some(value));
        outcome.counts = plan::count(&owned, wish.min_ready_seconds, now(), carries_all);
        outcome.look_again =
            plan::next_available(&owned, wish.min_ready_seconds, now()).into_iter().chain(self.expectations.left(key)).min();
        Ok(outcome)
    }

    async fn claim_pods(&self, key: &Key, wish: &Wish<'_>) -> Result<Vec<Arc<Pod>>, RequestError> {
        let mut owned = Vec::new();
        let deleting = wish.meta.deletion_timestamp.is_some();
        let uid = &wish.reference.uid;
        let candidates = self.pods.controlled_by(uid).into_iter().chain(self.pods.uncontrolled_in(&key.namespace));
        for pod in candidates {
            let matches = wish.selector.matches(pod.labels());
            let namespace = Some(key.namespace.as_str());
            match claim(&pod.metadata, uid, deleting, matches) {
                Claim::Keep => owned.push(pod),
                Claim::Adopt if pods::is_active(&pod) => {
                    let patch = adoption(&self.objects, &pod.metadata, &wish.reference).await?;
                    owned.push(Arc::new(self.objects.merge::<Pod>(namespace, pods::name(&pod), patch).await?));
                }
                Claim::Release => {
                    let patch = release_patch(&pod.metadata, uid);
                    match self.objects.merge::<Pod>(namespace, pods::name(&pod), patch).await {
                        Err(error) if !error.is_not_found() && !error.is_invalid() => return Err(error),
                        _ => {}
                    }
                }
                Claim::Adopt | Claim::Ignore => {}
            }
        }
        Ok(owned)
    }

    fn crowding(&self, wish: &Wish<'_>) -> HashMap<String, usize> {
        let mut on_node = HashMap::new();
        let uids = wish.sibling_uids.iter().chain([&wish.reference.uid]);
        for pod in uids.flat_map(|uid| self.pods.controlled_by(uid)).filter(|pod| pods::is_active(pod)) {
            if let Some(node) = pods::node(&pod) {
                *on_node.entry(node.to_owned()).or_insert(0) += 1;
            }
        }
        on_node
    }
}

/// A selector that cannot be read selects nothing; validation keeps those out.
pub(super) fn bad_selector(key: &Key, error: impl std::fmt::Display) -> RequestError {
    let status = kube::core::Status::failure(&error.to_string(), "Invalid").boxed();
    RequestError { operation: "read the selector of", object: key.to_string(), source: kube::Error::Api(status) }
}
