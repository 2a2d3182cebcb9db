//! The table of all served resources, and the preference order of versions.

use super::ResourceHandler;
use super::runtime_config::RuntimeConfig;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use tricorn_meta::gvk;
use tricorn_schema::{Resource, catalog};

/// The handlers of all served resource versions.
pub(crate) struct HandlerTable {
    by_path: HashMap<(String, String, String), Arc<ResourceHandler>>,
    /// In discovery order.
    in_order: Vec<Arc<ResourceHandler>>,
}

impl HandlerTable {
    /// The built-in resources that `config` enables.
    pub(crate) fn builtin(config: &RuntimeConfig) -> Self {
        let in_order =
            catalog().resources().filter(|resource| config.serves(resource)).filter_map(ResourceHandler::builtin).map(Arc::new).collect();
        Self::of(in_order)
    }

    fn of(in_order: Vec<Arc<ResourceHandler>>) -> Self {
        let by_path = in_order.iter().map(|one| ((one.group.clone(), one.version.clone(), one.plural.clone()), one.clone())).collect();
        Self { by_path, in_order }
    }

    /// Returns a table with the same built-in resources and these custom ones.
    pub(crate) fn with_custom(&self, mut custom: Vec<Arc<ResourceHandler>>) -> Self {
        let mut all: Vec<_> = self.in_order.iter().filter(|one| one.is_builtin()).cloned().collect();
        // Discovery lists custom groups by name, after the built-in ones.
        custom.sort_by(|a, b| a.group.cmp(&b.group));
        // A CRD cannot shadow a built-in resource.
        custom.retain(|one| !all.iter().any(|builtin| builtin.group == one.group && builtin.plural == one.plural));
        all.extend(custom);
        Self::of(all)
    }

    pub(crate) fn get(&self, group: &str, version: &str, plural: &str) -> Option<Arc<ResourceHandler>> {
        self.by_path.get(&(group.to_owned(), version.to_owned(), plural.to_owned())).cloned()
    }

    /// The handler of the same resource in another version, if that is served.
    pub(crate) fn sibling(&self, handler: &ResourceHandler, api_version: &str) -> Option<&ResourceHandler> {
        let (group, version) = gvk::split_api_version(api_version);
        let found = self.by_path.get(&(group.to_owned(), version.to_owned(), handler.plural.clone()))?;
        (found.stored_group() == handler.stored_group()).then_some(found.as_ref())
    }

    pub(crate) fn any_version(&self, group: &str, plural: &str) -> Option<Arc<ResourceHandler>> {
        self.in_order.iter().find(|one| one.group == group && one.plural == plural).cloned()
    }

    pub(crate) fn all(&self) -> &[Arc<ResourceHandler>] {
        &self.in_order
    }

    /// Groups with their versions, preferred first.
    pub(crate) fn groups(&self) -> Vec<(&str, Vec<&str>)> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for handler in &self.in_order {
            match groups.iter_mut().find(|(group, _)| *group == handler.group) {
                Some((_, versions)) if versions.contains(&handler.version.as_str()) => {}
                Some((_, versions)) => versions.push(&handler.version),
                None => groups.push((&handler.group, vec![&handler.version])),
            }
        }
        groups.iter_mut().for_each(|(_, versions)| versions.sort_by_key(|version| preference(version)));
        groups
    }

    pub(crate) fn resources(&self) -> impl Iterator<Item = &Resource> + Clone {
        self.in_order.iter().map(|handler| &handler.resource)
    }
}

/// A sort key for versions: stable, then beta, then alpha, each with the newest first. Names of any other form come last.
pub(crate) fn preference(version: &str) -> (u8, Reverse<u64>, Reverse<u64>, &str) {
    let other = (3, Reverse(0), Reverse(0), version);
    let number = |text: &str| text.parse::<u64>().ok();
    let Some(rest) = version.strip_prefix('v') else { return other };
    let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
    let Some(major) = number(&rest[..end]) else { return other };
    let (stage, minor) = match &rest[end..] {
        "" => (0, Some(0)),
        rest if rest.starts_with("beta") => (1, number(&rest[4..])),
        rest if rest.starts_with("alpha") => (2, number(&rest[5..])),
        _ => return other,
    };
    minor.map_or(other, |minor| (stage, Reverse(major), Reverse(minor), ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_preferred_as_upstream_prefers_them() {
        let mut versions = vec!["foo10", "v1beta1", "v10", "v2", "v3beta1", "v11alpha2", "v11beta2", "foo1", "v12alpha1"];
        versions.sort_by_key(|version| preference(version));
        assert_eq!(versions, ["v10", "v2", "v11beta2", "v3beta1", "v1beta1", "v12alpha1", "v11alpha2", "foo1", "foo10"]);
    }
}
