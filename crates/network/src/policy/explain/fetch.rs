//! Reads the objects that a query needs, and no others: a user who names pods needs access only to their namespaces.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use tricorn_client::{Kind, Objects, RequestError};

use super::ExplainError;
use super::evaluate::{Cluster, DNS_NAMESPACE, full_name, is_host_network, pod_addresses};
use super::query::Target;
use super::resolve::End;

const PAGE_OBJECTS: u32 = 500;

pub(super) async fn end(objects: &Objects, target: &Target, default_namespace: &str) -> Result<End, ExplainError> {
    match target {
        Target::Pod { namespace, name } => {
            let namespace = namespace.as_deref().unwrap_or(default_namespace);
            let pod = objects.get::<Pod>(Some(namespace), name).await?;
            pod.map(|pod| End::Pod(Box::new(pod))).ok_or_else(|| ExplainError::NoPod(format!("{namespace}/{name}")))
        }
        Target::Address(address) => {
            // The field selector `status.podIP` would miss the address of a pod's second family.
            let pods = list(objects, None, |pod: &Pod| !is_host_network(pod) && pod_addresses(pod).contains(address)).await?;
            // A pod that is being deleted may still list an address that a new pod has taken.
            let pod = pods.into_iter().min_by_key(|pod| pod.metadata.deletion_timestamp.is_some());
            Ok(End::Address(*address, pod.map(Box::new)))
        }
    }
}

/// The name of the Service that has this cluster IP.
pub(super) async fn service_at(objects: &Objects, address: IpAddr) -> Result<Option<String>, RequestError> {
    let has_address =
        |service: &Service| service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten()).any(|text| text.parse() == Ok(address));
    Ok(list(objects, None, has_address).await?.first().map(full_name))
}

/// The namespaces and policies that bear on connections between two ends.
pub(super) async fn cluster(objects: &Objects, ends: [&End; 2], dns_address: Option<IpAddr>) -> Result<Cluster, RequestError> {
    let mut names: BTreeSet<_> = ends.iter().filter_map(|end| end.pod()?.metadata.namespace.as_deref()).collect();
    names.extend(dns_address.map(|_| DNS_NAMESPACE));
    let mut cluster = Cluster { dns_address, ..Cluster::default() };
    for name in names {
        cluster.namespaces.extend(objects.get::<Namespace>(None, name).await?);
        cluster.policies.extend(list(objects, Some(name), |_: &NetworkPolicy| true).await?);
    }
    Ok(cluster)
}

/// Lists page by page, and holds only the objects that `keep` accepts.
async fn list<K: Kind>(objects: &Objects, namespace: Option<&str>, keep: impl Fn(&K) -> bool) -> Result<Vec<K>, RequestError> {
    let mut params = ListParams::default().limit(PAGE_OBJECTS);
    let mut kept = Vec::new();
    loop {
        let page = objects.list::<K>(namespace, &params).await?;
        kept.extend(page.items.into_iter().filter(&keep));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(kept);
        }
    }
}
