//! Reads an etcd database file and imports it into an engine.

use crate::engine::Engine;
use crate::error::Result;
use crate::etcd_compat::bolt::Bolt;
use crate::integrity::repair::PROGRESS_LOG_INTERVAL;
use crate::snapshot::info::{SnapshotInfo, copy_failed, read_failed};
use prost::Message;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::time::Instant;
use tricorn_mvcc::{AuthState, Import, PendingWrites};
use tricorn_proto::authpb::{Role, User};
use tricorn_proto::etcdserverpb::AlarmMember;
use tricorn_proto::mvccpb::KeyValue;

/// Bytes of rows that are written at once.
const BATCH_BYTES: usize = 8 << 20;
const NEVER: i64 = -1;
/// The key for the cluster id in a member's row, in databases that Tricorn has exported.
pub(crate) const CLUSTER: &str = "clusterID";

/// etcd's record of a lease (`leasepb.Lease`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    #[prost(int64, tag = "3")]
    pub remaining: i64,
}

/// An etcd database whose checksum, if any, has been verified.
pub(crate) struct EtcdDatabase<'a> {
    bolt: Bolt<'a>,
}

/// The error for a malformed etcd file.
pub(crate) fn invalid_data(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

fn big_endian(row: &[u8]) -> Option<i64> {
    row.get(..8).and_then(|head| head.try_into().ok()).map(i64::from_be_bytes)
}

impl<'a> EtcdDatabase<'a> {
    /// With `copied`, the file comes from a data directory and has no checksum.
    pub fn open(file: &'a File, copied: bool) -> Result<Self> {
        Bolt::check(file, copied).map_err(read_failed)?;
        Ok(Self { bolt: Bolt::open(file).map_err(read_failed)? })
    }

    fn number(&self, name: &[u8]) -> Result<Option<i64>> {
        Ok(self.bolt.get(b"meta", name).map_err(read_failed)?.as_deref().and_then(big_endian))
    }

    /// A compaction counts from the moment it is scheduled.
    fn compacted(&self) -> Result<i64> {
        let both = [self.number(b"finishedCompactRev")?, self.number(b"scheduledCompactRev")?];
        Ok(both.into_iter().flatten().max().unwrap_or(NEVER))
    }

    /// The member names in the snapshot, and their cluster id; 0 unless all rows name the same one.
    fn members(&self) -> Result<(Vec<String>, u64)> {
        let (mut names, mut clusters) = (Vec::new(), BTreeSet::new());
        let read = self.bolt.rows(b"members", &mut |_, value| {
            let member: serde_json::Value = serde_json::from_slice(value).map_err(invalid_data)?;
            names.push(member.get("name").and_then(serde_json::Value::as_str).unwrap_or_default().to_owned());
            clusters.insert(member[CLUSTER].as_u64());
            Ok(())
        });
        read.map_err(read_failed)?;
        Ok((names, clusters.pop_first().flatten().filter(|_| clusters.is_empty()).unwrap_or(0)))
    }

    /// All rows of a small bucket.
    fn all<T: Message + Default>(&self, bucket: &[u8]) -> Result<Vec<T>> {
        let mut all = Vec::new();
        let read = self.bolt.rows(bucket, &mut |_, value| {
            all.push(T::decode(value).map_err(invalid_data)?);
            Ok(())
        });
        read.map_err(read_failed)?;
        Ok(all)
    }

    /// The ids of the current and the removed members.
    pub fn member_ids(&self) -> Result<BTreeSet<u64>> {
        let mut ids = BTreeSet::new();
        let mut take = |key: &[u8], _: &[u8]| {
            u64::from_str_radix(&String::from_utf8_lossy(key), 16).map(|id| _ = ids.insert(id)).map_err(invalid_data)
        };
        [&b"members"[..], b"members_removed"].into_iter().try_for_each(|bucket| self.bolt.rows(bucket, &mut take)).map_err(read_failed)?;
        Ok(ids)
    }

    /// The active alarms. A restore drops them.
    pub fn alarms(&self) -> Result<Vec<AlarmMember>> {
        let mut alarms = Vec::new();
        let read = self.bolt.rows(b"alarm", &mut |key, _| AlarmMember::decode(key).map(|alarm| alarms.push(alarm)).map_err(invalid_data));
        read.map(|()| alarms).map_err(read_failed)
    }

    /// Whether authentication is enabled, and the auth revision.
    pub fn auth(&self) -> Result<AuthState> {
        let row = |name: &[u8]| self.bolt.get(b"auth", name).map_err(read_failed);
        let revision = row(b"authRevision")?.as_deref().and_then(big_endian).and_then(|revision| u64::try_from(revision).ok());
        let enabled = row(b"authEnabled")?.as_deref() == Some(&[1]);
        Ok(AuthState { enabled, revision: revision.unwrap_or(AuthState::default().revision) })
    }

    /// Reads and summarizes the whole database.
    pub fn inspect(&self) -> Result<SnapshotInfo> {
        let (mut rows, mut last) = (0, 0);
        let read = self.bolt.rows(b"key", &mut |key, value| {
            KeyValue::decode(value).map_err(invalid_data)?;
            last = big_endian(key).ok_or_else(|| invalid_data("a revision's key is too short"))?;
            rows += 1;
            Ok(())
        });
        read.map_err(read_failed)?;
        self.info(last.max(self.compacted()?).max(1), rows)
    }

    /// Completes the summary with the database's metadata.
    fn info(&self, revision: i64, rows: u64) -> Result<SnapshotInfo> {
        let applied = self.number(b"consistent_index")?.and_then(|index| u64::try_from(index).ok());
        let (bytes, (members, cluster_id)) = (self.bolt.length(), self.members()?);
        Ok(SnapshotInfo { cluster_id, revision, applied_index: applied.unwrap_or(0), rows, bytes, members })
    }

    /// Writes its history, leases, users and roles into an empty engine.
    pub fn import(&self, engine: &dyn Engine) -> Result<SnapshotInfo> {
        let mut rows = Writer { engine, import: Import::default(), held: Vec::new(), bytes: 0, last_logged: Instant::now() };
        self.bolt.rows(b"key", &mut |key, value| rows.take(key, value)).map_err(copy_failed)?;
        rows.write(|_, _| Ok(())).map_err(copy_failed)?;
        let leases: Vec<Lease> = self.all(b"lease")?;
        let (users, roles) = (self.all::<User>(b"authUsers")?, self.all::<Role>(b"authRoles")?);
        let auth = self.auth()?;
        let compacted = self.compacted()?;
        let count = rows.import.rows();
        let mut revision = 0;
        let ended = rows.write(|import, pending| {
            for lease in &leases {
                import.lease(pending, lease.id, lease.ttl, lease.remaining);
            }
            users.iter().for_each(|user| import.user(pending, user));
            roles.iter().for_each(|role| import.role(pending, role));
            import.auth(pending, auth);
            revision = import.clone().finish(pending, compacted);
            Ok(())
        });
        ended.map_err(copy_failed)?;
        self.info(revision, count)
    }
}

/// Writes history in batches.
struct Writer<'e> {
    engine: &'e dyn Engine,
    import: Import,
    held: Vec<(Vec<u8>, KeyValue)>,
    bytes: usize,
    /// When progress was last logged.
    last_logged: Instant,
}

impl Writer<'_> {
    fn take(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.bytes += key.len() + value.len();
        self.held.push((key.to_vec(), KeyValue::decode(value).map_err(invalid_data)?));
        if self.bytes > BATCH_BYTES { self.write(|_, _| Ok(())) } else { Ok(()) }
    }

    /// Writes the buffered rows, and whatever `more` adds.
    fn write(&mut self, more: impl FnOnce(&Import, &mut PendingWrites<'_>) -> io::Result<()>) -> io::Result<()> {
        let view = self.engine.view()?;
        let mut pending = PendingWrites::new(view.as_ref());
        for (key, kv) in self.held.drain(..) {
            self.import.row(&mut pending, &key, kv).map_err(invalid_data)?;
        }
        self.bytes = 0;
        if self.last_logged.elapsed() >= PROGRESS_LOG_INTERVAL {
            self.last_logged = Instant::now();
            tracing::info!(versions = self.import.rows(), "importing etcd's database");
        }
        more(&self.import, &mut pending)?;
        pending.store(|changes| self.engine.write(changes, false))
    }
}
