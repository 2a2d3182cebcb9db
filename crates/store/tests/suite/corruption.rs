//! Corrupts the files of a stopped member. Afterwards it must either serve correct data, or report the corruption and serve nothing.

use crate::cluster::{get, put, within};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tricorn_store::{StopReason, Store, StoreConfig, WatchMessage, WatchOptions};
use tricorn_store_rocksdb::RocksDisk;

/// A way to corrupt one file.
#[derive(Debug, Clone, Copy)]
enum Corruption {
    /// One bit is flipped.
    Flip,
    /// The file is truncated.
    Truncate,
    /// 512 bytes are zeroed.
    Zero,
}

pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if fs::metadata(&path).unwrap().len() > 0 && !is_unchecked(&path) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Files whose content does not matter to RocksDB.
fn is_unchecked(path: &Path) -> bool {
    let name = path.file_name().unwrap().to_string_lossy();
    name == "LOCK" || name == "IDENTITY"
}

fn corrupt(path: &Path, corruption: Corruption, rng: &mut impl Rng) {
    let mut bytes = fs::read(path).unwrap();
    // A log file is mostly preallocated zeros.
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |last| last + 1);
    let at = rng.random_range(0..used);
    match corruption {
        Corruption::Flip => bytes[at] ^= 1 << rng.random_range(0..8),
        Corruption::Truncate => bytes.truncate(at),
        Corruption::Zero => {
            let end = (at + 512).min(bytes.len());
            bytes[at..end].fill(0);
        }
    }
    fs::write(path, bytes).unwrap();
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

const KEYS: usize = 200;

/// The value of key `n` in a round. Sizes vary so that both SST and blob files are used.
fn value_of(round: usize, n: usize) -> String {
    format!("{round}/{}", "x".repeat(n * 40))
}

/// Creates a data directory with writes in both the state's files and the log.
async fn write_data(dir: &Path) {
    let store = Store::start(StoreConfig::new("a", RocksDisk::at(dir))).await.unwrap();
    for round in 0..3 {
        for n in 0..KEYS {
            within(store.put(put(&format!("k{n}"), &value_of(round, n)), None)).await.unwrap();
        }
        if round == 0 {
            within(store.defragment()).await.unwrap();
        }
    }
    store.shutdown().await.unwrap();
}

/// Starts a member and reads all keys. Each read must be correct or fail. Returns the number of correct reads.
async fn count_correct_reads(dir: &Path, what: &str) -> usize {
    let store = match within(Store::start(StoreConfig::new("a", RocksDisk::at(dir)))).await {
        Ok(store) => store,
        Err(error) => {
            // The error must say where the problem is, and what it is.
            assert!(error.to_string().len() > 20, "{what}: {error}");
            return 0;
        }
    };
    let mut led = store.leadership();
    let decided = async {
        tokio::select! {
            led = led.wait_for(|now| now.is_leader) => led.is_ok(),
            _ = store.failure() => false,
        }
    };
    let decided = tokio::time::timeout(Duration::from_secs(30), decided).await;
    let led = decided.unwrap_or_else(|_| panic!("{what}: it neither leads nor fails"));
    let mut correct = 0;
    for n in 0..if led { KEYS } else { 0 } {
        match within(store.range(get(&format!("k{n}")))).await {
            // What was acknowledged, and nothing older.
            Ok(answer) => {
                let value = answer.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
                assert_eq!(value, Some(value_of(2, n)), "{what}: k{n}");
                correct += 1;
            }
            Err(error) => assert!(!error.to_string().is_empty(), "{what}"),
        }
    }
    if correct < KEYS {
        // A member that finds corruption reports it.
        let reason = within(store.failure()).await.to_string();
        assert!(reason.len() > 20, "{what}: {reason}");
    }
    // It may have failed already.
    let _failed = within(store.shutdown()).await;
    correct
}

