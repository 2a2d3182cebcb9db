//! What runs on a server beside its APIs and controllers.

use std::sync::Arc;

use anyhow::Result;
use futures::future::{FutureExt, join_all};
use tokio_util::sync::CancellationToken;
use tricorn_apiserver::ApiServer;
use tricorn_cluster::ServerCertificates;
use tricorn_cluster::join::ServerMembership;
use tricorn_store::Store;

use super::{Config, access, backup, manifests, metrics, readiness, status, vip, worker};

/// The parts of a server that is serving.
#[derive(Clone, Copy)]
pub(super) struct Running<'a> {
    pub config: &'a Config,
    pub membership: &'a ServerMembership,
    pub certificates: &'a Arc<ServerCertificates>,
    pub store: &'a Store,
    pub api: &'a ApiServer,
    pub etcd_api: &'a tricorn_etcd_api::EtcdApi,
}

/// Runs the services until `stop` is cancelled. One that fails cancels `stop`, and its error is returned once all have ended.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let services = [
        access::run(server, stop).boxed_local(),
        backup::run(server, stop).boxed_local(),
        manifests::run(server, stop).boxed_local(),
        metrics::run(server, stop).boxed_local(),
        readiness::run(server, stop).boxed_local(),
        status::run(server, stop).boxed_local(),
        vip::run(server, stop).boxed_local(),
        worker::run(server, stop).boxed_local(),
    ];
    join_all(services.map(|service| async { service.await.inspect_err(|_| stop.cancel()) })).await.into_iter().collect()
}
