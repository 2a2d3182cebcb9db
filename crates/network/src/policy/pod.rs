//! What NetworkPolicy needs to know about a pod. A node may hold every pod of the cluster, so nothing else is decoded or kept.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodIP};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::Resource;
use kube::core::NamespaceResourceScope;
use serde::Deserialize;

/// The labels of a pod or a namespace.
pub type Labels = BTreeMap<String, String>;

/// A protocol that a policy can name. The value is its IP protocol number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Tcp = 6,
    Udp = 17,
    Sctp = 132,
}

impl Protocol {
    /// Parses a `protocol` field of the API, whose default is TCP.
    pub fn parse(name: Option<&str>) -> Option<Self> {
        match name {
            None | Some("" | "TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }

    /// Its name in iptables.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A named port matches only if the protocol does too.
pub type PortName = (Protocol, String);

/// One version of a pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodInfo {
    pub uid: String,
    pub version: u64,
    pub namespace: String,
    pub node_name: String,
    pub labels: Labels,
    pub ports: Vec<(PortName, u16)>,
    /// The addresses in its status. Empty if it has finished or uses the host's network.
    pub addresses: Vec<IpAddr>,
    pub host_network: bool,
    pub is_terminating: bool,
    pub created: Option<Time>,
}

/// A pod as seen from one of its addresses.
#[derive(Clone, Debug, PartialEq)]
pub struct Endpoint {
    pub pod: Arc<PodInfo>,
    /// `None` while the namespace is not in the cache.
    pub namespace_labels: Option<Arc<Labels>>,
    pub is_local: bool,
    /// The host's end of the pod's veth pair, if known.
    pub bridge_port: Option<String>,
}

/// A resource version as a number, which grows with every write; 0 if there is none.
pub fn version_number(resource_version: Option<&str>) -> u64 {
    resource_version.and_then(|version| version.parse().ok()).unwrap_or_default()
}

/// A pod in an informer.
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "SlimPod")]
pub struct WatchedPod {
    metadata: ObjectMeta,
    pub info: Arc<PodInfo>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SlimPod {
    metadata: SlimMetadata,
    spec: Option<SlimSpec>,
    status: Option<SlimStatus>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SlimMetadata {
    namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    labels: Option<Labels>,
    creation_timestamp: Option<Time>,
    deletion_timestamp: Option<Time>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SlimSpec {
    node_name: Option<String>,
    host_network: Option<bool>,
    containers: Option<Vec<SlimContainer>>,
    init_containers: Option<Vec<SlimContainer>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SlimContainer {
    ports: Option<Vec<ContainerPort>>,
    restart_policy: Option<String>,
}

#[derive(Default, Deserialize)]
struct SlimStatus {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIP>>,
}

impl From<SlimPod> for PodInfo {
    fn from(pod: SlimPod) -> Self {
        let (metadata, spec, status) = (pod.metadata, pod.spec.unwrap_or_default(), pod.status.unwrap_or_default());
        let sidecars = spec.init_containers.into_iter().flatten().filter(|container| container.restart_policy.as_deref() == Some("Always"));
        let ports = spec.containers.into_iter().flatten().chain(sidecars).flat_map(|container| container.ports.unwrap_or_default());
        let named = |port: ContainerPort| {
            Some(((Protocol::parse(port.protocol.as_deref())?, port.name?), u16::try_from(port.container_port).ok()?))
        };
        let host_network = spec.host_network == Some(true);
        let mut addresses: Vec<IpAddr> = Vec::new();
        if !host_network && !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            let listed = status.pod_ips.into_iter().flatten().map(|address| address.ip).chain(status.pod_ip);
            addresses = listed.filter_map(|address| address.parse::<IpAddr>().ok()).filter(|address| !address.is_unspecified()).collect();
            addresses.sort();
            addresses.dedup();
        }
        Self {
            uid: metadata.uid.unwrap_or_default(),
            version: version_number(metadata.resource_version.as_deref()),
            namespace: metadata.namespace.unwrap_or_default(),
            node_name: spec.node_name.unwrap_or_default(),
            labels: metadata.labels.unwrap_or_default(),
            ports: ports.filter_map(named).collect(),
            addresses,
            host_network,
            is_terminating: metadata.deletion_timestamp.is_some(),
            created: metadata.creation_timestamp,
        }
    }
}

impl From<&Pod> for PodInfo {
    fn from(pod: &Pod) -> Self {
        let slim = |containers: &[Container]| {
            let slim =
                |container: &Container| SlimContainer { ports: container.ports.clone(), restart_policy: container.restart_policy.clone() };
            containers.iter().map(slim).collect::<Vec<_>>()
        };
        let metadata = SlimMetadata {
            namespace: pod.metadata.namespace.clone(),
            name: None,
            uid: pod.metadata.uid.clone(),
            resource_version: pod.metadata.resource_version.clone(),
            labels: pod.metadata.labels.clone(),
            creation_timestamp: pod.metadata.creation_timestamp.clone(),
            deletion_timestamp: pod.metadata.deletion_timestamp.clone(),
        };
        let spec = pod.spec.as_ref().map(|spec| SlimSpec {
            node_name: spec.node_name.clone(),
            host_network: spec.host_network,
            containers: Some(slim(&spec.containers)),
            init_containers: spec.init_containers.as_deref().map(slim),
        });
        let status = pod.status.as_ref().map(|status| SlimStatus {
            phase: status.phase.clone(),
            pod_ip: status.pod_ip.clone(),
            pod_ips: status.pod_ips.clone(),
        });
        SlimPod { metadata, spec, status }.into()
    }
}

impl From<SlimPod> for WatchedPod {
    fn from(pod: SlimPod) -> Self {
        let metadata = ObjectMeta {
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            resource_version: pod.metadata.resource_version.clone(),
            ..ObjectMeta::default()
        };
        Self { metadata, info: Arc::new(pod.into()) }
    }
}

impl Resource for WatchedPod {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind(of: &()) -> Cow<'_, str> {
        Pod::kind(of)
    }

    fn group(of: &()) -> Cow<'_, str> {
        Pod::group(of)
    }

    fn version(of: &()) -> Cow<'_, str> {
        Pod::version(of)
    }

    fn plural(of: &()) -> Cow<'_, str> {
        Pod::plural(of)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn a_watched_pod_and_a_whole_pod_give_the_same_information() {
        let container = |name: &str, port: u16, restart: Option<&str>| json!({"name": name, "restartPolicy": restart, "ports": [{"name": name, "containerPort": port}, {"containerPort": 9}]});
        let pod = json!({
            "metadata": {"namespace": "a", "name": "web", "uid": "1", "resourceVersion": "7", "labels": {"app": "web"}},
            "spec": {"nodeName": "n", "containers": [container("http", 80, None)],
                     "initContainers": [container("setup", 81, None), container("sidecar", 82, Some("Always"))]},
            "status": {"podIP": "fd00::2", "podIPs": [{"ip": "fd00::2"}, {"ip": "10.42.0.2"}]},
        });
        let watched: WatchedPod = serde_json::from_value(pod.clone()).unwrap();
        assert_eq!(*watched.info, PodInfo::from(&serde_json::from_value::<Pod>(pod).unwrap()));
        assert_eq!(watched.info.ports, [((Protocol::Tcp, "http".to_owned()), 80), ((Protocol::Tcp, "sidecar".to_owned()), 82)]);
        assert_eq!((watched.info.version, watched.info.addresses.len()), (7, 2));
    }
}
