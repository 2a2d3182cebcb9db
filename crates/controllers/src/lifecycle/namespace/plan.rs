//! The conditions of a terminating namespace. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::NamespaceCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::RequestError;

/// The objects of one resource that are still there after they were deleted.
pub(super) struct Remaining {
    pub(super) resource: String,
    pub(super) count: usize,
    pub(super) finalizers: Vec<String>,
}

/// The result of one attempt to empty a namespace.
pub(super) struct Progress {
    /// Whether every API group answered discovery.
    pub(super) is_discovered: bool,
    pub(super) remaining: Vec<Remaining>,
    pub(super) failures: Vec<RequestError>,
}

impl Progress {
    /// Whether the namespace is proved to be empty.
    pub(super) fn is_done(&self) -> bool {
        self.is_discovered && self.remaining.is_empty() && self.failures.is_empty()
    }

    /// Writes the five deletion conditions into `conditions`.
    pub(super) fn update_conditions(&self, conditions: &mut Vec<NamespaceCondition>, now: Timestamp) {
        // A condition is True if there is a problem. Both arguments are a reason and a message.
        let mut set = |type_: &str, problem: Option<(&str, String)>, (ok_reason, ok_message): (&str, &str)| {
            let status = if problem.is_some() { "True" } else { "False" };
            let (reason, message) = problem.unwrap_or_else(|| (ok_reason, ok_message.to_owned()));
            let mut new = NamespaceCondition {
                type_: type_.to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message),
                last_transition_time: Some(Time(now)),
            };
            match conditions.iter_mut().find(|old| old.type_ == type_) {
                Some(old) => {
                    if old.status == new.status {
                        new.last_transition_time = old.last_transition_time.take();
                    }
                    *old = new;
                }
                None => conditions.push(new),
            }
        };
        let problem =
            |reason, prefix: &str, items: Vec<String>| (!items.is_empty()).then(|| (reason, format!("{prefix}: {}", items.join(", "))));
        set(
            "NamespaceDeletionDiscoveryFailure",
            (!self.is_discovered).then(|| ("DiscoveryFailed", "Discovery failed for some groups".to_owned())),
            ("ResourcesDiscovered", "All resources successfully discovered"),
        );
        set("NamespaceDeletionGroupVersionParsingFailure", None, ("ParsedGroupVersions", "All legacy kube types successfully parsed"));
        let failures = self.failures.iter().map(ToString::to_string).collect();
        set(
            "NamespaceDeletionContentFailure",
            problem("ContentDeletionFailed", &format!("Failed to delete all resource types, {} remaining", self.failures.len()), failures),
            ("ContentDeleted", "All content successfully deleted, may be waiting on finalization"),
        );
        let remaining = self.remaining.iter().map(|left| format!("{} has {} resource instances", left.resource, left.count)).collect();
        set(
            "NamespaceContentRemaining",
            problem("SomeResourcesRemain", "Some resources are remaining", remaining),
            ("ContentRemoved", "All content successfully removed"),
        );
        let mut by_finalizer: BTreeMap<&str, usize> = BTreeMap::new();
        for finalizer in self.remaining.iter().flat_map(|left| &left.finalizers) {
            *by_finalizer.entry(finalizer).or_default() += 1;
        }
        let finalizers = by_finalizer.iter().map(|(name, count)| format!("{name} in {count} resource instances")).collect();
        set(
            "NamespaceFinalizersRemaining",
            problem("SomeFinalizersRemain", "Some content in the namespace has finalizers remaining", finalizers),
            ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn conditions_list_the_remaining_content_and_keep_their_transition_time() {
        let remaining = vec![Remaining { resource: "pods".into(), count: 2, finalizers: vec!["example.com/hold".into(); 2] }];
        let progress = Progress { is_discovered: true, remaining, failures: Vec::new() };
        let mut conditions = Vec::new();
        progress.update_conditions(&mut conditions, Timestamp::UNIX_EPOCH);
        let problems = conditions.iter().filter(|condition| condition.status == "True");
        assert_eq!(
            Vec::from_iter(problems.map(|condition| condition.message.as_deref().unwrap())),
            [
                "Some resources are remaining: pods has 2 resource instances",
                "Some content in the namespace has finalizers remaining: example.com/hold in 2 resource instances"
            ]
        );
        let before = conditions.clone();
        progress.update_conditions(&mut conditions, Timestamp::MAX);
        assert_eq!((conditions.len(), &conditions), (5, &before));
    }
}
