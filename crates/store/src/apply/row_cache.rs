//! A cache of the latest rows that apply has read or written, so that most writes need no lookup of the row that they replace.
//!
//! Only the apply thread uses it, and that is the only writer, so the cache always matches the engine.

use ahash::HashMap;
use bytes::Bytes;
use std::cell::RefCell;
use tricorn_mvcc::{Change, Cursor, Result, Table, View};

/// Bytes of rows in one generation; there are two.
const GENERATION_BYTES: usize = 4 << 20;
/// The same while the engine is in its low-memory profile.
const LOW_MEMORY_GENERATION_BYTES: usize = 1 << 20;
/// The memory overhead of a cached row.
const ROW_OVERHEAD_BYTES: usize = 128;

type Rows = HashMap<Bytes, Option<Bytes>>;

/// Two generations: a row that has not been used since the last rotation is dropped at the next.
#[derive(Default)]
pub(crate) struct RowCache {
    young: Rows,
    old: Rows,
    bytes: usize,
    pub is_low_memory: bool,
}

impl RowCache {
    fn get(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(row) = self.young.get(key) {
            return Some(row.clone());
        }
        let (key, row) = self.old.remove_entry(key)?;
        self.insert(key, row.clone());
        Some(row)
    }

    fn insert(&mut self, key: Bytes, row: Option<Bytes>) {
        let bytes = key.len() + row.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES;
        self.young.insert(key, row);
        self.grown(bytes);
    }

    fn grown(&mut self, bytes: usize) {
        self.bytes += bytes;
        let limit = if self.is_low_memory { LOW_MEMORY_GENERATION_BYTES } else { GENERATION_BYTES };
        if self.bytes > limit {
            // Reuse the old generation's table, to avoid growing and rehashing a new one.
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.bytes = 0;
        }
    }

    fn set(&mut self, key: &Bytes, row: Option<&Bytes>) {
        match self.young.get_mut(key) {
            Some(known) => {
                // Shrinking is not subtracted: an overestimate only makes the generation shorter.
                let more = row.map_or(0, Bytes::len).saturating_sub(known.as_ref().map_or(0, Bytes::len));
                *known = row.cloned();
                self.grown(more);
            }
            // Copy the key out of its larger buffer, which the cache would keep alive.
            None => self.insert(Bytes::copy_from_slice(key), row.cloned()),
        }
    }

    /// Updates the cache with changes that are being written.
    pub fn written(&mut self, changes: &[Change]) {
        for change in changes.iter().filter(|change| change.table == Table::CURRENT) {
            self.set(&change.key, change.value.as_ref());
        }
    }

    /// Empties the cache, after the engine has been replaced.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

/// A view that consults the cache first.
pub(crate) struct CachedView<'a> {
    pub base: &'a dyn View,
    pub row_cache: &'a RefCell<RowCache>,
}

impl View for CachedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        if table != Table::CURRENT {
            return self.base.get(table, key);
        }
        if let Some(row) = self.row_cache.borrow_mut().get(key) {
            return Ok(row);
        }
        let row = self.base.get(table, key)?;
        self.row_cache.borrow_mut().insert(Bytes::copy_from_slice(key), row.clone());
        Ok(row)
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        self.base.scan(table, start, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn used_rows_stay_and_the_rest_are_evicted() {
        let mut row_cache = RowCache::default();
        let row = Bytes::from(vec![0; 1000]);
        let key = |n: usize| Bytes::from(format!("key-{n:06}"));
        row_cache.set(&key(0), Some(&row));
        row_cache.set(&key(1), Some(&row));
        row_cache.set(&key(1), None);
        for n in 2..GENERATION_BYTES * 3 / 1000 {
            row_cache.set(&key(n), Some(&row));
            assert_eq!(row_cache.get(&key(0)), Some(Some(row.clone())));
        }
        assert_eq!(row_cache.get(&key(1)), None);
        let kept: usize = [&row_cache.young, &row_cache.old].iter().map(|rows| rows.len() * 1000).sum();
        assert!(kept <= 2 * GENERATION_BYTES, "{kept}");
        row_cache.set(&key(0), None);
        assert_eq!(row_cache.get(&key(0)), Some(None), "known to be gone");
    }

    #[test]
    fn rows_that_grow_count() {
        let mut row_cache = RowCache::default();
        for row in [Bytes::new(), Bytes::from(vec![0; 4000])] {
            (0..10_000).for_each(|n| row_cache.set(&Bytes::from(format!("key-{n}")), Some(&row)));
        }
        let kept: usize = row_cache.young.values().chain(row_cache.old.values()).flatten().map(Bytes::len).sum();
        assert!(kept <= 2 * GENERATION_BYTES, "{kept}");
    }

    proptest! {
        /// Across any rotations, the cached row is the one written last.
        #[test]
        fn no_cached_row_is_stale(steps in prop::collection::vec((0..6_usize, 0..3_u8), 1..80)) {
            let large = Bytes::from(vec![0; GENERATION_BYTES]);
            let (mut row_cache, mut rows) = (RowCache::default(), <[Option<Bytes>; 6]>::default());
            for (step, (at, what)) in steps.into_iter().enumerate() {
                let key = Bytes::from(format!("key-{at}"));
                if what == 0 {
                    // As in apply: a miss is looked up and then cached.
                    let known = row_cache.get(&key).unwrap_or_else(|| {
                        row_cache.insert(key, rows[at].clone());
                        rows[at].clone()
                    });
                    prop_assert_eq!(known.map(|row| row.len()), rows[at].as_ref().map(Bytes::len));
                } else {
                    rows[at] = (what == 1).then(|| large.slice(..GENERATION_BYTES / 4 + step));
                    row_cache.set(&key, rows[at].as_ref());
                }
            }
        }
    }
}
