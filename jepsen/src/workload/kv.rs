//! Key-value workload: every store operation on a few keys, with a watcher on each member. It is checked against the full model of etcd.

use super::{Worker, Workload, watcher};
use crate::history::Recorder;
use crate::kv::{Compare, Op, Range, Request, Txn};
use crate::target::System;
use async_trait::async_trait;
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

const KEYS: u32 = 8;
const LEASES: i64 = 4;
/// The number of recent revisions that a compaction keeps.
const RETAINED_REVISIONS: i64 = 40;

/// The `kv` workload.
pub struct Kv;

fn key(worker: &mut Worker) -> String {
    format!("k{}", worker.rng.random_range(0..KEYS))
}

/// A unique value.
fn value(worker: &mut Worker) -> String {
    format!("{:?}-{:08x}", worker.number, worker.rng.random::<u32>())
}

fn lease(worker: &mut Worker) -> i64 {
    // A few ids, each reused after its lease ends. 0 means no lease.
    1000 + worker.rng.random_range(0..LEASES)
}

fn put(worker: &mut Worker, leased: bool) -> Op {
    let lease = if leased { lease(worker) } else { 0 };
    Op::Put { key: key(worker), value: value(worker), lease }
}

fn read(worker: &mut Worker) -> Range {
    if worker.rng.random_bool(0.5) {
        Range { key: key(worker), ..Default::default() }
    } else {
        Range { key: "k".into(), end: Some("l".into()), limit: *[0, 0, 3].choose(&mut worker.rng).unwrap_or(&0), ..Default::default() }
    }
}

fn single(op: Op) -> Request {
    Request::Txn(Txn { then: vec![op], ..Default::default() })
}

/// Reads a key, then changes it if it is still what it was.
async fn optimistic(worker: &mut Worker) {
    let key = key(worker);
    let read = Request::Range(Range { key: key.clone(), ..Default::default() });
    let Some(response) = worker.kv(read).await else { return };
    let crate::kv::Result::Range(found) = response.result else { return };
    let found = found.kvs.first();
    let compare = match (found, worker.rng.random_range(0..4)) {
        (Some(kv), 0) => Compare::Value(key.clone(), kv.value.clone()),
        (Some(kv), 1) => Compare::Version(key.clone(), kv.version),
        (found, 2) => Compare::CreateRevision(key.clone(), found.map_or(0, |kv| kv.create_revision)),
        (found, _) => Compare::ModRevision(key.clone(), found.map_or(0, |kv| kv.mod_revision)),
    };
    let then = if worker.rng.random_bool(0.8) {
        Op::Put { key: key.clone(), value: value(worker), lease: 0 }
    } else {
        Op::Delete { key: key.clone(), end: None }
    };
    let otherwise = Op::Range(Range { key, ..Default::default() });
    worker.kv(Request::Txn(Txn { compares: vec![compare], then: vec![then], otherwise: vec![otherwise] })).await;
}

/// A transaction over several keys.
async fn multi_key_txn(worker: &mut Worker) {
    let first = worker.rng.random_range(0..KEYS - 1);
    let mut then = Vec::new();
    for number in [first, first + 1] {
        then.push(Op::Put { key: format!("k{number}"), value: value(worker), lease: 0 });
    }
    then.push(Op::Range(Range { key: "k".into(), end: Some("l".into()), ..Default::default() }));
    worker.kv(Request::Txn(Txn { then, ..Default::default() })).await;
}

/// Reads an older revision, or compacts.
async fn read_or_compact_history(worker: &mut Worker, compact: bool) {
    let Some(now) = worker.kv(Request::Range(Range { key: "k0".into(), ..Default::default() })).await else { return };
    let request = if compact {
        Request::Compact { revision: (now.revision - RETAINED_REVISIONS).max(1) }
    } else {
        let revision = (now.revision - worker.rng.random_range(0..RETAINED_REVISIONS)).max(1);
        Request::Range(Range { revision, ..read(worker) })
    };
    worker.kv(request).await;
}

#[async_trait]
impl Workload for Kv {
    fn name(&self) -> &'static str {
        "kv"
    }

    async fn step(&self, worker: &mut Worker) {
        let request = match worker.rng.random_range(0..100) {
            0..25 => Request::Range(read(worker)),
            25..32 => Request::Range(Range { serializable: true, ..read(worker) }),
            32..55 => single(put(worker, false)),
            55..60 => single(Op::Delete { key: key(worker), end: None }),
            60 => single(Op::Delete { key: "k6".into(), end: Some("l".into()) }),
            61..76 => return optimistic(worker).await,
            76..82 => return multi_key_txn(worker).await,
            82..86 => return read_or_compact_history(worker, false).await,
            86..87 => return read_or_compact_history(worker, true).await,
            87..90 => Request::Grant { id: lease(worker), ttl: worker.rng.random_range(2..6) },
            90..94 => single(put(worker, true)),
            94..97 => Request::KeepAlive { id: lease(worker) },
            97..99 => Request::Revoke { id: lease(worker) },
            _ => Request::Defragment,
        };
        worker.kv(request).await;
    }

    async fn background(&self, system: Arc<dyn System>, recorder: Recorder, stop: CancellationToken) {
        watcher::follow_from_each(system, recorder, ("k", "l"), stop).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        worker.kv(Request::Range(Range { key: "k".into(), end: Some("l".into()), ..Default::default() })).await;
    }
}
