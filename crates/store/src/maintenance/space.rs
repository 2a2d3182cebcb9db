//! Disk space: the quota, the `NOSPACE` alarm, and defragmentation.

use crate::error::{Error, Result};
use crate::raft::node::RaftNode;
use crate::read::linearizable::LinearizableReads;
use crate::runtime::host;
use crate::runtime::ticker::{Ticker, retry_blocking};
use crate::state::State;
use crate::write::proposer::Proposer;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmType};
use tricorn_proto::peer::command::Op;

/// How long to wait for compacted rows to be deleted, which is throttled so that clients do not notice.
const PURGE_TIMEOUT: Duration = Duration::from_mins(10);
/// Marker file: this member has raised an alarm and must clear it, also after a restart on a larger disk.
const NOSPACE_FILE: &str = "nospace";
/// A log of this size is not purged early, even on a nearly full disk.
const MIN_LOG_BYTES: u64 = 16 << 20;
/// Attempts of an automatic defragmentation.
const DEFRAGMENT_ATTEMPTS: usize = 3;
/// The interval between checks of the disk and of the state's size.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Enforces the quota, watches free disk space, and defragments.
pub(crate) struct SpaceManager {
    node: Arc<RaftNode>,
    state: Arc<State>,
    reads: Arc<LinearizableReads>,
    proposer: Arc<Proposer>,
    /// The configured quota, which a cluster-wide one overrides.
    quota_bytes: u64,
    /// The last measured [`crate::Engine::headroom`].
    headroom: AtomicU64,
    /// The last compaction after which this process defragmented for lack of space.
    reclaimed: AtomicI64,
    /// Bytes of the largest write that was refused without raising an alarm, until [`Self::enforce_quota`] has considered one.
    refused: AtomicUsize,
    /// One defragmentation runs at a time.
    defragmenting: Arc<Semaphore>,
}

impl SpaceManager {
    pub fn new(node: Arc<RaftNode>, state: Arc<State>, reads: Arc<LinearizableReads>, proposer: Arc<Proposer>, quota_bytes: u64) -> Self {
        let (headroom, reclaimed, refused) = (AtomicU64::new(u64::MAX), AtomicI64::new(0), AtomicUsize::new(0));
        Self { node, state, reads, proposer, quota_bytes, headroom, reclaimed, refused, defragmenting: Arc::new(Semaphore::new(1)) }
    }

    /// Bytes by which the disk let the state grow at the last check.
    pub fn headroom(&self) -> u64 {
        self.headroom.load(Ordering::Relaxed)
    }

    pub fn is_defragmenting(&self) -> bool {
        self.defragmenting.available_permits() == 0
    }

    /// Defragments on request. Once started it continues if the caller gives up, and ends when the member stops.
    pub async fn defragment(self: &Arc<Self>) -> Result<()> {
        let (space, permit) = (self.clone(), self.defragmenting.clone().acquire_owned().await);
        let done = host::spawn(async move { (space.node.stop.run_until_cancelled(space.reclaim()).await, drop(permit)).0 }).await;
        done.ok().flatten().filter(|_| !self.node.stop.is_cancelled()).unwrap_or(Err(Error::Stopped))
    }

