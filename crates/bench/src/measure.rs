//! Collects latencies, errors and resource usage into the result of one run.

use std::time::{Duration, Instant};

use serde::Serialize;

use crate::process::{Usage, usage, wait_until_idle_above};

/// The result of one run of one workload.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Measurement {
    /// The workload's name.
    pub workload: String,
    /// Operations that succeeded.
    pub operations: u64,
    /// Operations that failed. They have no latency.
    pub errors: u64,
    /// The first error's text.
    pub first_error: Option<String>,
    /// Length of the run.
    pub seconds: f64,
    /// Successful operations per second.
    pub per_second: f64,
    /// The median latency, in milliseconds.
    pub p50_ms: f64,
    /// The 99th percentile latency, in milliseconds.
    pub p99_ms: f64,
    /// The maximum latency, in milliseconds.
    pub max_ms: f64,
    /// The servers' CPU time per operation, in microseconds, including background work after the last response.
    pub cpu_us_per_operation: Option<f64>,
    /// The servers were still busy when the wait for them to become idle timed out.
    pub stayed_busy: bool,
    /// The servers' total resident memory at the last response.
    pub rss_bytes: Option<u64>,
    /// The latency of each operation in microseconds, sorted.
    #[serde(skip)]
    pub latencies: Vec<u32>,
}

impl Measurement {
    /// Sets the latency fields from `latencies`, in microseconds.
    pub(crate) fn with_latencies(self, mut latencies: Vec<u32>) -> Self {
        latencies.sort_unstable();
        let millis = |share| percentile(&latencies, share).map_or(0.0, |micros| f64::from(micros) / 1000.0);
        Self { p50_ms: millis(0.50), p99_ms: millis(0.99), max_ms: millis(1.0), latencies, ..self }
    }
}

/// One client's results, merged with the others' at the end.
#[derive(Default)]
pub(crate) struct Tally {
    /// In microseconds.
    latencies: Vec<u32>,
    errors: u64,
    first_error: Option<String>,
}

impl Tally {
    pub fn success(&mut self, took: Duration) {
        self.latencies.push(u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
    }

    pub fn failure(&mut self, error: impl ToString) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }

    pub fn merge(&mut self, other: Self) {
        self.latencies.extend(other.latencies);
        self.errors += other.errors;
        self.first_error = self.first_error.take().or(other.first_error);
    }
}

/// A run in progress.
pub(crate) struct Run {
    start: Instant,
    before: Option<Usage>,
    pids: Vec<u32>,
    background_cpu_share: f64,
}

impl Run {
    pub fn begin(pids: &[u32]) -> Self {
        Self { before: usage(pids), pids: pids.to_vec(), start: Instant::now(), background_cpu_share: 0.0 }
    }

    /// Sets the share of a core that the servers use even when they are idle.
    pub fn with_background(self, background_cpu_share: f64) -> Self {
        Self { background_cpu_share, ..self }
    }

    /// Like [`Self::end`], for operations that have no latency of their own.
    pub async fn end_counted(self, operations: usize) -> Measurement {
        self.end("", Tally { latencies: vec![0; operations], ..Tally::default() }).await
    }

    /// Stops the clock, then waits until the servers are idle to read their CPU time.
    pub async fn end(self, workload: &str, tally: Tally) -> Measurement {
        let seconds = self.start.elapsed().as_secs_f64();
        let (after, idle) = (usage(&self.pids), wait_until_idle_above(&self.pids, self.background_cpu_share).await);
        let operations = tally.latencies.len();
        // Operation counts fit in an f64's 53 bits.
        #[allow(clippy::cast_precision_loss)]
        let count = operations as f64;
        let cpu = self.before.zip(idle).map(|(before, (idle, _))| idle.cpu.saturating_sub(before.cpu));
        let counted = Measurement {
            workload: workload.to_owned(),
            operations: operations as u64,
            errors: tally.errors,
            first_error: tally.first_error,
            seconds,
            per_second: count / seconds.max(1e-9),
            cpu_us_per_operation: cpu.filter(|_| operations > 0).map(|cpu| cpu.as_secs_f64() * 1e6 / count),
            stayed_busy: idle.is_some_and(|(_, is_idle)| !is_idle),
            rss_bytes: after.map(|usage| usage.rss_bytes),
            ..Measurement::default()
        };
        counted.with_latencies(tally.latencies)
    }
}

/// The nearest-rank percentile of `sorted` for `share` between 0 and 1, or `None` if it is empty.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
pub fn percentile<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    let rank = (share * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.max(1) - 1).copied()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::process::{Command, Stdio};

    #[tokio::test]
    async fn percentiles_cover_all_successful_operations() {
        let mut tally = Tally::default();
        (1..=100u64).rev().for_each(|n| tally.success(Duration::from_millis(n)));
        tally.failure("first");
        tally.failure("second");
        let measured = Run::begin(&[]).end("w", tally).await;
        assert_eq!((measured.p50_ms, measured.p99_ms, measured.max_ms), (50.0, 99.0, 100.0));
        assert_eq!((measured.operations, measured.errors, measured.first_error.as_deref()), (100, 2, Some("first")));
        let nothing = Run::begin(&[]).end("w", Tally::default()).await;
        assert_eq!((nothing.p99_ms, nothing.cpu_us_per_operation), (0.0, None));
    }

    #[tokio::test]
    async fn work_after_the_last_response_counts_as_cpu_but_not_as_duration() {
        let work = "i=0; while [ $i -lt 200000 ]; do i=$((i + 1)); done; read until_waited_for";
        let mut server = Command::new("sh").args(["-c", work]).stdin(Stdio::piped()).spawn().unwrap();
        let mut tally = Tally::default();
        tally.success(Duration::ZERO);
        let (pids, start) = ([server.id()], Instant::now());
        let measured = Run::begin(&pids).end("w", tally).await;
        server.wait().unwrap();
        assert!(measured.seconds * 2.0 < start.elapsed().as_secs_f64() && measured.cpu_us_per_operation > Some(10_000.0), "{measured:?}");
    }
}
