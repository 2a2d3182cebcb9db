//! The API's virtual IP. The Raft leader holds it with a short lifetime in the kernel, and renews it only after a quorum has confirmed its
//! leadership. So a server that is killed, stopped or cut off loses the address without having to act.

mod check;
mod connections;
mod tenure;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::{sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tricorn_network::load_balancer::{FloatingAddress, FloatingLink};
use tricorn_store::{Leadership, Store};

pub use check::{check_cluster, prepare_host};
use tenure::{Step, Tenure, Timing};

/// How long a deposed leader waits to hear of its successor.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(600);
/// How much longer it keeps the address. Meanwhile its successor announces it, and responses in flight go out.
const HANDOVER_GRACE: Duration = Duration::from_millis(200);
/// How long connections get to close. Their last packet needs the address.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(700);
/// How often the holder reads the host's links.
const LINK_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How often a leader that cannot hold the address logs that and hands over leadership. The other servers may be no better off.
const STEP_DOWN_INTERVAL: Duration = Duration::from_secs(30);

/// Holds the virtual IP while this server leads.
pub struct Holder<F> {
    address: FloatingAddress,
    api_port: u16,
    store: Store,
    timing: Timing,
    set_withdrawn: F,
}

impl<F: Fn(bool) + Sync> Holder<F> {
    /// `set_withdrawn(true)` must close the connections to `api`, and new ones until `set_withdrawn(false)`. Their clients would
    /// otherwise wait for data that can no longer reach them.
    pub fn new(api: SocketAddr, store: Store, election_timeout: Duration, set_withdrawn: F) -> Self {
        Self { address: FloatingAddress(api.ip()), api_port: api.port(), store, timing: Timing::new(election_timeout), set_withdrawn }
    }

    /// Runs until `stop` is cancelled. It then hands over leadership, so that the address does not wait for the rest of the shutdown.
    pub async fn run(self, stop: CancellationToken) {
        let mut leadership = self.store.leadership();
        let leads = |now: &Leadership| now.is_leader && !now.is_stalled;
        while !stop.is_cancelled() {
            let elected = async { leadership.wait_for(leads).await.map(|now| now.term).ok() };
            let Some(Some(term)) = stop.run_until_cancelled(elected).await else { return };
            (self.set_withdrawn)(false);
            tokio::select! {
                () = Box::pin(self.lead(term)) => {}
                () = async { drop(leadership.wait_for(|now| !leads(now) || now.term != term).await) } => {}
                () = async { stop.cancelled().await; self.store.step_down().await } => {}
            }
            self.release(term).await;
        }
    }

    /// Gives up the address that was held in `term`.
    async fn release(&self, term: u64) {
        // The request that moved the leadership is answered only once the election is over.
        let mut leadership = self.store.leadership();
        let is_elected = async { drop(leadership.wait_for(|now| now.term == term || now.leader.is_some()).await) };
        let _ = timeout(SUCCESSOR_TIMEOUT, is_elected).await;
        sleep(HANDOVER_GRACE).await;
        (self.set_withdrawn)(true);
        let _ = timeout(CLOSE_TIMEOUT, connections::until_closed(SocketAddr::new(self.address.0, self.api_port))).await;
        match self.address.release().await {
            Ok(()) => tracing::info!(address = %self.address.0, "released the virtual IP"),
            Err(error) => tracing::warn!(address = %self.address.0, %error, "failed to release the virtual IP; it expires by itself"),
        }
    }

    /// Holds the address during `term`, and retries after a failure. It never returns.
    async fn lead(&self, term: u64) {
        // One failure may be a link that has just changed.
        let mut step_down_at = None;
        loop {
            let began = Instant::now();
            let Err(error) = self.hold(term).await;
            if began.elapsed() > LINK_REFRESH_INTERVAL {
                step_down_at = None;
            }
            if Instant::now() >= *step_down_at.get_or_insert(Instant::now() + self.timing.lifetime) {
                let (address, error) = (self.address.0, format!("{error:#}"));
                tracing::warn!(%address, error, "failed to hold the virtual IP; handing over leadership");
                step_down_at = Some(Instant::now() + STEP_DOWN_INTERVAL);
                self.store.step_down().await;
            }
            sleep(self.timing.renew_interval()).await;
        }
    }

    /// Holds the address until its link fails or changes.
    async fn hold(&self, term: u64) -> Result<std::convert::Infallible> {
        let mut link = self.address.open().await?.context("no link in its subnet has a carrier")?;
        let (mut tenure, mut refreshed) = (None, Instant::now());
        loop {
            if refreshed.elapsed() >= LINK_REFRESH_INTERVAL {
                ensure!(link.refresh().await?, "its link has changed or lost its carrier");
                refreshed = Instant::now();
            }
            let began = Instant::now();
            if self.is_confirmed(term).await {
                let tenure = tenure.get_or_insert_with(|| {
                    tracing::info!(address = %self.address.0, term, "holding the virtual IP");
                    Tenure::new(self.timing, began)
                });
                self.renew(&link, tenure, began).await?;
            }
            sleep_until((began + self.timing.renew_interval()).into()).await;
        }
    }

    /// Whether a quorum has just confirmed that this server leads in `term`.
    async fn is_confirmed(&self, term: u64) -> bool {
        let began = Instant::now();
        let has_read = matches!(timeout(self.timing.confirm_timeout(), self.store.read_index()).await, Ok(Ok(_)));
        // A follower's read succeeds too. And a process that was stopped meanwhile may find the result before its timeout.
        let now = self.store.leadership().borrow().clone();
        has_read && now.is_leader && now.term == term && began.elapsed() <= self.timing.confirm_timeout()
    }

    async fn renew(&self, link: &FloatingLink, tenure: &mut Tenure, now: Instant) -> Result<()> {
        let rival = link.rival();
        match tenure.step(rival.is_some(), now) {
            Step::Hold { announce, probe } => {
                link.hold(self.timing.lifetime).await?;
                if probe {
                    link.probe()?;
                }
                if announce {
                    link.announce()?;
                }
            }
            Step::Yield => {
                let (address, mac) = (self.address.0, rival.unwrap_or_default());
                tracing::error!(%address, %mac, "another machine has the virtual IP; leaving it to that machine: choose an unused --vip");
                link.release().await?;
            }
            Step::Wait => link.probe()?,
        }
        Ok(())
    }
}
