//! The plugins for CertificateSigningRequests and ClusterTrustBundles. They check permissions on the signer, and the subject that is requested.

use async_trait::async_trait;
use base64::Engine;
use serde_json::Value;
use tricorn_authz::{Attributes, only_changes_gc_fields};
use tricorn_meta::{Status, UserInfo};
use tricorn_pki::SigningRequest;

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

const GROUP: &str = "certificates.k8s.io";
const RESOURCE: &str = "certificatesigningrequests";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_SIGNERS: [&str; 2] = ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"];
const SUPERUSERS: &str = "system:masters";

/// Requires the verb `approve` on the signer to approve a CSR.
pub struct CertificateApproval;

/// Requires the verb `sign` on the signer to issue a certificate or to mark a CSR as failed.
pub struct CertificateSigning;

/// Requires the verb `attest` on the signer to write one of its ClusterTrustBundles.
pub struct ClusterTrustBundleAttest;

/// Rejects CSRs for API client certificates in the group `system:masters`.
pub struct CertificateSubjectRestriction;

fn signer(object: &Value) -> &str {
    object.pointer("/spec/signerName").and_then(Value::as_str).unwrap_or_default()
}

/// Whether the user holds `verb` on the signer, or on all signers of its domain.
pub async fn is_authorized_for_signer(user: &UserInfo, cluster: &dyn ClusterReader, verb: &str, signer: &str) -> bool {
    let signers = Attributes::resource(user, verb, GROUP, "signers");
    if cluster.authorize(&Attributes { name: signer, ..signers }).await.allowed() {
        return true;
    }
    let Some((domain, _)) = signer.split_once('/') else { return false };
    cluster.authorize(&Attributes { name: &format!("{domain}/*"), ..signers }).await.allowed()
}

#[async_trait]
impl Plugin for CertificateApproval {
    fn name(&self) -> &'static str {
        "CertificateApproval"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.operation == Operation::Update && request.is(GROUP, RESOURCE, "approval")
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        // `signerName` is immutable, so use the stored one.
        let signer = signer(request.old_object());
        if is_authorized_for_signer(request.user, cluster, "approve", signer).await {
            return Ok(());
        }
        Err(request.forbidden(format!("user not permitted to approve requests with signerName {signer:?}")))
    }
}

#[async_trait]
impl Plugin for CertificateSigning {
    fn name(&self) -> &'static str {
        "CertificateSigning"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.operation == Operation::Update && request.is(GROUP, RESOURCE, "status")
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let signed = |csr: &Value| csr.pointer("/status/certificate").and_then(Value::as_str).unwrap_or_default().to_owned();
        let failed = |csr: &Value| condition(csr, "Failed").cloned();
        let (old, new) = (request.old_object(), request.new_object());
        if signed(old) == signed(new) && failed(old) == failed(new) {
            return Ok(());
        }
        let signer = signer(old);
        if is_authorized_for_signer(request.user, cluster, "sign", signer).await {
            return Ok(());
        }
        Err(request.forbidden(format!("user not permitted to sign requests with signerName {signer:?}")))
    }
}

fn condition<'a>(csr: &'a Value, kind: &str) -> Option<&'a Value> {
    let conditions = csr.pointer("/status/conditions").and_then(Value::as_array)?;
    conditions.iter().find(|c| c.get("type").and_then(Value::as_str) == Some(kind))
}

#[async_trait]
impl Plugin for ClusterTrustBundleAttest {
    fn name(&self) -> &'static str {
        "ClusterTrustBundleAttest"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.writes(GROUP, "clustertrustbundles") && !signer(request.new_object()).is_empty()
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let signer = signer(request.new_object());
        // The garbage collector must be able to update finalizers and owner references without permission on any signer.
        if only_changes_gc_fields(request.new_object(), request.old_object())
            || is_authorized_for_signer(request.user, cluster, "attest", signer).await
        {
            return Ok(());
        }
        Err(request.forbidden(format!("user not permitted to attest for signerName {signer:?}")))
    }
}

#[async_trait]
impl Plugin for CertificateSubjectRestriction {
    fn name(&self) -> &'static str {
        "CertificateSubjectRestriction"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.creates(GROUP, RESOURCE) && signer(request.new_object()) == CLIENT_SIGNER
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        let organizations = subject_values(request, SigningRequest::organizations)?;
        if organizations.iter().any(|o| o == SUPERUSERS) {
            return Err(request.forbidden(format!("use of {CLIENT_SIGNER} signer with {SUPERUSERS} group is not allowed")));
        }
        Ok(())
    }
}

/// The part of NodeRestriction that lets a node request kubelet certificates only in its own name.
pub(super) fn admit_node_csr(request: &AdmissionAttributes<'_>) -> Result<(), Status> {
    let user_name = &request.user.name;
    let is_kubelet_csr = request.creates(GROUP, RESOURCE) && KUBELET_SIGNERS.contains(&signer(request.new_object()));
    if is_kubelet_csr && subject_values(request, SigningRequest::common_names)? != [user_name.as_str()] {
        return Err(request.forbidden(format!("can only create a node CSR with CN={user_name}")));
    }
    Ok(())
}

/// Parses the CSR and returns the values of one attribute of its subject.
fn subject_values(
    request: &AdmissionAttributes<'_>,
    attribute: fn(&SigningRequest) -> Result<Vec<String>, String>,
) -> Result<Vec<String>, Status> {
    let encoded = request.new_object().pointer("/spec/request").and_then(Value::as_str).unwrap_or_default();
    let pem = base64::engine::general_purpose::STANDARD.decode(encoded).map_err(|error| error.to_string());
    pem.and_then(|pem| attribute(&SigningRequest::read(&pem)?)).map_err(|why| request.forbidden(format!("unable to parse csr: {why}")))
}
