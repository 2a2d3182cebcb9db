//! The contract of the `Disk` and `Engine` traits, checked against every implementation.

use bytes::Bytes;
use std::io::Write;
use std::sync::Arc;
use tricorn_store::mvcc::{Change, Table, View};
use tricorn_store::{Disk, Engine, MemoryDisk, Purpose};
use tricorn_store_rocksdb::{RocksDisk, RocksOptions};

fn row(table: Table, key: &str, value: Option<&str>) -> Change {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    Change { table, key: bytes(key), value: value.map(bytes) }
}

fn keys(view: &dyn View, table: Table, start: &str, end: Option<&str>) -> Vec<String> {
    let mut cursor = view.scan(table, start.as_bytes(), end.map(str::as_bytes)).unwrap();
    let mut found = Vec::new();
    while let Some((key, _)) = cursor.row() {
        found.push(String::from_utf8(key.to_vec()).unwrap());
        cursor.advance().unwrap();
    }
    found
}

fn contract(disk: &dyn Disk) {
    for purpose in [Purpose::Log, Purpose::State] {
        let name = format!("{purpose:?}");
        let engine: Arc<dyn Engine> = disk.open(&name, purpose).unwrap();
        let table = Table::CURRENT;
        engine.write(["a", "b", "c", "d"].map(|key| row(table, key, Some(key))).to_vec(), true).unwrap();
        let before = engine.view().unwrap();
        engine.write(vec![row(table, "b", None), row(table, "e", Some("")), row(Table::LOG, "a", Some("x"))], false).unwrap();
        let after = engine.view().unwrap();
        assert_eq!(keys(before.as_ref(), table, "", None), ["a", "b", "c", "d"], "a view does not change");
        assert_eq!(before.get(table, b"b").unwrap().unwrap(), "b");
        assert_eq!(keys(after.as_ref(), table, "", None), ["a", "c", "d", "e"]);
        assert_eq!(keys(after.as_ref(), table, "b", Some("d")), ["c"]);
        assert!(keys(after.as_ref(), table, "d", Some("b")).is_empty());
        assert_eq!(keys(after.as_ref(), Table::LOG, "", None), ["a"], "tables are separate");
        assert_eq!(after.get(table, b"b").unwrap(), None);
        assert_eq!(after.get(table, b"e").unwrap().unwrap(), "", "empty is not absent");
        drop((before, after));
        let mut named = Vec::new();
        engine.keys(table, b"c", &mut |key| named.write_all(key)).unwrap();
        assert_eq!(named, b"cde");
        assert!(engine.keys(table, b"", &mut |_| Err(std::io::Error::other("enough"))).is_err());
        engine.delete_range(table, b"c", b"e").unwrap();
        assert_eq!(keys(engine.view().unwrap().as_ref(), table, "", None), ["a", "e"]);
        engine.flush().unwrap();
        engine.reclaim().unwrap();
        engine.write((10..40).map(|n| row(Table::OLD, &n.to_string(), Some(""))).collect(), true).unwrap();
        let view = engine.view().unwrap();
        let mut cursor = view.scan(Table::OLD, b"", Some(b"35")).unwrap();
        for (wanted, found) in [("1", Some("10")), ("12", Some("12")), ("245", Some("25")), ("11", Some("25")), ("37", None), ("11", None)]
        {
            cursor.skip_to(wanted.as_bytes()).unwrap();
            assert_eq!(cursor.row().map(|(key, _)| key), found.map(str::as_bytes), "{wanted}");
        }
        drop(cursor);
        drop(view);
        drop(engine);
        let again = disk.open(&name, purpose).unwrap();
        assert_eq!(keys(again.view().unwrap().as_ref(), table, "", None), ["a", "e"], "it is still there");
        assert!(disk.engines().unwrap().contains(&name));
        drop(again);
        disk.remove(&name).unwrap();
        disk.remove(&name).unwrap();
        assert!(!disk.engines().unwrap().contains(&name));
    }
    assert_eq!(disk.read("file").unwrap(), None);
    disk.replace("file", b"one").unwrap();
    disk.replace("file", b"two").unwrap();
    assert_eq!(disk.read("file").unwrap().unwrap(), b"two");
}

#[test]
fn rocksdb_satisfies_the_engine_contract() {
    let dir = tempfile::tempdir().unwrap();
    contract(&RocksDisk::at(dir.path().join("not/there/yet")));
}

#[test]
fn memory_disk_satisfies_the_engine_contract() {
    contract(&MemoryDisk::default());
}

#[test]
fn a_crash_loses_exactly_what_was_not_synced() {
    let disk = MemoryDisk::default();
    let engine = disk.open("log", Purpose::Log).unwrap();
    engine.write(vec![row(Table::LOG, "a", Some("1"))], true).unwrap();
    engine.write(vec![row(Table::LOG, "b", Some("2"))], false).unwrap();
    let after = disk.crash();
    assert!(engine.write(vec![row(Table::LOG, "c", Some("3"))], true).is_err(), "the machine is off");
    let survivor = after.open("log", Purpose::Log).unwrap();
    assert_eq!(keys(survivor.view().unwrap().as_ref(), Table::LOG, "", None), ["a"]);
}

#[test]
fn engine_directories_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::at(dir.path());
    for (name, purpose) in [("raft", Purpose::Log), ("state-1", Purpose::State)] {
        // An existing directory that others can read.
        std::fs::create_dir(dir.path().join(name)).unwrap();
        drop(disk.open(name, purpose).unwrap());
        assert_eq!(std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, 0o700, "{name}");
    }
}

#[tokio::test]
async fn low_memory_profile_lowers_the_blob_threshold() {
    use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest};
    use tricorn_store::{Store, StoreConfig};
    for (low_memory, bytes, is_blob) in [(true, 1023, false), (true, 1024, true), (false, 1024, false), (false, 4096, true)] {
        let dir = tempfile::tempdir().unwrap();
        let disk = || RocksDisk::new(dir.path(), RocksOptions { low_memory, ..RocksOptions::default() });
        let store = Store::start(StoreConfig::new("a", disk())).await.unwrap();
        store.leadership().wait_for(|now| now.is_leader).await.unwrap();
        store.put(PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..PutRequest::default() }, None).await.unwrap();
        let found = store.range(RangeRequest { key: "k".into(), ..RangeRequest::default() }).await.unwrap();
        store.shutdown().await.unwrap();
        drop(store);
        let record = disk().open("state-1", Purpose::State).unwrap().peek(Table::CURRENT, b"k").unwrap().unwrap();
        assert_eq!((record.len() < bytes, found.kvs[0].value.len()), (is_blob, bytes), "{low_memory}");
    }
}
