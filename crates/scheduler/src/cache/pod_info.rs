//! A pod with everything that plugins need of it, computed once.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodCondition, Volume};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use tricorn_client::{Key, volumes};

use super::{Template, Templates};
use crate::SCHEDULER_NAME;

/// It dereferences to its [`Template`].
#[derive(Clone, Debug)]
pub(crate) struct PodInfo {
    /// The informer's own copy.
    pub(crate) pod: Arc<Pod>,
    pub(crate) key: Key,
    /// The claims of its volumes, generic ephemeral ones included, each once.
    pub(crate) claims: Vec<Key>,
    pub(crate) template: Arc<Template>,
}

impl Deref for PodInfo {
    type Target = Template;

    fn deref(&self) -> &Template {
        &self.template
    }
}

impl PodInfo {
    pub(crate) fn new(pod: Arc<Pod>, templates: &mut Templates) -> Self {
        let key = Key::of(pod.as_ref());
        let mut claims: Vec<Key> = volumes::claim_names(&pod).map(|name| Key::new(&key.namespace, name)).collect();
        claims.sort();
        claims.dedup();
        claims.shrink_to_fit();
        Self { key, claims, template: templates.intern(Template::of(&pod)), pod }
    }

    /// Whether `other` is a version of this pod, and not another pod with the same name.
    pub(crate) fn is_same_pod(&self, other: &Self) -> bool {
        self.pod.metadata.uid == other.pod.metadata.uid
    }

    pub(crate) fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or("")
    }

    pub(crate) fn scheduler_name(&self) -> &str {
        self.pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or(SCHEDULER_NAME)
    }

    /// A pod that has not started counts as the youngest.
    pub(crate) fn start_time(&self) -> Timestamp {
        self.pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map_or(Timestamp::MAX, |time| time.0)
    }

    /// The node that the pod is bound to. An assumed pod has none.
    pub(crate) fn node_name(&self) -> Option<&str> {
        self.pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
    }

    pub(crate) fn nominated_node(&self) -> Option<&str> {
        self.pod.status.as_ref()?.nominated_node_name.as_deref().filter(|name| !name.is_empty())
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    pub(crate) fn labels(&self) -> &BTreeMap<String, String> {
        self.pod.labels()
    }

    pub(crate) fn volumes(&self) -> &[Volume] {
        self.pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
    }

    /// Whether its PodScheduled condition says that it is unschedulable, with this message.
    pub(crate) fn is_unschedulable_with(&self, message: &str) -> bool {
        not_scheduled_condition(&self.pod)
            .is_some_and(|condition| condition.reason.as_deref() == Some("Unschedulable") && condition.message.as_deref() == Some(message))
    }

    /// Whether affinity and spreading treat both pods alike.
    pub(crate) fn counts_like(&self, other: &Self) -> bool {
        self.template == other.template && self.labels() == other.labels() && self.is_terminating() == other.is_terminating()
    }
}

/// The PodScheduled condition, if it is false.
pub(crate) fn not_scheduled_condition(pod: &Pod) -> Option<&PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == "PodScheduled" && condition.status == "False")
}
