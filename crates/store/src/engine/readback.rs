//! Reads whole files back, in steps that hold up nobody's sync for long.

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// Bytes that are read at once.
const STEP: usize = 256 << 10;
/// To what the address of a direct read's buffer must be rounded.
const PAGE: usize = 4 << 10;

/// A file that is being read from its beginning, and from the disk itself. What the kernel has cached of it says nothing of the disk, and is
/// wanted by others.
pub struct Readback {
    file: File,
    room: Vec<u8>,
}

impl Readback {
    /// Through the cache only where the file system allows nothing else.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path).or_else(|_| File::open(path))?;
        Ok(Self { file, room: vec![0; STEP + PAGE] })
    }

    /// The next bytes; none at the end.
    pub fn step(&mut self) -> io::Result<&[u8]> {
        // A direct read behind the end, inside its block, would be refused.
        if self.file.stream_position()? >= self.file.metadata()?.len() {
            return Ok(&[]);
        }
        let skipped = self.room.as_ptr().addr().wrapping_neg() % PAGE;
        let room = &mut self.room[skipped..][..STEP];
        let bytes = self.file.read(room)?;
        Ok(&room[..bytes])
    }
}

/// Fills `bytes` with the beginning of a file, from the kernel's cache as far as that has it. The disk is asked for one [`STEP`] at a time: left to
/// itself the kernel reads megabytes ahead, and whoever syncs on that disk waits for each.
pub(super) fn read_in_steps(file: &File, bytes: &mut [u8]) -> io::Result<()> {
    // Without it the same bytes come.
    let _advice = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
    let read = bytes.chunks_mut(STEP).zip((0..).step_by(STEP)).try_for_each(|(step, at)| file.read_exact_at(step, at));
    // Who reads it row by row later would wait for the disk at each page.
    let _advice = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_NORMAL);
    read
}

/// An error in reading a file that should be there: as damage, if it says that the file is lost.
pub fn judged(path: &Path, error: io::Error) -> io::Error {
    let is_lost =
        error.kind() == io::ErrorKind::NotFound || matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN));
    if is_lost { damaged(path, &error.to_string()) } else { error }
}

/// What is said of a file that is not as it was written.
pub fn damaged(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("Corruption: {}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::counted_of_thread;

    #[test]
    fn steps_ask_the_disk_for_nothing_ahead() {
        let (file, written) = (tempfile::tempfile().unwrap(), Vec::from_iter((0..32 * STEP).map(|at| (at % 251) as u8)));
        file.write_all_at(&written, 0).and_then(|()| file.sync_all()).unwrap();
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
        let mut bytes = vec![0; 4 * STEP + 1];
        // The first time this code may have to come from the disk, too.
        let [_, asked] = [1, bytes.len()].map(|length| {
            let before = counted_of_thread("read_bytes");
            read_in_steps(&file, &mut bytes[..length]).unwrap();
            counted_of_thread("read_bytes") - before
        });
        assert!(written.starts_with(&bytes));
        if asked == 0 {
            return eprintln!("skipped what is read ahead: this file system keeps all in memory");
        }
        assert!(asked < 5 * STEP, "{asked} bytes");
    }

    #[test]
    fn what_the_disk_cannot_read_is_damage_and_a_want_of_the_process_is_not() {
        let is_damage = |number| judged(Path::new("f"), io::Error::from_raw_os_error(number)).kind() == io::ErrorKind::InvalidData;
        assert_eq!([libc::EIO, libc::ENOENT, libc::EMFILE, libc::ENOMEM, libc::EACCES].map(is_damage), [true, true, false, false, false]);
    }
}
