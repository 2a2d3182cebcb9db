//! Range stream workload: reads many large values, in one response, as a stream and in pages, during writes and compactions. Transactions
//! change keys that are far apart, which exposes a read that spans revisions. A read that a compaction overtakes may fail, but must not
//! have a gap.

use super::{Worker, Workload};
use crate::kv::{KeyValue, Op, OpResult, Range, Request, Response, Result as KvResult, Transfer, Txn};
use async_trait::async_trait;
use rand::RngExt;
use rand::seq::IndexedRandom;

/// More than a member sends in the first chunk of a stream.
const KEYS: u32 = 160;
/// The largest value, chosen so that the whole range takes several chunks.
const MAX_VALUE_BYTES: u32 = 24_000;
/// Keys that one transaction changes at most, spread over all.
const SPREAD: u32 = 6;
const PAGES: [i64; 3] = [7, 40, 150];

/// The `range-stream` workload.
pub struct Streams;

fn key(number: u32) -> String {
    format!("p/{number:04}")
}

fn all() -> Range {
    Range { key: "p/".into(), end: Some("p0".into()), ..Default::default() }
}

/// The stored form of a history value: the value plus deterministic padding, which would bloat the history.
fn padded(value: &str) -> String {
    let number = value.bytes().fold(7u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    let tail = usize::try_from(number % MAX_VALUE_BYTES).unwrap_or(0);
    format!("{value}:{}", "x".repeat(tail))
}

/// Strips the padding from a value. A value with the wrong padding stays as it is.
fn unpad(found: &mut KeyValue) {
    if let Some((value, _)) = found.value.split_once(':')
        && padded(value) == found.value
    {
        found.value = value.to_owned();
    }
}

fn shorten(response: &mut Response) {
    match &mut response.result {
        KvResult::Range(found) => found.kvs.iter_mut().for_each(unpad),
        KvResult::Txn { results, .. } => results.iter_mut().for_each(|result| {
            if let OpResult::Range(found) = result {
                found.kvs.iter_mut().for_each(unpad);
            }
        }),
        _ => {}
    }
}

fn with_padding(request: &Request) -> Request {
    let mut request = request.clone();
    if let Request::Txn(txn) = &mut request {
        for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
            if let Op::Put { value, .. } = op {
                *value = padded(value);
            }
        }
    }
    request
}

async fn execute(worker: &mut Worker, request: Request) -> Option<Response> {
    let sent = with_padding(&request);
    let asked = async |client: &crate::target::Client| {
        let mut response = client.execute(&sent).await?;
        shorten(&mut response);
        Ok(response)
    };
    worker.perform("kv", &request, asked).await
}

/// Reads everything at the current revision, or compacts it while other reads may be in progress.
async fn read_or_compact_history(worker: &mut Worker) {
    let Some(now) = execute(worker, Request::Range(Range { key: key(0), ..Default::default() })).await else { return };
    let request = if worker.rng.random_bool(0.5) {
        Request::Compact { revision: now.revision }
    } else {
        Request::Range(Range { revision: now.revision, pieces: pieces(worker), ..all() })
    };
    execute(worker, request).await;
}

fn pieces(worker: &mut Worker) -> Transfer {
    match worker.rng.random_range(0..6) {
        0 => Transfer::One,
        1..4 => Transfer::Streamed,
        _ => Transfer::Pages(*PAGES.choose(&mut worker.rng).unwrap_or(&1)),
    }
}

fn put(worker: &mut Worker, number: u32) -> Op {
    Op::Put { key: key(number), value: format!("{}-{:08x}", worker.number, worker.rng.random::<u32>()), lease: 0 }
}

#[async_trait]
impl Workload for Streams {
    fn name(&self) -> &'static str {
        "range-stream"
    }

    fn stored(&self, value: &str) -> String {
        padded(value)
    }

    async fn step(&self, worker: &mut Worker) {
        let then = match worker.rng.random_range(0..100) {
            0..35 => {
                let pieces = pieces(worker);
                // A limit conflicts with client-side paging, so only streams get one.
                let limited = pieces == Transfer::Streamed && worker.rng.random_bool(0.3);
                let limit = if limited { worker.rng.random_range(1..KEYS).into() } else { 0 };
                execute(worker, Request::Range(Range { pieces, limit, ..all() })).await;
                return;
            }
            35..43 => return read_or_compact_history(worker).await,
            43..60 => {
                let number = worker.rng.random_range(0..KEYS);
                vec![put(worker, number)]
            }
            60..70 => vec![Op::Delete { key: key(worker.rng.random_range(0..KEYS)), end: None }],
            _ => {
                let (first, apart) = (worker.rng.random_range(0..KEYS / SPREAD), KEYS / SPREAD);
                (0..SPREAD).map(|step| put(worker, first + step * apart)).collect()
            }
        };
        execute(worker, Request::Txn(Txn { then, ..Default::default() })).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        for pieces in [Transfer::One, Transfer::Streamed, Transfer::Pages(40)] {
            execute(worker, Request::Range(Range { pieces, ..all() })).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_long_in_the_store_and_short_in_the_history() {
        let mut found = KeyValue { value: padded("1-00c0ffee"), ..Default::default() };
        assert!(found.value.len() > 20);
        unpad(&mut found);
        assert_eq!(found.value, "1-00c0ffee");
        // A corrupted value stays unchanged, and so matches no write.
        let mut damaged = KeyValue { value: padded("1-00c0ffee") + "x", ..Default::default() };
        unpad(&mut damaged);
        assert_ne!(damaged.value, "1-00c0ffee");
    }
}
