//! Keeps the manifests of `--apply-dir` applied.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use tokio_util::sync::CancellationToken;
use tricorn_apiserver::ApiServer;
use tricorn_meta::UserInfo;

use super::Running;

/// A server that is not ready after this time, for example because its KMS is down, still serves most requests.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
const READY_POLL: Duration = Duration::from_millis(20);

/// The settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The directory of manifests.
    pub dir: PathBuf,
}

/// Runs until `stop` is cancelled.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let admin = admin_client(server.api, "tricorn:manifests", stop).await;
    let (dir, name, stop) = (server.config.manifests.dir.clone(), server.config.join.name.clone(), stop.clone());
    // A task of its own: an in-process request runs on its caller's task, and the other services must not wait for a large apply.
    Ok(tokio::spawn(async move { tricorn_cluster::manifests::keep_applied(&dir, &name, admin, &stop).await }).await?)
}

/// An administrator's in-process client, once a new cluster has its namespaces and roles. Earlier requests would fail and back off.
pub(super) async fn admin_client(api: &ApiServer, user: &str, stop: &CancellationToken) -> kube::Client {
    let ready = async {
        while !api.is_ready() {
            tokio::time::sleep(READY_POLL).await;
        }
    };
    stop.run_until_cancelled(tokio::time::timeout(READY_TIMEOUT, ready)).await;
    tricorn_client::in_process(api.local_service(UserInfo::new(user, ["system:masters", "system:authenticated"]), None), "default")
}
