//! Starts a member of `tricorn etcd`, serves clients, and shuts down.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;
use tricorn_etcd_api::{Address, EtcdApiConfig, TokenMode};
use tricorn_store::{Bootstrap, PeerListen, Store, shut_out_etcd};

use super::flags::{Args, PEER_URLS_FLAG};
use super::initial_cluster::check_is_listed;
use super::urls::FlagUrl;
use super::wal_dir;
use crate::process::{lock, open_files, signals};
use crate::store::{close_store, open_store};

impl Args {
    /// Runs until a signal.
    pub async fn run(self) -> Result<()> {
        self.logs.start()?;
        open_files::raise_limit();
        let stop = signals::shutdown()?;
        let dir = std::path::absolute(self.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.etcd", self.name))))?;
        let mut api_config = self.clients.config().await?;
        api_config.tokens = TokenMode::parse(&self.auth_token).map_err(anyhow::Error::msg).context("--auth-token")?;
        api_config.client_cert_auth = self.tls.client_cert_auth;
        api_config.max_request_bytes = self.max_request_bytes;
        api_config.max_learners = self.max_learners;
        let mut config = self.store_config(&dir).await?;
        let peers: Vec<FlagUrl<'_>> = self.listen_peer_urls.iter().map(|url| (PEER_URLS_FLAG, url.as_str())).collect();
        let mut tls = self.tls.listeners(&self.clients.urls(), &peers, &dir)?;
        (api_config.tls, config.peer_tls) = (tls.clients.take(), tls.peers.take());
        // Create nothing until all flags have been checked, because the first flags fix the member and cluster ids for good.
        if !Store::is_bootstrapped(&dir) && !Store::needs_takeover(&dir) {
            check_ports_are_free(&config.peer_listen, &api_config)?;
            if let Bootstrap::Group { members, .. } = &config.bootstrap {
                check_is_listed(&self.name, &config.peer_urls, members).await?;
            }
        }
        let wal_path = wal_dir::from_flag(&dir, self.wal_dir.as_deref())?;
        let _lock = lock::acquire_private(&dir)?;
        wal_dir::link(&dir, wal_path.as_deref())?;
        let Some(found) = stop.run_until_cancelled(self.discovery.complete(&mut config, &dir)).await else { return Ok(()) };
        found?;
        let takes_over = matches!(config.bootstrap, Bootstrap::Takeover { .. });
        let store = tokio::select! {
            store = open_store(config, &stop) => store?,
            never = extend_systemd_timeout(), if takes_over => match never {},
        };
        let Some(store) = store else { return Ok(()) };
        // Only here, because nothing may be added to etcd's data directory before the import is complete.
        tls.save_generated()?;
        if let Err(error) = shut_out_etcd(&dir) {
            tracing::warn!(%error, "failed to write the marker that stops etcd from starting in this data directory");
        }
        serve(&store, api_config, self.wait_cluster_ready_timeout, &stop).await?;
        close_store(&store, &dir, &stop).await
    }
}

/// Fails if an address cannot be bound.
fn check_ports_are_free(peers: &PeerListen, api_config: &EtcdApiConfig) -> Result<()> {
    let peers = if let PeerListen::Addresses(addresses) = peers { &addresses[..] } else { &[] };
    let clients = [&api_config.listen, &api_config.http_listen, &api_config.metrics_listen].into_iter().flatten();
    let clients = clients.filter_map(|address| if let Address::Tcp(address) = address { Some(address) } else { None });
    let listen = |address| std::net::TcpListener::bind(address).with_context(|| format!("listen on {address}"));
    peers.iter().chain(clients).map(listen).collect::<Result<Vec<_>>>().map(drop)
}

/// Serves clients until `stop` is cancelled or the store fails. Without a quorum, status requests and serializable reads still work.
async fn serve(store: &Store, api_config: EtcdApiConfig, ready_timeout: Duration, stop: &CancellationToken) -> Result<()> {
    tokio::select! {
        ready = tokio::time::timeout(ready_timeout, store.wait_until_ready()) => if ready.is_err() {
            let why = match store.leadership().borrow().leader {
                None => "there is no leader, so only serializable reads work",
                Some(_) => "this member serves requests, and will vote and publish its addresses once it has caught up",
            };
            tracing::warn!(reason = why, "timed out waiting for the ready notification");
        },
        _ = store.failure() => return Ok(()),
        () = stop.cancelled() => return Ok(()),
    }
    let closing = CancellationToken::new();
    let api = tricorn_etcd_api::serve(store.clone(), api_config, closing.clone()).await?;
    tokio::select! {
        () = notify_systemd_when_ready(store) => {}
        () = stop.cancelled() => {}
        _ = store.failure() => {}
    }
    store.step_down().await;
    closing.cancel();
    api.closed().await;
    Ok(())
}

/// etcd's systemd units have `Type=notify`. Readiness waits until this member has caught up, because a rolling restart then stops the next
/// one. Never returns.
async fn notify_systemd_when_ready(store: &Store) {
    while store.read_index().await.is_err() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    // Fails harmlessly when not run by systemd.
    let _ = sd_notify::notify(&[NotifyState::Ready, NotifyState::Status("")]);
    std::future::pending().await
}

/// An import from etcd waits for the other voters and reads all data. If systemd's start timeout killed it, it would start over.
async fn extend_systemd_timeout() -> Infallible {
    const EXTENSION_MICROS: u32 = 60_000_000;
    loop {
        let _ = sd_notify::notify(&[NotifyState::Status("importing etcd's data"), NotifyState::ExtendTimeoutUsec(EXTENSION_MICROS)]);
        tokio::time::sleep(Duration::from_micros((EXTENSION_MICROS / 6).into())).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tricorn_store::{MemoryDisk, StoreConfig};

    use super::super::initial_members;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_without_a_quorum_still_serves_requests() {
        let mut config = StoreConfig::new("a", MemoryDisk::default());
        let members = initial_members(&["a=http://127.0.0.1:1".into(), "b=http://127.0.0.1:2".into()]).unwrap();
        config.bootstrap = Bootstrap::Group { members, token: String::new() };
        let store = Store::start(config).await.unwrap();
        let port = tricorn_bench::ReservedPort::reserve().unwrap();
        let address = port.address();
        let response = async {
            let mut stream = loop {
                match TcpStream::connect(address).await {
                    Ok(stream) => break stream,
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            };
            stream.write_all(b"GET /livez HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n").await.unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            text
        };
        let (api_config, stop) =
            (EtcdApiConfig { listen: vec![tricorn_etcd_api::Address::Tcp(address)], ..EtcdApiConfig::default() }, CancellationToken::new());
        let text = tokio::select! {
            served = serve(&store, api_config, Duration::ZERO, &stop) => panic!("it has ended: {served:?}"),
            text = tokio::time::timeout(Duration::from_secs(60), response) => text.unwrap(),
        };
        assert!(text.ends_with("\r\n\r\nok\n"), "{text}");
        store.shutdown().await.unwrap();
    }
}
