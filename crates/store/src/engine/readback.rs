//! Reads whole files in small steps, so that no concurrent fsync waits long.

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::File;
use std::io;
use std::io::{Read, Seek};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// Bytes that are read at once.
const STEP_BYTES: usize = 256 << 10;
/// The alignment of an `O_DIRECT` buffer.
const PAGE_BYTES: usize = 4 << 10;

/// Reads a file sequentially with `O_DIRECT`. The page cache says nothing about what is on the disk, and should not be polluted.
pub struct DirectReader {
    file: File,
    buffer: Vec<u8>,
}

impl DirectReader {
    /// Falls back to buffered reads if the file system lacks `O_DIRECT`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path).or_else(|_| File::open(path))?;
        Ok(Self { file, buffer: vec![0; STEP_BYTES + PAGE_BYTES] })
    }

    /// The next bytes; empty at the end.
    pub fn step(&mut self) -> io::Result<&[u8]> {
        // A direct read from an unaligned end of file would fail.
        if self.file.stream_position()? >= self.file.metadata()?.len() {
            return Ok(&[]);
        }
        let skipped = self.buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        let buffer = &mut self.buffer[skipped..][..STEP_BYTES];
        let bytes = self.file.read(buffer)?;
        Ok(&buffer[..bytes])
    }
}

/// Fills `bytes` from the start of a file, through the page cache but without readahead. The kernel would read megabytes ahead, and every
/// fsync on that disk would wait for them.
pub(crate) fn read_without_readahead(file: &File, bytes: &mut [u8]) -> io::Result<()> {
    // This is only advice; a failure changes no result.
    let _advice = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
    let read = bytes.chunks_mut(STEP_BYTES).zip((0..).step_by(STEP_BYTES)).try_for_each(|(step, at)| file.read_exact_at(step, at));
    // Restore readahead, or later reads of single rows would wait for the disk on every page.
    let _advice = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_NORMAL);
    read
}

/// Turns an error from reading an expected file into damage, if it means that the data is lost.
pub fn classify_read_error(path: &Path, error: io::Error) -> io::Error {
    let is_lost =
        error.kind() == io::ErrorKind::NotFound || matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN));
    if is_lost { damaged(path, &error.to_string()) } else { error }
}

/// The error for a file whose content is not what was written.
pub fn damaged(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("Corruption: {}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fixtures::thread_io_counter;

    #[test]
    fn stepwise_reads_cause_no_readahead() {
        let (file, written) = (tempfile::tempfile().unwrap(), Vec::from_iter((0..32 * STEP_BYTES).map(|at| (at % 251) as u8)));
        file.write_all_at(&written, 0).and_then(|()| file.sync_all()).unwrap();
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
        let mut bytes = vec![0; 4 * STEP_BYTES + 1];
        // The first call may also page in this code.
        let [_, read_bytes] = [1, bytes.len()].map(|length| {
            let before = thread_io_counter("read_bytes");
            read_without_readahead(&file, &mut bytes[..length]).unwrap();
            thread_io_counter("read_bytes") - before
        });
        assert!(written.starts_with(&bytes));
        if read_bytes == 0 {
            return eprintln!("skipped the readahead check: this file system is in memory");
        }
        assert!(read_bytes < 5 * STEP_BYTES, "{read_bytes} bytes");
    }

    #[test]
    fn media_errors_are_damage_and_resource_limits_are_not() {
        let is_damage =
            |number| classify_read_error(Path::new("f"), io::Error::from_raw_os_error(number)).kind() == io::ErrorKind::InvalidData;
        assert_eq!([libc::EIO, libc::ENOENT, libc::EMFILE, libc::ENOMEM, libc::EACCES].map(is_damage), [true, true, false, false, false]);
    }
}
