//! Reads a file from the disk itself. What the kernel has cached of it says nothing of the disk, and is wanted by others.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Bytes that are read at once.
const STEP: usize = 256 << 10;
/// To what the address of a direct read's buffer must be rounded.
const PAGE: usize = 4 << 10;

/// A file that is being read from its beginning.
pub(super) struct Readback {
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

/// An error in reading a file that should be there: as damage, if it says that the file is lost.
pub(super) fn judged(path: &Path, error: io::Error) -> io::Error {
    let is_lost =
        error.kind() == io::ErrorKind::NotFound || matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN));
    if is_lost { damaged(path, &error.to_string()) } else { error }
}

/// What is said of a file that is not as it was written.
pub(super) fn damaged(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("Corruption: {}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_disk_cannot_read_is_damage_and_a_want_of_the_process_is_not() {
        let is_damage = |number| judged(Path::new("f"), io::Error::from_raw_os_error(number)).kind() == io::ErrorKind::InvalidData;
        assert_eq!([libc::EIO, libc::ENOENT, libc::EMFILE, libc::ENOMEM, libc::EACCES].map(is_damage), [true, true, false, false, false]);
    }
}
