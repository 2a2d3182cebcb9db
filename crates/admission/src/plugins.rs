//! The built-in admission plugins.

mod always_pull_images;
mod certificates;
mod default_ingress_class;
mod default_storage_class;
mod default_toleration_seconds;
mod deny_external_ips;
mod extended_resource_toleration;
mod hard_anti_affinity;
mod limit_ranger;
mod namespace_lifecycle;
mod node_restriction;
mod owner_references;
mod pod_node_selector;
mod pod_resize;
mod pod_security;
mod pod_topology_labels;
mod priority;
mod resource_quota;
mod runtime_class;
mod service_account;
mod storage_in_use;
mod taint_nodes;
mod volume_resize;

pub use always_pull_images::AlwaysPullImages;
pub use certificates::{
    CertificateApproval, CertificateSigning, CertificateSubjectRestriction, ClusterTrustBundleAttest, is_authorized_for_signer,
};
pub use default_ingress_class::DefaultIngressClass;
pub use default_storage_class::DefaultStorageClass;
pub use default_toleration_seconds::DefaultTolerationSeconds;
pub use deny_external_ips::DenyServiceExternalIps;
pub use extended_resource_toleration::ExtendedResourceToleration;
pub use hard_anti_affinity::LimitPodHardAntiAffinityTopology;
pub use limit_ranger::LimitRanger;
pub use namespace_lifecycle::NamespaceLifecycle;
pub use node_restriction::NodeRestriction;
pub use node_restriction::is_reserved as is_reserved_node_label;
pub use owner_references::OwnerReferencesPermissionEnforcement;
pub use pod_node_selector::PodNodeSelector;
pub use pod_resize::{NodeDeclaredFeatureValidator, PodResizeValidator};
pub use pod_security::PodSecurity;
pub use pod_topology_labels::PodTopologyLabels;
pub use priority::Priority;
pub use resource_quota::{Charges, ResourceQuota};
pub use runtime_class::RuntimeClass;
pub use service_account::ServiceAccount;
pub use storage_in_use::StorageObjectInUseProtection;
pub use taint_nodes::TaintNodesByCondition;
pub use volume_resize::PersistentVolumeClaimResize;

use crate::Plugin;

/// The plugins that run before policies and webhooks, in kube-apiserver's order.
pub(crate) fn all() -> Vec<Box<dyn Plugin>> {
    vec![
        Box::new(NamespaceLifecycle),
        Box::new(LimitPodHardAntiAffinityTopology),
        Box::new(LimitRanger),
        Box::new(ServiceAccount::default()),
        Box::new(NodeRestriction),
        Box::new(TaintNodesByCondition),
        Box::new(AlwaysPullImages),
        Box::new(PodSecurity),
        Box::new(PodNodeSelector),
        Box::new(Priority),
        Box::new(DefaultTolerationSeconds::default()),
        Box::new(ExtendedResourceToleration),
        Box::new(DefaultStorageClass),
        Box::new(StorageObjectInUseProtection),
        Box::new(OwnerReferencesPermissionEnforcement),
        Box::new(PersistentVolumeClaimResize),
        Box::new(RuntimeClass),
        Box::new(CertificateApproval),
        Box::new(CertificateSigning),
        Box::new(ClusterTrustBundleAttest),
        Box::new(CertificateSubjectRestriction),
        Box::new(DefaultIngressClass),
        Box::new(DenyServiceExternalIps),
        Box::new(PodTopologyLabels),
        Box::new(NodeDeclaredFeatureValidator),
        Box::new(PodResizeValidator),
    ]
}
