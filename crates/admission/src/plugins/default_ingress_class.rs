//! The DefaultIngressClass plugin.

use async_trait::async_trait;
use tricorn_meta::Status;

use super::default_storage_class::newest_default;
use crate::{AdmissionAttributes, ClusterReader, Plugin};

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
const LEGACY_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// Sets the default IngressClass on a new Ingress that names no class.
pub struct DefaultIngressClass;

#[async_trait]
impl Plugin for DefaultIngressClass {
    fn name(&self) -> &'static str {
        "DefaultIngressClass"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        if !request.creates("networking.k8s.io", "ingresses") {
            return false;
        }
        let ingress = request.new_object();
        let class = ingress.pointer("/spec/ingressClassName").is_some_and(|c| !c.is_null());
        !class && ingress.pointer("/metadata/annotations").is_none_or(|a| a.get(LEGACY_CLASS_ANNOTATION).is_none())
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let classes = cluster.list("networking.k8s.io", "ingressclasses", "").await?.items;
        if let (Some(class), Some(ingress)) = (newest_default(&classes, &[IS_DEFAULT]), request.object.as_mut()) {
            tricorn_meta::json::set(ingress, "spec.ingressClassName", class);
        }
        Ok(())
    }
}
