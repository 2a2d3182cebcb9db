//! The machines that match patterns. One may be a million times as large as its pattern, so no schema owns any: all take them from one shelf of
//! a fixed size, and what is not there is made again. No answer depends on what is there.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex, PoisonError, RwLock};

use regex_automata::Input;
use regex_automata::meta::{Cache, Regex};
use serde_json::{Map, Value};

use super::pattern::compile;

/// Bytes of the machines of one definition.
const DEFINITION_BYTES: usize = 128 << 20;
/// Bytes of all that are kept. More than those of a definition, so that one object's patterns do not push each other out.
const SHELF_BYTES: usize = 160 << 20;
/// What every machine counts for beyond what it says that it takes.
const LEAST_BYTES: usize = 16 << 10;
/// A search in a longer text may fill a cache and begin it anew, which then says that it takes far less than it does.
const SHORT_BYTES: usize = 256;
/// Machines of more take long to make, as their caches do, and are larger than all that a cache can hide.
const LARGE_BYTES: usize = 4 << 20;

static SHELF: LazyLock<Shelf> = LazyLock::new(|| Shelf::new(SHELF_BYTES));

/// Whether a pattern of Go's is found in a text; or what is wrong with the pattern.
pub(crate) fn is_match(pattern: &str, text: &str) -> Result<bool, String> {
    SHELF.get(pattern).is_match(text)
}

/// Whether the patterns anywhere in `schemas` are small enough for one definition.
pub(crate) fn fit_together(schemas: &Value) -> bool {
    fit(schemas, DEFINITION_BYTES)
}

/// Whether checking against this schema may take seconds and many megabytes, because its machines have to be made again. So may this question.
pub fn has_large_patterns(schema: &Value) -> bool {
    !fit(schema, LARGE_BYTES)
}

/// No more machines are made than it takes to tell.
fn fit(schemas: &Value, room: usize) -> bool {
    let (mut seen, mut left, mut bytes) = (HashSet::new(), vec![schemas], 0);
    while let Some(schema) = left.pop().filter(|_| bytes <= room) {
        if let Some(pattern) = schema["pattern"].as_str().filter(|pattern| seen.insert(*pattern)) {
            bytes += SHELF.get(pattern).bytes;
        }
        left.extend(schema.as_object().into_iter().flat_map(Map::values).chain(schema.as_array().into_iter().flatten()));
    }
    bytes <= room
}

struct Machine {
    regex: Result<Regex, String>,
    bytes: usize,
    /// What searches have learnt, while that takes no more than `bytes` again. The library's own pool keeps megabytes for each thread.
    learnt: Mutex<Option<Cache>>,
}

impl Machine {
    fn new(pattern: &str) -> Self {
        let mut bytes = LEAST_BYTES + pattern.len();
        Self { regex: compile(pattern, &mut bytes), bytes, learnt: Mutex::default() }
    }

    fn is_match(&self, text: &str) -> Result<bool, String> {
        let regex = self.regex.as_ref().map_err(String::clone)?;
        let search = |cache: &mut Cache| regex.search_half_with(cache, &Input::new(text).earliest(true)).is_some();
        let Some(mut learnt) = self.learnt.try_lock().ok().filter(|_| text.len() <= SHORT_BYTES || self.bytes > LARGE_BYTES) else {
            return Ok(search(&mut regex.create_cache()));
        };
        let found = search(learnt.get_or_insert_with(|| regex.create_cache()));
        learnt.take_if(|cache| cache.memory_usage() > self.bytes);
        Ok(found)
    }
}

/// It is emptied when it is full: ordinary patterns take ten thousand to fill it, and those in use are soon made again.
struct Shelf {
    room: usize,
    kept: RwLock<Kept>,
}

#[derive(Default)]
struct Kept {
    machines: HashMap<String, Arc<Machine>>,
    bytes: usize,
}

impl Shelf {
    fn new(room: usize) -> Self {
        Self { room, kept: RwLock::default() }
    }

    fn get(&self, pattern: &str) -> Arc<Machine> {
        if let Some(machine) = self.kept.read().unwrap_or_else(PoisonError::into_inner).machines.get(pattern) {
            return machine.clone();
        }
        // Nobody waits while one is made, or while the old ones are freed.
        let machine = Arc::new(Machine::new(pattern));
        let mut kept = self.kept.write().unwrap_or_else(PoisonError::into_inner);
        let _old = (kept.bytes + machine.bytes > self.room).then(|| std::mem::take(&mut *kept));
        if kept.machines.insert(pattern.to_owned(), machine.clone()).is_none() {
            kept.bytes += machine.bytes;
        }
        drop(kept);
        machine
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn machines_are_shared_and_go_when_there_is_no_room() {
        let shelf = Shelf::new(10 * LEAST_BYTES);
        assert!(Arc::ptr_eq(&shelf.get("^0$"), &shelf.get("^0$")));
        let made: Vec<_> = (0..100).map(|number| Arc::downgrade(&shelf.get(&format!("^{number}$")))).collect();
        assert!((1..10).contains(&made.iter().filter(|one| one.strong_count() > 0).count()));
        assert_eq!(["0", "1"].map(|text| shelf.get("^0$").is_match(text)), [Ok(true), Ok(false)]);
    }

    #[test]
    fn searches_leave_no_more_behind_than_the_machine_takes() {
        // Nearly each letter of these leads to a state that no search has been in.
        let machine = Machine::new("^[01]*1[01]{20}$");
        let left = (0..2000_u64).map(|number| {
            let number = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            assert_eq!(machine.is_match(&format!("{number:064b}")), Ok(number >> 20 & 1 == 1));
            machine.learnt.lock().unwrap().as_ref().map_or(0, Cache::memory_usage)
        });
        assert!((1..=machine.bytes).contains(&left.max().unwrap()));
    }

    #[test]
    fn patterns_share_their_room_and_each_takes_it_once() {
        let fit = |sorts: usize| fit_together(&(0..10_000).map(|at| serde_json::json!({"pattern": (at % sorts).to_string()})).collect());
        assert_eq!((fit(100), fit(10_000)), (true, false));
    }
}
