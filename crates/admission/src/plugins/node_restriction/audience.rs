//! Restricts the audiences of the service account tokens that a kubelet requests to those that the pod's volumes need.

use std::sync::Arc;

use serde_json::Value;
use tricorn_authz::Attributes;
use tricorn_meta::Status;
use tricorn_meta::field::aggregate;
use tricorn_meta::json::{list, text};

use crate::{AdmissionAttributes, ClusterReader};

/// A node that has this verb on an audience, written as a resource, may request tokens for it regardless of the pod.
const REQUEST_AUDIENCE_VERB: &str = "request-serviceaccounts-token-audience";

/// The in-tree volume types and the CSI drivers that they are migrated to.
const IN_TREE_DRIVERS: [(&str, &str); 7] = [
    ("awsElasticBlockStore", "ebs.csi.aws.com"),
    ("azureDisk", "disk.csi.azure.com"),
    ("azureFile", "file.csi.azure.com"),
    ("cinder", "cinder.csi.openstack.org"),
    ("gcePersistentDisk", "pd.csi.storage.gke.io"),
    ("portworxVolume", "pxd.portworx.com"),
    ("vsphereVolume", "csi.vsphere.vmware.com"),
];

/// Rejects the TokenRequest unless a volume of `pod` needs its audience or the node is authorized for that audience.
pub(super) async fn check(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, pod: &Value) -> Result<(), Status> {
    let audience = match list(request.new_object(), "spec.audiences") {
        // The API server's own audience.
        [] => "",
        [one] => one.as_str().unwrap_or_default(),
        _ => return Err(request.forbidden("node may only request 0 or 1 audiences")),
    };
    let mut lookup_errors = Vec::new();
    for volume in list(pod, "spec.volumes") {
        match needs_audience(cluster, pod, volume, audience).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(rejection) => lookup_errors.push(rejection.message().to_owned()),
        }
    }
    let why = match lookup_errors.as_slice() {
        [] => {
            let (namespace, name) = (request.namespace, request.name);
            let attributes = Attributes {
                namespace,
                name,
                api_version: "v1",
                ..Attributes::resource(request.user, REQUEST_AUDIENCE_VERB, "", audience)
            };
            if cluster.authorize(&attributes).await.allowed() {
                return Ok(());
            }
            format!("{} is not authorized to request tokens for audience {audience:?}", request.user.name)
        }
        errors => format!("error validating audience {audience:?}: {}", aggregate(errors)),
    };
    Err(request.forbidden(why))
}

/// Whether a volume projects a token for the audience, or has a CSI driver that requests one.
async fn needs_audience(cluster: &dyn ClusterReader, pod: &Value, volume: &Value, audience: &str) -> Result<bool, Status> {
    let mut tokens = list(volume, "projected.sources").iter().filter_map(|source| source.get("serviceAccountToken"));
    if tokens.any(|token| text(token, "audience") == audience) {
        return Ok(true);
    }
    let claim = match volume.get("ephemeral") {
        Some(_) => format!("{}-{}", text(pod, "metadata.name"), text(volume, "name")),
        None => text(volume, "persistentVolumeClaim.claimName").to_owned(),
    };
    let driver = if claim.is_empty() {
        driver(volume).to_owned()
    } else {
        let claim = find(cluster, "", "persistentvolumeclaims", text(pod, "metadata.namespace"), &claim).await?;
        let bound = find(cluster, "", "persistentvolumes", "", text(&claim, "spec.volumeName")).await?;
        driver(bound.get("spec").unwrap_or(&Value::Null)).to_owned()
    };
    if driver.is_empty() {
        return Ok(false);
    }
    let driver = find(cluster, "storage.k8s.io", "csidrivers", "", &driver).await?;
    Ok(list(&driver, "spec.tokenRequests").iter().any(|wanted| text(wanted, "audience") == audience))
}

/// The CSI driver of a pod volume or a PersistentVolume spec; empty if there is none.
fn driver(source: &Value) -> &str {
    let in_tree =
        || IN_TREE_DRIVERS.iter().find(|(field, _)| source.get(*field).is_some_and(Value::is_object)).map_or("", |(_, driver)| *driver);
    match text(source, "csi.driver") {
        "" => in_tree(),
        name => name,
    }
}

async fn find(cluster: &dyn ClusterReader, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Arc<Value>, Status> {
    let found = cluster.get(group, resource, namespace, name).await?;
    // Kubernetes' listers use the singular in this error.
    found.ok_or_else(|| Status::not_found(group, resource.trim_end_matches('s'), name))
}
