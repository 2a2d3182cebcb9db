//! The routes under `/tricorn/v1/`. The API server authenticates the request; each handler authorizes it by the user's groups.

mod backups;
mod certificates;
mod health;
mod join;
mod members;
mod revocations;
mod rotation;
mod store;
#[cfg(test)]
mod testing;
mod tokens;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{delete, get, post, put};
use axum::{Extension, Json, Router};
use http::StatusCode;
use tricorn_meta::UserInfo;
use tricorn_registry::{Encryption, Store};

use crate::backup::BackupConfig;
use crate::certificates::ServerCertificates;
use crate::error::ApiError;
use crate::protocol::{Addon, BASE_PATH, NetworkSettings, ServerStatus};
use crate::revocation::Revocations;
use crate::tokens::{AGENT_JOINERS, JoinTokens, SERVER_JOINERS};

const ADMINS: &str = "system:masters";
/// The group of nodes' own certificates.
const NODES: &str = "system:nodes";
const MONITORING: &str = "system:monitoring";

/// The state that all routes share.
pub struct RouteState {
    /// This server's name.
    pub name: String,
    /// The subject alternative names of its serving certificate.
    pub serving_names: Vec<String>,
    /// The store of this server.
    pub store: Store,
    /// Decrypts stored objects for `/history`.
    pub encryption: Encryption,
    /// This server's own certificates, and the cluster's keys.
    pub certificates: Arc<ServerCertificates>,
    /// Its join tokens.
    pub tokens: JoinTokens,
    /// The revocations that it enforces.
    pub revocations: Arc<Revocations>,
    /// The cluster's network settings.
    pub settings: NetworkSettings,
    /// The components that are switched off.
    pub disabled: Vec<Addon>,
    /// The server's data directory.
    pub data_dir: PathBuf,
    /// The API's virtual IP, as this server was given it.
    pub vip: Option<IpAddr>,
    /// The values of the flags that should be the same on all servers.
    pub shared_settings: std::collections::BTreeMap<String, String>,
    /// Where and when this server saves backups.
    pub backups: BackupConfig,
    /// The API's port, the same on every server.
    pub api_port: u16,
}

type SharedState = State<Arc<RouteState>>;
type JsonResult<T> = Result<Json<T>, ApiError>;

/// The routes under [`BASE_PATH`].
pub fn router(state: RouteState) -> Router {
    let routes = Router::new()
        .route("/status", get(status))
        .route("/servers", get(servers))
        .route("/disabled", get(disabled))
        .route("/settings", get(settings))
        .route("/join/server", post(join::join_server))
        .route("/join/agent", post(join::join_agent))
        .route("/tokens", get(tokens::list_tokens).post(tokens::create_token))
        .route("/tokens/{id}", delete(tokens::delete_token))
        .route("/members", get(members::list_members))
        .route("/members/{member}", delete(members::remove_member))
        .route("/members/{member}/peer-urls", put(members::update_member))
        .route("/members/{member}/promote", post(members::promote_member))
        .route("/members/{member}/lead", post(members::move_leader))
        .route("/members/{member}/certificates", post(certificates::rotate))
        .route("/certificates", post(certificates::rotate_own))
        .route("/quota", get(store::quota))
        .route("/quota/{bytes}", put(store::set_quota))
        .route("/snapshot", get(store::snapshot))
        .route("/history", post(store::object_history))
        .merge(backups::routes())
        .merge(health::routes())
        .merge(revocations::routes())
        .merge(rotation::routes())
        .route_layer(middleware::from_fn(require_known_group))
        .route("/authority", get(authority))
        .with_state(Arc::new(state));
    Router::new()
        .nest(BASE_PATH, routes)
        .fallback(|| async { ApiError(StatusCode::NOT_FOUND, "the server could not find the requested resource".into()) })
}

/// Allows administrators and the members of `groups`.
fn authorize(user: &UserInfo, groups: &[&str], action: &str) -> Result<(), ApiError> {
    if groups.iter().chain([&ADMINS]).any(|group| user.in_group(group)) {
        return Ok(());
    }
    Err(ApiError(
        StatusCode::FORBIDDEN,
        format!("{} may not {action}: it must be in the group {}", user.name, groups.first().unwrap_or(&ADMINS)),
    ))
}

/// Rejects users who may use none of the routes, before the request body is read.
async fn require_known_group(Extension(user): Extension<UserInfo>, request: Request, next: Next) -> Result<Response, ApiError> {
    if [ADMINS, NODES, AGENT_JOINERS, SERVER_JOINERS, MONITORING].iter().any(|group| user.in_group(group)) {
        return Ok(next.run(request).await);
    }
    let text = format!("{} may not use this API: it is for administrators, cluster nodes and holders of a join token", user.name);
    Err(ApiError(StatusCode::FORBIDDEN, text))
}

async fn settings(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<NetworkSettings> {
    authorize(&user, &[], "see the network settings")?;
    Ok(Json(state.settings.clone()))
}

async fn status(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<ServerStatus> {
    authorize(&user, &[MONITORING, SERVER_JOINERS], "see the status of servers")?;
    let status = state.store.status();
    let leadership = state.store.leadership().borrow().clone();
    Ok(Json(ServerStatus {
        name: state.name.clone(),
        leader: leadership.leader_name,
        term: status.term,
        revision: status.revision,
        applied: status.applied_index,
        learner: status.is_learner,
        stalled: state.store.is_stalled(),
        damaged: status.is_damaged,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }))
}

/// The CA certificate, without authentication. A joining node compares it with the hash in its token.
async fn authority(State(state): SharedState) -> String {
    state.certificates.keys().join_authority().certificate_pem().to_owned()
}

async fn servers(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<Vec<String>> {
    authorize(&user, &[NODES, AGENT_JOINERS, SERVER_JOINERS], "see the list of servers")?;
    Ok(Json(state.servers().await?))
}

async fn disabled(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<Vec<Addon>> {
    authorize(&user, &[NODES], "see which components are disabled")?;
    Ok(Json(state.disabled.clone()))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use axum::body::Body;
    use http::header;
    use tower::Service;

    use super::testing::{route_state, single_member_store};
    use super::*;
    use crate::ClusterKeys;

    /// Otherwise any client could send endless bodies and block nodes that may join.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_body_of_an_unauthorized_request_is_not_read() {
        let (store, keys, dir) = (single_member_store().await, Arc::new(ClusterKeys::create().unwrap()), tempfile::tempdir().unwrap());
        let mut routes = router(route_state(&store, &keys, dir.path()));
        for (method, path, code) in [
            ("GET", "/authority", 200),
            ("POST", "/join/agent", 403),
            ("POST", "/join/server", 403),
            ("POST", "/tokens", 403),
            ("POST", "/history", 403),
        ] {
            let endless = Body::from_stream(tokio_stream::pending::<Result<&'static str, std::io::Error>>());
            let request = http::Request::builder().method(method).uri(format!("{BASE_PATH}{path}"));
            let mut request = request.header(header::CONTENT_TYPE, "application/json").body(endless).unwrap();
            request.extensions_mut().insert(UserInfo::anonymous());
            request.extensions_mut().insert(SocketAddr::from(([10, 0, 0, 1], 40_000)));
            let answer = tokio::time::timeout(Duration::from_secs(20), routes.call(request)).await.unwrap().unwrap();
            assert_eq!(answer.status().as_u16(), code, "{path}");
        }
        store.shutdown().await.unwrap();
    }
}
