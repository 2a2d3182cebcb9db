//! What operators ask of a member: how it is, who belongs to the group, alarms, checksums, snapshots, space.

use crate::error::{Error, Result};
use crate::export::stream_database;
use crate::host;
use crate::members::{MemberInfo, check_urls, list};
use crate::node::Node;
use crate::scrub::level_voters;
use crate::snapshot;
use crate::start;
use crate::store::{Store, complete, unexpected};
use crate::types::{Member, member_to_wire};
use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use std::io;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use tricorn_mvcc::{Census, KvHash};
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse};
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::change_request::Change;
use tricorn_proto::peer::command::Op;

/// A member at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct Status {
    /// This member's id.
    pub member_id: u64,
    /// The cluster's id.
    pub cluster_id: u64,
    /// Who leads, when somebody does.
    pub leader: Option<u64>,
    /// The term of the present leader or election.
    pub term: u64,
    /// The last entry that this member's log has let go; 0 for none.
    pub purged_index: u64,
    /// The last entry of this member's log.
    pub last_index: u64,
    /// The last entry known to be committed.
    pub committed_index: u64,
    /// The last entry applied here.
    pub applied_index: u64,
    /// The newest revision here.
    pub revision: i64,
    /// The last compaction; -1 when there was none.
    pub compacted: i64,
    /// Bytes the state takes.
    pub db_size: u64,
    /// The quota; 0 for none.
    pub quota: u64,
    /// Bytes that this member's disk lets the state grow by; `u64::MAX` where that is not known.
    pub headroom: u64,
    /// This member follows and does not vote.
    pub is_learner: bool,
    /// Its state is known to be damaged, and has not been sent anew yet.
    pub is_damaged: bool,
    /// It is being defragmented.
    pub is_defragmenting: bool,
    /// A leader's state is coming in, or waits to be put in use.
    pub is_installing: bool,
    /// Watches that are open here.
    pub watchers: usize,
    /// Proposals without an answer yet.
    pub pending_proposals: usize,
    /// What is wrong with this member; empty when nothing is.
    pub errors: Vec<String>,
}

impl Status {
    /// Bytes that the state may take: the quota, or else what the disk allows. Alerts compare [`Self::db_size`] with this, and divide by it.
    #[must_use]
    pub fn bound(&self) -> i64 {
        let bytes = if self.quota == 0 { self.db_size.saturating_add(self.headroom).max(1) } else { self.quota };
        i64::try_from(bytes).unwrap_or(i64::MAX)
    }
}

/// Snapshots that clients get at once. Each takes a thread and up to some hundred megabytes, for as long as its client takes to read it.
pub(crate) const SNAPSHOTS: usize = 4;

/// A snapshot on its way.
pub struct SnapshotStream {
    /// The revision it was taken at.
    pub revision: i64,
    /// Its bytes, checksum included; an error ends it.
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

impl Store {
    /// The checksum of all revisions up to one; 0 for the newest. See [`KvHash`].
    pub async fn hash_kv(&self, revision: i64) -> Result<KvHash> {
        self.await_own_writes().await;
        self.scan(move |reader, access| access.root().and_then(|()| reader.hash(revision))).await
    }

    /// The checksum of everything that this member holds; see [`Reader::hash_everything`].
    pub async fn hash(&self) -> Result<u32> {
        self.scan(|reader, access| access.root().and_then(|()| reader.hash_everything())).await
    }

    /// How many keys this member has; see [`tricorn_mvcc::Reader::census`].
    pub async fn census(&self, earlier: Option<Census>) -> Result<Census> {
        self.scan(move |reader, access| access.root().and_then(|()| reader.census(earlier))).await
    }

    /// Whether this member applies nothing though others do, or the disk of its log does not answer. The [status](Self::status) says which.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.node().log_hangs() || self.node().leadership.borrow().is_stalled
    }

