//! A member that has no peer to repair its corrupt log refuses to start, so that acknowledged writes are never lost silently.

use bytes::Bytes;
use std::path::{Path, PathBuf};
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest};
use tricorn_store::{Disk, Error, Store, StoreConfig};
use tricorn_store_rocksdb::RocksDisk;

async fn fill(dir: &Path, puts: usize) {
    let store = Store::start(StoreConfig::new("a", RocksDisk::at(dir))).await.unwrap();
    for number in 0..puts {
        let request = PutRequest { key: Bytes::from(format!("k{number}")), value: Bytes::from(vec![b'v'; 200]), ..PutRequest::default() };
        store.put(request, None).await.unwrap();
    }
    store.shutdown().await.unwrap();
}

/// The only log file, and where its data ends. Preallocated zeros follow.
fn first_file(dir: &Path) -> (PathBuf, usize) {
    let path = dir.join("raft/00000001.wal");
    let end = std::fs::read(&path).unwrap().iter().rposition(|byte| *byte != 0).unwrap() + 1;
    (path, end)
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bit_in_the_log_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 100).await;
    let (log, end) = first_file(dir.path());
    let mut bytes = std::fs::read(&log).unwrap();
    bytes[end / 2] ^= 1;
    std::fs::write(&log, bytes).unwrap();
    let refused = Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.err().expect("a damaged log is refused");
    let message = refused.to_string();
    assert!(matches!(refused, Error::Disk { .. }) && message.contains("Corruption") && message.contains("00000001.wal"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_log_is_refused_unless_a_new_cluster_is_forced() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 3).await;
    std::fs::remove_dir_all(dir.path().join("raft")).unwrap();
    let refused =
        Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.err().expect("it has forgotten its votes").to_string();
    assert!(refused.contains("the log is gone"), "{refused}");
    // There is no peer that could serve the repair that this marker requests.
    std::fs::write(dir.path().join("raft.lost"), "").unwrap();
    let mut config = StoreConfig::new("a", RocksDisk::at(dir.path()));
    config.force_new_cluster = true;
    let store = Store::start(config).await.unwrap();
    let found = store.range(RangeRequest { key: "k2".into(), ..RangeRequest::default() }).await.unwrap();
    assert_eq!(found.kvs.len(), 1);
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_final_write_is_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 100).await;
    let (log, end) = first_file(dir.path());
    let mut bytes = std::fs::read(&log).unwrap();
    bytes[end - 10..end].fill(0);
    std::fs::write(&log, bytes).unwrap();
    let store = Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.unwrap();
    let found = store.range(RangeRequest { key: "k0".into(), ..RangeRequest::default() }).await.unwrap();
    assert_eq!(found.kvs.len(), 1);
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_member_that_lost_log_and_state_does_not_bootstrap_again() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 3).await;
    // An engine is still found after an operator deletes what looks like a stale lock file.
    std::fs::rename(dir.path().join("state-1"), dir.path().join("state-2")).unwrap();
    std::fs::remove_file(dir.path().join("state-2/LOCK")).unwrap();
    assert!(RocksDisk::at(dir.path()).engines().unwrap().contains(&"state-2".to_owned()));
    for lost in ["raft", "state-2"] {
        std::fs::remove_dir_all(dir.path().join(lost)).unwrap();
    }
    let refused = Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.err().expect("it would be empty").to_string();
    assert!(refused.contains("the log is gone"), "{refused}");
}
