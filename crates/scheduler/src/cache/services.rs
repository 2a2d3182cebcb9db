//! The selectors of Services, for the default spreading of their pods.

use ahash::HashMap;
use k8s_openapi::api::core::v1::Service;
use kube::core::Expression;
use tricorn_client::Key;

use super::pod_selector::SelectorMap;
use super::{Delta, NamespaceLabels, PodInfo, PodSelector};

#[derive(Clone, Default)]
pub(crate) struct Services {
    selectors: HashMap<Key, PodSelector>,
    /// The number of Services with each selector.
    users: SelectorMap<i64>,
}

impl Services {
    pub(crate) fn apply(&mut self, delta: &Delta<Service>) {
        let key = Key::of(delta.object.as_ref());
        if let Some(old) = self.selectors.remove(&key) {
            self.count(&old, -1);
        }
        if let Some(labels) = delta.object.spec.as_ref().and_then(|spec| spec.selector.clone()).filter(|_| !delta.deleted) {
            let selector = PodSelector::in_namespace(&key.namespace, Some(labels.into_iter().collect()));
            self.count(&selector, 1);
            self.selectors.insert(key, selector);
        }
    }

    fn count(&mut self, selector: &PodSelector, delta: i64) {
        self.users.update(selector, |users| {
            *users += delta;
            *users > 0
        });
    }

    /// The requirements of all Services that select the pod.
    pub(crate) fn selecting(&self, pod: &PodInfo) -> Vec<Expression> {
        self.users.matching(pod, &NamespaceLabels::new()).into_iter().flat_map(|(selector, _)| selector.expressions()).cloned().collect()
    }
}
