//! Rotates the certificate authorities and the service account key while the cluster runs.
//!
//! The store holds the [phase](crate::protocol::RotationPhase) and each server's acknowledgement. Every server reconciles its own keys
//! with that, so a restart or a change of leader needs no special handling. The private keys go from server to server, never through the
//! store.

mod plan;
pub(crate) mod records;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tricorn_store::{MemberInfo, Store, WatchMessage};

use crate::certificates::ServerCertificates;
use crate::keys::KeySet;
use crate::protocol::{BASE_PATH, Rotation};
use plan::{Servers, Step};
use records::Records;

/// The delay before a step that failed or waits for another server is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long another server may take to respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// One server's part in rotations.
pub struct Rotator {
    /// The server's store.
    pub store: Store,
    /// Its keys and certificates.
    pub certificates: Arc<ServerCertificates>,
    /// The API's port, the same on every server.
    pub api_port: u16,
}

impl Rotator {
    /// Keeps this server's keys in the phase that the store names, and advances the phase when all servers are in it. Never returns.
    pub async fn run(self) {
        let (mut keys, mut last_error) = (self.certificates.watch_keys(), None);
        loop {
            // Both before the records are read, so that no change is missed.
            let mut changes = records::watch(&self.store);
            keys.mark_unchanged();
            let stepped = self.step().await;
            let error = stepped.as_ref().err().map(|error| format!("{error:#}"));
            if error.is_some() && error != last_error {
                tracing::warn!(error, "failed to follow the rotation of the cluster's keys; retrying");
            }
            last_error = error;
            let changed = async {
                // A store that has stopped ends every watch at once.
                if matches!(changes.next().await, None | Some(WatchMessage::Canceled { .. })) {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            tokio::select! {
                _ = keys.changed() => {}
                () = changed => {}
                () = tokio::time::sleep(RETRY_DELAY), if !matches!(stepped, Ok(Step::Idle)) => {}
            }
        }
    }

    /// Takes the next step, and returns it.
    async fn step(&self) -> Result<Step> {
        // The keys are taken first. Otherwise keys that arrive in between would look newer than the store.
        let keys = self.certificates.keys();
        let records = Records::read(&self.store).await?;
        let mut servers = Servers { is_leader: self.store.leadership().borrow().is_leader, ..Servers::default() };
        for (member, is_current) in &records.servers {
            if member.id == self.store.member_id() {
                servers.has_acknowledged = *is_current;
            } else {
                *if *is_current { &mut servers.current } else { &mut servers.lagging } += 1;
            }
        }
        let step = plan::next_step(&keys, records.rotation.as_ref(), servers);
        match (&step, &records.rotation) {
            (Step::Write(rotation), _) => drop(records.replace(&self.store, rotation.as_ref(), &[]).await?),
            (Step::Idle | Step::Wait, _) | (_, None) => {}
            (Step::Apply, Some(rotation)) => self.apply(rotation.clone(), None).await?,
            (Step::Acknowledge, Some(rotation)) => records::acknowledge_server(&self.store, rotation).await?,
            (Step::Generate, Some(rotation)) => {
                let new = keys.successor(rotation.scope, SystemTime::now())?;
                // A higher id, so that a server which holds keys of an earlier attempt replaces them, and never the reverse.
                let rotation = Rotation { id: rotation.id + 1, new_keys: Some(new.digest()), ..rotation.clone() };
                if records.replace(&self.store, Some(&rotation), &[]).await? {
                    self.apply(rotation, Some(new)).await?;
                }
            }
            (Step::SendKeys, _) => {
                let new = keys.other.as_ref().map(KeySet::to_pem);
                let sent = join_all(records.lagging().map(|member| self.post::<()>(member, "/rotation/keys", &new))).await;
                sent.into_iter().collect::<Result<()>>().context("send the new keys")?;
            }
            (Step::Mismatch, _) => {
                bail!("this server's keys are older than the cluster's: stop it, copy pki/keys.json from another server, and start it")
            }
        }
        Ok(step)
    }

    /// Saves and uses the keys of `rotation`, which may need the `received` ones.
    pub(crate) async fn apply(&self, rotation: Rotation, received: Option<KeySet>) -> Result<()> {
        let certificates = self.certificates.clone();
        // Blocks on fsync.
        tokio::task::spawn_blocking(move || certificates.follow(&rotation, received.as_ref())).await.context("save the keys")?
    }

    /// Posts to a route of another server. Its certificate must have a name that only servers get.
    pub(crate) async fn post<A: DeserializeOwned>(&self, member: &MemberInfo, route: &str, body: &(impl Serialize + Sync)) -> Result<A> {
        let exchange = async {
            let peer: http::Uri = member.member.peer_urls.first().context("it has no address")?.parse()?;
            let url = format!("https://{}:{}", peer.host().context("it has no address")?, self.api_port);
            let request = http::Request::post(format!("{BASE_PATH}{route}")).header(http::header::CONTENT_TYPE, "application/json");
            let (client, request) = (self.certificates.admin_client(&url)?, request.body(serde_json::to_vec(body)?)?);
            let response = tokio::time::timeout(REQUEST_TIMEOUT, client.request(request)).await;
            anyhow::Ok(response.with_context(|| format!("no response from {url} within {} s", REQUEST_TIMEOUT.as_secs()))??)
        };
        exchange.await.with_context(|| format!("server {}", records::label(member)))
    }
}
