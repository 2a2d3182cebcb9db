//! Which resources the server has, each in the most preferred version that has it: for controllers that treat all kinds alike.

use std::collections::HashSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIResource;
use kube::Client;
use kube::core::{ApiResource, GroupVersionKind};
use tracing::debug;
use tricorn_client::{Context as _, RequestError};

/// One resource that can be listed and deleted.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) resource: ApiResource,
    pub(crate) namespaced: bool,
    verbs: Vec<String>,
}

impl Found {
    /// Whether all of `verbs` are offered.
    pub(crate) fn offers(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|verb| self.verbs.iter().any(|offered| offered == verb))
    }

    /// "pods", or "deployments.apps".
    pub(crate) fn label(&self) -> String {
        tricorn_meta::gvk::qualify(&self.resource.plural, &self.resource.group)
    }
}

/// All resources, subresources left out, and whether every group could be asked.
pub(crate) async fn resources(client: &Client) -> Result<(Vec<Found>, bool), RequestError> {
    let mut all = Vec::new();
    let core = client.list_core_api_resources("v1").await.context("discover", || "the core group".to_owned())?;
    all.extend(core.resources.iter().filter_map(|resource| found("", "v1", resource)));
    let groups = client.list_api_groups().await.context("discover", || "the API groups".to_owned())?;
    let mut complete = true;
    for group in groups.groups {
        // Not every kind of a group is in its preferred version.
        let mut versions: Vec<&str> = group.versions.iter().map(|version| version.version.as_str()).collect();
        versions.sort_by_key(|version| group.preferred_version.as_ref().is_none_or(|preferred| preferred.version != *version));
        let mut known = HashSet::new();
        for version in versions {
            match client.list_api_group_resources(&format!("{}/{version}", group.name)).await {
                Ok(list) => {
                    let new = list.resources.iter().filter(|resource| known.insert(resource.name.clone()));
                    all.extend(new.filter_map(|resource| found(&group.name, version, resource)));
                }
                Err(error) => {
                    debug!(group = %group.name, version, %error, "an API group could not be discovered");
                    complete = false;
                }
            }
        }
    }
    Ok((all, complete))
}

fn found(group: &str, version: &str, resource: &APIResource) -> Option<Found> {
    if resource.name.contains('/') {
        return None;
    }
    let kind = GroupVersionKind::gvk(group, version, &resource.kind);
    Some(Found {
        resource: ApiResource::from_gvk_with_plural(&kind, &resource.name),
        namespaced: resource.namespaced,
        verbs: resource.verbs.clone(),
    })
}
