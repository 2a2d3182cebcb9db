//! Finds values by equality without comparing each with each.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use ahash::RandomState;

use super::Value;
use crate::meter;

static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Positions of values, by their hashes. The caller compares the candidates.
#[derive(Clone, Debug, Default)]
pub(super) struct Index(BTreeSet<(u64, usize)>);

impl Index {
    pub fn insert(&mut self, value: &Value<'_>, position: usize) {
        self.0.insert((hash(value), position));
    }

    pub fn candidates(&self, value: &Value<'_>) -> impl Iterator<Item = usize> {
        let hash = hash(value);
        // Once the evaluation is out of steps its result is discarded, so the search may end early.
        self.0.range((hash, 0)..=(hash, usize::MAX)).map(|(_, position)| *position).take_while(|_| meter::spend(1).is_ok())
    }
}

/// Equal values have equal hashes, also across numeric types and whatever the order of a set or map.
fn hash(value: &Value<'_>) -> u64 {
    let number = |number: f64| HASHER.hash_one((number + 0.0).to_bits());
    let bytes = |bytes: &[u8]| meter::scan(bytes.len()).map_or(0, |()| HASHER.hash_one(bytes));
    match value {
        Value::Bool(value) => u64::from(*value),
        Value::Int(value) | Value::Duration(value) => number(*value as f64),
        Value::Uint(value) => number(*value as f64),
        Value::Double(value) => number(*value),
        Value::String(text) => bytes(text.as_bytes()),
        Value::Bytes(content) => bytes(content),
        Value::Timestamp(time) => HASHER.hash_one(time.unix_nanos()),
        Value::List(list) => list.iter().map_while(Result::ok).fold(0, |sum, item| sum.wrapping_add(hash(&item))),
        Value::Map(map) => map.iter().filter_map(|(_, value)| value.ok()).fold(0, |sum, value| sum.wrapping_add(hash(&value))),
        _ => 0,
    }
}
