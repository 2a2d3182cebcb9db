//! Restricts a kubelet's PodCertificateRequests to its own pods. Signers rely on this: they trust the pod, account and node in the spec.

use std::sync::Arc;

use serde_json::Value;
use tricorn_authz::Attributes;
use tricorn_meta::Status;
use tricorn_meta::json::{list, text};

use super::MIRROR_ANNOTATION;
use crate::{AdmissionAttributes, ClusterReader, Operation};

/// A node that has this verb on a signer, written as a resource with `:` for `/`, may ask it on behalf of any of its pods.
const REQUEST_SIGNER_VERB: &str = "request-serviceaccounts-podcertificate-signer";

/// Rejects the request unless it describes a pod of `node` truthfully, and that pod or the node has a reason to use the signer.
pub(super) async fn admit(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, node: &str) -> Result<(), Status> {
    if request.operation != Operation::Create {
        return Err(request.forbidden(format!("unexpected operation {}", request.operation.as_str())));
    }
    let spec = &request.new_object()["spec"];
    let [signer, named_node, account] = ["signerName", "nodeName", "serviceAccountName"].map(|key| text(spec, key));
    if named_node != node {
        let why = format!("PodCertificateRequest.Spec.NodeName={named_node:?}, which is not the requesting node {node:?}");
        return Err(request.forbidden(why));
    }
    find(request, cluster, "nodes", "", "node").await?;
    let pod = find(request, cluster, "pods", request.namespace, "pod").await?;
    let pod_name = format!("{}/{}", request.namespace, text(spec, "podName"));
    if text(&pod, "spec.nodeName") != node {
        return Err(request.forbidden(format!("pod {pod_name:?} is not running on node {node:?} named in the PodCertificateRequest")));
    }
    if pod["metadata"]["annotations"].get(MIRROR_ANNOTATION).is_some() {
        return Err(request.forbidden(format!("pod {pod_name:?} is a mirror pod")));
    }
    let runs_as = text(&pod, "spec.serviceAccountName");
    if account != runs_as {
        return Err(request.forbidden(format!(
            "PodCertificateRequest for pod {pod_name:?} contains serviceAccountName ({account:?}) that differs from running pod ({runs_as:?})"
        )));
    }
    find(request, cluster, "serviceaccounts", request.namespace, "serviceAccount").await?;

    let is_for_signer = |source: &Value| source["podCertificate"]["signerName"] == signer;
    if list(&pod, "spec.volumes").iter().any(|volume| list(volume, "projected.sources").iter().any(is_for_signer)) {
        return Ok(());
    }
    let resource = signer.replace('/', ":");
    let permission = Attributes {
        namespace: request.namespace,
        name: account,
        api_version: &request.resource.version,
        ..Attributes::resource(request.user, REQUEST_SIGNER_VERB, &request.resource.group, &resource)
    };
    if cluster.authorize(&permission).await.allowed() {
        return Ok(());
    }
    Err(request.forbidden(format!("pod {pod_name:?} does not mount a podCertificate projected volume for signer {signer:?}")))
}

/// The object that the spec identifies with `{field}Name` and `{field}UID`.
async fn find(
    request: &AdmissionAttributes<'_>,
    cluster: &dyn ClusterReader,
    resource: &str,
    namespace: &str,
    field: &str,
) -> Result<Arc<Value>, Status> {
    let [name, uid] = ["Name", "UID"].map(|suffix| request.new_object()["spec"][format!("{field}{suffix}")].as_str().unwrap_or_default());
    // Not from the cache: the kubelet may have heard of the pod's binding from another server.
    let found = cluster.get_fresh("", resource, namespace, name).await?.ok_or_else(|| Status::not_found("", resource, name))?;
    match text(&found, "metadata.uid") {
        actual if actual != uid => Err(request.forbidden(format!("spec.{field}UID is {uid:?}, but the UID of {name:?} is {actual:?}"))),
        _ => Ok(found),
    }
}
