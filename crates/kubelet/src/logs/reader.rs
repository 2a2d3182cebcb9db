//! Reads a container's log from its end or its start, and follows it across rotations.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::format::{Formatter, LogOptions};
use super::old_files;

/// How often a followed file is polled.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
/// How often the runtime is asked whether the container of a followed log still runs.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// The runtime writes its last entries to a rotated file just after it has created the new one.
const ROTATION_OVERLAP: Duration = Duration::from_millis(50);
const READ_BYTES: usize = 64 << 10;

/// Asks whether a container still runs.
pub type IsRunning = Box<dyn Fn() -> futures::future::BoxFuture<'static, bool> + Send + Sync>;

type Output = mpsc::Sender<io::Result<Bytes>>;

/// An open log.
#[derive(Debug)]
pub struct Reader {
    path: PathBuf,
    file: tokio::fs::File,
    inode: u64,
    /// The start of an entry that is still being written.
    unfinished: Vec<u8>,
    formatter: Formatter,
    bytes_left: usize,
}

impl Reader {
    /// Opens a log at the position that the options ask for. This blocks.
    pub fn open(path: PathBuf, options: LogOptions) -> io::Result<Self> {
        // In the middle of a rotation there is only the renamed file.
        let mut file = File::open(&path).or_else(|error| File::open(old_files(&path)?.last().ok_or(error)?))?;
        if let Some(lines) = options.tail {
            let offset = tail_offset(&mut file, lines)?;
            file.seek(SeekFrom::Start(offset))?;
        }
        let (inode, bytes_left) = (file.metadata()?.ino(), options.limit_bytes.unwrap_or(usize::MAX));
        Ok(Self { path, file: file.into(), inode, unfinished: Vec::new(), formatter: Formatter::new(options), bytes_left })
    }

    /// Streams the log to `out`. When following, `running` says whether more output may come.
    pub async fn send(mut self, running: IsRunning, out: Output) {
        let sent = if self.formatter.options.follow { self.follow(&running, &out).await } else { self.send_to_end(&out).await.map(drop) };
        if let Err(error) = sent {
            // The client may have disconnected already.
            let _ = out.send(Err(error)).await;
        }
    }

