//! Inspects a backup, and restores a data directory from one.

use crate::cluster::bootstrap::{initial_cluster_id, initial_member_id};
use crate::config::InitialMember;
use crate::data_dir::identity::{FORMAT, Identity};
use crate::data_dir::{LOG_ENGINE, MARKER_FILES, current, identity};
use crate::engine::{Disk, Engine, Purpose};
use crate::error::{Error, Result};
use crate::etcd_compat::import::EtcdDatabase;
use crate::raft::log;
use crate::snapshot::info::{SnapshotInfo, copy_failed, read_failed};
use crate::snapshot::{Decoder, Loader};
use crate::state::position::Position;
use crate::types::{LogId, Member};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use tricorn_mvcc::PendingWrites;

const CHUNK_BYTES: usize = 1 << 20;
/// The highest revision at which a restored cluster may start. The rest lasts 2,000 years at a million writes a second.
const HIGHEST_REVISION: i64 = i64::MAX - (1 << 56);
/// The engines that a restore creates.
const RESTORED_ENGINES: [&str; 2] = [current::FIRST, LOG_ENGINE];

/// The member and cluster that a snapshot is restored for.
pub struct RestoreConfig {
    /// The member's name.
    pub name: String,
    /// Its data directory, which must be empty.
    pub disk: Arc<dyn Disk>,
    /// All members of the new cluster, including this one. All must restore the same snapshot with the same list and options.
    pub members: Vec<InitialMember>,
    /// As in [`crate::Bootstrap::Group`].
    pub token: String,
    /// Added to the snapshot's revision, so that clients that saw later writes never see a revision reused.
    pub bump_revision: i64,
    /// Compacts all history, so that watchers must list again.
    pub mark_compacted: bool,
}

fn chunks(mut source: impl Read, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match source.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => take(&buffer[..length]).map_err(copy_failed)?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(read_failed(error)),
        }
    }
}

/// Reads and verifies a whole snapshot. Blocks.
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

/// Whether a file is an etcd (bbolt) database: see [`inspect_etcd`] and [`restore_etcd`].
pub fn is_etcd(file: &File) -> Result<bool> {
    crate::etcd_compat::bolt::is_bolt(file).map_err(read_failed)
}

/// [`inspect`] for a file from `etcdctl snapshot save`. With `copied`, it is a database file from a data directory and has no checksum.
/// Blocks.
pub fn inspect_etcd(file: &File, copied: bool) -> Result<SnapshotInfo> {
    EtcdDatabase::open(file, copied)?.inspect()
}

/// Fills an empty data directory from a snapshot, as a member of a new cluster. Blocks.
///
/// When the member starts, the directory takes precedence over its bootstrap configuration.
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

/// [`restore`] from an etcd snapshot, with its revisions, uncompacted history, leases, users and roles.
pub fn restore_etcd(file: &File, copied: bool, config: RestoreConfig) -> Result<SnapshotInfo> {
    let database = EtcdDatabase::open(file, copied)?;
    fill(config, |engine| Ok((database.import(engine.as_ref())?, None)))
}

/// Moves a stopped member's files into `aside`, so that a snapshot can be restored in their place. A partial move is undone.
pub fn set_aside(disk: &dyn Disk, aside: &Path) -> io::Result<()> {
    let dir = dir_of(disk)?;
    let engines = disk.engines()?;
    std::fs::create_dir_all(aside)?;
    // The identity goes first: with it and without a log, a single member would bootstrap again.
    for name in [identity::FILE, identity::DIVERGED_FILE]
        .into_iter()
        .chain(MARKER_FILES)
        .chain(RESTORED_ENGINES)
        .chain(engines.iter().map(String::as_str))
    {
        if let Err(error) = std::fs::rename(dir.join(name), aside.join(name))
            && error.kind() != io::ErrorKind::NotFound
        {
            let left = move_back(dir, aside).err().map(|back| format!("; what was moved could not be put back: {back}"));
            return Err(io::Error::new(error.kind(), format!("{name}: {error}{}", left.unwrap_or_default())));
        }
    }
    Ok(())
}

