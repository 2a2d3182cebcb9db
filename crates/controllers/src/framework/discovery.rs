//! Lists the resources that the API server serves, each in its most preferred version.

use std::collections::HashSet;

use futures::future::join;
use kube::Client;
use kube::core::discovery::v2::APIResourceDiscovery;
use kube::core::{ApiResource, GroupVersionKind};
use tricorn_client::{Context as _, RequestError};

/// One resource, as discovery describes it.
#[derive(Clone, Debug)]
pub(crate) struct ServedResource {
    pub(crate) resource: ApiResource,
    pub(crate) namespaced: bool,
    pub(crate) verbs: Vec<String>,
    /// Whether it belongs to an aggregated API that is unavailable.
    pub(crate) is_stale: bool,
}

impl ServedResource {
    /// Whether all of `verbs` are offered.
    pub(crate) fn supports(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|verb| self.verbs.iter().any(|supported| supported == verb))
    }

    /// "pods", or "deployments.apps".
    pub(crate) fn label(&self) -> String {
        tricorn_meta::gvk::qualify(&self.resource.plural, &self.resource.group)
    }
}

/// All resources but subresources, and whether that is certain: it is not while an aggregated API has never been reached.
pub(crate) async fn resources(client: &Client) -> Result<(Vec<ServedResource>, bool), RequestError> {
    let (core, named) = join(client.list_core_api_versions_aggregated(), client.list_api_groups_aggregated()).await;
    let (core, named) =
        (core.context("discover", || "the core group".to_owned())?, named.context("discover", || "the API groups".to_owned())?);
    let (mut all, mut known, mut complete) = (Vec::new(), HashSet::new(), true);
    for group in core.items.into_iter().chain(named.items) {
        let name = group.metadata.and_then(|metadata| metadata.name).unwrap_or_default();
        // The preferred version comes first, but not every kind of a group is in it.
        for version in group.versions {
            let is_stale = version.freshness.as_deref() == Some("Stale");
            complete &= !(is_stale && version.resources.is_empty());
            let new = version.resources.into_iter().filter(|resource| known.insert((name.clone(), resource.resource.clone())));
            all.extend(new.filter_map(|resource| served(&name, version.version.as_deref()?, resource, is_stale)));
        }
    }
    Ok((all, complete))
}

fn served(group: &str, version: &str, resource: APIResourceDiscovery, is_stale: bool) -> Option<ServedResource> {
    let kind = GroupVersionKind::gvk(group, version, &resource.response_kind?.kind?);
    Some(ServedResource {
        resource: ApiResource::from_gvk_with_plural(&kind, &resource.resource?),
        namespaced: resource.scope? == "Namespaced",
        verbs: resource.verbs,
        is_stale,
    })
}
