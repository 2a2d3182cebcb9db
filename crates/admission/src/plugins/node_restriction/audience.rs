//! For whom a kubelet may ask tokens: for those whom its pods name.

use std::sync::Arc;

use serde_json::Value;
use tricorn_authz::Attributes;
use tricorn_meta::Status;
use tricorn_meta::field::aggregate;
use tricorn_meta::json::{list, text};

use crate::{Objects, Request};

/// Who holds it on an audience, as if that were a resource, may ask for its tokens all the same.
const VERB: &str = "request-serviceaccounts-token-audience";

/// Volumes that are older than CSI, and who drives them now.
const OLD_VOLUMES: [(&str, &str); 7] = [
    ("awsElasticBlockStore", "ebs.csi.aws.com"),
    ("azureDisk", "disk.csi.azure.com"),
    ("azureFile", "file.csi.azure.com"),
    ("cinder", "cinder.csi.openstack.org"),
    ("gcePersistentDisk", "pd.csi.storage.gke.io"),
    ("portworxVolume", "pxd.portworx.com"),
    ("vsphereVolume", "csi.vsphere.vmware.com"),
];

/// Refuses a token for somebody whom the pod that it is bound to does not name.
pub(super) async fn check(request: &Request<'_>, objects: &dyn Objects, pod: &Value) -> Result<(), Status> {
    let audience = match list(request.new_object(), "spec.audiences") {
        // It is for the API itself.
        [] => "",
        [one] => one.as_str().unwrap_or_default(),
        _ => return Err(request.forbidden("node may only request 0 or 1 audiences")),
    };
    let mut unknown = Vec::new();
    for volume in list(pod, "spec.volumes") {
        match is_for(objects, pod, volume, audience).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(refusal) => unknown.push(refusal.message().to_owned()),
        }
    }
    let why = match unknown.as_slice() {
        [] => {
            let (namespace, name) = (request.namespace, request.name);
            let asked = Attributes { namespace, name, api_version: "v1", ..Attributes::resource(request.user, VERB, "", audience) };
            if objects.authorize(&asked).allowed() {
                return Ok(());
            }
            format!("{} is not authorized to request tokens for audience {audience:?}", request.user.name)
        }
        errors => format!("error validating audience {audience:?}: {}", aggregate(errors)),
    };
    Err(request.forbidden(why))
}

/// Whether a volume has a token for the audience, or a driver who wants one.
async fn is_for(objects: &dyn Objects, pod: &Value, volume: &Value, audience: &str) -> Result<bool, Status> {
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
        let claim = find(objects, "", "persistentvolumeclaims", text(pod, "metadata.namespace"), &claim).await?;
        let bound = find(objects, "", "persistentvolumes", "", text(&claim, "spec.volumeName")).await?;
        driver(bound.get("spec").unwrap_or(&Value::Null)).to_owned()
    };
    if driver.is_empty() {
        return Ok(false);
    }
    let driver = find(objects, "storage.k8s.io", "csidrivers", "", &driver).await?;
    Ok(list(&driver, "spec.tokenRequests").iter().any(|wanted| text(wanted, "audience") == audience))
}

/// The name of the CSI driver of what a pod or a PersistentVolume describes; empty if there is none.
fn driver(source: &Value) -> &str {
    let old = || OLD_VOLUMES.iter().find(|(field, _)| source.get(*field).is_some_and(Value::is_object)).map_or("", |(_, driver)| *driver);
    match text(source, "csi.driver") {
        "" => old(),
        name => name,
    }
}

async fn find(objects: &dyn Objects, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Arc<Value>, Status> {
    let found = objects.get(group, resource, namespace, name).await?;
    // Upstream's caches name the kind in the singular.
    found.ok_or_else(|| Status::not_found(group, resource.trim_end_matches('s'), name))
}
