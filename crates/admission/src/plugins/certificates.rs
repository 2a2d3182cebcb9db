//! The plugins of signers: who may approve a request, who may sign it, who may name their authorities, and what may not be asked for.

use async_trait::async_trait;
use base64::Engine;
use serde_json::Value;
use tricorn_authz::{Attributes, grants_as_before};
use tricorn_meta::Status;
use tricorn_pki::SigningRequest;

use crate::{Objects, Operation, Plugin, Request};

const GROUP: &str = "certificates.k8s.io";
const RESOURCE: &str = "certificatesigningrequests";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_SIGNERS: [&str; 2] = ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"];
const SUPERUSERS: &str = "system:masters";

/// Approving needs the verb `approve` on the signer.
pub struct CertificateApproval;

/// Handing out a certificate needs the verb `sign` on the signer.
pub struct CertificateSigning;

/// Writing a signer's ClusterTrustBundle needs the verb `attest` on the signer.
pub struct ClusterTrustBundleAttest;

/// The signer of API clients makes no superusers.
pub struct CertificateSubjectRestriction;

fn signer(object: &Value) -> &str {
    object.pointer("/spec/signerName").and_then(Value::as_str).unwrap_or_default()
}

/// Whether the user holds `verb` on the signer, or on all signers of its domain.
fn may(request: &Request<'_>, objects: &dyn Objects, verb: &str, signer: &str) -> bool {
    let asks = |name: &str| {
        objects.authorize(&Attributes { name, api_version: "*", ..Attributes::resource(request.user, verb, GROUP, "signers") }).allowed()
    };
    let domain = signer.split_once('/').map(|(domain, _)| format!("{domain}/*"));
    asks(signer) || domain.is_some_and(|domain| asks(&domain))
}

#[async_trait]
impl Plugin for CertificateApproval {
    fn name(&self) -> &'static str {
        "CertificateApproval"
    }

    fn validates(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update && request.is(GROUP, RESOURCE, "approval")
    }

    async fn validate(&self, request: &mut Request<'_>, objects: &dyn Objects) -> Result<(), Status> {
        // The signer cannot change: the stored one counts.
        let signer = signer(request.stored());
        if may(request, objects, "approve", signer) {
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

    fn validates(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update && request.is(GROUP, RESOURCE, "status")
    }

    async fn validate(&self, request: &mut Request<'_>, objects: &dyn Objects) -> Result<(), Status> {
        let signed = |csr: &Value| csr.pointer("/status/certificate").and_then(Value::as_str).unwrap_or_default().to_owned();
        let failed = |csr: &Value| condition(csr, "Failed").cloned();
        let (old, new) = (request.stored(), request.new_object());
        if signed(old) == signed(new) && failed(old) == failed(new) {
            return Ok(());
        }
        let signer = signer(old);
        if may(request, objects, "sign", signer) {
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

    fn validates(&self, request: &Request<'_>) -> bool {
        request.writes(GROUP, "clustertrustbundles") && !signer(request.new_object()).is_empty()
    }

    async fn validate(&self, request: &mut Request<'_>, objects: &dyn Objects) -> Result<(), Status> {
        let signer = signer(request.new_object());
        // The garbage collector speaks for no signer.
        if grants_as_before(request.new_object(), request.stored()) || may(request, objects, "attest", signer) {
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

    fn validates(&self, request: &Request<'_>) -> bool {
        request.creates(GROUP, RESOURCE) && signer(request.new_object()) == CLIENT_SIGNER
    }

    async fn validate(&self, request: &mut Request<'_>, _objects: &dyn Objects) -> Result<(), Status> {
        let organizations = asked(request, SigningRequest::organizations)?;
        if organizations.iter().any(|o| o == SUPERUSERS) {
            return Err(request.forbidden(format!("use of {CLIENT_SIGNER} signer with {SUPERUSERS} group is not allowed")));
        }
        Ok(())
    }
}

/// A node asks for the certificates of kubelets in its own name alone.
pub(super) fn of_node(request: &Request<'_>) -> Result<(), Status> {
    let own = &request.user.name;
    let is_kubelets = request.creates(GROUP, RESOURCE) && KUBELET_SIGNERS.contains(&signer(request.new_object()));
    if is_kubelets && asked(request, SigningRequest::common_names)? != [own.as_str()] {
        return Err(request.forbidden(format!("can only create a node CSR with CN={own}")));
    }
    Ok(())
}

/// What a signing request asks for in one part of its subject.
fn asked(request: &Request<'_>, part: fn(&SigningRequest) -> Result<Vec<String>, String>) -> Result<Vec<String>, Status> {
    let encoded = request.new_object().pointer("/spec/request").and_then(Value::as_str).unwrap_or_default();
    let pem = base64::engine::general_purpose::STANDARD.decode(encoded).map_err(|error| error.to_string());
    pem.and_then(|pem| part(&SigningRequest::read(&pem)?)).map_err(|why| request.forbidden(format!("unable to parse csr: {why}")))
}