    /// This member at this moment.
    #[must_use]
    pub fn status(&self) -> Status {
        let node = self.node();
        let metrics: crate::members::Metrics = node.raft.metrics().borrow_watched().clone();
        let applied = *node.state.applied.borrow();
        let leadership = node.leadership.borrow().clone();
        let mut errors = Vec::new();
        if let Some(reason) = node.failure.reason() {
            errors.push(format!("etcdserver: {reason}"));
        }
        if leadership.leader.is_none() {
            errors.push(Error::NoLeader.to_string());
        }
        if leadership.is_stalled {
            errors.push("etcdserver: stalled: this member applies nothing though others do".into());
        }
        if node.log_hangs() {
            errors.push("etcdserver: stalled: the disk of this member's log does not answer".into());
        }
        let is_damaged = node.state.damage.is_noted();
        if is_damaged {
            errors.push("etcdserver: damaged: this member's state is to be sent anew when it starts again".into());
        }
        Status {
            is_damaged,
            is_defragmenting: node.defragmenting.available_permits() == 0,
            is_installing: node.state.is_staging(),
            member_id: node.id,
            cluster_id: node.cluster_id,
            leader: leadership.leader,
            term: leadership.term,
            purged_index: metrics.purged.map_or(0, |id| id.index),
            last_index: node.log.last_index(),
            committed_index: node.log.committed_index().max(applied.index),
            applied_index: applied.index,
            revision: applied.revision,
            compacted: node.state.compacted(),
            db_size: node.state.engine().size(),
            quota: node.quota(),
            headroom: node.headroom.load(Ordering::Relaxed),
            is_learner: !metrics.membership_config.voter_ids().any(|voter| voter == node.id),
            watchers: node.state.hub.watchers(),
            pending_proposals: node.permits_taken(),
            errors,
        }
    }

    /// Raises, clears or lists alarms.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        match self.node().propose(&self.command(Op::Alarm(request), None).await?).await? {
            Reply::Alarm(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// The alarms that are on, of any member, as far as this one knows.
    #[must_use]
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.node().state.room().alarms.clone()
    }

