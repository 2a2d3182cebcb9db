//! The results, and their table.

use std::fmt::Write;

use serde::Serialize;

use super::ClusterLoad;
use crate::Measurement;
use crate::report::mebibytes;

pub(super) const HEADER: &str =
    "load                    side   count   per second     p50 ms     p99 ms  CPU ms each  writes each  memory MiB  retries";

/// The result of one load, or of one of its phases.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The rate, latency, CPU time and memory. An operation is a pod, if the load has pods.
    #[serde(flatten)]
    pub measured: Measurement,
    /// The growth of the store's revision, without the nodes' heartbeats.
    pub store_writes: u64,
    /// Requests that failed and were repeated.
    pub retries: u64,
}

/// The results of all loads.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterResults {
    /// The rows of Tricorn, or of the cluster of `--kubeconfig`.
    pub ours: Vec<Row>,
    /// The rows of upstream's control plane, if it was measured.
    pub upstream: Option<Vec<Row>>,
}

impl Row {
    /// The figures, in the order of [`HEADER`].
    fn figures(&self) -> [Option<f64>; 6] {
        let measured = &self.measured;
        let has_latency = measured.max_ms > 0.0;
        [
            Some(measured.per_second),
            has_latency.then_some(measured.p50_ms),
            has_latency.then_some(measured.p99_ms),
            measured.cpu_us_per_operation.map(|micros| micros / 1000.0),
            Some(self.store_writes as f64 / measured.operations.max(1) as f64),
            measured.rss_bytes.map(mebibytes),
        ]
    }

    pub(super) fn to_line(&self, side: &str) -> String {
        let Measurement { workload, operations, stayed_busy, .. } = &self.measured;
        let remark = if *stayed_busy { "  (not idle afterwards: CPU and writes may be off)" } else { "" };
        format!("{workload:<19} {side:>8} {operations:>7}{} {:>8}{remark}", columns(self.figures(), [1, 1, 1, 3, 2, 0]), self.retries)
    }
}

fn columns(figures: [Option<f64>; 6], decimals: [usize; 6]) -> String {
    let cells =
        figures.into_iter().zip(decimals).map(|(figure, decimals)| figure.map_or("-".into(), |value| format!("{value:.decimals$}")));
    cells.zip([13, 11, 11, 13, 13, 12]).map(|(cell, width)| format!("{cell:>width$}")).collect()
}

fn ratio(ours: Option<f64>, theirs: Option<f64>) -> Option<f64> {
    Some(ours? / theirs.filter(|theirs| *theirs > 0.0)?)
}

impl ClusterResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        let upstream = |row: &Row| self.upstream.iter().flatten().find(|theirs| theirs.measured.workload == row.measured.workload);
        let mut text = format!("{HEADER}\n");
        for row in &self.ours {
            let _ = writeln!(text, "{}", row.to_line(if self.upstream.is_some() { "Tricorn" } else { "" }));
            if let Some(theirs) = upstream(row) {
                let ratios = std::array::from_fn(|column| ratio(row.figures()[column], theirs.figures()[column]));
                let _ = writeln!(text, "{}\n{:>28} {:>7}{}", theirs.to_line("upstream"), "ratio", "", columns(ratios, [2; 6]));
            }
        }
        let after_update = self.ours.iter().find(|row| row.measured.workload == ClusterLoad::RollingUpdate.name());
        let memory = |row: &Row| row.measured.rss_bytes.map(mebibytes);
        for (when, row) in [("after the rolling update", after_update), ("at the end", self.ours.last())] {
            let Some(ours) = row.and_then(memory) else { continue };
            let theirs = row.and_then(upstream).and_then(memory);
            let compared = theirs.map(|theirs| format!(", upstream {theirs:.0} MiB, ratio {:.2}", ours / theirs)).unwrap_or_default();
            let _ = writeln!(text, "resident memory of all processes {when}: {ours:.0} MiB{compared}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(workload: &str, cpu_us: f64, mebibytes: u64) -> Row {
        let (cpu_us_per_operation, rss_bytes) = (Some(cpu_us), Some(mebibytes << 20));
        let measured = Measurement { workload: workload.into(), operations: 10, cpu_us_per_operation, rss_bytes, ..Measurement::default() };
        Row { measured, store_writes: 40, retries: 0 }
    }

    #[test]
    fn rows_are_compared_by_name() {
        let ours = vec![row("capacity-failover", 1.0, 1), row("rolling-update", 1_000.0, 100)];
        let text = ClusterResults { ours, upstream: Some(vec![row("rolling-update", 4_000.0, 500)]) }.to_text();
        let ratios = text.lines().map(|line| Vec::from_iter(line.split_whitespace())).filter(|words| words[0] == "ratio");
        assert_eq!(Vec::from_iter(ratios), [["ratio", "-", "-", "-", "0.25", "1.00", "0.20"]]);
        assert!(text.contains("after the rolling update: 100 MiB, upstream 500 MiB, ratio 0.20"), "{text}");
    }
}
