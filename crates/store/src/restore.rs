//! Backups: looking at a snapshot, and making a data directory from one.

use crate::config::InitialMember;
use crate::current;
use crate::engine::{Disk, Engine, Purpose};
use crate::error::{Error, Result};
use crate::foreign::Foreign;
use crate::identity::{self, FORMAT, Identity};
use crate::log;
use crate::position::Position;
use crate::snapshot::{Decoder, Loader};
use crate::start::{founded_cluster, founder_id};
use crate::types::{LogId, Member};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use tricorn_mvcc::Pending;

const CHUNK: usize = 1 << 20;
/// The most with which a restored group may begin. What is left lasts two thousand years at a million writes a second.
const HIGHEST_REVISION: i64 = i64::MAX - (1 << 56);
/// Files that say something of a state or a log, and would say it of the next one.
pub(crate) const NOTES: [&str; 5] = [current::FILE, current::COMING, crate::damage::FILE, log::LOST, crate::mend::PEERS];
/// The engines that a restore makes.
const FILLED: [&str; 2] = [current::FIRST, log::ENGINE];

/// What a snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The cluster it was taken of; 0 for one of another etcd, which does not say.
    pub cluster_id: u64,
    /// The revision it was taken at.
    pub revision: i64,
    /// Log entries it stands for.
    pub applied_index: u64,
    /// Rows of all tables.
    pub rows: u64,
    /// Its length in bytes.
    pub bytes: u64,
    /// Names of the members at that time.
    pub members: Vec<String>,
}

/// For whom a snapshot is restored.
pub struct RestoreConfig {
    /// The member's name.
    pub name: String,
    /// Where its data will live; must be empty.
    pub disk: Arc<dyn Disk>,
    /// All members of the group that begins anew, this one too. Each restores the same snapshot with the same list, and all that follows alike.
    pub members: Vec<InitialMember>,
    /// As in [`crate::Bootstrap::Group`].
    pub token: String,
    /// How far revisions begin behind those of the snapshot, so that none is given twice to whoever saw what came after it.
    pub bump_revision: i64,
    /// Makes history unreadable, so that watches begin anew.
    pub mark_compacted: bool,
}

fn failed(operation: &str, error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Error::Snapshot(error.to_string()),
        _ => Error::disk(operation, error),
    }
}

/// Blames the snapshot only for what is wrong with it.
pub(crate) fn read_failed(error: io::Error) -> Error {
    failed("read the snapshot", &error)
}

/// The same where it is written meanwhile.
pub(crate) fn copy_failed(error: io::Error) -> Error {
    failed("copy the snapshot into the data directory", &error)
}

fn chunks(mut source: impl Read, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> Result<()> {
    let mut buffer = vec![0; CHUNK];
    loop {
        match source.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => take(&buffer[..length]).map_err(copy_failed)?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(read_failed(error)),
        }
    }
}

/// Reads a snapshot to its end, and checks it. Blocks.
pub fn inspect(source: impl Read) -> Result<SnapshotInfo> {
    let mut decoder = Decoder::new();
    let mut rows = Vec::new();
    chunks(source, |chunk| {
        rows.clear();
        decoder.feed(chunk, &mut rows)
    })?;
    let (count, bytes) = (decoder.rows(), decoder.bytes());
    let head = decoder.finish().map_err(read_failed)?;
    Ok(SnapshotInfo {
        cluster_id: head.cluster_id,
        revision: head.revision,
        applied_index: head.position.applied.map_or(0, |id| id.index),
        rows: count,
        bytes,
        members: head.position.members.nodes().map(|(_, member)| member.name.clone()).collect(),
    })
}

/// Whether a file is the database of another etcd: see [`inspect_etcd`] and [`restore_etcd`].
pub fn is_etcd(file: &File) -> Result<bool> {
    crate::bolt::is_bolt(file).map_err(read_failed)
}

/// As [`inspect`], for a snapshot of another etcd, as `etcdctl snapshot save` writes it. `copied`: it is a database file from a data
/// directory, which has no checksum. Blocks.
pub fn inspect_etcd(file: &File, copied: bool) -> Result<SnapshotInfo> {
    Foreign::open(file, copied)?.inspect()
}

/// Fills an empty data directory from a snapshot, for a group that begins anew with its content. Blocks.
///
/// The member is then started on that directory; whatever bootstrap its configuration names, the directory counts.
pub fn restore(source: impl Read, config: RestoreConfig) -> Result<SnapshotInfo> {
    fill(config, |engine| {
        let (mut loader, mut bytes) = (Loader::new(engine.clone()), 0);
        chunks(source, |chunk| {
            bytes += chunk.len() as u64;
            loader.feed(chunk)
        })?;
        let rows = loader.rows();
        let head = loader.finish().map_err(copy_failed)?;
        let applied = head.position.applied;
        let info = SnapshotInfo {
            cluster_id: head.cluster_id,
            revision: head.revision,
            applied_index: applied.map_or(0, |id| id.index),
            rows,
            bytes,
            members: Vec::new(),
        };
        Ok((info, applied))
    })
}

/// As [`restore`], from a snapshot of another etcd: its revisions, their history as far as it was not compacted, its leases, users
/// and roles.
pub fn restore_etcd(file: &File, copied: bool, config: RestoreConfig) -> Result<SnapshotInfo> {
    let foreign = Foreign::open(file, copied)?;
    fill(config, |engine| Ok((foreign.import(engine.as_ref())?, None)))
}

