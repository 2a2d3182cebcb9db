//! Container logs: the CRI log format, tailing, following and rotation.

use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::jiff::Timestamp;
use tokio::io::{AsyncBufReadExt, AsyncSeekExt, BufReader};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use crate::context::Context;

/// A log file larger than this is rotated.
const MAX_FILE_BYTES: u64 = 10 << 20;
/// Log files that are kept for a container, including the current one.
const MAX_FILES: usize = 5;
const ROTATE_INTERVAL: Duration = Duration::from_secs(10);
/// How often a followed file is polled.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);

/// One line of a log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// The time as written.
    pub time: &'a str,
    /// `stdout` or `stderr`.
    pub stream: &'a str,
    /// Whether the next entry continues this line.
    pub partial: bool,
    /// The text, without the line end.
    pub text: &'a [u8],
}

/// Reads `TIME STREAM TAGS TEXT`.
pub fn parse(line: &[u8]) -> Option<LogLine<'_>> {
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stream = std::str::from_utf8(parts.next()?).ok()?;
    let tags = parts.next()?;
    let text = parts.next().unwrap_or_default();
    Some(LogLine { time, stream, partial: tags.split(|byte| *byte == b':').any(|tag| tag == b"P"), text })
}

/// The options of a log request.
#[derive(Debug, Clone, Default)]
pub struct LogOptions {
    /// Keep streaming while the container runs.
    pub follow: bool,
    /// Only the last lines.
    pub tail: Option<usize>,
    /// Only from this time on.
    pub since: Option<Timestamp>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// At most this many bytes.
    pub limit_bytes: Option<usize>,
    /// `stdout` or `stderr`; none is both.
    pub stream: Option<String>,
}

/// Formats one line. `None` if the options filter it out.
fn format(line: &[u8], options: &LogOptions) -> Option<Vec<u8>> {
    let line = parse(line)?;
    if options.stream.as_deref().is_some_and(|stream| stream != line.stream) {
        return None;
    }
    if let Some(since) = options.since
        && line.time.parse::<Timestamp>().is_ok_and(|time| time < since)
    {
        return None;
    }
    let mut out = Vec::with_capacity(line.text.len() + 40);
    if options.timestamps {
        out.extend_from_slice(line.time.as_bytes());
        out.push(b' ');
    }
    out.extend_from_slice(line.text);
    if !line.partial {
        out.push(b'\n');
    }
    Some(out)
}

/// Offset at which the last `lines` lines of a file begin.
pub fn tail_offset(file: &mut std::fs::File, lines: usize) -> std::io::Result<u64> {
    const BLOCK: u64 = 64 << 10;
    let end = file.seek(SeekFrom::End(0))?;
    if lines == 0 {
        return Ok(end);
    }
    let mut left = lines + 1;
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

/// The text of the last lines of a log.
pub fn last_lines(path: &Path, lines: usize) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    let offset = tail_offset(&mut file, lines)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut raw = Vec::new();
    file.read_to_end(&mut raw)?;
    let options = LogOptions::default();
    Ok(raw.split(|byte| *byte == b'\n').filter_map(|line| format(line, &options)).flatten().collect())
}

/// Asks whether a container still runs.
pub type IsRunning = Box<dyn Fn() -> futures::future::BoxFuture<'static, bool> + Send + Sync>;

/// Streams a log to `out`. When following, `running` says whether more output may come.
pub async fn send(path: PathBuf, options: LogOptions, running: IsRunning, out: mpsc::Sender<std::io::Result<Bytes>>) {
    if let Err(error) = send_all(&path, &options, &running, &out).await {
        // The client may have disconnected already.
        let _ = out.send(Err(error)).await;
    }
}

async fn send_all(
    path: &Path,
    options: &LogOptions,
    running: &IsRunning,
    out: &mpsc::Sender<std::io::Result<Bytes>>,
) -> std::io::Result<()> {
    let mut file = std::fs::File::open(path)?;
    let offset = match options.tail {
        Some(lines) => tail_offset(&mut file, lines)?,
        None => 0,
    };
    let mut inode = file.metadata()?.ino();
    let mut reader = BufReader::new(tokio::fs::File::from_std(file));
    reader.seek(SeekFrom::Start(offset)).await?;
    let mut left = options.limit_bytes.unwrap_or(usize::MAX);
    let mut line = Vec::new();
    loop {
        let was_running = options.follow && running().await;
        while reader.read_until(b'\n', &mut line).await? > 0 {
            // A line without a newline is still being written.
            if line.last() != Some(&b'\n') {
                break;
            }
            line.pop();
            if let Some(mut text) = format(&line, options) {
                text.truncate(left);
                left -= text.len();
                if out.send(Ok(text.into())).await.is_err() || left == 0 {
                    return Ok(());
                }
            }
            line.clear();
        }
        if !options.follow || out.is_closed() {
            return Ok(());
        }
        // After a rotation the path names another file.
        if std::fs::metadata(path).is_ok_and(|metadata| metadata.ino() != inode) {
            let next = next_file(path, inode)?;
            inode = next.metadata()?.ino();
            reader = BufReader::new(tokio::fs::File::from_std(next));
            line.clear();
            continue;
        }
        if !was_running {
            return Ok(());
        }
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

/// The oldest file of a log that is newer than the one with this inode.
fn next_file(path: &Path, inode: u64) -> std::io::Result<std::fs::File> {
    // Opened before the listing: if it is rotated meanwhile, the listing has it.
    let current = std::fs::File::open(path)?;
    let old = old_files(path)?;
    let read = old.iter().position(|old| std::fs::metadata(old).is_ok_and(|metadata| metadata.ino() == inode));
    match old.get(read.map_or(0, |read| read + 1)) {
        Some(next) => std::fs::File::open(next),
        None => Ok(current),
    }
}

/// Rotates the logs of running containers until cancelled.
pub async fn rotate(context: Arc<Context>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(ROTATE_INTERVAL) => {}
        }
        if let Err(error) = rotate_all(&context).await {
            tracing::debug!(%error, "failed to list containers for log rotation");
        }
    }
}

