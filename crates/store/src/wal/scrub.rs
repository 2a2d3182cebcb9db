//! Reads the log's files back from disk, and finds the damage that recovery would refuse.

use super::rows::Rows;
use super::{files, walk};
use crate::engine::readback::{DirectReader, classify_read_error, damaged};
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// See [`crate::engine::Engine::scrub`]. It keeps neither the log open nor its files from being deleted.
pub(super) struct Scrub {
    rows: Weak<Mutex<Arc<Rows>>>,
    dir: PathBuf,
    /// The remaining segments, each with the end of its batches. The last one is being read.
    left: Vec<(u32, usize)>,
    open: Option<DirectReader>,
    /// What has been read of it.
    bytes: Vec<u8>,
}

impl Scrub {
    pub fn of(rows: &Arc<Mutex<Arc<Rows>>>, dir: &Path) -> Self {
        let left = rows.lock().ends().collect();
        Self { rows: Arc::downgrade(rows), dir: dir.to_owned(), left, open: None, bytes: Vec::new() }
    }

    /// Reads the next step of a file, and verifies the file once all of its batches are read.
    fn read(&mut self, path: &Path, number: u32, end: usize) -> io::Result<u64> {
        let mut file = self.open.take().map_or_else(|| DirectReader::open(path), Ok)?;
        let piece = file.step()?;
        self.bytes.extend_from_slice(piece);
        let bytes = piece.len() as u64;
        if bytes > 0 && self.bytes.len() < end {
            self.open = Some(file);
            return Ok(bytes);
        }
        self.bytes.truncate(end);
        let (size, tag) = files::parse_header(&self.bytes, number).ok_or_else(|| damaged(path, files::BAD_HEADER))?;
        files::check_size(path, path.metadata()?.len(), size)?;
        let whole = walk(&self.bytes, tag, |_| Ok(())).map_err(|error| damaged(path, &error.to_string()))?.end;
        if whole < end { Err(damaged(path, &format!("the batch at {whole} is damaged"))) } else { Ok(bytes) }
    }
}

impl Iterator for Scrub {
    type Item = io::Result<u64>;

    fn next(&mut self) -> Option<Self::Item> {
        let (number, end) = *self.left.last()?;
        let path = files::path(&self.dir, number);
        let read = self.read(&path, number, end);
        if self.open.is_none() {
            self.left.pop();
            self.bytes.clear();
        }
        // A file that has left the log may be deleted or overwritten.
        let counts = || self.rows.upgrade().is_some_and(|rows| rows.lock().ends().any(|(there, _)| there == number));
        Some(read.or_else(|error| if counts() { Err(classify_read_error(&path, error)) } else { Ok(0) }))
    }
}
