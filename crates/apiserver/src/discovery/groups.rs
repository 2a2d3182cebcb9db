//! The served groups and versions, local and aggregated, in the order of their priority.

use crate::aggregator::ApiService;
use crate::handlers::{HandlerTable, preference};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::sync::Arc;
use tricorn_schema::{Resource, catalog, discovery};

/// `groupPriorityMinimum` and `versionPriority` of the APIServices for CRDs.
pub(crate) const CUSTOM_PRIORITIES: (u32, u32) = (1000, 100);

/// Everything that a server serves.
#[derive(Clone, Copy)]
pub(crate) struct Served<'a> {
    pub handlers: &'a HandlerTable,
    /// The resources that have no handler. An APIService for their group version takes precedence.
    pub computed: &'a [Resource],
    pub aggregated: &'a [Arc<ApiService>],
}

impl<'a> Served<'a> {
    fn api_service(self, group: &str, version: &str) -> Option<&'a ApiService> {
        self.aggregated.iter().map(AsRef::as_ref).find(|service| service.group == group && service.version == version)
    }

    /// The resources that this server serves itself.
    pub(super) fn resources(self) -> impl Iterator<Item = &'a Resource> + Clone {
        self.handlers.resources().chain(self.computed)
    }

    /// The groups, built-in ones first, each with its preferred version first.
    pub(super) fn groups(self) -> Vec<(&'a str, Vec<&'a str>)> {
        let mut groups = self.handlers.groups();
        let aggregated = self.aggregated.iter().map(|service| (&service.group, &service.version));
        for (group, version) in self.computed.iter().map(|resource| (&resource.group, &resource.version)).chain(aggregated) {
            match groups.iter_mut().find(|(name, _)| name == group) {
                Some((_, versions)) if versions.contains(&version.as_str()) => {}
                Some((_, versions)) => versions.push(version),
                None => groups.push((group, vec![version])),
            }
        }
        if self.aggregated.is_empty() {
            return groups;
        }
        let priorities = |group: &str, version: &str| match self.api_service(group, version) {
            Some(service) => (service.group_priority, service.version_priority),
            None => (CUSTOM_PRIORITIES.0.into(), CUSTOM_PRIORITIES.1.into()),
        };
        for (group, versions) in &mut groups {
            versions.sort_by_key(|version| (Reverse(priorities(group, version).1), preference(version)));
        }
        groups.sort_by_cached_key(|(group, versions)| {
            let is_builtin = catalog().resources().any(|resource| resource.group == *group);
            (!is_builtin).then(|| (Reverse(versions.iter().map(|version| priorities(group, version).0).max()), *group))
        });
        groups
    }

    /// The aggregated discovery document of these groups. The resources of an unreachable backend are the last known ones.
    pub(super) fn aggregated_document(self, groups: &[(&str, Vec<&str>)]) -> Value {
        let mut document = discovery::aggregated(groups, self.resources());
        for (at, (group, versions)) in groups.iter().enumerate() {
            for (place, version) in versions.iter().enumerate() {
                let Some(service) = self.api_service(group, version) else { continue };
                let known = service.backend.documents();
                let freshness = if known.is_current && service.is_available { "Current" } else { "Stale" };
                document["items"][at]["versions"][place] =
                    json!({"version": version, "freshness": freshness, "resources": *known.resources});
            }
        }
        document
    }
}
