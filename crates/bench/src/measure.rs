//! Counting and timing: what one run of one load came to.

use std::time::{Duration, Instant};

use serde::Serialize;

use crate::process::{Usage, at_rest, usage};

/// What one run of one load came to.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Measurement {
    /// Name of the load.
    pub workload: String,
    /// Operations that succeeded.
    pub operations: u64,
    /// Operations that failed; not timed.
    pub errors: u64,
    /// The first error's text.
    pub first_error: Option<String>,
    /// Length of the run.
    pub seconds: f64,
    /// Operations a second.
    pub per_second: f64,
    /// Half of the operations took no longer, in milliseconds.
    pub p50_ms: f64,
    /// 99 of 100 took no longer, in milliseconds.
    pub p99_ms: f64,
    /// The longest, in milliseconds.
    pub max_ms: f64,
    /// Processor time of all given servers an operation, in microseconds, with what they went on doing after the last answer.
    pub cpu_us_per_operation: Option<f64>,
    /// They were still at work when the wait for that ran out.
    pub stayed_busy: bool,
    /// Resident memory of all given servers at the last answer, in bytes.
    pub rss_bytes: Option<u64>,
    /// Microseconds of each operation, sorted.
    #[serde(skip)]
    pub times: Vec<u32>,
}

impl Measurement {
    /// The same with the percentiles of these operations, in microseconds.
    pub(crate) fn timed(self, mut times: Vec<u32>) -> Self {
        times.sort_unstable();
        let millis = |share| at_share(&times, share).map_or(0.0, |micros| f64::from(micros) / 1000.0);
        Self { p50_ms: millis(0.50), p99_ms: millis(0.99), max_ms: millis(1.0), times, ..self }
    }
}

/// What one client has done; merged with the others' at the end.
#[derive(Default)]
pub(crate) struct Tally {
    /// Microseconds of each operation.
    times: Vec<u32>,
    errors: u64,
    first_error: Option<String>,
}

impl Tally {
    pub fn success(&mut self, took: Duration) {
        self.times.push(u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
    }

    pub fn failure(&mut self, error: impl ToString) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }

    pub fn merge(&mut self, other: Self) {
        self.times.extend(other.times);
        self.errors += other.errors;
        self.first_error = self.first_error.take().or(other.first_error);
    }
}

/// A run that has begun.
pub(crate) struct Run {
    begun: Instant,
    before: Option<Usage>,
    pids: Vec<u32>,
}

impl Run {
    pub fn begin(pids: &[u32]) -> Self {
        Self { before: usage(pids), pids: pids.to_vec(), begun: Instant::now() }
    }

    /// Returns when the servers are at rest.
    pub async fn end(self, workload: &str, tally: Tally) -> Measurement {
        let seconds = self.begun.elapsed().as_secs_f64();
        let (after, rested) = (usage(&self.pids), at_rest(&self.pids).await);
        let operations = tally.times.len();
        // Counts and times of a run fit into the 53 bits many times over.
        #[allow(clippy::cast_precision_loss)]
        let count = operations as f64;
        let cpu = self.before.zip(rested).map(|(before, (rested, _))| rested.cpu.saturating_sub(before.cpu));
        let counted = Measurement {
            workload: workload.to_owned(),
            operations: operations as u64,
            errors: tally.errors,
            first_error: tally.first_error,
            seconds,
            per_second: count / seconds.max(1e-9),
            cpu_us_per_operation: cpu.filter(|_| operations > 0).map(|cpu| cpu.as_secs_f64() * 1e6 / count),
            stayed_busy: rested.is_some_and(|(_, rests)| !rests),
            rss_bytes: after.map(|usage| usage.rss_bytes),
            ..Measurement::default()
        };
        counted.timed(tally.times)
    }
}

/// The value that this share of all, which are sorted, does not exceed; none of nothing.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
pub fn at_share<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    let rank = (share * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.max(1) - 1).copied()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::process::{Command, Stdio};

    #[tokio::test]
    async fn shares_are_of_all_operations() {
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
    async fn what_a_server_does_after_its_last_answer_is_counted_but_not_timed() {
        let work = "i=0; while [ $i -lt 200000 ]; do i=$((i + 1)); done; read until_waited_for";
        let mut server = Command::new("sh").args(["-c", work]).stdin(Stdio::piped()).spawn().unwrap();
        let mut tally = Tally::default();
        tally.success(Duration::ZERO);
        let (pids, begun) = ([server.id()], Instant::now());
        let measured = Run::begin(&pids).end("w", tally).await;
        server.wait().unwrap();
        assert!(measured.seconds * 2.0 < begun.elapsed().as_secs_f64() && measured.cpu_us_per_operation > Some(10_000.0), "{measured:?}");
    }
}
