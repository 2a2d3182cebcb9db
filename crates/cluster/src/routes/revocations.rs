//! Revokes client certificates, and asks every server whether it enforces that.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow};
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use futures::future::join_all;
use http::{Request, StatusCode};
use serde::Deserialize;
use tricorn_meta::UserInfo;
use tricorn_pki::{CertificateId, Profile};
use tricorn_store::MemberInfo;

use super::members::peer_host;
use super::{ADMINS, JsonResult, NODES, RouteState, SharedState, authorize};
use crate::certificates::CERTIFICATE_LIFETIME;
use crate::error::ApiError;
use crate::node_names;
use crate::protocol::BASE_PATH;
use crate::revocation::{self, Enforcement, Revocation, RevokeRequest, RevokeResponse, ServerEnforcement, Target};
use crate::tokens::seconds_now;

/// How long a server gets to confirm a revocation.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);
/// Certificates give their time in seconds, so one that is issued this long after a revocation is not covered by it.
const TIME_RESOLUTION: Duration = Duration::from_secs(1);
const ACTION: &str = "revoke certificates";

pub(super) fn routes() -> Router<Arc<RouteState>> {
    Router::new()
        .route("/revocations", get(list).post(revoke))
        .route("/revocations/{id}/enforced", get(enforced))
        .route("/revocations/check", post(check))
        .route("/admin-certificate", post(admin_certificate))
}

async fn list(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<Vec<Revocation>> {
    authorize(&user, &[ADMINS], "see the revoked certificates")?;
    Ok(Json(revocation::list(&state.store).await?))
}

async fn revoke(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    caller: Option<Extension<Arc<CertificateId>>>,
    Json(request): Json<RevokeRequest>,
) -> JsonResult<RevokeResponse> {
    authorize(&user, &[ADMINS], ACTION)?;
    let members = state.store.members(true).await?;
    let Some(revocation) = state.store_revocation(request, caller.as_ref().map(|Extension(caller)| &**caller)).await? else {
        return Ok(Json(RevokeResponse::CoversCaller));
    };
    tracing::info!(kind = revocation.kind, name = revocation.name, by = user.name, "revoked certificates");
    let confirmations = join_all(members.iter().map(|member| state.enforcement(member, &revocation.id)));
    let wait = if revocation.user.is_some() { TIME_RESOLUTION } else { Duration::ZERO };
    let (servers, ()) = tokio::join!(confirmations, tokio::time::sleep(wait));
    Ok(Json(RevokeResponse::Revoked { revocation, servers }))
}

/// The certificate of a client that has connected to a kubelet.
#[derive(Deserialize)]
struct CheckRequest {
    user: String,
    key: String,
    issued: i64,
}

/// Tells a kubelet whether a certificate is revoked.
async fn check(State(state): SharedState, Extension(asker): Extension<UserInfo>, Json(request): Json<CheckRequest>) -> JsonResult<bool> {
    authorize(&asker, &[NODES], "check certificates")?;
    let CheckRequest { user, key, issued } = request;
    Ok(Json(state.revocations.is_revoked(&CertificateId { user, key, issued })))
}

/// Responds with this server's name once it enforces the revocation.
async fn enforced(State(state): SharedState, Extension(user): Extension<UserInfo>, Path(id): Path<String>) -> JsonResult<String> {
    authorize(&user, &[ADMINS], ACTION)?;
    let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, state.revocations.confirm(&id)).await;
    confirmed.map_err(|_| ApiError(StatusCode::GATEWAY_TIMEOUT, format!("revocation {id} is not confirmed yet")))?;
    Ok(Json(state.name.clone()))
}

/// Certifies a public key (PEM) for an administrator who is about to revoke their own certificate. This grants nothing new: an
/// administrator can get the CA's key with a server token.
async fn admin_certificate(State(state): SharedState, Extension(user): Extension<UserInfo>, Json(key): Json<String>) -> JsonResult<String> {
    authorize(&user, &[ADMINS], "get an administrator's certificate")?;
    let profile = Profile::client("system:admin", &[ADMINS], CERTIFICATE_LIFETIME);
    let certificate = state.certificates.keys().ca.certify(&profile, &key, SystemTime::now()).map_err(bad_request)?;
    tracing::info!(to = user.name, "issued an administrator's certificate");
    Ok(Json(certificate))
}

fn bad_request(why: impl std::fmt::Display) -> ApiError {
    ApiError(StatusCode::BAD_REQUEST, why.to_string())
}

/// Refuses names for which a revocation would not do what the administrator expects.
fn check_user(name: &str) -> Result<(), ApiError> {
    let problem = match name {
        "system:kube-proxy" => "is the user of every worker's proxy: revoke one worker with --node",
        _ if name.starts_with("system:node:") => "is a worker: revoke it with --node",
        _ if name.starts_with("system:serviceaccount:") => "is a service account, which has tokens: delete the ServiceAccount to end them",
        _ if name.starts_with("tricorn:") => "is reserved for servers and join tokens: see `tricorn token delete`",
        _ => return Ok(()),
    };
    Err(bad_request(format!("{name} {problem}")))
}

