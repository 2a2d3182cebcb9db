//! Backups: taking a snapshot, verifying it, and restoring it into a new cluster.

use crate::cluster::disk::{DiskFaults, Fault};
use crate::cluster::{get, put, value, within};
use std::io::Write;
use std::sync::Arc;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, RangeRequest};
use tricorn_store::{
    Bootstrap, Error, InitialMember, MemoryDisk, RestoreConfig, SnapshotStream, Store, StoreConfig, inspect, restore, restore_etcd,
};
use tricorn_store_rocksdb::RocksDisk;

async fn collect(mut stream: SnapshotStream) -> Vec<u8> {
    let mut all = Vec::new();
    while let Some(chunk) = within(stream.chunks.recv()).await {
        all.extend_from_slice(&chunk.unwrap());
    }
    all
}

fn config(disk: &MemoryDisk) -> StoreConfig {
    StoreConfig::new("a", disk.clone())
}

fn plan(disk: &MemoryDisk) -> RestoreConfig {
    RestoreConfig {
        name: "a".into(),
        disk: Arc::new(disk.clone()),
        members: vec![InitialMember { name: "a".into(), peer_urls: vec!["http://127.0.0.1:1".into()] }],
        token: "again".into(),
        bump_revision: 0,
        mark_compacted: false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_restores_into_a_new_cluster() {
    let store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    for n in 0..200 {
        within(store.put(put(&format!("k{n}"), &"v".repeat(n * 25)), None)).await.unwrap();
    }
    let bytes = collect(store.snapshot().await.unwrap()).await;
    let info = inspect(bytes.as_slice()).unwrap();
    assert_eq!((info.revision, info.cluster_id), (201, store.cluster_id()));
    let hash = store.hash_kv(0).await.unwrap();
    within(store.shutdown()).await.unwrap();

    // Corruption anywhere in the file is detected.
    for at in [3, 20, bytes.len() / 2, bytes.len() - 5] {
        let mut bad = bytes.clone();
        bad[at] ^= 1;
        assert!(matches!(inspect(bad.as_slice()), Err(Error::Snapshot(_))), "{at}");
    }
    assert!(inspect(&bytes[..bytes.len() - 1]).is_err());

    // A partial restore would have some keys and no users, so it must not start.
    let disk = MemoryDisk::default();
    assert!(restore(&bytes[..bytes.len() / 2], plan(&disk)).is_err());
    assert!(matches!(Store::start(config(&disk)).await, Err(Error::DataDir { .. })));

    let disk = MemoryDisk::default();
    restore(bytes.as_slice(), plan(&disk)).unwrap();
    assert!(matches!(restore(bytes.as_slice(), plan(&disk)), Err(Error::DataDir { .. })));
    let store = within(Store::start(config(&disk))).await.unwrap();
    assert_eq!(value(&store, "k199").await.unwrap().len(), 199 * 25);
    assert_eq!(store.hash_kv(0).await.unwrap(), hash);
    assert_ne!(store.cluster_id(), info.cluster_id);
    within(store.put(put("new", "x"), None)).await.unwrap();
    within(store.shutdown()).await.unwrap();
    // And once more from disk.
    let store = within(Store::start(config(&disk.crash()))).await.unwrap();
    assert_eq!(value(&store, "new").await.unwrap(), "x");
    within(store.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_database_export_preserves_history_across_a_compaction() {
    let store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    let mut compacted = 0;
    for n in 0..300 {
        within(store.put(put(&format!("k{}", n * 7 % 40), &"v".repeat(n * 20)), None)).await.unwrap();
        if n % 10 == 0 {
            let gone = DeleteRangeRequest { key: format!("k{}", n % 40).into(), ..DeleteRangeRequest::default() };
            within(store.delete_range(gone, None)).await.unwrap();
        }
        if n == 150 {
            compacted = store.revision() - 20;
            within(store.compact(CompactionRequest { revision: compacted, physical: true })).await.unwrap();
        }
    }
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&collect(store.database().await.unwrap()).await).unwrap();
    let disk = MemoryDisk::default();
    assert_eq!(restore_etcd(&file, false, plan(&disk)).unwrap().revision, store.revision());
    let again = within(Store::start(config(&disk))).await.unwrap();
    for revision in [compacted, compacted + 1, compacted + 50, store.revision()] {
        assert_eq!(again.hash_kv(revision).await.unwrap(), store.hash_kv(revision).await.unwrap(), "at {revision}");
        let all = || RangeRequest { range_end: "l".into(), revision, ..get("k") };
        let (found, expected) = (within(again.range(all())).await.unwrap(), within(store.range(all())).await.unwrap());
        assert!(expected.count > 30 && found.kvs == expected.kvs, "at {revision}");
    }
    within(again.shutdown()).await.unwrap();
    within(store.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_a_full_disk_reports_the_disk_error() {
    let store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    let (ours, mut etcds) = (collect(store.snapshot().await.unwrap()).await, tempfile::tempfile().unwrap());
    etcds.write_all(&collect(store.database().await.unwrap()).await).unwrap();
    within(store.shutdown()).await.unwrap();
    let faults = DiskFaults::default();
    faults.state.set(Some(Fault::Fails(std::io::ErrorKind::StorageFull)));
    let full = || RestoreConfig { disk: faults.wrap(&MemoryDisk::default()), ..plan(&MemoryDisk::default()) };
    for failed in [restore(ours.as_slice(), full()), restore_etcd(&etcds, false, full())] {
        assert_eq!(failed.unwrap_err().to_string(), "copy the snapshot into the data directory: no storage space");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn alarms_are_not_restored() {
    let store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    let alarm = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 0, alarm: AlarmType::Nospace.into() };
    within(store.alarm(alarm)).await.unwrap();
    let bytes = collect(store.snapshot().await.unwrap()).await;
    within(store.shutdown()).await.unwrap();
    let disk = MemoryDisk::default();
    restore(bytes.as_slice(), plan(&disk)).unwrap();
    let store = within(Store::start(config(&disk))).await.unwrap();
    within(store.put(put("a", "1"), None)).await.unwrap();
    within(store.shutdown()).await.unwrap();
}

/// Otherwise etcd would continue from the last row's revision, and reuse revisions that watchers have seen.
#[tokio::test(flavor = "multi_thread")]
async fn export_records_a_bumped_revision_that_has_no_write() {
    let store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    within(store.put(put("a", "1"), None)).await.unwrap();
    let bytes = collect(store.snapshot().await.unwrap()).await;
    within(store.shutdown()).await.unwrap();
    let disk = MemoryDisk::default();
    restore(bytes.as_slice(), RestoreConfig { bump_revision: 1000, mark_compacted: true, ..plan(&disk) }).unwrap();
    let store = within(Store::start(config(&disk))).await.unwrap();
    let name = b"finishedCompactRev";
    let has_marker = async || collect(store.database().await.unwrap()).await.windows(name.len()).any(|part| part == name);
    assert!(has_marker().await);
    within(store.put(put("a", "2"), None)).await.unwrap();
    assert!(!has_marker().await, "the new row carries the revision");
    within(store.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_is_refused_near_the_maximum_revision() {
    const HIGHEST: i64 = i64::MAX - (1 << 56);
    let store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    within(store.bump_revision(HIGHEST - 1)).await.unwrap();
    let highest = collect(store.snapshot().await.unwrap()).await;
    within(store.put(put("a", "1"), None)).await.unwrap();
    let beyond = collect(store.snapshot().await.unwrap()).await;
    within(store.shutdown()).await.unwrap();
    let restored = |bytes: &[u8], bump_revision| restore(bytes, RestoreConfig { bump_revision, ..plan(&MemoryDisk::default()) });
    assert_eq!(restored(&highest, 0).unwrap().revision, HIGHEST);
    for (bytes, by) in [(&beyond, 0), (&highest, 1), (&highest, i64::MAX)] {
        let refusal = restored(bytes, by).unwrap_err().to_string();
        assert!(refusal.contains("too few are left"), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn incompatible_and_corrupt_directories_are_refused() {
    use tricorn_store::Disk;
    let disk = MemoryDisk::default();
    let store = Store::start(config(&disk)).await.unwrap();
    within(store.shutdown()).await.unwrap();
    let text = String::from_utf8(disk.read("store.json").unwrap().unwrap()).unwrap();
    let newer = text.replace("\"format\": 3", "\"format\": 4");
    assert_ne!(text, newer);
    disk.replace("store.json", newer.as_bytes()).unwrap();
    let error = Store::start(config(&disk)).await.err().unwrap().to_string();
    assert!(error.contains("newer version"), "{error}");
    assert_eq!(disk.read("store.json").unwrap().unwrap(), newer.as_bytes());
    for (from, to, expected) in
        [("\"format\": 3", "\"format\": 1", "earlier version"), ("\"name\": \"a\"", "\"name\": \"b\"", "checksum mismatch")]
    {
        disk.replace("store.json", text.replacen(from, to, 1).as_bytes()).unwrap();
        let error = Store::start(config(&disk)).await.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_with_the_original_flags_gets_a_new_cluster_id() {
    let RestoreConfig { members, token, .. } = plan(&MemoryDisk::default());
    let mut store =
        Store::start(StoreConfig { bootstrap: Bootstrap::Group { members, token }, ..config(&MemoryDisk::default()) }).await.unwrap();
    for _ in 0..2 {
        within(store.put(put("k", "v"), None)).await.unwrap();
        let (bytes, before, disk) = (collect(store.snapshot().await.unwrap()).await, store.cluster_id(), MemoryDisk::default());
        within(store.shutdown()).await.unwrap();
        restore(bytes.as_slice(), plan(&disk)).unwrap();
        store = within(Store::start(config(&disk))).await.unwrap();
        assert_ne!(store.cluster_id(), before);
    }
    within(store.shutdown()).await.unwrap();
}

/// Each restored cluster numbers its entries from one, so only the cluster id distinguishes these databases.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_restore_from_etcd_databases_gets_new_cluster_ids() {
    let mut store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    for _ in 0..3 {
        within(store.wait_until_ready()).await;
        let (mut file, before, disk) = (tempfile::tempfile().unwrap(), store.cluster_id(), MemoryDisk::default());
        file.write_all(&collect(store.database().await.unwrap()).await).unwrap();
        within(store.shutdown()).await.unwrap();
        assert_eq!(restore_etcd(&file, false, plan(&disk)).unwrap().cluster_id, before);
        store = within(Store::start(config(&disk))).await.unwrap();
        assert_ne!(store.cluster_id(), before);
    }
    within(store.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn log_is_set_aside_even_without_its_lock_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.unwrap();
    within(store.shutdown()).await.unwrap();
    std::fs::remove_file(dir.path().join("raft/LOCK")).unwrap();
    tricorn_store::set_aside(&RocksDisk::at(dir.path()), &dir.path().join("aside")).unwrap();
    assert!(!dir.path().join("raft").exists() && dir.path().join("aside/raft").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_restore_puts_the_old_data_back() {
    let dir = tempfile::tempdir().unwrap();
    let (start, aside) = (async || Store::start(StoreConfig::new("a", RocksDisk::at(dir.path()))).await.unwrap(), dir.path().join("aside"));
    let store = start().await;
    let bytes = collect(store.snapshot().await.unwrap()).await;
    within(store.put(put("k", "later"), None)).await.unwrap();
    within(store.shutdown()).await.unwrap();
    drop(store);
    // Moving the log into itself fails, and only after the state has been moved.
    assert!(
        tricorn_store::set_aside(&RocksDisk::at(dir.path()), &dir.path().join("raft/aside")).unwrap_err().to_string().starts_with("raft: ")
    );
    tricorn_store::set_aside(&RocksDisk::at(dir.path()), &aside).unwrap();
    let storage = Arc::new(RocksDisk::at(dir.path()));
    assert!(restore(&bytes[..bytes.len() - 1], RestoreConfig { disk: storage, ..plan(&MemoryDisk::default()) }).is_err());
    tricorn_store::put_back(&RocksDisk::at(dir.path()), &aside).unwrap();
    let store = start().await;
    assert!(value(&store, "k").await.unwrap() == "later" && !aside.exists());
    within(store.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_with_different_revision_bumps_get_different_cluster_ids() {
    let store = Store::start(config(&MemoryDisk::default())).await.unwrap();
    let bytes = collect(store.snapshot().await.unwrap()).await;
    within(store.shutdown()).await.unwrap();
    let mut ids = Vec::new();
    for bump_revision in [7, 7, 8] {
        let disk = MemoryDisk::default();
        // Left behind by a failed repair.
        tricorn_store::Disk::replace(&disk, "raft.lost", b"lost").unwrap();
        // Left behind by an operator who deleted `state-*`.
        tricorn_store::Disk::replace(&disk, "state.current", b"state-2").unwrap();
        restore(bytes.as_slice(), RestoreConfig { bump_revision, mark_compacted: true, ..plan(&disk) }).unwrap();
        let store = within(Store::start(config(&disk))).await.unwrap();
        ids.push(store.cluster_id());
        within(store.shutdown()).await.unwrap();
    }
    assert!(ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
}