    /// Whether one of them is `NOSPACE`: nothing can be put then, and anything deleted.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.node().state.room().is_full()
    }

    /// Bytes that the state may take on every member from now on, whatever their configurations say; 0 for no bound. Alarms about space
    /// are taken back.
    pub async fn set_quota(&self, bytes: u64) -> Result<()> {
        match self.node().propose(&self.command(Op::Quota(peer::SetQuota { bytes }), None).await?).await? {
            Reply::Quota(_) => Ok(()),
            _ => unexpected(),
        }
    }

    /// Has revisions go on `by` later, and compacts all before: whoever has seen writes that are lost is told to begin anew. For a group
    /// that has been forced, before it serves anybody: a member of an earlier release would stop at it.
    pub async fn bump_revision(&self, by: i64) -> Result<()> {
        self.node().propose(&self.command(Op::Bump(peer::BumpRevision { by }), None).await?).await.map(drop)
    }

    /// The members of the group. With `linearizable`, as they were committed at some moment of the call; without, as this member's log has
    /// them, with a change that may still be taken back.
    pub async fn members(&self, linearizable: bool) -> Result<Vec<MemberInfo>> {
        self.require_user().await?;
        if !linearizable {
            return Ok(list(&self.node().membership()));
        }
        self.node().read_barrier().await?;
        let state = self.node().state.clone();
        let read = move || state.noticed(state.position().map_err(|error| Error::disk("read who is in the group", &error)));
        Ok(list(&host::blocking(read).await.map_err(|_| Error::Stopped)??.members))
    }

    /// Adds a member as a learner. Unless it is to stay one, it votes as soon as it has caught up. Its id is returned; start it
    /// with [`crate::Bootstrap::Join`].
    pub async fn member_add(&self, name: String, peer_urls: Vec<String>, client_urls: Vec<String>, learner: bool) -> Result<u64> {
        check_urls(&peer_urls)?;
        self.require_root_of_group().await?;
        let id = start::random_id();
        let member = Member { name, peer_urls, client_urls, promote: !learner };
        self.node().change(Change::Add(member_to_wire(id, &member))).await?;
        Ok(id)
    }

    /// Removes a member; refused when the others that can be reached would be too few.
    pub async fn member_remove(&self, id: u64) -> Result<()> {
        self.require_root_of_group().await?;
        self.node().change(Change::Remove(id)).await
    }

    /// Lets a learner that has caught up vote.
    pub async fn member_promote(&self, id: u64) -> Result<()> {
        self.require_root_of_group().await?;
        self.node().change(Change::Promote(id)).await
    }

    /// Tells the group where a member is reached now.
    pub async fn member_update(&self, id: u64, peer_urls: Vec<String>) -> Result<()> {
        check_urls(&peer_urls)?;
        self.require_root_of_group().await?;
        let member = Member { peer_urls, ..Member::default() };
        self.node().change(Change::Update(member_to_wire(id, &member))).await
    }

    /// Hands leadership to a voter.
    pub async fn move_leader(&self, id: u64) -> Result<()> {
        self.require_root_of_group().await?;
        self.node().change(Change::Lead(id)).await
    }

    /// The whole state as a stream of bytes, with everything that was acknowledged before. See [`crate::restore`]. A member without a
    /// leader sends what it has: it may be all that is left of its group. One that is behind or damaged refuses where another voter has something better.
    pub async fn snapshot(&self) -> Result<SnapshotStream> {
        self.stream(snapshot::stream_rows).await
    }

    /// The same as a snapshot of etcd's: chunks of whole pages of a database, then one of its SHA-256. See [`crate::restore_etcd`].
    pub async fn database(&self) -> Result<SnapshotStream> {
        self.stream(stream_database).await
    }

    async fn stream(&self, form: snapshot::Form) -> Result<SnapshotStream> {
        self.require_root().await?;
        let place = tokio::time::timeout_at(self.node().deadline(), self.node().snapshots.clone().acquire_owned()).await;
        let place = place.map_err(|_| Error::TooManyRequests)?.map_err(|_| Error::Stopped)?;
        self.node().refuse_a_bad_backup().await?;
        let sent = snapshot::send(&self.node().state, self.node().cluster_id, snapshot::Receiver::Client { form, _place: place }).await;
        let (head, chunks) = sent.map_err(|error| Error::disk("read the state for a snapshot", &error))?;
        // By a state that is no older than the one that is sent: this member may only now have heard that there are users.
        self.read(|_, access| access.root()).await?;
        Ok(SnapshotStream { revision: head.revision, chunks })
    }

    /// Gives back the space that deleted and compacted rows still take, in the background of everything else. A member that comes upon
    /// damage in that [fails](Store::failure).
    pub async fn defragment(&self) -> Result<()> {
        self.require_root().await?;
        let node = self.node().clone();
        let place = node.defragmenting.clone().acquire_owned().await;
        // Once it has begun it goes on when the caller gives up, and ends with the member.
        let done = host::spawn(async move { (node.stop.run_until_cancelled(node.reclaim()).await, drop(place)).0 }).await;
        done.ok().flatten().filter(|_| !self.node().stop.is_cancelled()).unwrap_or(Err(Error::Stopped))
    }
}

impl Node {
    /// Returns once this member has all that was acknowledged; or when it has not, or is damaged, and knows of nobody who is better to ask.
    async fn refuse_a_bad_backup(&self) -> Result<()> {
        if let Err(error) = self.read_barrier().await {
            let (is_led, applied) = (self.leadership.borrow().leader.is_some(), self.state.applied.borrow().index);
            if is_led && self.ask_voters().await.iter().any(|(_, group)| !group.damaged && group.applied > applied) {
                return Err(error);
            }
            tracing::warn!(%error, "a snapshot is sent though this member may be behind its group");
        }
        if self.state.damage.is_noted() || self.state.room().is_stray(self.id) {
            if level_voters(self).await.iter().any(|(_, group)| !group.damaged) {
                return Err(tricorn_mvcc::Error::Corrupt.into());
            }
            tracing::warn!("a snapshot is sent though this member is damaged, or differs from others");
        }
        Ok(())
    }
}
