//! Unique-id workload: allocates ids from one counter with compare-and-swap.

use super::{Worker, Workload, unexpected_response};
use crate::check::ids::{Allocated, ID};
use crate::kv;
use crate::target::{Client, Failure};
use async_trait::async_trait;

const COUNTER: &str = "ids/counter";
const MAX_ATTEMPTS: usize = 5;

/// The `ids` workload.
pub struct Ids;

async fn take(client: &Client) -> Result<Allocated, Failure> {
    for _ in 0..MAX_ATTEMPTS {
        let asked = kv::Request::Range(kv::Range { key: COUNTER.into(), ..Default::default() });
        let response = client.execute(&asked).await.map_err(|failure| Failure::Definite(failure.to_string()))?;
        let kv::Result::Range(found) = response.result else { return Err(unexpected_response(&response)) };
        let (revision, last) = found.kvs.first().map_or((0, Ok(0)), |kv| (kv.mod_revision, kv.value.parse::<i64>()));
        let next = last.map_err(|error| unexpected_response(&error))? + 1;
        let put = kv::Op::Put { key: COUNTER.into(), value: next.to_string(), lease: 0 };
        let compares = vec![kv::Compare::ModRevision(COUNTER.into(), revision)];
        match client.execute(&kv::Request::Txn(kv::Txn { compares, then: vec![put], ..Default::default() })).await?.result {
            kv::Result::Txn { succeeded: true, .. } => return Ok(Allocated { id: next.into() }),
            kv::Result::Txn { succeeded: false, .. } => {}
            result => return Err(unexpected_response(&result)),
        }
    }
    Err(Failure::Definite("concurrent writers won every attempt".into()))
}

#[async_trait]
impl Workload for Ids {
    fn name(&self) -> &'static str {
        "ids"
    }

    async fn step(&self, worker: &mut Worker) {
        worker.perform(ID, &(), async |client| take(client).await).await;
    }
}
