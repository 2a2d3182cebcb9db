//! A process-wide, size-limited cache of compiled `pattern` regular expressions.
//!
//! A compiled pattern can be a million times larger than its source, so schemas do not own them. Evicted patterns are recompiled on demand,
//! so the cache never affects a result.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex, PoisonError, RwLock};

use regex_automata::Input;
use regex_automata::meta::{Cache, Regex};
use serde_json::{Map, Value};

use super::pattern::compile;

/// The total size of the compiled patterns of one CRD.
const MAX_CRD_BYTES: usize = 128 << 20;
/// The cache size. It exceeds the limit of one CRD, so that the patterns of one object do not evict each other.
const CACHE_CAPACITY_BYTES: usize = 160 << 20;
/// Added to the memory usage that each compiled pattern reports.
const ENTRY_OVERHEAD_BYTES: usize = 16 << 10;
/// A search in longer input can fill and reset its search cache, which then reports far less memory than it holds.
const SHORT_INPUT_BYTES: usize = 256;
/// Patterns above this size, and their search caches, are slow to build. They are also larger than the memory that a search cache can fail
/// to report.
const LARGE_PATTERN_BYTES: usize = 4 << 20;

static CACHE: LazyLock<PatternCache> = LazyLock::new(|| PatternCache::new(CACHE_CAPACITY_BYTES));

/// Whether a Go regular expression matches anywhere in `text`. Fails if the pattern is invalid.
pub(crate) fn is_match(pattern: &str, text: &str) -> Result<bool, String> {
    CACHE.get(pattern).is_match(text)
}

/// Whether all patterns in `schemas` together fit the limit for one CRD.
pub(crate) fn fits_crd_budget(schemas: &Value) -> bool {
    fits_budget(schemas, MAX_CRD_BYTES)
}

/// Whether validating against `schema` can take seconds and many megabytes to recompile its patterns. This call can be equally slow.
pub fn has_large_patterns(schema: &Value) -> bool {
    !fits_budget(schema, LARGE_PATTERN_BYTES)
}

/// Whether the compiled patterns fit in `capacity_bytes`. Stops compiling once they do not.
fn fits_budget(schemas: &Value, capacity_bytes: usize) -> bool {
    let (mut seen, mut left, mut bytes) = (HashSet::new(), vec![schemas], 0);
    while let Some(schema) = left.pop().filter(|_| bytes <= capacity_bytes) {
        if let Some(pattern) = schema["pattern"].as_str().filter(|pattern| seen.insert(*pattern)) {
            bytes += CACHE.get(pattern).bytes;
        }
        left.extend(schema.as_object().into_iter().flat_map(Map::values).chain(schema.as_array().into_iter().flatten()));
    }
    bytes <= capacity_bytes
}

struct CompiledPattern {
    regex: Result<Regex, String>,
    bytes: usize,
    /// The lazy DFA's cache, kept while it is no larger than `bytes`. The library's own pool would keep megabytes per thread.
    search_cache: Mutex<Option<Cache>>,
}

impl CompiledPattern {
    fn new(pattern: &str) -> Self {
        let mut bytes = ENTRY_OVERHEAD_BYTES + pattern.len();
        Self { regex: compile(pattern, &mut bytes), bytes, search_cache: Mutex::default() }
    }

    fn is_match(&self, text: &str) -> Result<bool, String> {
        let regex = self.regex.as_ref().map_err(String::clone)?;
        let search = |cache: &mut Cache| regex.search_half_with(cache, &Input::new(text).earliest(true)).is_some();
        let Some(mut search_cache) =
            self.search_cache.try_lock().ok().filter(|_| text.len() <= SHORT_INPUT_BYTES || self.bytes > LARGE_PATTERN_BYTES)
        else {
            return Ok(search(&mut regex.create_cache()));
        };
        let found = search(search_cache.get_or_insert_with(|| regex.create_cache()));
        search_cache.take_if(|cache| cache.memory_usage() > self.bytes);
        Ok(found)
    }
}

/// The cache is cleared when full. That takes about ten thousand ordinary patterns, and those in use are soon recompiled.
struct PatternCache {
    capacity_bytes: usize,
    entries: RwLock<CacheEntries>,
}

#[derive(Default)]
struct CacheEntries {
    patterns: HashMap<String, Arc<CompiledPattern>>,
    bytes: usize,
}

impl PatternCache {
    fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, entries: RwLock::default() }
    }

    fn get(&self, pattern: &str) -> Arc<CompiledPattern> {
        if let Some(compiled) = self.entries.read().unwrap_or_else(PoisonError::into_inner).patterns.get(pattern) {
            return compiled.clone();
        }
        // Compile, and free evicted patterns, outside the lock.
        let compiled = Arc::new(CompiledPattern::new(pattern));
        let mut entries = self.entries.write().unwrap_or_else(PoisonError::into_inner);
        let _old = (entries.bytes + compiled.bytes > self.capacity_bytes).then(|| std::mem::take(&mut *entries));
        if entries.patterns.insert(pattern.to_owned(), compiled.clone()).is_none() {
            entries.bytes += compiled.bytes;
        }
        drop(entries);
        compiled
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn patterns_are_shared_and_evicted_when_full() {
        let patterns = PatternCache::new(10 * ENTRY_OVERHEAD_BYTES);
        assert!(Arc::ptr_eq(&patterns.get("^0$"), &patterns.get("^0$")));
        let made: Vec<_> = (0..100).map(|number| Arc::downgrade(&patterns.get(&format!("^{number}$")))).collect();
        assert!((1..10).contains(&made.iter().filter(|one| one.strong_count() > 0).count()));
        assert_eq!(["0", "1"].map(|text| patterns.get("^0$").is_match(text)), [Ok(true), Ok(false)]);
    }

    #[test]
    fn search_cache_is_no_larger_than_the_pattern() {
        // Almost every character of these inputs creates a new DFA state.
        let compiled = CompiledPattern::new("^[01]*1[01]{20}$");
        let left = (0..2000_u64).map(|number| {
            let number = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            assert_eq!(compiled.is_match(&format!("{number:064b}")), Ok(number >> 20 & 1 == 1));
            compiled.search_cache.lock().unwrap().as_ref().map_or(0, Cache::memory_usage)
        });
        assert!((1..=compiled.bytes).contains(&left.max().unwrap()));
    }

    #[test]
    fn crd_budget_counts_each_distinct_pattern_once() {
        let fit = |sorts: usize| fits_crd_budget(&(0..10_000).map(|at| serde_json::json!({"pattern": (at % sorts).to_string()})).collect());
        assert_eq!((fit(100), fit(10_000)), (true, false));
    }
}