/// Undoes [`set_aside`], and removes what a failed restore has left.
pub fn put_back(disk: &dyn Disk, aside: &Path) -> io::Result<()> {
    let dir = dir_of(disk)?;
    disk.replace(identity::FILE, &[])?;
    let left = RESTORED_ENGINES.map(|name| dir.join(name));
    left.iter().filter(|path| path.exists()).try_for_each(std::fs::remove_dir_all)?;
    move_back(dir, aside)
}

fn dir_of(disk: &dyn Disk) -> io::Result<&Path> {
    disk.dir().ok_or_else(|| io::Error::other(format!("{} is not a directory", disk.location())))
}

/// Moves the identity last.
fn move_back(dir: &Path, aside: &Path) -> io::Result<()> {
    let mut names = std::fs::read_dir(aside)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort_by_key(|name| name == identity::FILE);
    names.iter().try_for_each(|name| std::fs::rename(aside.join(name), dir.join(name)))?;
    std::fs::remove_dir(aside)
}

/// Creates a member's directory. `content` fills the engine and returns the last log entry that the data covers.
fn fill(config: RestoreConfig, content: impl FnOnce(&Arc<dyn Engine>) -> Result<(SnapshotInfo, Option<LogId>)>) -> Result<SnapshotInfo> {
    let disk = config.disk.clone();
    if Identity::read(disk.as_ref())?.is_some() {
        let reason = "is not empty; restore into a fresh directory".to_owned();
        return Err(Error::DataDir { path: disk.location(), reason });
    }
    let me = config.members.iter().find(|member| member.name == config.name);
    let me = me.ok_or_else(|| Error::Config(format!("member {} is not in its own group", config.name)))?;
    let members: BTreeMap<u64, Member> =
        config.members.iter().map(|member| (initial_member_id(member, &config.token), Member::from(member))).collect();
    let written = |error: io::Error| Error::disk(format!("restore into {}", disk.location()), &error);
    MARKER_FILES.into_iter().try_for_each(|file| disk.replace(file, &[])).map_err(written)?;
    let engine = disk.open(current::FIRST, Purpose::State).map_err(written)?;
    let (info, applied) = content(&engine)?;
    // The new cluster id must differ from the snapshot's whatever the token, or the old members would accept this log as theirs.
    let mut token = format!("{} {:x} {} {}", config.token, info.cluster_id, info.applied_index, info.revision);
    if config.bump_revision > 0 || config.mark_compacted {
        // Members that start from different revisions would diverge on the same log.
        token = format!("{token} {} {}", config.bump_revision, config.mark_compacted);
    }
    let identity = Identity {
        format: FORMAT,
        cluster_id: initial_cluster_id(members.keys().copied(), &token),
        member_id: initial_member_id(me, &config.token),
        name: config.name.clone(),
        has_log: true,
    };
    let mut info = SnapshotInfo { members: config.members.iter().map(|member| member.name.clone()).collect(), ..info };
    let view = engine.view().map_err(written)?;
    let mut pending = PendingWrites::new(view.as_ref());
    tricorn_mvcc::drop_alarms(&mut pending);
    // Also with a bump of 0: the revision in the rows counts, whatever the header says.
    info.revision = tricorn_mvcc::bump(&mut pending, config.bump_revision, config.mark_compacted)
        .map_err(|error| Error::Snapshot(error.to_string()))?;
    if info.revision > HIGHEST_REVISION {
        let revision = info.revision;
        return Err(Error::Snapshot(format!(
            "it would start at revision {revision}, and above {HIGHEST_REVISION} too few are left: restore an earlier snapshot, or \
             bump less"
        )));
    }
    pending.store(|changes| engine.write(changes, false)).map_err(written)?;
    let position = Position::behind(applied, members.keys().copied().collect(), members).map_err(written)?;
    position.store(engine.as_ref()).map_err(written)?;
    let log = disk.open(LOG_ENGINE, Purpose::Log).map_err(written)?;
    if let Some(applied) = position.applied {
        log::seed(log.as_ref(), applied, identity.member_id).map_err(written)?;
    }
    // Last: without the identity, the directory counts as empty or broken, never as restored.
    identity.write(disk.as_ref())?;
    Ok(info)
}
