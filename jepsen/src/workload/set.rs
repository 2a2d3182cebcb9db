//! A set: elements are added one by one, each under a key of its own, and read all at once.

use super::{Worker, Workload, unexpected_response};
use crate::check::set::{ADD, Add, Elements, READ, Read};
use crate::kv;
use async_trait::async_trait;
use rand::RngExt;
use std::sync::atomic::{AtomicI64, Ordering};

static NEXT: AtomicI64 = AtomicI64::new(0);

/// The `set` workload.
pub struct Set;

async fn read(worker: &mut Worker, read: Read) {
    let range = kv::Range { key: "s/".into(), end: Some("s0".into()), serializable: read.serializable, ..Default::default() };
    let asked = kv::Request::Range(range);
    let found = worker.perform(READ, &read, async |client| {
        let response = client.execute(&asked).await?;
        let kv::Result::Range(found) = response.result else { return Err(unexpected_response(&response)) };
        let values = found.kvs.iter().map(|kv| kv.value.parse().map_err(|_| unexpected_response(kv))).collect::<Result<_, _>>()?;
        Ok(Elements { values })
    });
    found.await;
}

#[async_trait]
impl Workload for Set {
    fn name(&self) -> &'static str {
        "set"
    }

    async fn step(&self, worker: &mut Worker) {
        if worker.rng.random_bool(0.05) {
            let serializable = worker.rng.random_bool(0.3);
            return read(worker, Read { serializable }).await;
        }
        let add = Add { value: NEXT.fetch_add(1, Ordering::Relaxed) };
        let put = kv::Op::Put { key: format!("s/{:08}", add.value), value: add.value.to_string(), lease: 0 };
        let asked = kv::Request::Txn(kv::Txn { then: vec![put], ..Default::default() });
        worker.perform(ADD, &add, async |client| client.execute(&asked).await.map(|_| ())).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        for node in worker.system.names() {
            worker.switch_to(&node);
            read(worker, Read::default()).await;
        }
    }
}
