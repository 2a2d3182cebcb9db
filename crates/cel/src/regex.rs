//! Go regular expressions, for CEL and for the `pattern` keyword of CRD schemas, in a process-wide cache of limited size.
//!
//! A compiled pattern can be a million times larger than its source, so schemas and programs do not own them. Evicted patterns are
//! recompiled on demand, so the cache never affects a result.

mod syntax;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, RwLock};

use regex_automata::Input;
use regex_automata::meta::{Cache, Regex};

/// The cache size. It exceeds the limit of one CRD, so that the patterns of one object do not evict each other.
const CACHE_CAPACITY_BYTES: usize = 160 << 20;
/// Added to the memory usage that each compiled pattern reports.
const ENTRY_OVERHEAD_BYTES: usize = 16 << 10;
/// A search in longer input can fill and reset its search cache, which then reports far less memory than it holds.
const SHORT_INPUT_BYTES: usize = 256;
/// Patterns above this size, and their search caches, are slow to build. They are also larger than the memory that a search cache can fail
/// to report.
pub const LARGE_PATTERN_BYTES: usize = 4 << 20;

static CACHE: LazyLock<PatternCache> = LazyLock::new(|| PatternCache::new(CACHE_CAPACITY_BYTES));

/// Whether a Go regular expression matches anywhere in `text`. Fails with Go's message if the pattern is invalid.
pub fn is_match(pattern: &str, text: &str) -> Result<bool, String> {
    CACHE.get(pattern).is_match(text)
}

/// The memory that a pattern takes once compiled, which is also a measure of the time to compile it. This call compiles it.
pub fn compiled_bytes(pattern: &str) -> usize {
    CACHE.get(pattern).bytes
}

/// Whether a pattern can be used without compiling it.
pub(crate) fn is_cached(pattern: &str) -> bool {
    CACHE.lookup(pattern).is_some()
}

/// Passes the ranges of successive matches to `found`, until that returns false.
pub(crate) fn find_each(pattern: &str, text: &str, mut found: impl FnMut(Range<usize>) -> bool) -> Result<(), String> {
    CACHE.get(pattern).search(text, |regex, cache| {
        let mut searcher = regex_automata::util::iter::Searcher::new(Input::new(text));
        while searcher.advance(|input| Ok(regex.search_with(cache, input))).is_some_and(|next| found(next.range())) {}
    })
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
        Self { regex: syntax::compile(pattern, &mut bytes), bytes, search_cache: Mutex::default() }
    }

    fn is_match(&self, text: &str) -> Result<bool, String> {
        self.search(text, |regex, cache| regex.search_half_with(cache, &Input::new(text).earliest(true)).is_some())
    }

    fn search<T>(&self, text: &str, search: impl FnOnce(&Regex, &mut Cache) -> T) -> Result<T, String> {
        let regex = self.regex.as_ref().map_err(String::clone)?;
        let Some(mut search_cache) =
            self.search_cache.try_lock().ok().filter(|_| text.len() <= SHORT_INPUT_BYTES || self.bytes > LARGE_PATTERN_BYTES)
        else {
            return Ok(search(regex, &mut regex.create_cache()));
        };
        let found = search(regex, search_cache.get_or_insert_with(|| regex.create_cache()));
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

    fn lookup(&self, pattern: &str) -> Option<Arc<CompiledPattern>> {
        self.entries.read().unwrap_or_else(PoisonError::into_inner).patterns.get(pattern).cloned()
    }

    fn get(&self, pattern: &str) -> Arc<CompiledPattern> {
        if let Some(compiled) = self.lookup(pattern) {
            return compiled;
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
}