#[tokio::test(flavor = "multi_thread")]
async fn random_corruption_is_detected_or_harmless() {
    let origin = tempfile::tempdir().unwrap();
    write_data(origin.path()).await;
    // Set TRICORN_SEED to try other seeds.
    let seed = std::env::var("TRICORN_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(5);
    let mut rng = StdRng::seed_from_u64(seed);
    let (mut harmless, mut refused) = (0, 0);
    for round in 0..90 {
        let copy_dir = tempfile::tempdir().unwrap();
        copy(origin.path(), copy_dir.path());
        let all = files(copy_dir.path());
        let path = &all[rng.random_range(0..all.len())];
        let corruption = [Corruption::Flip, Corruption::Truncate, Corruption::Zero][round % 3];
        corrupt(path, corruption, &mut rng);
        let what = format!("round {round}: {corruption:?} of {}", path.strip_prefix(copy_dir.path()).unwrap().display());
        match count_correct_reads(copy_dir.path(), &what).await {
            KEYS => harmless += 1,
            _ => refused += 1,
        }
    }
    assert!(harmless > 0 && refused > 0, "{harmless} did not matter, {refused} were refused");
}

/// Like [`write_data`], but fully compacted. Returns the relative paths of the files with these extensions.
async fn write_compacted_data(dir: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    write_data(dir).await;
    let store = Store::start(StoreConfig::new("a", RocksDisk::at(dir))).await.unwrap();
    within(store.defragment()).await.unwrap();
    store.shutdown().await.unwrap();
    let of_kind =
        files(dir).into_iter().filter(|file| file.extension().is_some_and(|kind| extensions.iter().any(|wanted| kind == *wanted)));
    of_kind.map(|file| file.strip_prefix(dir).unwrap().to_owned()).collect()
}

/// Flips a bit at `sixteenths` of a file's length.
pub fn flip(path: &Path, sixteenths: usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.len() * sixteenths / 16;
    bytes[at] ^= 4;
    fs::write(path, bytes).unwrap();
}

/// A flipped bit in a filter block, or in a file of overwritten rows, would otherwise stay unnoticed until the member is needed for quorum.
#[tokio::test(flavor = "multi_thread")]
async fn defragmentation_detects_or_replaces_every_corrupt_file() {
    let origin = tempfile::tempdir().unwrap();
    let mut found = 0;
    for table in write_compacted_data(origin.path(), &["sst", "blob"]).await {
        for sixteenths in (1..16).step_by(2) {
            let copy_dir = tempfile::tempdir().unwrap();
            copy(origin.path(), copy_dir.path());
            flip(&copy_dir.path().join(&table), sixteenths);
            let Ok(store) = within(Store::start(StoreConfig::new("a", RocksDisk::at(copy_dir.path())))).await else { continue };
            let is_healthy = within(store.defragment()).await.is_ok();
            if !is_healthy {
                assert!(within(store.failure()).await.to_string().contains("Corruption"));
                found += 1;
            }
            let _failed = within(store.shutdown()).await;
            assert!(!is_healthy || !copy_dir.path().join(&table).exists(), "{} at {sixteenths}/16", table.display());
        }
    }
    assert!(found > 0);
}

/// If only the client got an error, the cluster would keep relying on the corrupt member.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_or_watch_that_hits_corruption_stops_the_member() {
    let origin = tempfile::tempdir().unwrap();
    let values = write_compacted_data(origin.path(), &["blob"]).await;
    for reader in ["snapshot", "database", "watch"] {
        let copy_dir = tempfile::tempdir().unwrap();
        copy(origin.path(), copy_dir.path());
        values.iter().for_each(|file| flip(&copy_dir.path().join(file), 8));
        let store = Store::start(StoreConfig::new("a", RocksDisk::at(copy_dir.path()))).await.unwrap();
        within(store.read_index()).await.unwrap();
        assert!(store.status().errors.is_empty());
        if reader == "watch" {
            let mut watcher =
                store.watch(WatchOptions { key: "k".into(), range_end: "l".into(), start_revision: 1, ..WatchOptions::default() });
            while !matches!(within(watcher.next()).await.unwrap(), WatchMessage::Canceled { .. }) {}
        } else {
            let mut sent = if reader == "snapshot" { store.snapshot().await } else { store.database().await };
            while let Ok(sent) = &mut sent
                && within(sent.chunks.recv()).await.unwrap().is_ok()
            {}
        }
        assert!(matches!(within(store.failure()).await, StopReason::Damaged(reason) if reason.contains("Corruption")), "{reader}");
        let _failed = within(store.shutdown()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn intact_directory_serves_all_keys() {
    let origin = tempfile::tempdir().unwrap();
    write_data(origin.path()).await;
    assert_eq!(count_correct_reads(origin.path(), "undamaged").await, KEYS);
}
