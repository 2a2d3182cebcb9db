//! Rotates the logs of running containers by size.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use super::links;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::stats;

/// The bounds of the time between two checks. Within them, it is the time until the fastest writer's file is full.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The wait after a failed rotation.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const LINK_SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// The log of a running container at the last check.
struct Log {
    path: PathBuf,
    /// `None` if the file is missing.
    bytes: Option<u64>,
    /// How much it grew since the check before.
    growth_bytes: u64,
    not_before: Instant,
}

/// By container ID.
type Logs = HashMap<String, Log>;

/// Rotates the logs of running containers, and removes dangling links, until cancelled.
pub async fn rotate(context: Arc<Context>, stop: CancellationToken) {
    let max_bytes = context.config.container_log_max_bytes;
    let (mut logs, mut interval, mut swept) = (Logs::new(), MAX_INTERVAL, Instant::now());
    while stop.run_until_cancelled(tokio::time::sleep(interval)).await.is_some() {
        // Not beside a rotation, during which a link dangles for a moment.
        if swept.elapsed() >= LINK_SWEEP_INTERVAL {
            swept = Instant::now();
            stats::blocking(&context, |context| links::remove_dangling(&context.config, std::time::SystemTime::now())).await;
        }
        logs = stats::blocking(&context, move |context| measure(context, logs)).await;
        let due = logs.iter_mut().filter(|(_, log)| log.bytes.is_none_or(|bytes| bytes >= max_bytes) && log.not_before <= Instant::now());
        stop.run_until_cancelled(futures::future::join_all(due.map(|(id, log)| start_new_file(&context, id, log)))).await;
        interval = logs.values().map(|log| time_until_full(log, max_bytes, interval)).min().unwrap_or(MAX_INTERVAL);
    }
}

fn measure(context: &Context, mut previous: Logs) -> Logs {
    let mut logs = Logs::with_capacity(previous.len());
    for worker in stats::workers(context) {
        for instance in worker.observed().containers.iter().filter(|instance| instance.running() && !instance.log_path.is_empty()) {
            let (id, mut log) = previous.remove_entry(&instance.id).unwrap_or_else(|| {
                let path = PathBuf::from(&instance.log_path);
                // The container may be older than this process.
                links::link(&context.config, &worker.pod(), &instance.name, &instance.id, &path);
                (instance.id.clone(), Log { path, bytes: None, growth_bytes: 0, not_before: Instant::now() })
            });
            let bytes = std::fs::metadata(&log.path).ok().map(|metadata| metadata.len());
            (log.growth_bytes, log.bytes) = (bytes.unwrap_or_default().saturating_sub(log.bytes.unwrap_or_default()), bytes);
            logs.insert(id, log);
        }
    }
    logs
}

/// `last_interval` is the time in which the log grew.
fn time_until_full(log: &Log, max_bytes: u64, last_interval: Duration) -> Duration {
    if log.growth_bytes == 0 {
        return MAX_INTERVAL;
    }
    let intervals = max_bytes.saturating_sub(log.bytes.unwrap_or_default()) as f64 / log.growth_bytes as f64;
    Duration::try_from_secs_f64(last_interval.as_secs_f64() * intervals).map_or(MAX_INTERVAL, |time| time.clamp(MIN_INTERVAL, MAX_INTERVAL))
}

/// Rotates a full log, or has the runtime create one that is missing, since it would go on writing to the deleted file without a bound.
async fn start_new_file(context: &Arc<Context>, id: &str, log: &mut Log) {
    let reopen = context.cri.reopen_container_log(id, cri::ReopenContainerLogRequest { container_id: id.to_owned() });
    let reopened = if log.bytes.is_some() { rename_and_reopen(&log.path, reopen).await } else { reopen.await.map(drop) };
    let path = log.path.clone();
    let clean_up = move |context: &Context| {
        let config = &context.config;
        remove_surplus(&path, config.container_log_max_files, config.container_log_max_bytes)
            .map_err(Error::io("remove old files of", &path))
    };
    let rotated = match reopened {
        Ok(()) => stats::blocking(context, clean_up).await,
        failed => failed,
    };
    match rotated {
        Ok(()) => log.bytes = Some(0),
        Err(error) => {
            tracing::warn!(path = %log.path.display(), %error, "failed to rotate a container log");
            log.not_before = Instant::now() + RETRY_INTERVAL;
        }
    }
}

/// Renames a log, and has the runtime start a new one with `reopen`.
async fn rename_and_reopen<T>(path: &Path, reopen: impl Future<Output = Result<T>>) -> Result<()> {
    // With milliseconds, since a fast writer's log is rotated several times a second.
    let rotated_path = path.with_added_extension(Timestamp::now().strftime("%Y%m%d-%H%M%S%.3f").to_string());
    std::fs::rename(path, &rotated_path).map_err(Error::io("rotate", path))?;
    let reopened = reopen.await.map(drop);
    // The runtime keeps writing to the renamed file, where readers would not find it, unless it did reopen and only the response was lost.
    if reopened.is_err() && !path.exists() {
        std::fs::rename(&rotated_path, path).map_err(Error::io("undo the rotation of", path))?;
    }
    reopened
}

/// Removes the oldest rotated files beyond the count. A fast writer's files are larger than `max_bytes`, so it keeps fewer, but at least one.
fn remove_surplus(path: &Path, max_files: usize, max_bytes: u64) -> std::io::Result<()> {
    let (budget, mut total) = (max_bytes.saturating_mul(max_files as u64), 0);
    for (newer, old) in old_files(path)?.iter().rev().enumerate() {
        total += std::fs::metadata(old)?.len();
        if newer + 1 >= max_files || (newer > 0 && total > budget) {
            std::fs::remove_file(old)?;
        }
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_rotation_is_undone_if_the_runtime_does_not_reopen_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        std::fs::write(&path, "text").unwrap();
        assert!(rename_and_reopen(&path, async { Err::<(), _>(Error::Invalid("busy".into())) }).await.is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "text");
        rename_and_reopen(&path, async { Ok(()) }).await.unwrap();
        assert_eq!(old_files(&path).unwrap()[0].file_name().unwrap().len(), "0.log.20260101-000000.000".len());
    }

    #[test]
    fn rotated_files_are_limited_in_number_and_in_total_size() {
        for (sizes, kept) in [(&[11, 11, 11, 11, 11][..], 3), (&[11, 11, 25, 11], 2), (&[11, 500], 1)] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("0.log");
            let files: Vec<_> = (0..sizes.len()).map(|age| path.with_added_extension(age.to_string())).collect();
            files.iter().zip(sizes).for_each(|(file, size)| std::fs::write(file, vec![0; *size]).unwrap());
            remove_surplus(&path, 4, 10).unwrap();
            assert_eq!(old_files(&path).unwrap(), files[sizes.len() - kept..]);
        }
    }

    #[test]
    fn a_fast_writer_is_checked_when_its_file_will_be_full() {
        let intervals = [0, 1, 1000, 1_000_000].map(|growth_bytes| {
            let log = Log { path: PathBuf::new(), bytes: Some(500), growth_bytes, not_before: Instant::now() };
            time_until_full(&log, 1000, MAX_INTERVAL).as_millis()
        });
        assert_eq!(intervals, [1000, 1000, 500, 100]);
    }
}
