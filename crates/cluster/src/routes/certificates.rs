//! Certificate rotation on request. Any server forwards the request to any other, because an administrator may not reach them all.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use axum::extract::{Path, State};
use axum::{Extension, Json};
use http::{Request, StatusCode};
use tricorn_meta::{Timestamp, UserInfo};

use super::members::peer_host;
use super::{ADMINS, JsonResult, RouteState, SharedState, authorize};
use crate::error::ApiError;
use crate::protocol::{BASE_PATH, RotateCertificatesResponse};

const FORWARD_TIMEOUT: Duration = Duration::from_secs(20);
const ACTION: &str = "rotate certificates";

/// Rotates this server's certificates.
pub(super) async fn rotate_own(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<RotateCertificatesResponse> {
    authorize(&user, &[ADMINS], ACTION)?;
    state.rotate().await
}

/// Rotates the certificates of `member`, forwarding the request if that is another server.
pub(super) async fn rotate(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
) -> JsonResult<RotateCertificatesResponse> {
    authorize(&user, &[ADMINS], ACTION)?;
    let id = state.member(&member).await?;
    if id == state.store.member_id() {
        return state.rotate().await;
    }
    let members = state.store.members(false).await?;
    let Some(host) = members.iter().find(|entry| entry.id == id).and_then(peer_host) else {
        return Err(ApiError(StatusCode::PRECONDITION_FAILED, format!("member {member} has no known address")));
    };
    let rotated = state.forward_rotation(&format!("https://{host}:{}", state.api_port)).await;
    // Not 503, which the administrator's client would retry.
    rotated.map(Json).map_err(|error| ApiError(StatusCode::BAD_GATEWAY, format!("{error:#}")))
}

impl RouteState {
    async fn rotate(&self) -> JsonResult<RotateCertificatesResponse> {
        let certificates = self.certificates.clone();
        // Blocks on fsync.
        let end = tokio::task::spawn_blocking(move || certificates.rotate()).await.context("issue certificates")??;
        Ok(Json(RotateCertificatesResponse { expires: Timestamp::from(end).seconds() }))
    }

    /// Asks the server at `url` to rotate its own certificates, authenticating as an administrator.
    async fn forward_rotation(&self, url: &str) -> anyhow::Result<RotateCertificatesResponse> {
        let client = self.certificates.admin_client(url)?;
        let request = Request::post(format!("{BASE_PATH}/certificates")).body(Vec::new())?;
        match tokio::time::timeout(FORWARD_TIMEOUT, client.request::<RotateCertificatesResponse>(request)).await {
            Ok(Ok(rotated)) => Ok(rotated),
            Ok(Err(kube::Error::Api(status))) => bail!("{}", status.message),
            Ok(Err(kube::Error::Service(error))) => Err(anyhow!(error).context(format!("no response from {url}"))),
            Ok(Err(error)) => Err(anyhow!(error).context(format!("read the response of {url}"))),
            Err(_) => bail!("no response from {url} within {} s", FORWARD_TIMEOUT.as_secs()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;

    use rustls::client::ResolvesClientCert;
    use tokio::net::TcpListener;
    use tricorn_apiserver::{ApiServer, ApiServerConfig};
    use tricorn_pki::{Authorities, ClientAuth, server_config};
    use tricorn_registry::Registry;

    use super::super::testing::{route_state, single_member_store};
    use super::super::{NODES, router};
    use super::*;
    use crate::{ClusterKeys, ServerCertificates};

    /// The certificate that API clients see.
    fn serving_certificate(certificates: &ServerCertificates) -> Vec<u8> {
        certificates.server.resolve(&[], &[]).unwrap().end_entity_cert().unwrap().to_vec()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn any_server_can_rotate_the_certificates_of_any_other() {
        let (store, keys) = (single_member_store().await, Arc::new(ClusterKeys::create().unwrap()));
        let [near_dir, far_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (mut near, far) = (route_state(&store, &keys, near_dir.path()), route_state(&store, &keys, far_dir.path()));
        let (here, there) = (near.certificates.clone(), far.certificates.clone());

        // The server that receives the request is member `b`. Of `c`, only the API server runs.
        store.member_add("c".into(), vec!["https://127.0.0.1:1".into()], Vec::new(), true).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        near.api_port = listener.local_addr().unwrap().port();
        let mut config = ApiServerConfig::new(IpAddr::from([127, 0, 0, 1]), near.api_port, keys.service_account.clone());
        config.extra_routes = router(far);
        let registry = Registry::new(store.clone(), Default::default());
        let api = ApiServer::start(config, registry.clone());
        let clients = ClientAuth::Optional(Authorities::new(keys.ca.certificate_pem()).unwrap());
        let tls = server_config(there.server.clone(), &clients, &["h2", "http/1.1"]).unwrap();
        let listening = api.serve(listener, Arc::new(tls)).unwrap();

        let near = Arc::new(near);
        let ask = async |group: &str, member: &str| {
            let user = UserInfo::new("alice", [group]);
            match rotate(State(near.clone()), Extension(user), Path(member.to_owned())).await {
                Ok(_) => (200, String::new()),
                Err(ApiError(code, text)) => (code.as_u16(), text),
            }
        };
        let (first_here, first_there) = (serving_certificate(&here), serving_certificate(&there));
        assert_eq!(ask(NODES, "b").await.0, 403);
        assert_eq!(ask(NODES, "c").await.0, 403);
        let own = rotate_own(State(near.clone()), Extension(UserInfo::new("alice", [NODES]))).await;
        assert!(matches!(own, Err(ApiError(StatusCode::FORBIDDEN, _))));
        assert_eq!(ask(ADMINS, "d").await.0, 404);
        assert!(serving_certificate(&here) == first_here && serving_certificate(&there) == first_there);
        assert_eq!(ask(ADMINS, "c").await, (200, String::new()));
        assert!(serving_certificate(&here) == first_here && serving_certificate(&there) != first_there);
        assert_eq!(ask(ADMINS, "b").await, (200, String::new()));
        assert!(serving_certificate(&here) != first_here);

        api.shutdown().await;
        listening.shutdown().await;
        registry.shutdown().await;
        let (code, text) = ask(ADMINS, "c").await;
        assert!(code == 502 && text.starts_with("no response from https://127.0.0.1:"), "{code}: {text}");
        store.shutdown().await.unwrap();
    }
}
