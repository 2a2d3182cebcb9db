//! Corrupts a file of a stopped member by flipping bits or truncating it. The member must detect that or be unaffected. A corrupt state or
//! WAL is repaired at startup; a member that refuses to serve because of another file is replaced.
//!
//! A truncated WAL looks like one that was never written, and Raft assumes that cannot happen. So a member is corrupted only when all
//! others have every acknowledged write.

use super::admin::needs_etcd_api;
use super::processes::needs_shim;
use super::{Fault, Overlap, random_members};
use crate::check::corruption::{CORRUPT, Corruption, exit_reason};
use crate::kv::Request;
use crate::target::{Client, ClusterOptions, EtcdCluster, Membership as _, System};
use crate::workload::RequiredApi;
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long to wait for a healthy cluster before corrupting a member.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a corrupted member may take to serve or exit.
const REACTION_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The most bits flipped in one file.
const MAX_FLIPS: u32 = 8;

struct Corrupt;

/// The non-empty data files of a directory with their lengths, by kind.
fn files(dir: &Path) -> Result<BTreeMap<String, Vec<(PathBuf, u64)>>> {
    let mut kinds: BTreeMap<String, Vec<(PathBuf, u64)>> = BTreeMap::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).with_context(|| format!("list {}", folder.display()))? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let Some(kind) = kind(dir, &path) else { continue };
            let length = used_length(&path).with_context(|| format!("read {}", path.display()))?;
            if length > 0 {
                kinds.entry(kind).or_default().push((path, length));
            }
        }
    }
    Ok(kinds)
}

/// A file's length without trailing zeros: a WAL segment is mostly preallocated space.
fn used_length(path: &Path) -> std::io::Result<u64> {
    Ok(std::fs::read(path)?.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1))
}

/// The kind of a data file, or `None` for lock files, logs and options.
fn kind(dir: &Path, path: &Path) -> Option<String> {
    let offset = path.strip_prefix(dir).ok()?.parent()?.to_string_lossy();
    let engine = if offset.starts_with("state") { "state" } else { &*offset };
    let name = path.file_name()?.to_string_lossy();
    let what = match &*name {
        "LOCK" | "LOG" | "IDENTITY" | "lock" => return None,
        name if name.starts_with("OPTIONS-") || name.starts_with("LOG.") || name.ends_with(".lock") => return None,
        name if name.starts_with("MANIFEST-") => "manifest",
        name if name.ends_with(".sst") => "table",
        name if name.ends_with(".blob") => "values",
        name if name.ends_with(".wal") => "log",
        name => name,
    };
    Some(format!("{engine}/{what}"))
}

/// Flips bits in a file or truncates it.
fn damage(path: &Path, length: u64, rng: &mut StdRng) -> Result<String> {
    let what = || format!("corrupt {}", path.display());
    let file = File::options().read(true).write(true).open(path).with_context(what)?;
    if rng.random_bool(0.3) {
        let left = rng.random_range(0..length);
        file.set_len(left).with_context(what)?;
        return Ok(format!("truncating {length} bytes to {left}"));
    }
    let mut offsets = Vec::new();
    for _ in 0..rng.random_range(1..=MAX_FLIPS) {
        let (offset, bit) = (rng.random_range(0..length), rng.random_range(0..8));
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).with_context(what)?;
        file.write_all_at(&[byte[0] ^ (1 << bit)], offset).with_context(what)?;
        offsets.push(offset);
    }
    Ok(format!("flipping a bit at each of {offsets:?} of {length} bytes"))
}

/// Corrupts a random file of a data directory. Returns the file and a description.
fn damage_one(data: &Path, rng: &mut StdRng) -> Result<(String, String)> {
    let kinds: Vec<_> = files(data)?.into_values().collect();
    let (path, length) = kinds.choose(rng).and_then(|of_kind| of_kind.choose(rng)).context("found no file to corrupt")?;
    Ok((path.strip_prefix(data)?.display().to_string(), damage(path, *length, rng)?))
}

/// A snapshot reads all values. Defragmentation verifies every SST file, including filters and files whose rows are all overwritten.
async fn reads_all(client: &Client) -> bool {
    client.snapshot_bytes().await.is_ok() && client.execute(&Request::Defragment).await.is_ok()
}

