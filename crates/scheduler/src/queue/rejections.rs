//! Indexes the rejected pods, so that an event visits only those that it may concern.

use std::collections::BTreeSet;
use std::hash::Hash;
use std::sync::Arc;

use ahash::{HashMap, HashSet};
use tricorn_client::Key;

use crate::cache::{PodInfo, Template};

/// The pods that were rejected in their last attempt and are not active again yet.
#[derive(Default)]
pub(super) struct Rejections {
    pods: HashMap<Key, (Arc<PodInfo>, BTreeSet<&'static str>)>,
    by_plugin: HashMap<&'static str, HashSet<Key>>,
    by_claim: HashMap<Key, HashSet<Key>>,
    /// Only those that no change of a pod has requeued yet.
    by_template: HashMap<(&'static str, Arc<Template>), HashSet<Key>>,
}

impl Rejections {
    pub(super) fn insert(&mut self, pod: &Arc<PodInfo>, plugins: &BTreeSet<&'static str>) {
        self.remove(&pod.key);
        for plugin in plugins {
            self.by_plugin.entry(plugin).or_default().insert(pod.key.clone());
            self.by_template.entry((plugin, pod.template.clone())).or_default().insert(pod.key.clone());
        }
        for claim in &pod.claims {
            self.by_claim.entry(claim.clone()).or_default().insert(pod.key.clone());
        }
        self.pods.insert(pod.key.clone(), (pod.clone(), plugins.clone()));
    }

    /// Holds the latest version of a pod, so that the one before can be freed.
    pub(super) fn update(&mut self, pod: &Arc<PodInfo>) {
        if let Some((old, _)) = self.pods.get_mut(&pod.key).filter(|(old, _)| old.template == pod.template && old.claims == pod.claims) {
            *old = pod.clone();
        }
    }

    pub(super) fn remove(&mut self, key: &Key) {
        let Some((pod, plugins)) = self.pods.remove(key) else { return };
        for plugin in plugins {
            remove_from(&mut self.by_plugin, &plugin, key);
            remove_from(&mut self.by_template, &(plugin, pod.template.clone()), key);
        }
        pod.claims.iter().for_each(|claim| remove_from(&mut self.by_claim, claim, key));
    }

    /// The pods that the plugin rejected. With a `claim`, only those that use it.
    pub(super) fn by(&self, plugin: &str, claim: Option<&Key>) -> Vec<&Key> {
        let Some(rejected) = self.by_plugin.get(plugin) else { return Vec::new() };
        match claim {
            Some(claim) => self.by_claim.get(claim).into_iter().flatten().filter(|key| rejected.contains(*key)).collect(),
            None => rejected.iter().collect(),
        }
    }

    /// Returns the pods of the plugins and templates that `is_helped` accepts. Each rejection is returned only once.
    pub(super) fn take_helped(&mut self, is_helped: impl Fn(&str, &Template) -> bool) -> Vec<Key> {
        self.by_template.extract_if(|(plugin, template), _| is_helped(plugin, template)).flat_map(|(_, pods)| pods).collect()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.pods.is_empty() && self.by_plugin.is_empty() && self.by_claim.is_empty() && self.by_template.is_empty()
    }
}

fn remove_from<K: Eq + Hash>(index: &mut HashMap<K, HashSet<Key>>, group: &K, pod: &Key) {
    if index.get_mut(group).is_some_and(|pods| pods.remove(pod) && pods.is_empty()) {
        index.remove(group);
    }
}