    async fn follow(&mut self, running: &IsRunning, out: &Output) -> io::Result<()> {
        let (mut was_running, mut asked) = (running().await, Instant::now());
        while self.send_to_end(out).await? {
            if std::fs::metadata(&self.path).is_ok_and(|metadata| metadata.ino() != self.inode) {
                tokio::time::sleep(ROTATION_OVERLAP).await;
                if !self.send_to_end(out).await? {
                    break;
                }
                let next = next_file(&self.path, self.inode)?;
                (self.inode, self.file, self.unfinished) = (next.metadata()?.ino(), next.into(), Vec::new());
            } else if was_running {
                tokio::time::sleep(FOLLOW_INTERVAL).await;
                if asked.elapsed() >= STATUS_INTERVAL {
                    (was_running, asked) = (running().await, Instant::now());
                }
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Sends the rest of the current file, and returns whether the client wants more.
    async fn send_to_end(&mut self, out: &Output) -> io::Result<bool> {
        while self.bytes_left > 0 && !out.is_closed() {
            self.unfinished.reserve(READ_BYTES);
            if self.file.read_buf(&mut self.unfinished).await? == 0 {
                return Ok(true);
            }
            let mut text = Vec::new();
            let consumed = self.formatter.append(&self.unfinished, &mut text);
            self.unfinished.drain(..consumed);
            text.truncate(self.bytes_left);
            self.bytes_left -= text.len();
            if !text.is_empty() && out.send(Ok(text.into())).await.is_err() {
                break;
            }
        }
        Ok(false)
    }
}

/// The text of the last lines of a log.
pub fn last_lines(path: &Path, lines: usize) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let offset = tail_offset(&mut file, lines)?;
    file.seek(SeekFrom::Start(offset))?;
    let (mut entries, mut text) = (Vec::new(), Vec::new());
    file.read_to_end(&mut entries)?;
    Formatter::default().append(&entries, &mut text);
    Ok(text)
}

/// Offset at which the last `lines` lines of a file begin.
fn tail_offset(file: &mut File, lines: usize) -> io::Result<u64> {
    const BLOCK: u64 = 64 << 10;
    let end = file.seek(SeekFrom::End(0))?;
    if lines == 0 {
        return Ok(end);
    }
    let mut left = lines.saturating_add(1);
    let mut position = end;
    let mut buffer = Vec::new();
    while position > 0 {
        let start = position.saturating_sub(BLOCK);
        buffer.resize((position - start) as usize, 0);
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(&mut buffer)?;
        for (index, byte) in buffer.iter().enumerate().rev() {
            // The newline at the end of the file starts no further line.
            if *byte == b'\n' || start + index as u64 + 1 == end {
                left -= 1;
                if left == 0 {
                    return Ok(start + index as u64 + 1);
                }
            }
        }
        position = start;
    }
    Ok(0)
}

/// The oldest file of a log that is newer than the one with this inode.
fn next_file(path: &Path, inode: u64) -> io::Result<File> {
    // Opened before the listing: if it is rotated meanwhile, the listing has it. It is missing in the middle of a rotation.
    let current = File::open(path);
    let old = old_files(path)?;
    let read = old.iter().position(|old| std::fs::metadata(old).is_ok_and(|metadata| metadata.ino() == inode));
    match old.get(read.map_or(0, |read| read + 1)) {
        Some(next) => File::open(next),
        None => current,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::sync::atomic::{AtomicBool, Ordering};

    const LOG: &str = "2026-01-01T00:00:00.000000001Z stdout F one\n2026-01-01T00:00:01.5+02:00 stderr P tw\n2026-01-01T00:00:02.000000000Z stderr F o\n2026-01-01T00:00:03.000000000Z stdout F three\n";

    async fn read(options: LogOptions) -> String {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        std::fs::File::create(&path).unwrap().write_all(LOG.as_bytes()).unwrap();
        sent(path, options, Box::new(|| Box::pin(std::future::ready(false)))).await
    }

    async fn sent(path: PathBuf, options: LogOptions, running: IsRunning) -> String {
        let (out, mut parts) = mpsc::channel(64);
        Reader::open(path, options).unwrap().send(running, out).await;
        let mut all = Vec::new();
        while let Some(part) = parts.recv().await {
            all.extend_from_slice(&part.unwrap());
        }
        String::from_utf8(all).unwrap()
    }

    /// The log is rotated twice, and the container exits, while the first file is being read.
    #[tokio::test]
    async fn a_slow_reader_misses_no_rotated_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        let write = |path: &Path, word: &str| std::fs::write(path, format!("2026-01-01T00:00:00Z stdout F {word}\n")).unwrap();
        write(&path, "one");
        let (log, rotated) = (path.clone(), AtomicBool::new(false));
        let running: IsRunning = Box::new(move || {
            let first = !rotated.swap(true, Ordering::SeqCst);
            if first {
                for (stamp, word) in [("1", "two"), ("2", "three")] {
                    std::fs::rename(&log, log.with_file_name(format!("0.log.{stamp}"))).unwrap();
                    write(&log, word);
                }
            }
            Box::pin(std::future::ready(first))
        });
        assert_eq!(sent(path, LogOptions { follow: true, ..Default::default() }, running).await, "one\ntwo\nthree\n");
    }

    #[test]
    fn the_next_file_is_found_in_the_middle_of_a_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let [read, next] = ["0.log.1", "0.log.2"].map(|name| File::create(directory.path().join(name)).unwrap().metadata().unwrap().ino());
        assert_eq!(next_file(&directory.path().join("0.log"), read).unwrap().metadata().unwrap().ino(), next);
    }

    #[tokio::test]
    async fn log_options_filter_and_limit_the_output() {
        assert_eq!(read(LogOptions::default()).await, "one\ntwo\nthree\n");
        assert_eq!(read(LogOptions { tail: Some(1), ..Default::default() }).await, "three\n");
        assert_eq!(read(LogOptions { tail: Some(0), ..Default::default() }).await, "");
        assert_eq!(read(LogOptions { tail: Some(9), ..Default::default() }).await, "one\ntwo\nthree\n");
        assert_eq!(read(LogOptions { limit_bytes: Some(5), ..Default::default() }).await, "one\nt");
        assert_eq!(read(LogOptions { since: Some("2026-01-01T00:00:03Z".parse().unwrap()), ..Default::default() }).await, "three\n");
        assert_eq!(read(LogOptions { stream: Some("stdout".into()), ..Default::default() }).await, "one\nthree\n");
        assert_eq!(
            read(LogOptions { tail: Some(1), timestamps: true, ..Default::default() }).await,
            "2026-01-01T00:00:03.000000000Z three\n"
        );
        assert_eq!(
            read(LogOptions { stream: Some("stderr".into()), timestamps: true, ..Default::default() }).await,
            "2026-01-01T00:00:01.500000000+02:00 two\n"
        );
    }
}
