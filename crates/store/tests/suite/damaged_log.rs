//! A log whose bits have flipped is refused where nobody can mend it: what was acknowledged and can no longer be read must not be forgotten in silence.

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

/// The file that holds everything, and where that ends: behind it there is room.
fn first_file(dir: &Path) -> (PathBuf, usize) {
    let path = dir.join("raft/00000001.wal");
    let end = std::fs::read(&path).unwrap().iter().rposition(|byte| *byte != 0).unwrap() + 1;
    (path, end)
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bits_in_the_log_are_told() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 100).await;
    let (log, end) = first_file(dir.path());
    let mut bytes = std::fs::read(&log).unwrap();
    bytes[end / 2] ^= 1;
    std::fs::write(&log, bytes).unwrap();
    let refused = Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.err().expect("a damaged log is refused");
    let said = refused.to_string();
    assert!(matches!(refused, Error::Disk { .. }) && said.contains("Corruption") && said.contains("00000001.wal"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_is_gone_is_not_begun_anew_unless_by_force() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 3).await;
    std::fs::remove_dir_all(dir.path().join("raft")).unwrap();
    let refused =
        Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.err().expect("it has forgotten its votes").to_string();
    assert!(refused.contains("the log is gone"), "{refused}");
    // Nobody answers to that.
    std::fs::write(dir.path().join("raft.lost"), "").unwrap();
    let mut config = StoreConfig::new("a", RocksDisk::at(dir.path()));
    config.force_new_cluster = true;
    let store = Store::start(config).await.unwrap();
    let found = store.range(RangeRequest { key: "k2".into(), ..RangeRequest::default() }).await.unwrap();
    assert_eq!(found.kvs.len(), 1);
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_was_cut_off_by_a_power_cut_is_not_damage() {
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
async fn a_founder_that_has_lost_log_and_state_does_not_found_its_group_again() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 3).await;
    // To clear away what looks like a stale lock harms nothing.
    std::fs::rename(dir.path().join("state-1"), dir.path().join("state-2")).unwrap();
    std::fs::remove_file(dir.path().join("state-2/LOCK")).unwrap();
    assert!(RocksDisk::at(dir.path()).engines().unwrap().contains(&"state-2".to_owned()));
    for lost in ["raft", "state-2"] {
        std::fs::remove_dir_all(dir.path().join(lost)).unwrap();
    }
    let refused = Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.err().expect("it would be empty").to_string();
    assert!(refused.contains("the log is gone"), "{refused}");
}