impl RouteState {
    /// Returns `None`, and stores nothing, if the revocation would cover `caller`.
    async fn store_revocation(&self, request: RevokeRequest, caller: Option<&CertificateId>) -> Result<Option<Revocation>, ApiError> {
        let now = seconds_now();
        let revocation = match request.target {
            Target::Node(name) => {
                let unknown = || ApiError(StatusCode::NOT_FOUND, format!("no worker has joined as {name}: see `kubectl get nodes`"));
                return node_names::revoke(&self.store, &name, now).await?.ok_or_else(unknown).map(Some);
            }
            Target::User(name) => {
                check_user(&name)?;
                Revocation::of_user(&name, caller.filter(|_| request.keep_caller).map(|caller| caller.key.clone()), now)
            }
            Target::Certificates(certificates) => {
                let trusted = self.certificates.keys().trusted_ca_pem();
                let ours = certificates.iter().filter_map(|pem| CertificateId::signed_by(pem, &trusted).transpose());
                let ours = ours.collect::<Result<Vec<_>, _>>().map_err(bad_request)?;
                if ours.is_empty() {
                    return Err(bad_request("the file has no client certificate that this cluster's API accepts"));
                }
                Revocation::of_certificates(&ours, now)
            }
        };
        if caller.is_some_and(|caller| revocation.covers(caller)) {
            return Ok(None);
        }
        self.store.put(revocation.to_put()?, None).await?;
        Ok(Some(revocation))
    }

    async fn enforcement(&self, member: &MemberInfo, id: &str) -> ServerEnforcement {
        let state = match tokio::time::timeout(CONFIRM_TIMEOUT, self.ask_enforcement(member, id)).await {
            Ok(Ok(state)) => state,
            Ok(Err(error)) => Enforcement::Unknown(error.root_cause().to_string()),
            Err(_) => Enforcement::Unknown(format!("no confirmation within {} s", CONFIRM_TIMEOUT.as_secs())),
        };
        ServerEnforcement { name: member.member.name.clone(), state }
    }

    async fn ask_enforcement(&self, member: &MemberInfo, id: &str) -> anyhow::Result<Enforcement> {
        if member.id == self.store.member_id() {
            self.revocations.confirm(id).await;
            return Ok(Enforcement::Enforced);
        }
        let url = format!("https://{}:{}", peer_host(member).context("its address is unknown")?, self.api_port);
        let request = Request::get(format!("{BASE_PATH}/revocations/{id}/enforced")).body(Vec::new())?;
        let client = self.certificates.admin_client(&url)?;
        match client.request::<String>(request).await {
            Ok(name) if name == member.member.name => Ok(Enforcement::Enforced),
            Ok(name) => Err(anyhow!("{url} is the server {name}")),
            Err(kube::Error::Api(status)) if status.code == StatusCode::NOT_FOUND => Ok(Enforcement::Unsupported),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::MONITORING;
    use super::super::testing::test_state;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_refused_request_stores_nothing() {
        let state = test_state().await;
        let caller = Arc::new(CertificateId { user: "system:admin".into(), key: "mine".into(), issued: 0 });
        let ask = async |group: &str, target: Target| {
            let (user, request) = (UserInfo::new("system:admin", [group]), RevokeRequest { target, keep_caller: false });
            match revoke(State(state.clone()), Extension(user), Some(Extension(caller.clone())), Json(request)).await {
                Ok(Json(response)) => format!("{response:?}"),
                Err(ApiError(code, text)) => format!("{} {text}", code.as_u16()),
            }
        };
        let ca = state.certificates.keys().trusted_ca_pem();
        for (group, target, expected) in [
            (NODES, Target::User("alice".into()), "403"),
            (MONITORING, Target::Node("w1".into()), "403"),
            (ADMINS, Target::Node("w1".into()), "404 no worker has joined as w1"),
            (ADMINS, Target::User("system:admin".into()), "CoversCaller"),
            (ADMINS, Target::User("system:node:w1".into()), "400 system:node:w1 is a worker"),
            (ADMINS, Target::User("system:kube-proxy".into()), "400"),
            (ADMINS, Target::User("system:serviceaccount:a:b".into()), "400"),
            (ADMINS, Target::Certificates(vec!["nonsense".into()]), "400"),
            (ADMINS, Target::Certificates(vec![ca]), "400 the file has no client certificate"),
        ] {
            let answer = ask(group, target).await;
            assert!(answer.starts_with(expected), "{answer}");
        }
        let node = Extension(UserInfo::new("system:node:w1", [NODES]));
        let certificate = admin_certificate(State(state.clone()), node, Json(tricorn_pki::new_key().unwrap().1)).await;
        assert!(matches!(certificate, Err(ApiError(StatusCode::FORBIDDEN, _))));
        assert_eq!(revocation::list(&state.store).await.unwrap(), []);
        state.store.shutdown().await.unwrap();
    }
}
