//! Reads the etcd member that ran in this directory. Everything is checked before anything is changed, so that etcd can still fix what is
//! refused.

use super::dir::Dir;
use super::membership::EtcdMembership;
use super::replay;
use super::replay::Request;
use super::wal::{Log, is_change};
use crate::engine::Engine;
use crate::etcd_compat::import::EtcdDatabase;
use crate::types::members::check_urls;
use crate::types::{LogId, log_id};
use std::fs::{File, TryLockError};
use std::io;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmType};

const RESTART_AND_STOP: &str =
    "start etcd again, here and on enough members for a quorum, write a key, and stop this one first, with SIGTERM";
const RESTORE: &str = "start etcd here again, or restore a snapshot into an empty directory with `tricorn snapshot restore`";
const SAVE: &str = "start etcd here again with --snapshot-count 1, and write some keys, so that it saves another; or restore a snapshot";

/// The data of a stopped etcd member.
pub(super) struct EtcdMember {
    /// The database, locked the way etcd locks it.
    db: File,
    pub cluster_id: u64,
    pub member_id: u64,
    pub group: EtcdMembership,
    /// The last entry of its log.
    pub last: LogId,
    /// The highest term and the highest index that it knows of.
    pub end: LogId,
    pub alarms: Vec<AlarmMember>,
    /// The requests that are in the log but not in the database. The last ones may be uncommitted; a new leader would commit them too.
    pub unapplied: Vec<Request>,
}

fn refusal(what: impl std::fmt::Display, remedy: &str) -> io::Error {
    io::Error::other(format!("{what}: {remedy}"))
}

impl EtcdMember {
    /// With `is_forced`, the other members do not matter. Blocks.
    pub fn read(dir: &Dir, is_forced: bool) -> io::Result<Self> {
        dir.check_unused()?;
        let path = dir.snap().join("db");
        let unreadable = |error: &dyn std::fmt::Display| refusal(format!("{}: {error}", path.display()), RESTORE);
        let db = File::open(&path).map_err(|error| unreadable(&error))?;
        db.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => refusal("etcd is still running", "stop it"),
            TryLockError::Error(error) => unreadable(&error),
        })?;
        let read =
            EtcdDatabase::open(&db, true).and_then(|db| Ok((db.inspect()?.applied_index, db.alarms()?, db.member_ids()?, db.auth()?)));
        let (applied, alarms, known_ids, auth) = read.map_err(|error| unreadable(&error))?;
        let mut log = Log::read(&dir.wal(), applied).map_err(|error| refusal(error, RESTORE))?;
        let committed = log.state.commit.max(applied);
        let (snapshot, group) = EtcdMembership::saved(&dir.snap(), &log.marks, committed).map_err(|error| refusal(error, SAVE))?;
        if group.has_v2_keys || log.last_v2_write > snapshot.index {
            return Err(refusal("it has keys of API version 2, which is not served here", RESTORE));
        }
        // A snapshot from a leader replaces all entries before it.
        log.entries.retain(|entry| entry.term >= snapshot.leader_id.term && entry.index > snapshot.index);
        let last = log.last.max(snapshot);
        let behind = &log.entries[log.entries.partition_point(|entry| entry.index <= applied)..];
        if behind.len() as u64 != last.index.saturating_sub(applied) {
            return Err(refusal(format!("the log does not reach back to entry {applied}, with which the database ends"), RESTART_AND_STOP));
        }
        if !is_forced && behind.iter().any(|entry| is_change(entry) && entry.index > committed) {
            return Err(refusal("a change of members is under way", RESTART_AND_STOP));
        }
        let group = group.after(&log.entries, &known_ids, applied);
        let unapplied = behind.iter().filter_map(|entry| replay::request(entry).transpose()).collect::<io::Result<_>>();
        let etcd = Self {
            group: group.map_err(|error| refusal(error, RESTART_AND_STOP))?,
            unapplied: unapplied.map_err(|error| refusal(error, RESTART_AND_STOP))?,
            end: log_id(log.state.term.max(last.leader_id.term), last.index.max(applied)),
            cluster_id: log.member.cluster_id,
            member_id: log.member.member_id,
            db,
            last,
            alarms,
        };
        etcd.check(auth.enabled).map(|()| etcd)
    }

    /// Refuses data that is readable but cannot be continued safely.
    fn check(&self, has_auth: bool) -> io::Result<()> {
        let EtcdMembership { members, voters, .. } = &self.group;
        if let Some(id) = voters.iter().chain([&self.member_id]).find(|id| !members.contains_key(id)) {
            return Err(refusal(format!("member {id:x} has been removed, or is not known here yet"), RESTART_AND_STOP));
        }
        members.values().try_for_each(|member| check_urls(&member.peer_urls)).map_err(|error| refusal(error, "update that member"))?;
        let raised = self.unapplied.iter().filter_map(|(_, command)| replay::raises(command));
        let alarms: Vec<AlarmType> = self.alarms.iter().map(AlarmMember::alarm).chain(raised).collect();
        if alarms.contains(&AlarmType::Corrupt) {
            return Err(refusal(
                "etcd has the alarm CORRUPT",
                "start etcd again on all, replace the member that differs, disarm it, and write a key",
            ));
        }
        if replay::is_any_ambiguous(&self.unapplied, has_auth, alarms.contains(&AlarmType::Nospace)) {
            return Err(refusal("the log ends with a request that some releases of etcd refuse and others apply", RESTART_AND_STOP));
        }
        Ok(())
    }

    /// Imports its database into an empty engine. Blocks.
    pub fn import(&self, engine: &dyn Engine) -> io::Result<()> {
        EtcdDatabase::open(&self.db, true).and_then(|db| db.import(engine)).map(drop).map_err(io::Error::other)
    }
}
