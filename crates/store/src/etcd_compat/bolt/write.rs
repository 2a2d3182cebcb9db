//! Writes a bbolt database sequentially, so that it can be streamed. The first pages hold the positions of the rest, which a first pass
//! over the rows' lengths computes.

use super::{BRANCH, ENTRY, HEADER, IS_BUCKET, LEAF, MAGIC, META, VERSION, fnv};
use bytes::{BufMut, Bytes, BytesMut};
use std::io;

const PAGE: usize = 4096;
/// Rows are packed into a page up to this size; a larger one gets its own page.
const FULL: usize = 16 * PAGE;
const IS_META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;
/// The page ids of the empty freelist, the root bucket, and the first tree.
const FREE: u64 = 2;
const ROOT: u64 = 3;
const FIRST: u64 = 4;

/// Takes a row: its key, its value's length, and the value if it was requested.
pub(crate) type Take<'t> = dyn FnMut(&[u8], usize, &[u8]) -> io::Result<()> + 't;
/// Takes the next pages.
pub(crate) type Sink<'s> = dyn FnMut(Bytes) -> io::Result<()> + 's;

/// A bucket that is to be written.
pub(crate) trait Bucket {
    /// Its name.
    fn name(&self) -> &'static str;
    /// Visits all rows in key order. Without `values`, only their lengths are needed.
    fn rows(&mut self, values: bool, take: &mut Take<'_>) -> io::Result<()>;
}

/// A bucket that is in memory.
impl Bucket for (&'static str, Vec<(Vec<u8>, Vec<u8>)>) {
    fn name(&self) -> &'static str {
        self.0
    }

    fn rows(&mut self, _values: bool, take: &mut Take<'_>) -> io::Result<()> {
        self.1.iter().try_for_each(|(key, value)| take(key, value.len(), value))
    }
}

/// Writes a database with these buckets, which must be sorted by name.
pub(crate) fn write(buckets: &mut [Box<dyn Bucket + '_>], sink: &mut Sink<'_>) -> io::Result<()> {
    let (mut next, mut roots) = (FIRST, Vec::new());
    for bucket in &mut *buckets {
        let mut tree = Tree::new(next, None);
        bucket.rows(false, &mut |key, length, _| tree.row(key, length, &[]))?;
        let (root, behind) = tree.finish()?;
        next = behind;
        roots.push((bucket.name(), root));
    }
    sink(head(&roots, next)?)?;
    let mut written = FIRST;
    for bucket in buckets {
        let mut tree = Tree::new(written, Some(&mut *sink));
        bucket.rows(true, &mut |key, length, value| tree.row(key, length, value))?;
        written = tree.finish()?.1;
    }
    if written == next { Ok(()) } else { Err(io::Error::other("the rows have changed while they were read")) }
}

fn number(length: usize) -> io::Result<u32> {
    u32::try_from(length).map_err(|_| io::Error::other("a row is too long for etcd's database"))
}

/// The pages before the first tree.
fn head(buckets: &[(&str, u64)], end: u64) -> io::Result<Bytes> {
    let mut out = BytesMut::new();
    for transaction in 0..2 {
        let mut meta = BytesMut::with_capacity(META);
        meta.put_u32_le(MAGIC);
        meta.put_u32_le(VERSION);
        meta.put_u32_le(number(PAGE)?);
        meta.put_u32_le(0);
        for word in [ROOT, 0, FREE, end, transaction] {
            meta.put_u64_le(word);
        }
        let sum = fnv(&meta);
        meta.put_u64_le(sum);
        page(&mut out, transaction, IS_META, 0, META)?;
        out.extend_from_slice(&meta);
        pad(&mut out);
    }
    page(&mut out, FREE, FREE_LIST, 0, 0)?;
    pad(&mut out);
    let mut sent = None;
    let mut keep = |bytes| {
        sent = Some(bytes);
        Ok(())
    };
    let mut leaf = Tree::new(ROOT, Some(&mut keep));
    leaf.flags = IS_BUCKET;
    for (name, root) in buckets {
        let mut value = BytesMut::new();
        value.put_u64_le(*root);
        value.put_u64_le(0);
        if *root == 0 {
            // An empty bucket is stored inline.
            page(&mut value, 0, LEAF, 0, 0)?;
        }
        leaf.row(name.as_bytes(), value.len(), &value)?;
    }
    leaf.close_leaf()?;
    out.extend_from_slice(&sent.unwrap_or_default());
    Ok(out.freeze())
}

/// Writes the header of a page with `length` bytes of content.
fn page(out: &mut BytesMut, id: u64, flags: u16, count: usize, length: usize) -> io::Result<()> {
    out.put_u64_le(id);
    out.put_u16_le(flags);
    out.put_u16_le(u16::try_from(count).map_err(io::Error::other)?);
    out.put_u32_le(number((HEADER + length).div_ceil(PAGE) - 1)?);
    Ok(())
}

fn pad(out: &mut BytesMut) {
    out.resize(out.len().next_multiple_of(PAGE), 0);
}

/// Builds one bucket's tree: the leaves first, then the branches.
struct Tree<'s> {
    next: u64,
    sink: Option<&'s mut Sink<'s>>,
    flags: u32,
    /// Lengths of the keys and values of the leaf that is being filled.
    rows: Vec<(usize, usize)>,
    data: BytesMut,
    /// The encoded size of that leaf.
    size: usize,
    /// Its first key.
    first: Vec<u8>,
    /// The first key and id of each page that has no parent yet.
    level: Vec<(Vec<u8>, u64)>,
}

