//! Set checker: every added element must appear exactly once in all later reads.

use super::{Checker, Verdict};
use crate::history::{Call, History, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// Adds an element. Request: [`Add`]. The response is ignored.
pub const ADD: &str = "add";
/// Reads the whole set. Request: [`Read`]. Response: [`Elements`].
pub const READ: &str = "read";

/// `{"value": 7}`. Each element is added only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Add {
    /// The element.
    pub value: i64,
}

/// Reads the set: `{}`, or `{"serializable": true}` for a read that may be stale.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Read {
    /// Whether it may miss what was just added.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub serializable: bool,
}

/// The whole set, as a read found it: `{"values": [1, 7]}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elements {
    /// The elements, in any order.
    pub values: Vec<i64>,
}

type AddCall = Call<Add, Value>;

/// An element's add operation, and the time from which it certainly exists.
struct Element {
    added: usize,
    failed: bool,
    known: Option<u64>,
}

/// Checks that an element that was acknowledged or read appears in every read that starts later.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("set");
    let adds: Vec<AddCall> = match history.calls(ADD) {
        Ok(adds) => adds,
        Err(error) => return Verdict::malformed("set", &error),
    };
    let reads: Vec<Call<Read, Elements>> = match history.calls(READ) {
        Ok(reads) => reads,
        Err(error) => return Verdict::malformed("set", &error),
    };
    checker.checked(adds.len());
    let mut elements: HashMap<i64, Element> = HashMap::new();
    for add in &adds {
        let known = add.ended.filter(|_| matches!(add.outcome, Outcome::Ok(_)));
        let failed = matches!(add.outcome, Outcome::Failed(_));
        if elements.insert(add.request.value, Element { added: add.invoked, failed, known }).is_some() {
            checker.inconclusive(format!("{} was added twice, so reads of it are ambiguous", add.request.value), [add.invoked]);
        }
    }
    let sets: Vec<(&Call<Read, Elements>, HashSet<i64>)> =
        reads.iter().filter_map(|read| Some((read, read.response()?.values.iter().copied().collect()))).collect();
    for (read, set) in &sets {
        check_read(&mut checker, &mut elements, read, set);
    }
    check_missing(&mut checker, &elements, &sets);
    checker.stat("reads", sets.len());
    checker.verdict()
}

/// Finds duplicate and unexpected elements in a read, and records that its elements exist.
fn check_read(checker: &mut Checker, elements: &mut HashMap<i64, Element>, read: &Call<Read, Elements>, set: &HashSet<i64>) {
    let values = read.response().map_or(&[][..], |response| &response.values);
    let index = read.returned.unwrap_or(read.invoked);
    if values.len() > set.len() {
        let mut seen = HashSet::new();
        let twice: Vec<i64> = values.iter().copied().filter(|value| !seen.insert(*value)).take(5).collect();
        checker.anomaly(format!("{twice:?} appear more than once"), [index]);
    }
    for value in set {
        match elements.get_mut(value) {
            Some(element) if element.failed => checker.anomaly(format!("{value} exists although its add failed"), [element.added, index]),
            Some(element) => element.known = element.known.into_iter().chain(read.ended).min(),
            None => checker.anomaly(format!("{value} exists but was never added"), [index]),
        }
    }
}

fn check_missing(checker: &mut Checker, elements: &HashMap<i64, Element>, sets: &[(&Call<Read, Elements>, HashSet<i64>)]) {
    let fresh: Vec<_> = sets.iter().filter(|(read, _)| !read.request.serializable).collect();
    let (mut lost, mut stale) = (0, 0);
    let mut values: Vec<(&i64, &Element)> = elements.iter().collect();
    values.sort_unstable_by_key(|(value, _)| **value);
    for (value, element) in values {
        let Some(known) = element.known else { continue };
        let missing = fresh.iter().filter(|(read, set)| read.started > known && !set.contains(value));
        let mut missing = missing.map(|(read, _)| read.returned.unwrap_or(read.invoked));
        let Some(first) = missing.next() else { continue };
        let last = missing.next_back().unwrap_or(first);
        let back = sets.iter().any(|(read, set)| read.returned.is_some_and(|returned| returned > last) && set.contains(value));
        (lost, stale) = if back { (lost, stale + 1) } else { (lost + 1, stale) };
        let what = if back { "was missed by a read that began after it was known" } else { "is lost" };
        checker.anomaly(format!("{value} {what}"), [element.added, first]);
    }
    checker.stat("lost", lost);
    checker.stat("stale", stale);
}
