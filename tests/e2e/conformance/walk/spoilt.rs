//! Bytes that were right once. Whatever became of them on their way, they are taken, or refused with a Status.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::Subject;
use crate::conformance::api::{APPLY, CBOR, JSON, JSON_PATCH, MERGE, PROTOBUF, STRATEGIC, YAML};

/// Bodies of each form, for each kind: some thousand in all.
const ROUNDS: usize = 6;
/// Pieces that mean something to one reader or another.
const WORDS: [&str; 14] = ["\"", "\\", "{", "}", "[", "]", ",", ":", "\0", "1e999", "-9223372036854775809", "null", "\\ud800", "$patch"];

pub async fn walk(subject: &Subject<'_>) {
    let mut dice = StdRng::seed_from_u64(subject.kind.id().bytes().map(u64::from).sum());
    let one = format!("{}?dryRun=All&fieldManager=spoiler", subject.one(1));
    let mut refused = 0;
    for media in [JSON, YAML, CBOR, PROTOBUF] {
        if media == PROTOBUF && subject.kind.is_custom() {
            continue;
        }
        let sound = subject.api.get_as(&subject.one(1), media).await.bytes;
        refused += sent(subject, ("PUT", &one, media), &sound, &mut dice).await;
    }
    for (media, patch) in patches(subject) {
        let path = if media == APPLY { format!("{one}&force=true") } else { one.clone() };
        refused += sent(subject, ("PATCH", &path, media), patch.to_string().as_bytes(), &mut dice).await;
    }
    subject.case.check("many spoilt bodies are refused", refused > ROUNDS, refused);
}

/// A patch of each sort.
fn patches(subject: &Subject<'_>) -> Vec<(&'static str, Value)> {
    let mut merge = subject.sample.change.clone().unwrap_or_else(|| json!({}));
    merge["metadata"] = json!({"annotations": {"a/b": "c"}, "labels": {"number": null}});
    let steps = json!([
        {"op": "test", "path": "/kind", "value": subject.kind.kind},
        {"op": "add", "path": "/metadata/annotations", "value": {"a/b": "c"}},
        {"op": "copy", "from": "/metadata/name", "path": "/metadata/annotations/x~1y"},
        {"op": "remove", "path": "/metadata/annotations/a~1b"},
    ]);
    let mut all = vec![(MERGE, merge), (JSON_PATCH, steps), (APPLY, subject.object(1))];
    if !subject.kind.is_custom() {
        let finalizers = json!({"$deleteFromPrimitiveList/finalizers": ["a/b"], "$setElementOrder/finalizers": ["c/d"]});
        all.push((STRATEGIC, json!({"metadata": finalizers})));
    }
    all
}

/// Sends spoilt copies of a body by this method, to this path, in this form. How many were refused.
async fn sent(subject: &Subject<'_>, (method, path, media): (&str, &str, &str), sound: &[u8], dice: &mut StdRng) -> usize {
    let mut refused = 0;
    for _ in 0..ROUNDS {
        let body = spoilt(sound, dice);
        let answer = subject.api.send(method, path, &[("content-type", media), ("accept", JSON)], body.clone()).await;
        refused += usize::from(subject.case.answered(&answer, &body));
    }
    refused
}

/// A copy in which a few bytes are others, are gone, come again, or have something between them.
fn spoilt(sound: &[u8], dice: &mut StdRng) -> Vec<u8> {
    let mut bytes = sound.to_vec();
    for _ in 0..dice.random_range(1..4) {
        let at = dice.random_range(0..=bytes.len());
        let end = (at + dice.random_range(1..9)).min(bytes.len());
        match dice.random_range(0..5) {
            0 => bytes[at..end].fill(dice.random()),
            1 => {
                bytes.drain(at..end);
            }
            2 => bytes.truncate(at),
            3 => {
                let again = bytes[at..end].repeat(dice.random_range(1..50));
                bytes.splice(at..at, again);
            }
            _ => {
                let word = WORDS.choose(dice).unwrap();
                bytes.splice(at..at, word.bytes());
            }
        }
    }
    bytes
}
