//! Wires up the check before `--cluster-init`, and the enforcement of revoked certificates.

use anyhow::{Context, Result};
use tokio_util::sync::CancellationToken;
use tricorn_cluster::join::FirstStart;
use tricorn_pki::CertificateId;

use super::{Config, Running, https_url};

/// Refuses to create a cluster if there are signs of an existing one. The server's ports must not be bound yet.
pub(super) async fn check_first_start(config: &Config) -> Result<()> {
    let first_start = FirstStart {
        vip_url: config.vip.address.map(|vip| https_url(vip, config.api_port)),
        peer_address: config.store_listen_address(config.peer_port),
        backup_dir: config.backups.dir.clone(),
    };
    first_start.check(&config.join).await
}

/// Enforces new revocations, and replaces the server's own kubeconfig if it is revoked. Runs until `stop` is cancelled.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let Running { config, membership, certificates, store, .. } = server;
    let admin_certificate = || {
        let pem = tricorn_pki::files::read(&config.join.data_dir.join("pki/admin.crt")).ok()?;
        CertificateId::signed_by(&pem, &certificates.keys().trusted_ca_pem()).ok().flatten()
    };
    let replace = async || {
        let certificates = certificates.clone();
        // Blocks on fsync.
        tokio::task::spawn_blocking(move || certificates.rotate()).await.context("issue certificates")?.map(drop)
    };
    let revocations = &membership.revocations;
    stop.run_until_cancelled(async { tokio::join!(revocations.follow(store), revocations.keep_admin_valid(admin_certificate, replace)) })
        .await;
    Ok(())
}