/// Moves what a stopped member's directory holds of it into `aside`, so that a snapshot can be restored in its place. Where that fails
/// half way, it is moved back.
pub fn set_aside(disk: &dyn Disk, aside: &Path) -> io::Result<()> {
    let dir = dir_of(disk)?;
    let engines = disk.engines()?;
    std::fs::create_dir_all(aside)?;
    // The identity goes first: with it and without its log, a member that is alone would begin anew.
    for name in [identity::FILE, identity::DISOWNED].into_iter().chain(NOTES).chain(FILLED).chain(engines.iter().map(String::as_str)) {
        if let Err(error) = std::fs::rename(dir.join(name), aside.join(name))
            && error.kind() != io::ErrorKind::NotFound
        {
            let left = move_back(dir, aside).err().map(|back| format!("; what was moved could not be put back: {back}"));
            return Err(io::Error::new(error.kind(), format!("{name}: {error}{}", left.unwrap_or_default())));
        }
    }
    Ok(())
}

/// Takes back a [`set_aside`] that has succeeded, and removes what a restore that failed has left.
pub fn put_back(disk: &dyn Disk, aside: &Path) -> io::Result<()> {
    let dir = dir_of(disk)?;
    disk.replace(identity::FILE, &[])?;
    let left = FILLED.map(|name| dir.join(name));
    left.iter().filter(|path| path.exists()).try_for_each(std::fs::remove_dir_all)?;
    move_back(dir, aside)
}

fn dir_of(disk: &dyn Disk) -> io::Result<&Path> {
    disk.dir().ok_or_else(|| io::Error::other(format!("{} is not a directory", disk.location())))
}

/// The identity comes last.
fn move_back(dir: &Path, aside: &Path) -> io::Result<()> {
    let mut names = std::fs::read_dir(aside)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort_by_key(|name| name == identity::FILE);
    names.iter().try_for_each(|name| std::fs::rename(aside.join(name), dir.join(name)))?;
    std::fs::remove_dir(aside)
}

/// Makes a member's directory, with what `content` puts into its engine and tells of it: the log entry that it goes up to.
fn fill(config: RestoreConfig, content: impl FnOnce(&Arc<dyn Engine>) -> Result<(SnapshotInfo, Option<LogId>)>) -> Result<SnapshotInfo> {
    let disk = config.disk.clone();
    if Identity::read(disk.as_ref())?.is_some() {
        let reason = "is not empty; restore into a fresh directory".to_owned();
        return Err(Error::DataDir { path: disk.location(), reason });
    }
    let me = config.members.iter().find(|member| member.name == config.name);
    let me = me.ok_or_else(|| Error::Config(format!("member {} is not in its own group", config.name)))?;
    let members: BTreeMap<u64, Member> =
        config.members.iter().map(|member| (founder_id(member, &config.token), Member::from(member))).collect();
    let written = |error: io::Error| Error::disk(format!("restore into {}", disk.location()), &error);
    NOTES.into_iter().try_for_each(|file| disk.replace(file, &[])).map_err(written)?;
    let engine = disk.open(current::FIRST, Purpose::State).map_err(written)?;
    let (info, applied) = content(&engine)?;
    // Never the id of the group that the snapshot is of, whatever the token: its members would take this log for theirs.
    let mut token = format!("{} {:x} {} {}", config.token, info.cluster_id, info.applied_index, info.revision);
    if config.bump_revision > 0 || config.mark_compacted {
        // Members that begin with different revisions would make different things of the same log.
        token = format!("{token} {} {}", config.bump_revision, config.mark_compacted);
    }
    let identity = Identity {
        format: FORMAT,
        cluster_id: founded_cluster(members.keys().copied(), &token),
        member_id: founder_id(me, &config.token),
        name: config.name.clone(),
        has_log: true,
    };
    let mut info = SnapshotInfo { members: config.members.iter().map(|member| member.name.clone()).collect(), ..info };
    let view = engine.view().map_err(written)?;
    let mut pending = Pending::new(view.as_ref());
    tricorn_mvcc::drop_alarms(&mut pending);
    // Also by nothing: it is the rows' revision that counts on, whatever a snapshot's head says.
    info.revision = tricorn_mvcc::bump(&mut pending, config.bump_revision, config.mark_compacted)
        .map_err(|error| Error::Snapshot(error.to_string()))?;
    if info.revision > HIGHEST_REVISION {
        let revision = info.revision;
        return Err(Error::Snapshot(format!(
            "it would begin at revision {revision}, and above {HIGHEST_REVISION} too few are left: restore an earlier snapshot, or bump less"
        )));
    }
    pending.store(|changes| engine.write(changes, false)).map_err(written)?;
    let position = Position::behind(applied, members.keys().copied().collect(), members).map_err(written)?;
    position.store(engine.as_ref()).map_err(written)?;
    let log = disk.open(log::ENGINE, Purpose::Log).map_err(written)?;
    if let Some(applied) = position.applied {
        log::seed(log.as_ref(), applied, identity.member_id).map_err(written)?;
    }
    // Last: a directory without it counts as empty or broken, never as restored.
    identity.write(disk.as_ref())?;
    Ok(info)
}
