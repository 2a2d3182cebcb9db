//! New certificates for servers, before the old ones run out. Any server can be asked for any other: an administrator may not reach them all.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail};
use axum::extract::{Path, State};
use axum::{Extension, Json};
use http::{Request, StatusCode};
use tricorn_client::{ClientIdentity, RemoteConfig, Servers, remote};
use tricorn_meta::{Timestamp, UserInfo};
use tricorn_pki::Profile;

use super::{Answer, Desk, MASTERS, Refusal, Shared, host, need};
use crate::protocol::{BASE, NewCertificates};

/// Another server takes at most this long.
const DEADLINE: Duration = Duration::from_secs(20);
/// How long the certificate is good for that this server shows to another one. It is used at once, but clocks differ.
const PASS_LIFETIME: Duration = Duration::from_hours(1);
const WHAT: &str = "have certificates issued anew";

/// Those of the server that is asked.
pub(super) async fn rotate_own(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Answer<NewCertificates> {
    need(&user, &[MASTERS], WHAT)?;
    desk.rotate().await
}

/// Those of a member, whichever server is asked.
pub(super) async fn rotate(
    State(desk): Shared,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
) -> Answer<NewCertificates> {
    need(&user, &[MASTERS], WHAT)?;
    let id = desk.member(&member).await?;
    if id == desk.store.member_id() {
        return desk.rotate().await;
    }
    let members = desk.store.members(false).await?;
    let Some(host) = members.iter().find(|one| one.id == id).and_then(host) else {
        return Err(Refusal(StatusCode::PRECONDITION_FAILED, format!("nobody knows where the member {member} is")));
    };
    let rotated = desk.pass_on(&format!("https://{host}:{}", desk.api_port)).await;
    // After 503 the administrator's client would ask again and again.
    rotated.map(Json).map_err(|error| Refusal(StatusCode::BAD_GATEWAY, format!("{error:#}")))
}

impl Desk {
    async fn rotate(&self) -> Answer<NewCertificates> {
        let certificates = self.certificates.clone();
        // The disk is waited for.
        let end = tokio::task::spawn_blocking(move || certificates.rotate()).await.context("issue certificates")??;
        Ok(Json(NewCertificates { expires: Timestamp::from(end).seconds() }))
    }

    /// Asks the server at `url` for its own, as an administrator.
    async fn pass_on(&self, url: &str) -> anyhow::Result<NewCertificates> {
        let pass = self.trust.ca.issue(&Profile::client("system:admin", &[MASTERS], PASS_LIFETIME), SystemTime::now())?;
        let client = remote(&RemoteConfig {
            servers: Servers::new(&[url.parse()?])?,
            ca_pem: self.trust.ca.certificate_pem().to_owned(),
            identity: Some(Arc::new(ClientIdentity::new(&pass.certificate_pem, &pass.key_pem)?)),
            bearer_token: None,
            default_namespace: "default".into(),
        })?;
        let request = Request::post(format!("{BASE}/certificates")).body(Vec::new())?;
        match tokio::time::timeout(DEADLINE, client.request::<NewCertificates>(request)).await {
            Ok(Ok(rotated)) => Ok(rotated),
            // The server's own words say it best.
            Ok(Err(kube::Error::Api(status))) => bail!("{}", status.message),
            Ok(Err(kube::Error::Service(error))) => Err(anyhow!(error).context(format!("no answer from {url}"))),
            Ok(Err(error)) => Err(anyhow!(error).context(format!("read the answer of {url}"))),
            Err(_) => bail!("no answer from {url} within {} s", DEADLINE.as_secs()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::IpAddr;

    use rustls::client::ResolvesClientCert;
    use tokio::net::TcpListener;
    use tricorn_apiserver::{ApiServer, ApiServerConfig};
    use tricorn_pki::{Authorities, ClientAuth, server_config};
    use tricorn_registry::Registry;

    use super::super::tests::{desk_over, store_of_one};
    use super::super::{Certificates, NODES, Trust, routes};
    use super::*;

    /// What whoever connects to the API is shown.
    fn shown(certificates: &Certificates) -> Vec<u8> {
        certificates.server.resolve(&[], &[]).unwrap().end_entity_cert().unwrap().to_vec()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn any_server_has_the_certificates_of_any_other_exchanged() {
        let (store, trust) = (store_of_one().await, Arc::new(Trust::create().unwrap()));
        let [near_dir, far_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (mut near, far) = (desk_over(&store, &trust, near_dir.path()), desk_over(&store, &trust, far_dir.path()));
        let (here, there) = (near.certificates.clone(), far.certificates.clone());

        // The server that is asked is the member `b`. Of `c` there is only the API.
        store.member_add("c".into(), vec!["https://127.0.0.1:1".into()], Vec::new(), true).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        near.api_port = listener.local_addr().unwrap().port();
        let mut config = ApiServerConfig::new(IpAddr::from([127, 0, 0, 1]), near.api_port, trust.service_account.clone());
        config.extra_routes = routes(far);
        let registry = Registry::new(store.clone(), Default::default());
        let api = ApiServer::start(config, registry.clone());
        let clients = ClientAuth::Optional(Authorities::new(trust.ca.certificate_pem()).unwrap());
        let tls = server_config(there.server.clone(), &clients, &["h2", "http/1.1"]).unwrap();
        let listening = api.serve(listener, Arc::new(tls)).unwrap();

        let near = Arc::new(near);
        let ask = async |group: &str, member: &str| {
            let user = UserInfo::new("somebody", [group]);
            match rotate(State(near.clone()), Extension(user), Path(member.to_owned())).await {
                Ok(_) => (200, String::new()),
                Err(Refusal(code, text)) => (code.as_u16(), text),
            }
        };
        let (first_here, first_there) = (shown(&here), shown(&there));
        assert_eq!(ask(NODES, "b").await.0, 403);
        assert_eq!(ask(NODES, "c").await.0, 403);
        let own = rotate_own(State(near.clone()), Extension(UserInfo::new("somebody", [NODES]))).await;
        assert!(matches!(own, Err(Refusal(StatusCode::FORBIDDEN, _))));
        assert_eq!(ask(MASTERS, "d").await.0, 404);
        assert!(shown(&here) == first_here && shown(&there) == first_there);
        assert_eq!(ask(MASTERS, "c").await, (200, String::new()));
        assert!(shown(&here) == first_here && shown(&there) != first_there);
        assert_eq!(ask(MASTERS, "b").await, (200, String::new()));
        assert!(shown(&here) != first_here);

        api.shutdown().await;
        listening.shutdown().await;
        registry.shutdown().await;
        let (code, text) = ask(MASTERS, "c").await;
        assert!(code == 502 && text.starts_with("no answer from https://127.0.0.1:"), "{code}: {text}");
        store.shutdown().await.unwrap();
    }
}
