//! Mirror pods: the API objects that show static pods and take their status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Api;
use kube::api::{DeleteParams, PostParams, Preconditions};
use tricorn_net::Backoff;

use super::{annotation, has_same_name};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::pod::spec;

/// Marks a mirror pod. Its value is the static pod's UID.
pub(super) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a pod from the API is a mirror pod, which is never run.
pub(crate) fn is_mirror(pod: &Pod) -> bool {
    annotation(pod, MIRROR_ANNOTATION).is_some()
}

/// The static pods that have workers, and the node's mirror pods.
#[derive(Debug, Default, Clone)]
pub(crate) struct Mirrors {
    /// By UID.
    pub static_pods: BTreeMap<String, Arc<Pod>>,
    /// By UID.
    mirrors: BTreeMap<String, Arc<Pod>>,
    /// The UIDs of the mirror pods that show the end of an earlier run of their static pod.
    outdated: BTreeSet<String>,
}

#[derive(Debug, PartialEq)]
enum Action {
    /// Creates the mirror of this static pod.
    Create(Arc<Pod>),
    /// Deletes this mirror pod.
    Delete(Arc<Pod>),
}

impl Mirrors {
    /// Records a mirror pod from the API.
    pub fn set(&mut self, mirror: Arc<Pod>) {
        // A static pod that the kubelet failed, as by eviction, runs again after a restart. One that completed does not.
        let was_failed = mirror.status.as_ref().is_some_and(|status| status.reason.is_some());
        let has_worker = annotation(&mirror, MIRROR_ANNOTATION).is_some_and(|uid| self.static_pods.contains_key(uid));
        let (uid, is_outdated) = (spec::uid(&mirror).to_owned(), spec::is_terminal(&mirror) && (was_failed || has_worker));
        if self.mirrors.insert(uid.clone(), mirror).is_none() && is_outdated {
            self.outdated.insert(uid);
        }
    }

    /// Forgets the mirror pods whose UIDs fail `exists`.
    pub fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.mirrors.retain(|uid, _| exists(uid));
        self.outdated.retain(|uid| exists(uid));
    }

    /// Forgets a static pod whose worker has ended. Its mirror is not used again, even if the same file comes back.
    pub fn remove_static_pod(&mut self, uid: &str) {
        let mirror = self.static_pods.remove(uid).and_then(|pod| self.of(&pod)?.metadata.uid.clone());
        self.outdated.extend(mirror);
    }

    /// The current mirror of a static pod.
    pub fn of(&self, pod: &Pod) -> Option<&Arc<Pod>> {
        self.mirrors.values().find(|mirror| self.shows(mirror, pod))
    }

    fn shows(&self, mirror: &Pod, pod: &Pod) -> bool {
        annotation(mirror, MIRROR_ANNOTATION) == Some(spec::uid(pod))
            && has_same_name(mirror, pod)
            && mirror.metadata.deletion_timestamp.is_none()
            && !self.outdated.contains(spec::uid(mirror))
    }

    /// The static pod as its worker gets it: with the status and resource version of its mirror, if it has one.
    pub fn merge(&self, pod: &Pod) -> Option<Pod> {
        let mirror = self.of(pod)?;
        let metadata = ObjectMeta { resource_version: mirror.metadata.resource_version.clone(), ..pod.metadata.clone() };
        Some(Pod { metadata, spec: pod.spec.clone(), status: mirror.status.clone() })
    }

    fn plan(&self) -> Vec<Action> {
        let unwanted = self.mirrors.values().filter(|mirror| !self.static_pods.values().any(|pod| self.shows(mirror, pod)));
        let missing = self.static_pods.values().filter(|pod| !self.mirrors.values().any(|mirror| has_same_name(mirror, pod)));
        unwanted.cloned().map(Action::Delete).chain(missing.cloned().map(Action::Create)).collect()
    }
}

fn new_mirror(pod: &Pod, node_name: &str, node_uid: &str) -> Pod {
    let mut mirror = Pod { status: None, ..pod.clone() };
    let hash = mirror.metadata.uid.take().unwrap_or_default();
    mirror.metadata.annotations.get_or_insert_default().insert(MIRROR_ANNOTATION.into(), hash);
    mirror.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: node_name.into(),
        uid: node_uid.into(),
        controller: Some(true),
        ..Default::default()
    }]);
    // Admission sets these from the PriorityClass, and refuses other values.
    let spec = mirror.spec.get_or_insert_default();
    (spec.priority, spec.preemption_policy) = (None, None);
    mirror
}

