//! Obtains a client certificate for a user through the CertificateSigningRequest API. The private key never leaves this machine.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest as Csr, CertificateSigningRequestSpec};
use kube::ResourceExt;
use serde_json::json;
use tokio::time::timeout;
use tricorn_client::{Deletion, Objects, RequestError};
use tricorn_pki::{AlternativeNames, Identity, Subject, new_request};

use super::AdminClient;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Long enough for a change of leader.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl AdminClient {
    /// Creates a request for a new key, approves it, waits for its certificate and deletes the request.
    pub async fn user_certificate(&self, subject: &Subject, seconds: i32) -> Result<Identity> {
        let (key_pem, request) = new_request(subject, &AlternativeNames::default())?;
        let mut csr = Csr::default();
        csr.metadata.generate_name = Some("tricorn-kubeconfig-".to_owned());
        csr.spec = CertificateSigningRequestSpec {
            request: ByteString(request.into_bytes()),
            signer_name: "kubernetes.io/kube-apiserver-client".to_owned(),
            usages: Some(vec!["digital signature".to_owned(), "client auth".to_owned()]),
            expiration_seconds: Some(seconds),
            ..CertificateSigningRequestSpec::default()
        };
        let objects = Objects::new(self.client.clone(), "tricorn");
        let created = timeout(REQUEST_TIMEOUT, objects.create(&csr)).await;
        let csr =
            created.map_err(|_| anyhow!("no response from the API server within {} s", REQUEST_TIMEOUT.as_secs()))?.map_err(flatten)?;
        let name = csr.name_any();
        let signed = timeout(SIGNING_TIMEOUT, approve_and_wait(&objects, csr)).await;
        // If this fails, the cluster deletes the request within a day.
        let _ = timeout(REQUEST_TIMEOUT, objects.delete::<Csr>(None, &name, &Deletion::default())).await;
        let not_signed = |_| {
            anyhow!(
                "the request was not signed within {} s: check with `tricorn status` that there is a leader, and that all servers are upgraded",
                SIGNING_TIMEOUT.as_secs()
            )
        };
        Ok(Identity { certificate_pem: signed.map_err(not_signed)??, key_pem })
    }
}

/// Drops the error's sources, which mostly repeat its text, but keeps the cause of a failed connection.
fn flatten(error: RequestError) -> anyhow::Error {
    let (message, error) = (error.message(), anyhow::Error::from(error));
    let cause = error.root_cause().to_string();
    if cause.contains(&message) || message.contains(&cause) { anyhow!("{error}") } else { anyhow!("{error}: {cause}") }
}

async fn approve_and_wait(objects: &Objects, mut csr: Csr) -> Result<String> {
    let approval =
        json!({"type": "Approved", "status": "True", "reason": "TricornKubeconfig", "message": "Approved by tricorn kubeconfig."});
    csr.status.get_or_insert_default().conditions.get_or_insert_default().push(serde_json::from_value(approval)?);
    objects.update_subresource("approval", &csr).await.map_err(flatten)?;
    loop {
        let current =
            objects.get::<Csr>(None, &csr.name_any()).await.map_err(flatten)?.context("the request was deleted before it was signed")?;
        let status = current.status.unwrap_or_default();
        if let Some(failure) = status.conditions.into_iter().flatten().find(|condition| condition.type_ == "Failed") {
            bail!("the signer refused the request: {}", failure.message.unwrap_or_default());
        }
        if let Some(certificate) = status.certificate {
            return Ok(String::from_utf8_lossy(&certificate.0).into_owned());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