    /// Monitors free disk space. Without a quota the disks are the limit: they fill together, and all members would fail and not restart.
    /// One full disk stops no writes. This member raises the alarm when the voters with free space are no quorum, and clears it when they
    /// are.
    pub async fn watch_disk(self: Arc<Self>) {
        let alarm = AlarmMember { member_id: self.node.id, alarm: AlarmType::Nospace.into() };
        let disk = self.state.disk.clone();
        let marker = retry_blocking("read the nospace marker", &self.node.stop, move || disk.read(NOSPACE_FILE)).await;
        let mut has_raised = marker.flatten().is_some();
        let mut is_marked = has_raised;
        let set_marker = async |is_raised: bool| {
            let disk = self.state.disk.clone();
            host::blocking_io(move || if is_raised { disk.touch(NOSPACE_FILE) } else { disk.replace(NOSPACE_FILE, &[]) }).await.is_ok()
        };
        let mut ticks = Ticker::every(CHECK_INTERVAL, &self.node.stop);
        while ticks.next().await {
            let (state, log) = (self.state.engine(), self.node.log.engine.clone());
            let measure = move || {
                let headroom = state.headroom();
                // The log may have its own disk, where refusing writes would not help: it only has to recycle its files sooner. If the
                // state's disk is full too, the other members' may be as well, and a lagging member would have no space for a snapshot. So
                // keep the log then, unless it is what takes the space.
                (headroom, log.size() > MIN_LOG_BYTES && log.headroom() == 0 && (headroom > 0 || log.size() / 2 > state.size()))
            };
            let (headroom, log_is_too_long) = host::blocking(measure).await.unwrap_or((u64::MAX, false));
            let is_disk_full = headroom == 0;
            if log_is_too_long {
                self.node.log.raise_purge_target(self.node.applied.borrow().index);
            }
            if self.headroom.swap(headroom, Ordering::Relaxed) > 0 && is_disk_full {
                tracing::warn!("the disk is nearly full: free some space, or compact and defragment");
            }
            // With a quota, the alarm belongs to the quota. Read both at once: setting a quota clears the alarms.
            let alarms = self.state.alarms();
            let has_no_quota = alarms.quota.unwrap_or(self.quota_bytes) == 0;
            // A learner is never needed for a quorum.
            let quorum_may_need_it = has_no_quota && is_disk_full && self.node.raft.voter_ids().any(|voter| voter == self.node.id);
            // A partitioned member proposes nothing: it would be committed when it is no longer true.
            let Some(quorum_has_space) = (if quorum_may_need_it { self.quorum_has_space().await } else { Some(true) }) else { continue };
            if !quorum_has_space {
                // Write the marker first, or a crash would leave an alarm that no member clears.
                is_marked = is_marked || set_marker(true).await;
                has_raised = true;
                let why = "the disks are nearly full: writes that make the database larger are refused";
                self.proposer.raise(&alarms, AlarmType::Nospace, self.node.id, why).await;
            } else if has_raised && self.proposer.set_alarm(AlarmAction::Deactivate, alarm).await.is_ok() {
                tracing::info!("disk space is available again; cleared this member's NOSPACE alarm");
                (has_raised, is_marked) = (false, !set_marker(false).await);
            }
            if has_no_quota && self.node.leadership.borrow().is_leader {
                self.clear_alarms_of_absent_members().await;
            }
        }
    }

    /// Whether the responding voters with free space, including this one, are a quorum. `None` if too few respond to be one at all.
    async fn quorum_has_space(&self) -> Option<bool> {
        let lacks: Vec<bool> =
            self.node.voter_statuses().await.iter().map(|(_, group)| group.is_disk_full).chain([self.is_disk_full()]).collect();
        let is_quorum = |voters: usize| voters * 2 > self.node.raft.voter_ids().count();
        is_quorum(lacks.len()).then(|| is_quorum(lacks.iter().filter(|lacks| !**lacks).count()))
    }

