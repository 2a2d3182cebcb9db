//! The parts of a server that must restart when the cluster's keys are rotated: the controllers, and the connections of the API.

use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tricorn_apiserver::ApiServer;
use tricorn_cluster::protocol::Rotation;
use tricorn_cluster::{ClusterKeys, ServerCertificates};
use tricorn_store::Store;

use super::api::tls_config;
use super::leader::{self, LeaderComponents};

/// Runs [`leader::run`] with the cluster's keys until `stop` is cancelled, and again whenever those change.
pub async fn lead(components: LeaderComponents, store: Store, certificates: Arc<ServerCertificates>, stop: CancellationToken) {
    let in_use = |keys: &ClusterKeys| (keys.trusted_ca_pem(), keys.service_account.id());
    let mut changes = certificates.watch_keys();
    while !stop.is_cancelled() {
        let (keys, restart) = (certificates.keys(), stop.child_token());
        let controllers = Arc::new(tricorn_controllers::Config {
            root_ca_pem: keys.trusted_ca_pem(),
            ca: Some(keys.ca.clone()),
            service_account_key: Some(keys.service_account.clone()),
            former_token_keys: keys.former.token_keys.clone(),
            ..components.controllers.as_ref().clone()
        });
        let changed = async {
            restart.run_until_cancelled(async { changes.wait_for(|now| in_use(now) != in_use(&keys)).await.is_ok() }).await;
            restart.cancel();
        };
        tokio::join!(leader::run(LeaderComponents { controllers, ..components.clone() }, store.clone(), restart.clone()), changed);
    }
}

/// Serves the API. The returned future closes the port once `stop` is cancelled.
///
/// Credentials are checked when a connection or a watch begins. So when old keys are dropped, all open connections are closed gracefully,
/// while a second handle of the same socket goes on accepting.
pub fn listen(
    api: &ApiServer,
    listener: TcpListener,
    certificates: &ServerCertificates,
    stop: CancellationToken,
) -> Result<impl Future<Output = ()> + use<>> {
    let (api, socket, tls, mut keys) = (api.clone(), listener.into_std()?, tls_config(certificates)?, certificates.watch_keys());
    let serve = move || api.serve(TcpListener::from_std(socket.try_clone()?)?, tls.clone());
    let mut listening = serve().context("serve the API")?;
    Ok(async move {
        while let Some(Ok(())) = stop.run_until_cancelled(keys.changed()).await {
            if keys.borrow_and_update().rotation.as_ref().is_none_or(Rotation::is_in_progress) {
                continue;
            }
            match serve() {
                Ok(next) => std::mem::replace(&mut listening, next).shutdown().await,
                Err(error) => tracing::warn!(%error, "failed to close the connections that were opened with the old keys"),
            }
        }
        drop(serve);
        listening.shutdown().await;
    })
}
