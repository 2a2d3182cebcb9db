//! One server's copy of the revocations.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use tricorn_apiserver::RevokedCertificates;
use tricorn_net::Backoff;
use tricorn_pki::CertificateId;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_store::{Store, WatchMessage, WatchOptions};

use super::{Revocation, all_keys, read};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const REPLACE_BACKOFF: Backoff = Backoff::new(RETRY_DELAY, Duration::from_mins(1));

type List = Arc<Vec<Revocation>>;

/// The revocations that this server enforces.
#[derive(Default)]
pub struct Revocations {
    /// What the API server checks.
    pub certificates: Arc<RevokedCertificates>,
    enforced: watch::Sender<List>,
    /// The last list under which the server's own kubeconfig was known to be valid.
    confirmed: watch::Sender<List>,
}

impl Revocations {
    /// Enforces every revocation that was committed before the call. Waits for a quorum, for as long as it takes.
    pub(crate) async fn load(&self, store: &Store) {
        while let Err(error) = self.reload(store, all_keys()).await {
            tracing::warn!(error = format!("{error:#}"), "failed to load the revoked certificates; the API is not served until then");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Enforces each revocation as soon as this member has applied it. Never returns.
    pub async fn follow(&self, store: &Store) {
        loop {
            if let Err(error) = self.watch(store).await {
                tracing::warn!(error = format!("{error:#}"), "failed to reload the revoked certificates; retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn watch(&self, store: &Store) -> Result<()> {
        // Serializable, so that an applied revocation is enforced even if the quorum is lost right afterwards.
        let request = RangeRequest { serializable: true, ..all_keys() };
        // The watch starts before the read, so no change falls between them.
        let mut watcher =
            store.watch(WatchOptions { key: request.key.clone(), range_end: request.range_end.clone(), ..WatchOptions::default() });
        loop {
            self.reload(store, request.clone()).await?;
            if matches!(watcher.next().await, None | Some(WatchMessage::Canceled { .. })) {
                return Ok(());
            }
        }
    }

    async fn reload(&self, store: &Store, request: RangeRequest) -> Result<()> {
        let list = Arc::new(read(store, request).await?);
        let checked = list.clone();
        self.certificates.replace(move |certificate| covers(&checked, certificate));
        self.enforced.send_replace(list);
        Ok(())
    }

    /// Calls `replace` whenever the certificate in this server's own kubeconfig, which `current` reads, is revoked. Never returns.
    pub async fn keep_admin_valid(&self, current: impl Fn() -> Option<CertificateId>, replace: impl AsyncFn() -> Result<()>) {
        let mut enforced = self.enforced.subscribe();
        loop {
            let list = enforced.borrow_and_update().clone();
            let is_revoked = || !list.is_empty() && current().is_some_and(|certificate| covers(&list, &certificate));
            let mut failures = 0;
            while failures > 0 || is_revoked() {
                match replace().await {
                    // It was issued in the second of the revocation, or this server's clock is behind.
                    Ok(()) if is_revoked() => {}
                    Ok(()) => {
                        tracing::info!("replaced this server's kubeconfig, whose certificate was revoked");
                        break;
                    }
                    Err(error) => tracing::error!(error = format!("{error:#}"), "failed to replace this server's revoked kubeconfig"),
                }
                tokio::time::sleep(REPLACE_BACKOFF.delay(failures)).await;
                failures += 1;
            }
            self.confirmed.send_replace(list);
            if enforced.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether this server refuses the certificate.
    pub(crate) fn is_revoked(&self, certificate: &CertificateId) -> bool {
        covers(&self.enforced.borrow(), certificate)
    }

    /// Returns once the revocation `id` is enforced, and the server's own kubeconfig is valid.
    pub(crate) async fn confirm(&self, id: &str) {
        // The sender is a field of `self`, so the channel stays open.
        let _ = self.confirmed.subscribe().wait_for(|list| list.iter().any(|revocation| revocation.id == id)).await;
    }
}

fn covers(list: &[Revocation], certificate: &CertificateId) -> bool {
    list.iter().any(|revocation| revocation.covers(certificate))
}