impl<'s> Tree<'s> {
    fn new(next: u64, sink: Option<&'s mut Sink<'s>>) -> Self {
        Self { next, sink, flags: 0, rows: Vec::new(), data: BytesMut::new(), size: 0, first: Vec::new(), level: Vec::new() }
    }

    fn row(&mut self, key: &[u8], length: usize, value: &[u8]) -> io::Result<()> {
        let size = ENTRY + key.len() + length;
        if !self.rows.is_empty() && HEADER + self.size + size > FULL {
            self.close_leaf()?;
        }
        if self.rows.is_empty() {
            self.first = key.to_vec();
        }
        if self.sink.is_some() {
            if value.len() != length {
                return Err(io::Error::other("a value's length differs between the two passes"));
            }
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
        }
        self.rows.push((key.len(), length));
        self.size += size;
        Ok(())
    }

    /// Allocates a page for `length` bytes of content. In the second pass, `fill` writes it.
    fn allocate(&mut self, flags: u16, count: usize, length: usize, fill: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> io::Result<u64> {
        let id = self.next;
        let bytes = (HEADER + length).next_multiple_of(PAGE);
        self.next += (bytes / PAGE) as u64;
        if let Some(sink) = &mut self.sink {
            let mut out = BytesMut::with_capacity(bytes);
            page(&mut out, id, flags, count, length)?;
            fill(&mut out)?;
            pad(&mut out);
            sink(out.freeze())?;
        }
        Ok(id)
    }

    fn close_leaf(&mut self) -> io::Result<()> {
        let (mut rows, mut data) = (std::mem::take(&mut self.rows), std::mem::take(&mut self.data));
        let (flags, size) = (self.flags, std::mem::take(&mut self.size));
        let id = self.allocate(LEAF, rows.len(), size, |out| {
            // An element locates its key and value by their offset from itself.
            let mut distance = rows.len() * ENTRY;
            for (key, value) in &rows {
                for word in [flags, number(distance)?, number(*key)?, number(*value)?] {
                    out.put_u32_le(word);
                }
                distance = distance + key + value - ENTRY;
            }
            out.extend_from_slice(&data);
            Ok(())
        })?;
        self.level.push((std::mem::take(&mut self.first), id));
        // Reuse the buffers.
        rows.clear();
        data.clear();
        (self.rows, self.data) = (rows, data);
        Ok(())
    }

    /// Returns the root page, or 0 without rows, and the next free page id.
    fn finish(mut self) -> io::Result<(u64, u64)> {
        if !self.rows.is_empty() {
            self.close_leaf()?;
        }
        while self.level.len() > 1 {
            let below = std::mem::take(&mut self.level);
            let mut rest = below.as_slice();
            while let Some((first, _)) = rest.first() {
                let mut size = 0;
                let fits = rest.iter().take_while(|(key, _)| {
                    size += ENTRY + key.len();
                    HEADER + size <= FULL
                });
                // A branch needs two children for this to terminate, and etcd treats a branch with one as damage.
                let count = fits.count().max(2).min(rest.len());
                let alone = rest.len() == count + 1;
                let (these, others) = rest.split_at(match (alone, count) {
                    (false, _) => count,
                    (true, 2) => 3,
                    (true, _) => count - 1,
                });
                let id = self.branch(these)?;
                self.level.push((first.clone(), id));
                rest = others;
            }
        }
        Ok((self.level.first().map_or(0, |(_, root)| *root), self.next))
    }

    fn branch(&mut self, below: &[(Vec<u8>, u64)]) -> io::Result<u64> {
        let length = below.iter().map(|(key, _)| ENTRY + key.len()).sum();
        self.allocate(BRANCH, below.len(), length, |out| {
            let mut distance = below.len() * ENTRY;
            for (key, id) in below {
                out.put_u32_le(number(distance)?);
                out.put_u32_le(number(key.len())?);
                out.put_u64_le(*id);
                distance = distance + key.len() - ENTRY;
            }
            below.iter().for_each(|(key, _)| out.extend_from_slice(key));
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::Bolt;
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::io::Write;

    type Rows = Vec<(Vec<u8>, Vec<u8>)>;

    fn written(buckets: &[(&'static str, Rows)]) -> std::fs::File {
        let mut file = tempfile::tempfile().unwrap();
        let mut boxed: Vec<Box<dyn Bucket>> = buckets.iter().map(|bucket| Box::new(bucket.clone()) as Box<dyn Bucket>).collect();
        write(&mut boxed, &mut |bytes| {
            assert!(bytes.len() % PAGE == 0);
            file.write_all(&bytes)
        })
        .unwrap();
        file
    }

    fn read(file: &std::fs::File, bucket: &str) -> Rows {
        let mut rows = Vec::new();
        let mut take = |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            Ok(())
        };
        Bolt::open(file).unwrap().rows(bucket.as_bytes(), &mut take).unwrap();
        rows
    }

    #[test]
    fn deep_trees_and_overflow_pages_round_trip() {
        // Long keys fill the branches quickly.
        let many: Rows = (0..3_000u32).map(|n| ([&n.to_be_bytes()[..], &[7; 9_000]].concat(), vec![1; 50])).collect();
        let large: Rows = vec![(b"a".to_vec(), vec![2; 300_000]), (b"b".to_vec(), Vec::new()), (b"c".to_vec(), vec![3; FULL])];
        let buckets = [("empty", Vec::new()), ("large", large), ("many", many)];
        let file = written(&buckets);
        for (name, rows) in &buckets {
            assert!(read(&file, name) == *rows, "{name}");
        }
    }

    proptest! {
        #[test]
        fn random_rows_round_trip(rows in proptest::collection::btree_map(
            proptest::collection::vec(any::<u8>(), 1..40), proptest::collection::vec(any::<u8>(), 0..5_000), 0..60,
        )) {
            let rows: BTreeMap<Vec<u8>, Vec<u8>> = rows;
            let rows: Rows = rows.into_iter().collect();
            let file = written(&[("a", rows.clone()), ("b", rows.clone())]);
            prop_assert!(read(&file, "a") == rows && read(&file, "b") == rows);
        }
    }
}