/// Creates and deletes mirror pods until the API has one for each static pod.
pub(super) async fn run(context: &Context) {
    context.sources.synced().await;
    let (mut mirrors, mut node) = (context.sources.mirrors.subscribe(), context.node.subscribe());
    let (mut failures, mut logged) = (0, BTreeSet::new());
    loop {
        let actions = mirrors.borrow_and_update().plan();
        let node_uid = node.borrow_and_update().as_ref().and_then(|node| node.metadata.uid.clone());
        let mut errors = BTreeSet::new();
        for action in &actions {
            let error = match tokio::time::timeout(REQUEST_TIMEOUT, execute(context, action, node_uid.as_deref())).await {
                Ok(Err(error)) if !error.is_api_unavailable() => error.to_string(),
                _ => continue,
            };
            // The first failure may only mean that the watch lags behind an earlier request.
            if failures > 0 {
                if !logged.contains(&error) {
                    tracing::warn!(error, "failed to update a static pod's mirror pod; retrying");
                }
                errors.insert(error);
            }
        }
        logged = errors;
        // Only the watch shows that an action has worked.
        tokio::select! {
            _ = mirrors.changed() => failures = if actions.is_empty() { 0 } else { failures },
            _ = node.changed(), if node_uid.is_none() => {}
            () = tokio::time::sleep(RETRY_BACKOFF.delay(failures)), if !actions.is_empty() => failures = failures.saturating_add(1),
        }
    }
}

async fn execute(context: &Context, action: &Action, node_uid: Option<&str>) -> Result<()> {
    let (Action::Create(pod) | Action::Delete(pod)) = action;
    let (api, object) = (Api::<Pod>::namespaced(context.client.clone(), spec::namespace(pod)), format!("pod {}", spec::display(pod)));
    match (action, node_uid) {
        (Action::Create(_), None) => Ok(()),
        (Action::Create(_), Some(node_uid)) => {
            let mirror = new_mirror(pod, &context.config.node_name, node_uid);
            api.create(&PostParams::default(), &mirror).await.map(drop).map_err(Error::api("create", object))
        }
        (Action::Delete(_), _) => {
            let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
            match api.delete(spec::name(pod), &DeleteParams::default().grace_period(0).preconditions(preconditions)).await {
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
                deleted => deleted.map(drop).map_err(Error::api("delete", object)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::sources::manifest;

    fn web(text: &str) -> Arc<Pod> {
        Arc::new(manifest::parse(text.as_bytes(), "w1").unwrap().remove(0))
    }

    fn mirror(pod: &Pod, status: Value) -> Arc<Pod> {
        let mut mirror = new_mirror(pod, "w1", "node-uid");
        (mirror.metadata.uid, mirror.metadata.resource_version) = (Some("m".into()), Some("7".into()));
        Arc::new(Pod { status: serde_json::from_value(status).unwrap(), ..mirror })
    }

    #[test]
    fn a_mirror_pod_is_valid_and_is_not_taken_for_the_static_pod() {
        let mirror = mirror(&web(manifest::tests::WEB), Value::Null);
        assert!(is_mirror(&mirror) && !crate::sources::is_static(&mirror));
        assert!(tricorn_schema::kinds::validate_create("", "Pod", true, &json!(*mirror)).is_empty());
    }

    #[test]
    fn a_mirror_pod_is_replaced_unless_it_shows_this_run_of_the_static_pod() {
        let pod = web(manifest::tests::WEB);
        let mut deleted = mirror(&pod, Value::Null);
        Arc::make_mut(&mut deleted).metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        for (mirror, is_kept) in [
            (mirror(&pod, json!({"phase": "Running"})), true),
            (mirror(&pod, json!({"phase": "Succeeded"})), true),
            (mirror(&pod, json!({"phase": "Failed", "reason": "Evicted"})), false),
            (mirror(&web(&manifest::tests::WEB.replace(":1", ":2")), Value::Null), false),
            (deleted, false),
        ] {
            let mut mirrors = Mirrors::default();
            mirrors.set(mirror.clone());
            mirrors.static_pods.insert(spec::uid(&pod).into(), pod.clone());
            assert_eq!(mirrors.plan(), Vec::from_iter((!is_kept).then(|| Action::Delete(mirror.clone()))));
            let merged = mirrors.merge(&pod).map(|merged| (merged.metadata.uid, merged.status));
            assert_eq!(merged, is_kept.then(|| (pod.metadata.uid.clone(), mirror.status.clone())));
            mirrors.retain(|_| false);
            assert_eq!(mirrors.plan(), [Action::Create(pod.clone())]);
        }
    }
}
