//! Lists the resources that the API server serves, each in its most preferred version.

use std::collections::HashSet;

use futures::future::join;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIResource;
use kube::Client;
use kube::core::{ApiResource, GroupVersionKind};
use tracing::debug;
use tricorn_client::{Context as _, RequestError};

use crate::framework::parallelize;

/// One resource, as discovery describes it.
#[derive(Clone, Debug)]
pub(super) struct ServedResource {
    pub(super) resource: ApiResource,
    pub(super) namespaced: bool,
    pub(super) verbs: Vec<String>,
}

impl ServedResource {
    /// Whether all of `verbs` are offered.
    pub(super) fn supports(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|verb| self.verbs.iter().any(|supported| supported == verb))
    }

    /// "pods", or "deployments.apps".
    pub(super) fn label(&self) -> String {
        tricorn_meta::gvk::qualify(&self.resource.plural, &self.resource.group)
    }
}

/// All resources but subresources, and whether every group answered.
pub(super) async fn resources(client: &Client) -> Result<(Vec<ServedResource>, bool), RequestError> {
    let (core, groups) = join(client.list_core_api_resources("v1"), client.list_api_groups()).await;
    let core = core.context("discover", || "the core group".to_owned())?;
    let mut all: Vec<ServedResource> = core.resources.iter().filter_map(|resource| served("", "v1", resource)).collect();
    let mut versions = Vec::new();
    for mut group in groups.context("discover", || "the API groups".to_owned())?.groups {
        // Not every kind of a group is in its preferred version.
        group.versions.sort_by_key(|version| group.preferred_version.as_ref().is_none_or(|preferred| preferred.version != version.version));
        versions.extend(group.versions.into_iter().map(|version| (group.name.clone(), version.version)));
    }
    let list = |(group, version): (String, String)| async move {
        let list = client.list_api_group_resources(&format!("{group}/{version}")).await;
        (group, version, list)
    };
    let (mut known, mut complete) = (HashSet::new(), true);
    for (group, version, list) in parallelize::each(versions, list).await {
        match list {
            Ok(list) => {
                let new = list.resources.iter().filter(|resource| known.insert((group.clone(), resource.name.clone())));
                all.extend(new.filter_map(|resource| served(&group, &version, resource)));
            }
            Err(error) => {
                debug!(group, version, %error, "failed to discover an API group");
                complete = false;
            }
        }
    }
    Ok((all, complete))
}

fn served(group: &str, version: &str, resource: &APIResource) -> Option<ServedResource> {
    if resource.name.contains('/') {
        return None;
    }
    let kind = GroupVersionKind::gvk(group, version, &resource.kind);
    Some(ServedResource {
        resource: ApiResource::from_gvk_with_plural(&kind, &resource.name),
        namespaced: resource.namespaced,
        verbs: resource.verbs.clone(),
    })
}
