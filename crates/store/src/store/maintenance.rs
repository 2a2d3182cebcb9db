//! The maintenance API: hashes, alarms, quota, backups and defragmentation.

use crate::error::Result;
use crate::etcd_compat::export::stream_database;
use crate::maintenance::backup::SnapshotStream;
use crate::snapshot;
use crate::store::{Store, complete, unexpected};
use tricorn_mvcc::{KeyCount, KvHash};
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse};
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

impl Store {
    /// The hash of all revisions up to `revision`; 0 for the latest. See [`KvHash`].
    pub async fn hash_kv(&self, revision: i64) -> Result<KvHash> {
        self.await_own_writes().await;
        self.scan(move |reader, access| access.check_root().and_then(|()| reader.hash(revision))).await
    }

    /// The hash of everything that this member holds; see [`tricorn_mvcc::Reader::hash_everything`].
    pub async fn hash(&self) -> Result<u32> {
        self.scan(|reader, access| access.check_root().and_then(|()| reader.hash_everything())).await
    }

    /// Counts this member's keys, reusing an `earlier` count where possible.
    pub async fn census(&self, earlier: Option<KeyCount>) -> Result<KeyCount> {
        self.scan(move |reader, access| access.check_root().and_then(|()| reader.key_count(earlier))).await
    }

    /// Raises, clears or lists alarms.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        match self.inner.proposer.propose(&self.command(Op::Alarm(request), None).await?).await? {
            Reply::Alarm(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// The active alarms of all members, as far as this one has applied.
    #[must_use]
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.inner.state.alarms().alarms.clone()
    }

    /// Whether a `NOSPACE` alarm is active. Puts are then refused, and deletes still work.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.inner.state.alarms().is_full()
    }

    /// Sets the quota of all members in bytes, overriding their configuration; 0 for no limit. Clears the `NOSPACE` alarms.
    pub async fn set_quota(&self, bytes: u64) -> Result<()> {
        match self.inner.proposer.propose(&self.command(Op::Quota(peer::SetQuota { bytes }), None).await?).await? {
            Reply::Quota(_) => Ok(()),
            _ => unexpected(),
        }
    }

    /// Advances the revision by `by` and compacts all history, so that clients that saw lost writes must list again. Call it on a forced
    /// cluster before serving clients.
    pub async fn bump_revision(&self, by: i64) -> Result<()> {
        self.inner.proposer.propose(&self.command(Op::Bump(peer::BumpRevision { by }), None).await?).await.map(drop)
    }

    /// Streams a snapshot with every write acknowledged before the call; see [`crate::restore`]. A member without a leader sends what it
    /// has, since it may be the last survivor. A lagging or damaged member refuses if another voter has a better state.
    pub async fn snapshot(&self) -> Result<SnapshotStream> {
        self.stream(snapshot::stream_rows).await
    }

    /// [`Self::snapshot`] in etcd's format: chunks of whole database pages, then their SHA-256. See [`crate::restore_etcd`].
    pub async fn database(&self) -> Result<SnapshotStream> {
        self.stream(stream_database).await
    }

    async fn stream(&self, encode: snapshot::Encoder) -> Result<SnapshotStream> {
        self.require_root().await?;
        let stream = self.inner.backups.stream(encode).await?;
        // Check again on a state at least as new as the snapshot: this member may only now have applied `auth enable`.
        self.read(|_, access| access.check_root()).await?;
        Ok(stream)
    }

    /// Frees the disk space of deleted and compacted rows, without blocking other requests. If that finds damage, the member
    /// [fails](Store::failure).
    pub async fn defragment(&self) -> Result<()> {
        self.require_root().await?;
        self.inner.space.defragment().await
    }
}