    /// Clears the alarms of members that cannot, because they stopped on a full disk or were replaced. An alarm for member 0 is left to the
    /// client that set it.
    async fn clear_alarms_of_absent_members(&self) {
        let alarms = self.state.alarms();
        for alarm in
            alarms.alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Nospace && ![0, self.node.id].contains(&alarm.member_id))
        {
            if self.node.peer_status(alarm.member_id, self.node.election_timeout * 2).await.is_none()
                && self.quorum_has_space().await == Some(true)
                && self.proposer.set_alarm(AlarmAction::Deactivate, *alarm).await.is_ok()
            {
                tracing::info!(
                    member = %self.node.links.describe(alarm.member_id),
                    "cleared the NOSPACE alarm of an unreachable member: a quorum has disk space"
                );
            }
        }
    }

    /// Defragments after a compaction when space is short, since RocksDB's own compactions may leave many times the live data. Raises the
    /// alarm if the quota is still exceeded, including by writes that came through other members.
    pub async fn enforce_quota(self: Arc<Self>) {
        let enforce = async {
            // The size after the last defragmentation.
            let mut live_size = 0;
            let (mut ticks, mut puts) = (Ticker::every(CHECK_INTERVAL, &self.node.stop), self.node.counters.puts.get());
            while ticks.next().await {
                let (purged_revision, is_disk_full, quota) = (*self.state.purged_revision.borrow(), self.is_disk_full(), self.quota());
                let mut refused = self.refused.swap(0, Ordering::Relaxed);
                let mut now = if is_disk_full || quota != 0 { self.size().await } else { 0 };
                live_size = now.min(live_size);
                let is_over = |size| quota != 0 && size > quota;
                // Do not repeat it while most of the data is live, unless writes are being refused.
                let is_worth_it = now - live_size > now / 10 || self.state.alarms().is_full() || refused > 0 || is_over(now);
                // The alarm waits for one defragmentation only: waiting for those that become due meanwhile might never end.
                let mut has_waited = false;
                if purged_revision > self.reclaimed.load(Ordering::Relaxed) && (is_disk_full || now > quota / 5 * 4) && is_worth_it {
                    let _permit = self.defragmenting.acquire().await;
                    tracing::info!(size = now, "space is running low; defragmenting");
                    has_waited = self.reads.catch_up().await;
                    // Whatever remains afterwards counts as live. On a nearly full disk a retry would fail too.
                    for _ in 0..if is_disk_full { 1 } else { DEFRAGMENT_ATTEMPTS } {
                        let Err(error) = self.reclaim().await else { break };
                        tracing::warn!(%error, "automatic defragmentation failed");
                        ticks.next().await;
                    }
                    now = self.size().await;
                    live_size = now;
                    self.reclaimed.store(purged_revision, Ordering::Relaxed);
                    refused = refused.max(self.refused.swap(0, Ordering::Relaxed));
                }
                let has_grown = std::mem::replace(&mut puts, self.node.counters.puts.get()) != puts;
                // A member that is catching up passes through sizes that the others have left behind, so catch up and purge first.
                let is_current =
                    async || self.reads.read_barrier().await.is_ok() && (has_waited || self.state.compacted() <= purged_revision);
                if (refused > 0 || (has_grown && is_over(now))) && is_current().await && !self.state.alarms().is_full() {
                    let _alarm_raised = self.check_quota(refused).await;
                }
            }
        };
        self.node.stop.run_until_cancelled(enforce).await;
    }

    async fn size(&self) -> u64 {
        let engine = self.state.engine();
        host::blocking(move || engine.size()).await.unwrap_or(0)
    }

    /// The quota in bytes: the cluster-wide one, or else this member's configured one. 0 for no limit.
    pub fn quota(&self) -> u64 {
        self.state.quota().unwrap_or(self.quota_bytes)
    }

    /// Whether the disk was nearly full at the last check.
    pub fn is_disk_full(&self) -> bool {
        self.headroom.load(Ordering::Relaxed) == 0
    }

    /// Refuses a write that would exceed the quota, and raises the alarm that makes the other members refuse it too.
    pub async fn admit_growth(&self, op: &Op) -> Result<()> {
        let quota = self.quota();
        if quota == 0 || !tricorn_mvcc::takes_space(Some(op)) || !self.exceeds(quota, op.encoded_len()) {
            return Ok(());
        }
        // The quota may just have been raised.
        if self.reads.catch_up().await && self.state.compacted() <= self.reclaimed.load(Ordering::Relaxed) {
            return self.check_quota(op.encoded_len()).await;
        }
        if !self.exceeds(self.quota(), op.encoded_len()) {
            return Ok(());
        }
        // An alarm stays until it is cleared, and a defragmentation may be about to free space: `enforce_quota` decides.
        self.refused.fetch_max(op.encoded_len(), Ordering::Relaxed);
        Err(tricorn_mvcc::Error::NoSpace.into())
    }

    /// Raises the alarm and fails unless `more` bytes fit in the quota.
    async fn check_quota(&self, more: usize) -> Result<()> {
        // Read quota and alarms at once: a new quota clears the alarms, and the old one must not raise them again.
        let alarms = self.state.alarms();
        let quota = alarms.quota.unwrap_or(self.quota_bytes);
        if !self.exceeds(quota, more) {
            return Ok(());
        }
        let reason = format!("the database has reached its quota of {quota} bytes: writes that make it larger are refused");
        self.proposer.raise(&alarms, AlarmType::Nospace, self.node.id, &reason).await;
        Err(tricorn_mvcc::Error::NoSpace.into())
    }

    fn exceeds(&self, quota: u64, more: usize) -> bool {
        quota != 0 && quota.checked_sub(more as u64).is_none_or(|left| self.state.size(left) > left)
    }

    /// Returns once the rows of a compaction at this revision are deleted here.
    pub async fn await_purged(&self, revision: i64) -> Result<()> {
        let mut purged_revision = self.state.purged_revision.subscribe();
        let done = timeout(PURGE_TIMEOUT, purged_revision.wait_for(|at| *at >= revision)).await;
        done.map_err(|_| Error::Timeout)?.map(drop).map_err(|_| Error::Stopped)
    }

    /// Frees the disk space of everything compacted. It first waits for the rows to be deleted, which happens after a compaction has
    /// returned.
    pub async fn reclaim(&self) -> Result<()> {
        let has_leader = self.node.leadership.borrow().leader.is_some();
        let current = if has_leader { self.reads.read_barrier().await } else { Err(Error::NoLeader) };
        if let Err(error) = current.and(self.await_purged(self.state.compacted()).await) {
            tracing::warn!(%error, "defragmenting before all compacted rows are deleted; their space is not freed this time");
        }
        let (engine, damage) = (self.state.engine(), self.state.damage.clone());
        let done =
            host::blocking(move || engine.reclaim().inspect_err(|error| damage.fail_if_damage(error))).await.map_err(|_| Error::Stopped)?;
        done.map_err(|error| Error::disk("defragment", &error))
    }
}
