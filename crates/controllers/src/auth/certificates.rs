//! CertificateSigningRequests: approves those of nodes, signs approved ones for the three built-in signers, and deletes old ones.

mod plan;
mod signers;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::ByteString;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest as Csr, CertificateSigningRequestCondition};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use tricorn_client::{Clock, Deletion, Informer, Key, Next, Objects, RequestError};

use crate::Config;
use crate::config::Reserved;
use crate::framework::{Builder, Context, ControllerError};
use plan::{Action, Permission};

/// The bounds of the delay before a node's request is reviewed again, in case its user has been given the permission since.
const MIN_REVIEW_DELAY: Duration = Duration::from_secs(1);
const MAX_REVIEW_DELAY: Duration = Duration::from_mins(5);

struct Controller {
    requests: Informer<Csr>,
    slices: Informer<EndpointSlice>,
    config: Arc<Config>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "certificate");
    let this = Controller {
        requests: builder.watches(),
        slices: builder.reads(),
        config: context.config.clone(),
        objects: context.objects(),
        clock: context.clock.clone(),
    };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(csr) = self.requests.get(&key) else { return Ok(Next::Done) };
        let now = self.clock.now();
        let until_deletion = plan::deletion_time(&csr).map(|time| self.clock.until(time));
        match (plan::plan(&csr, &self.reserved(), now), &self.config.ca) {
            (Action::Delete, _) => {
                let deletion = Deletion { resource_version: csr.resource_version(), ..Deletion::default() };
                return self.objects.delete::<Csr>(None, &key.name, &deletion).await.map(|()| Next::Done);
            }
            (Action::Review(permissions), _) => {
                if !self.review(&csr, permissions).await? {
                    let age = csr.creation_timestamp().map(|created| now.duration_since(created.0).unsigned_abs()).unwrap_or_default();
                    return Ok(Next::After(age.clamp(MIN_REVIEW_DELAY, MAX_REVIEW_DELAY)));
                }
            }
            (Action::Fail(message), _) => self.fail(&csr, message).await?,
            (Action::Sign { request, usages, validity }, Some(ca)) => {
                match ca.sign_request(&request, usages, SystemTime::from(validity.start)..validity.end.into()) {
                    Ok(certificate) => {
                        let mut csr = csr.as_ref().clone();
                        csr.status.get_or_insert_default().certificate = Some(ByteString(certificate.into_bytes()));
                        self.objects.update_status(&csr).await?;
                        tracing::info!(csr = key.name, subject = request.subject.common_name, "signed a certificate request");
                    }
                    Err(error) => self.fail(&csr, error.to_string()).await?,
                }
            }
            (Action::Sign { .. }, None) | (Action::Wait, _) => {}
        }
        Ok(Next::earliest([until_deletion]))
    }

    /// The configured identities, and the addresses of all running API servers.
    fn reserved(&self) -> Reserved {
        let mut reserved = self.config.reserved.clone();
        let servers = self.slices.get(&Key::new("default", "kubernetes"));
        let endpoints = servers.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        reserved.hosts.extend(endpoints.flat_map(|endpoint| endpoint.addresses.clone()));
        reserved
    }

    /// Approves the request if its user has one of the permissions, and returns whether it did.
    async fn review(&self, csr: &Csr, permissions: &[Permission]) -> Result<bool, RequestError> {
        for permission in permissions {
            let attributes = ResourceAttributes {
                verb: Some("create".to_owned()),
                group: Some("certificates.k8s.io".to_owned()),
                version: Some("*".to_owned()),
                resource: Some("certificatesigningrequests".to_owned()),
                subresource: Some(permission.subresource.to_owned()),
                ..ResourceAttributes::default()
            };
            let spec = SubjectAccessReviewSpec {
                user: csr.spec.username.clone(),
                uid: csr.spec.uid.clone(),
                groups: csr.spec.groups.clone(),
                extra: csr.spec.extra.clone(),
                resource_attributes: Some(attributes),
                non_resource_attributes: None,
            };
            let review = self.objects.create(&SubjectAccessReview { spec, ..SubjectAccessReview::default() }).await?;
            if review.status.is_some_and(|status| status.allowed) {
                let approved = self.with_condition(csr, plan::APPROVED, "AutoApproved", permission.message.to_owned());
                return self.objects.update_subresource("approval", &approved).await.map(|_| true);
            }
        }
        Ok(false)
    }

    async fn fail(&self, csr: &Csr, message: String) -> Result<(), RequestError> {
        self.objects.update_status(&self.with_condition(csr, plan::FAILED, "SignerValidationFailure", message)).await.map(drop)
    }

    fn with_condition(&self, csr: &Csr, kind: &str, reason: &str, message: String) -> Csr {
        let mut csr = csr.clone();
        csr.status.get_or_insert_default().conditions.get_or_insert_default().push(CertificateSigningRequestCondition {
            type_: kind.to_owned(),
            status: "True".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_update_time: Some(Time(self.clock.now())),
            last_transition_time: None,
        });
        csr
    }
}
