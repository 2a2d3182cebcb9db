//! Which resources the server has, each in the most preferred version that has it: for controllers that treat all kinds alike.

use std::collections::HashSet;

use futures::future::join;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIResource;
use kube::Client;
use kube::core::{ApiResource, GroupVersionKind};
use tracing::debug;
use tricorn_client::{Context as _, RequestError};

use crate::framework::parallelize;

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
    let (core, groups) = join(client.list_core_api_resources("v1"), client.list_api_groups()).await;
    let core = core.context("discover", || "the core group".to_owned())?;
    let mut all: Vec<Found> = core.resources.iter().filter_map(|resource| found("", "v1", resource)).collect();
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
                all.extend(new.filter_map(|resource| found(&group, &version, resource)));
            }
            Err(error) => {
                debug!(group, version, %error, "an API group could not be discovered");
                complete = false;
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
