//! Authentication and authorization on the kubelet's port. Clients authenticate with a certificate from the cluster's CA, or a bearer token.
//! The API server's own client and `system:masters` may do everything. Other clients need a SubjectAccessReview.
//! Any certificate but the API server's is accepted only after the servers have said that it is not revoked.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method, StatusCode, header};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::Api;
use kube::api::PostParams;
use rustls::pki_types::CertificateDer;
use tokio_rustls::TlsAcceptor;
use tricorn_pki::files::read;
use tricorn_pki::{Authorities, CertificateId, ClientAuth, Identity, RotatingIdentity, server_config};

use super::error::HttpError;
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::error::{Error, Result};

const MASTERS: &str = "system:masters";
const REVOCATION_CHECK_PATH: &str = "/tricorn/v1/revocations/check";
const REVOCATION_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// An authenticated client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subject {
    pub name: String,
    pub groups: Vec<String>,
    /// Its certificate, unless it sent a token.
    pub certificate: Option<CertificateId>,
}

/// A TLS acceptor with optional client certificates. A client without one needs a token.
pub(super) fn acceptor(config: &KubeletConfig) -> Result<TlsAcceptor> {
    let make = || {
        let identity = Identity { certificate_pem: read(&config.tls_cert)?, key_pem: read(&config.tls_key)? };
        let trusted = Authorities::new(&read(&config.client_ca)?)?;
        // Only HTTP/1.1 connections can be upgraded for streams.
        server_config(RotatingIdentity::new(&identity)?, &ClientAuth::Optional(trusted), &["http/1.1"])
    };
    let tls = make().map_err(|error| Error::Invalid(format!("set up TLS with {}: {error}", config.tls_cert.display())))?;
    Ok(TlsAcceptor::from(Arc::new(tls)))
}

/// The subject of a verified certificate: CN is the user, each O a group.
pub(super) fn subject(certificate: &CertificateDer<'_>) -> Option<Subject> {
    let subject = tricorn_pki::subject(certificate).ok().filter(|subject| !subject.common_name.is_empty())?;
    Some(Subject {
        name: subject.common_name,
        groups: subject.organizations,
        certificate: Some(CertificateId::from_der(certificate).ok()?),
    })
}

/// Authenticates and authorizes a request. The error is the 401 or 403 response.
pub(super) async fn authorize(
    context: &Context,
    peer: Option<Subject>,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> std::result::Result<(), HttpError> {
    let unauthorized = || HttpError(StatusCode::UNAUTHORIZED, "Unauthorized".into());
    let subject = match peer {
        Some(subject) => subject,
        None => {
            let bearer = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
            review_token(context, bearer.ok_or_else(unauthorized)?).await.ok_or_else(unauthorized)?
        }
    };
    if context.config.allowed_clients.contains(&subject.name) {
        return Ok(());
    }
    if let Some(certificate) = &subject.certificate {
        refuse_if_revoked(context, certificate).await?;
    }
    if subject.groups.iter().any(|group| group == MASTERS) {
        return Ok(());
    }
    for subresource in subresources(path) {
        if review_access(context, &subject, method, subresource).await {
            return Ok(());
        }
    }
    let (verb, resource) = (verb(method), subresources(path).join(" "));
    let message = format!("Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{resource}])", subject.name);
    Err(HttpError(StatusCode::FORBIDDEN, message))
}

/// Fails closed: a revoked administrator would otherwise be root on every node whenever the API is down.
async fn refuse_if_revoked(context: &Context, CertificateId { user, key, issued }: &CertificateId) -> std::result::Result<(), HttpError> {
    let unknown = |why: String| HttpError(StatusCode::SERVICE_UNAVAILABLE, format!("failed to check the client certificate: {why}"));
    let body = serde_json::json!({"user": user, "key": key, "issued": issued}).to_string().into_bytes();
    let request = http::Request::post(REVOCATION_CHECK_PATH).header(header::CONTENT_TYPE, "application/json").body(body);
    let request = request.map_err(|error| unknown(error.to_string()))?;
    match tokio::time::timeout(REVOCATION_CHECK_TIMEOUT, context.client.request::<bool>(request)).await {
        Ok(Ok(false)) => Ok(()),
        Ok(Ok(true)) => Err(HttpError(StatusCode::UNAUTHORIZED, "the client certificate has been revoked".into())),
        // A server of a release without revocations.
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => Ok(()),
        Ok(Err(error)) => Err(unknown(error.to_string())),
        Err(_) => Err(unknown("the API server did not respond".to_owned())),
    }
}

fn verb(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    }
}

/// The Node subresources for a path. Access to any one of them is enough.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.trim_start_matches('/').split('/').next() {
        Some("stats") => &["stats"],
        Some("metrics") => &["metrics"],
        Some("logs") => &["log"],
        Some("checkpoint") => &["checkpoint"],
        Some("statusz") => &["statusz"],
        Some("flagz") => &["configz"],
        Some("configz") => &["configz", "proxy"],
        Some("healthz") => &["healthz", "proxy"],
        Some("pods" | "runningpods") => &["pods", "proxy"],
        _ => &["proxy"],
    }
}

async fn review_token(context: &Context, token: &str) -> Option<Subject> {
    let review = TokenReview { spec: TokenReviewSpec { token: token.to_owned(), ..Default::default() }, ..Default::default() };
    let api: Api<TokenReview> = Api::all(context.client.clone());
    let status = api.create(&PostParams::default(), &review).await.ok()?.status?;
    let user = status.user.filter(|_| status.authenticated == Some(true))?;
    Some(Subject { name: user.username?, groups: user.groups.unwrap_or_default(), certificate: None })
}

async fn review_access(context: &Context, subject: &Subject, method: &Method, subresource: &str) -> bool {
    let review = SubjectAccessReview {
        spec: SubjectAccessReviewSpec {
            user: Some(subject.name.clone()),
            groups: Some(subject.groups.clone()),
            resource_attributes: Some(ResourceAttributes {
                verb: Some(verb(method).into()),
                version: Some("v1".into()),
                resource: Some("nodes".into()),
                subresource: Some(subresource.into()),
                name: Some(context.config.node_name.clone()),
                ..Default::default()
            }),
            ..Default::default()
        },
        ..Default::default()
    };
    let api: Api<SubjectAccessReview> = Api::all(context.client.clone());
    api.create(&PostParams::default(), &review).await.is_ok_and(|response| response.status.is_some_and(|status| status.allowed))
}
