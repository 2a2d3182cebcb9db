//! Copies containerd's output to a rotated file.
//!
//! containerd writes to a pipe, not to the file, so the file cannot grow while no agent rotates it. containerd ignores SIGPIPE: if the
//! agent is killed, it keeps running and its lines are dropped.

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The size at which the file is renamed to `containerd.log.1`, in place of the previous one.
const FILE_LIMIT_BYTES: u64 = 10 << 20;
/// A longer line is copied in pieces.
const LINE_LIMIT_BYTES: u64 = 64 << 10;

/// Returns the pipe to write to. Its thread ends when all copies of it are closed.
pub fn start(path: &Path) -> io::Result<PipeWriter> {
    let (reader, writer) = io::pipe()?;
    let (file, path) = (open(path)?, path.to_path_buf());
    std::thread::Builder::new().name("containerd-log".into()).spawn(move || copy(reader, file, &path, FILE_LIMIT_BYTES))?;
    Ok(writer)
}

fn copy(output: impl Read, mut file: File, path: &Path, limit_bytes: u64) {
    let (mut output, mut line) = (BufReader::new(output), Vec::new());
    while output.by_ref().take(LINE_LIMIT_BYTES).read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
        // A line that cannot be written is dropped: a full disk must not block containerd, which is needed to free it.
        let _ = append(&mut file, path, &line, limit_bytes);
        line.clear();
    }
}

fn append(file: &mut File, path: &Path, line: &[u8], limit_bytes: u64) -> io::Result<()> {
    if file.metadata()?.len() + line.len() as u64 > limit_bytes {
        match std::fs::rename(path, path.with_added_extension("1")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => *file = open(path)?,
        }
    }
    file.write_all(line)
}

fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_files_keep_the_last_whole_lines() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("containerd.log");
        std::fs::write(&path, "from before\n").unwrap();
        copy(&b"one\ntwo\nthree\nfour\nfive"[..], open(&path).unwrap(), &path, 12);
        assert_eq!(std::fs::read_to_string(path.with_added_extension("1")).unwrap(), "three\nfour\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "five");
        assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 2);
    }
}
