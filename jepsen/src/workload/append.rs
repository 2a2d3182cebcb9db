//! List-append workload: each transaction reads some keys, then appends if none of them has changed.

use super::{Worker, Workload, unexpected_response};
use crate::check::append::{Micro, TXN, Txn};
use crate::kv;
use crate::target::{Client, Failure};
use async_trait::async_trait;
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};

const KEYS: u32 = 5;
/// After this many appends the workload moves to new keys, which keeps the lists short.
const APPENDS_PER_GENERATION: i64 = 400;
/// Attempts per transaction when it conflicts.
const MAX_ATTEMPTS: usize = 5;

static NEXT: AtomicI64 = AtomicI64::new(1);

/// The `append` workload.
pub struct Append;

fn stored(key: &str) -> String {
    format!("a/{key}")
}

fn list(value: &str) -> Result<Vec<i64>, Failure> {
    value.split(',').filter(|part| !part.is_empty()).map(|part| part.parse().map_err(|_| unexpected_response(&value))).collect()
}

/// Reads all keys of a transaction at one revision.
async fn read_keys(client: &Client, keys: &[&str]) -> Result<BTreeMap<String, (i64, Vec<i64>)>, Failure> {
    let read = |key: &&str| kv::Op::Range(kv::Range { key: stored(key), ..Default::default() });
    let request = kv::Request::Txn(kv::Txn { then: keys.iter().map(read).collect(), ..Default::default() });
    let response = client.execute(&request).await?;
    let kv::Result::Txn { results, .. } = response.result else { return Err(unexpected_response(&response)) };
    let mut found = BTreeMap::new();
    for (key, result) in keys.iter().zip(results) {
        let kv::OpResult::Range(range) = result else { return Err(unexpected_response(&result)) };
        let state = range.kvs.first().map_or(Ok((0, Vec::new())), |kv| Ok((kv.mod_revision, list(&kv.value)?)))?;
        found.insert((*key).to_owned(), state);
    }
    Ok(found)
}

async fn run(client: &Client, txn: &Txn) -> Result<Txn, Failure> {
    let mut keys: Vec<&str> = txn
        .0
        .iter()
        .map(|micro| match micro {
            Micro::Append(key, _) | Micro::Read(key, _) => key.as_str(),
        })
        .collect();
    keys.sort_unstable();
    keys.dedup();
    for _ in 0..MAX_ATTEMPTS {
        let mut state = read_keys(client, &keys).await.map_err(|failure| Failure::Definite(failure.to_string()))?;
        let compares = state.iter().map(|(key, (revision, _))| kv::Compare::ModRevision(stored(key), *revision)).collect();
        let mut done = Vec::new();
        let mut changed = BTreeMap::new();
        for micro in &txn.0 {
            let (Micro::Append(key, _) | Micro::Read(key, _)) = micro;
            let (_, values) = state.entry(key.clone()).or_default();
            match micro {
                Micro::Append(key, value) => {
                    values.push(*value);
                    changed.insert(key.clone(), values.clone());
                    done.push(micro.clone());
                }
                Micro::Read(key, _) => done.push(Micro::Read(key.clone(), Some(values.clone()))),
            }
        }
        let write = |(key, values): (&String, &Vec<i64>)| {
            let text: Vec<String> = values.iter().map(i64::to_string).collect();
            kv::Op::Put { key: stored(key), value: text.join(","), lease: 0 }
        };
        let request = kv::Request::Txn(kv::Txn { compares, then: changed.iter().map(write).collect(), ..Default::default() });
        match client.execute(&request).await?.result {
            kv::Result::Txn { succeeded: true, .. } => return Ok(Txn(done)),
            kv::Result::Txn { succeeded: false, .. } => {}
            result => return Err(unexpected_response(&result)),
        }
    }
    Err(Failure::Definite("concurrent writers won every attempt".into()))
}

#[async_trait]
impl Workload for Append {
    fn name(&self) -> &'static str {
        "append"
    }

    async fn step(&self, worker: &mut Worker) {
        let mut steps = Vec::new();
        for _ in 0..worker.rng.random_range(1..5) {
            let next = NEXT.load(Ordering::Relaxed);
            let key = format!("{}-{}", next / APPENDS_PER_GENERATION, worker.rng.random_range(0..KEYS));
            steps.push(if worker.rng.random_bool(0.5) {
                Micro::Append(key, NEXT.fetch_add(1, Ordering::Relaxed))
            } else {
                Micro::Read(key, None)
            });
        }
        let txn = Txn(steps);
        worker.perform(TXN, &txn, async |client| run(client, &txn).await).await;
    }
}
