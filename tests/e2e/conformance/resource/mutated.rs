//! Mutation fuzzing of valid bodies. Each must be accepted, or rejected with a Status.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::ResourceTest;
use crate::conformance::api::{APPLY, CBOR, JSON, JSON_PATCH, MERGE, PROTOBUF, STRATEGIC, YAML};

/// Mutations per content type and resource: a few thousand in all.
const ROUNDS: usize = 6;
/// Tokens that are special to some parser.
const WORDS: [&str; 14] = ["\"", "\\", "{", "}", "[", "]", ",", ":", "\0", "1e999", "-9223372036854775809", "null", "\\ud800", "$patch"];

pub async fn run(test: &ResourceTest<'_>) {
    let mut rng = StdRng::seed_from_u64(test.kind.id().bytes().map(u64::from).sum());
    let one = format!("{}?dryRun=All&fieldManager=spoiler", test.one(1));
    let mut rejected = 0;
    for media in [JSON, YAML, CBOR, PROTOBUF] {
        if media == PROTOBUF && test.kind.is_custom() {
            continue;
        }
        let valid = test.api.get_as(&test.one(1), media).await.bytes;
        rejected += send_mutations(test, ("PUT", &one, media), &valid, &mut rng).await;
    }
    for (media, patch) in patches(test) {
        let path = if media == APPLY { format!("{one}&force=true") } else { one.clone() };
        rejected += send_mutations(test, ("PATCH", &path, media), patch.to_string().as_bytes(), &mut rng).await;
    }
    test.case.check("many mutated bodies are rejected", rejected > ROUNDS, rejected);
}

/// A patch of each sort.
fn patches(test: &ResourceTest<'_>) -> Vec<(&'static str, Value)> {
    let mut merge = test.sample.change.clone().unwrap_or_else(|| json!({}));
    merge["metadata"] = json!({"annotations": {"a/b": "c"}, "labels": {"number": null}});
    let steps = json!([
        {"op": "test", "path": "/kind", "value": test.kind.kind},
        {"op": "add", "path": "/metadata/annotations", "value": {"a/b": "c"}},
        {"op": "copy", "from": "/metadata/name", "path": "/metadata/annotations/x~1y"},
        {"op": "remove", "path": "/metadata/annotations/a~1b"},
    ]);
    let mut all = vec![(MERGE, merge), (JSON_PATCH, steps), (APPLY, test.object(1))];
    if !test.kind.is_custom() {
        let finalizers = json!({"$deleteFromPrimitiveList/finalizers": ["a/b"], "$setElementOrder/finalizers": ["c/d"]});
        all.push((STRATEGIC, json!({"metadata": finalizers})));
    }
    all
}

/// Sends mutated copies of a body, and returns how many were rejected.
async fn send_mutations(test: &ResourceTest<'_>, (method, path, media): (&str, &str, &str), valid: &[u8], rng: &mut StdRng) -> usize {
    let mut rejected = 0;
    for _ in 0..ROUNDS {
        let body = mutated(valid, rng);
        let response = test.api.send(method, path, &[("content-type", media), ("accept", JSON)], body.clone()).await;
        rejected += usize::from(test.case.well_formed(&response, &body));
    }
    rejected
}

/// A copy with a few bytes replaced, removed, repeated or inserted.
fn mutated(valid: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut bytes = valid.to_vec();
    for _ in 0..rng.random_range(1..4) {
        let at = rng.random_range(0..=bytes.len());
        let end = (at + rng.random_range(1..9)).min(bytes.len());
        match rng.random_range(0..5) {
            0 => bytes[at..end].fill(rng.random()),
            1 => {
                bytes.drain(at..end);
            }
            2 => bytes.truncate(at),
            3 => {
                let again = bytes[at..end].repeat(rng.random_range(1..50));
                bytes.splice(at..at, again);
            }
            _ => {
                let word = WORDS.choose(rng).unwrap();
                bytes.splice(at..at, word.bytes());
            }
        }
    }
    bytes
}