async fn rotate_all(context: &Context) -> crate::Result<()> {
    let running = cri::ContainerStateValue { state: cri::ContainerState::ContainerRunning as i32 };
    let filter = cri::ContainerFilter { state: Some(running), ..Default::default() };
    let request = cri::ListContainersRequest { filter: Some(filter) };
    for container in context.cri.list_containers("the node", request).await?.containers {
        let get = |key: &str| container.labels.get(key).cloned().unwrap_or_default();
        use crate::pod::labels::{CONTAINER_NAME, POD_NAME, POD_NAMESPACE, POD_UID};
        let attempt = container.metadata.as_ref().map_or(0, |metadata| metadata.attempt);
        let directory = context.config.pod_log_dir(&get(POD_NAMESPACE), &get(POD_NAME), &get(POD_UID)).join(get(CONTAINER_NAME));
        let path = directory.join(format!("{attempt}.log"));
        if std::fs::metadata(&path).is_ok_and(|metadata| metadata.len() > MAX_FILE_BYTES) {
            let request = cri::ReopenContainerLogRequest { container_id: container.id.clone() };
            if let Err(error) = rotate_one(&path, context.cri.reopen_container_log(&container.id, request)).await {
                tracing::debug!(%error, "failed to rotate a container log");
            }
        }
    }
    Ok(())
}

/// Renames a log, and has the runtime start a new one with `reopen`.
async fn rotate_one<T>(path: &Path, reopen: impl Future<Output = crate::Result<T>>) -> crate::Result<()> {
    let stamp = Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string();
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let rotated_path = path.with_file_name(format!("{name}.{stamp}"));
    std::fs::rename(path, &rotated_path).map_err(crate::Error::io("rotate", path))?;
    if let Err(error) = reopen.await {
        // The runtime keeps writing to the renamed file, where readers would not find it, unless it did reopen and only the response was lost.
        if !path.exists() {
            std::fs::rename(&rotated_path, path).map_err(crate::Error::io("undo the rotation of", path))?;
        }
        return Err(error);
    }
    remove_surplus(path).map_err(crate::Error::io("remove old files of", path))
}

fn remove_surplus(path: &Path) -> std::io::Result<()> {
    let old = old_files(path)?;
    let surplus = old.len().saturating_sub(MAX_FILES - 1);
    old.iter().take(surplus).try_for_each(std::fs::remove_file)
}

/// The rotated files of a log, oldest first.
pub fn old_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    let prefix = format!("{}.", path.file_name().unwrap_or_default().to_string_lossy());
    let Some(directory) = path.parent() else { return Ok(Vec::new()) };
    let mut old: Vec<PathBuf> = std::fs::read_dir(directory)?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)))
        .collect();
    old.sort();
    Ok(old)
}

/// Links a new container's log into the directory that log collectors read.
pub fn link(_config: &crate::KubeletConfig, _pod: &k8s_openapi::api::core::v1::Pod, _container: &str, _id: &str, _log: &Path) {} // SKELETON

/// Removes that link.
pub fn unlink(_config: &crate::KubeletConfig, _pod: &k8s_openapi::api::core::v1::Pod, _container: &str, _id: &str) {} // SKELETON

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use std::io::Write;
    use std::sync::atomic::{AtomicBool, Ordering};

    const LOG: &str = "2026-01-01T00:00:00.000000001Z stdout F one\n2026-01-01T00:00:01.000000000Z stderr P tw\n2026-01-01T00:00:02.000000000Z stderr F o\n2026-01-01T00:00:03.000000000Z stdout F three\n";

    async fn read(options: LogOptions) -> String {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        std::fs::File::create(&path).unwrap().write_all(LOG.as_bytes()).unwrap();
        sent(path, options, Box::new(|| Box::pin(std::future::ready(false)))).await
    }

    async fn sent(path: PathBuf, options: LogOptions, running: IsRunning) -> String {
        let (out, mut parts) = mpsc::channel(64);
        send(path, options, running, out).await;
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

    #[tokio::test]
    async fn a_rotation_is_undone_if_the_runtime_does_not_reopen_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        std::fs::write(&path, LOG).unwrap();
        let refused = async { Err::<(), _>(crate::Error::Invalid("busy".into())) };
        assert!(rotate_one(&path, refused).await.is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), LOG);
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
    }
}