/// Waits until a member exits or is healthy, and returns both flags. With `read_all`, healthy includes reading all its data.
async fn wait_for_reaction(cluster: &EtcdCluster, name: &str, read_all: bool) -> Result<(bool, bool)> {
    let deadline = Instant::now() + REACTION_TIMEOUT;
    loop {
        let exited = cluster.file().read()?.host(name)?.last_exit.is_some();
        let healthy = !exited && cluster.check_health(name).await.is_ok() && (!read_all || reads_all(&cluster.client(name)).await);
        if exited || healthy || Instant::now() > deadline {
            return Ok((exited, healthy));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Starts a member and makes it read all its data. Otherwise latent corruption could surface later, when the cluster is assumed healthy.
async fn start_and_verify(cluster: &EtcdCluster, name: &str) -> Result<(bool, bool)> {
    match cluster.restart(&[name.to_owned()]).await {
        // An immediate exit is an expected reaction, which the caller checks in the log.
        Err(error) if !matches!(error.downcast_ref(), Some(tricorn_testbed::Error::HostEnded { .. })) => Err(error),
        _ => wait_for_reaction(cluster, name, true).await,
    }
}

/// Waits until every other member serves a linearizable read, and so has all acknowledged writes.
async fn wait_for_other_members(cluster: &EtcdCluster, name: &str) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    for other in cluster.names().iter().filter(|other| *other != name) {
        while let Err(failure) = cluster.check_health(other).await {
            if Instant::now() > deadline {
                bail!("{other} is unhealthy while {name} is stopped: {failure}");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}

#[async_trait]
impl Fault for Corrupt {
    fn name(&self) -> &'static str {
        CORRUPT
    }

    fn unsupported(&self, cluster: &ClusterOptions, serves: RequiredApi) -> Option<String> {
        // The file kinds are known only for Tricorn.
        needs_etcd_api(serves).or_else(|| needs_shim(cluster))
    }

    fn overlap(&self) -> Overlap {
        Overlap::Exclusive
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let Some(store) = cluster.store() else { return Ok(Value::Null) };
        cluster.ready(READY_TIMEOUT).await?;
        let member = random_members(cluster, rng, 1).remove(0);
        // Produces SST files to corrupt. A failure does not matter.
        let _ignored = store.client(&member).execute(&Request::Defragment).await;
        store.kill(std::slice::from_ref(&member)).await?;
        wait_for_other_members(store, &member).await?;
        let (file, done) = match cluster.file().read()?.host(&member)?.disk.clone() {
            Some(disk) => damage_one(&disk.open().await?.dir, rng)?,
            None => damage_one(&store.data(&member), rng)?,
        };
        let logged = std::fs::metadata(cluster.log(&member)).map_or(0, |log| log.len());
        let (exited, healthy) = start_and_verify(store, &member).await?;
        let log = std::fs::read(cluster.log(&member)).unwrap_or_default();
        let since = log.get(usize::try_from(logged).unwrap_or(0)..).unwrap_or_default();
        let reason = if exited { exit_reason(&String::from_utf8_lossy(since)) } else { String::new() };
        let repaired = if exited && (file.starts_with("state") || file.ends_with(".wal")) {
            Some(start_and_verify(store, &member).await?.1)
        } else {
            None
        };
        Ok(serde_json::to_value(Corruption { member, file, damage: done, exited, healthy, reason, repaired })?)
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        let Some(store) = cluster.store() else { return Ok(()) };
        for name in cluster.names() {
            let (_, healthy) = wait_for_reaction(store, &name, false).await?;
            if !healthy {
                store.wipe(&name).await?;
                store.remove(&name).await?;
                store.join(&name).await?;
            }
        }
        Ok(())
    }
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    vec![Arc::new(Corrupt)]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn only_data_files_are_corrupted() {
        let dir = tempfile::tempdir().unwrap();
        let raft = dir.path().join("raft");
        std::fs::create_dir(&raft).unwrap();
        for name in
            ["0000000c.wal", "000007.sst", "000008.blob", "MANIFEST-000001", "CURRENT", "LOG", "LOCK", "OPTIONS-000005", "empty.sst"]
        {
            std::fs::write(raft.join(name), if name == "empty.sst" { "" } else { "some content" }).unwrap();
        }
        std::fs::write(dir.path().join("store.json"), "{}").unwrap();
        let kinds: Vec<String> = files(dir.path()).unwrap().into_keys().collect();
        assert_eq!(kinds, ["/store.json", "raft/CURRENT", "raft/log", "raft/manifest", "raft/table", "raft/values"]);
        let path = raft.join("0000000c.wal");
        for seed in 0..50 {
            std::fs::write(&path, "some content").unwrap();
            damage(&path, 12, &mut StdRng::seed_from_u64(seed)).unwrap();
            // Two flips of the same bit cancel out, so only check seeds where they do not.
            if seed < 5 {
                assert_ne!(std::fs::read(&path).unwrap(), b"some content");
            }
        }
    }
}
