//! Formats measurements as text tables.

use std::fmt::Write;

use crate::compare::Comparison;
use crate::measure::Measurement;

const HEADER: &str = "workload            side      ops/s     p50 ms     p99 ms     max ms    cpu us/op    rss MiB   errors";

/// One line for each workload.
pub fn table(measurements: &[Measurement]) -> String {
    let mut text = format!("{}\n", HEADER.replace("side  ", "      "));
    for measured in measurements {
        line(&mut text, &measured.workload, "", measured);
    }
    text
}

/// Three lines for each workload: Tricorn, the other system, and their ratio. Above 1 is better for ops/s, below 1 for everything else.
pub fn comparison(comparison: &Comparison) -> String {
    let mut text = format!("{HEADER}\n");
    for pair in &comparison.pairs {
        let (ours, peer) = (&pair.ours, &pair.peer);
        line(&mut text, &ours.workload, "ours", ours);
        line(&mut text, "", comparison.peer, peer);
        let optional = |pick: fn(&Measurement) -> Option<f64>| pick(ours).zip(pick(peer));
        let _ = writeln!(
            text,
            "{:<18} {:>5} {:>10} {:>10} {:>10} {:>10} {:>12} {:>10}",
            "",
            "ratio",
            ratio(Some((ours.per_second, peer.per_second))),
            ratio(Some((ours.p50_ms, peer.p50_ms))),
            ratio(Some((ours.p99_ms, peer.p99_ms))),
            ratio(Some((ours.max_ms, peer.max_ms))),
            ratio(optional(|m| m.cpu_us_per_operation)),
            ratio(optional(|m| m.rss_bytes.map(mebibytes))),
        );
        match pair.error_free_rounds {
            0 => remark(&mut text, "errors in every round: CPU includes failed operations and is not comparable"),
            count if count < comparison.rounds => remark(&mut text, &format!("CPU counts only the rounds without errors: {count}")),
            _ => {}
        }
    }
    let _ = writeln!(
        text,
        "medians of {} rounds, alternating sides; latency and CPU over all rounds; ratio = ours / {}",
        comparison.rounds, comparison.peer
    );
    text
}

fn line(text: &mut String, workload: &str, side: &str, measured: &Measurement) {
    let number = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.1}"));
    let _ = writeln!(
        text,
        "{workload:<18} {side:>5} {:>10.0} {:>10.2} {:>10.2} {:>10.2} {:>12} {:>10} {:>8}",
        measured.per_second,
        measured.p50_ms,
        measured.p99_ms,
        measured.max_ms,
        number(measured.cpu_us_per_operation),
        number(measured.rss_bytes.map(mebibytes)),
        measured.errors,
    );
    if let Some(error) = &measured.first_error {
        remark(text, &format!("first error: {error}"));
    }
    if measured.stayed_busy {
        remark(text, "the servers did not become idle after the workload: CPU may be too high or too low");
    }
}

fn remark(text: &mut String, remark: &str) {
    let _ = writeln!(text, "{:<24} {remark}", "");
}

fn ratio(values: Option<(f64, f64)>) -> String {
    match values {
        Some((ours, peer)) if peer > 0.0 => format!("{:.2}x", ours / peer),
        _ => "-".to_owned(),
    }
}

// Memory sizes fit in an f64's 53 bits.
#[allow(clippy::cast_precision_loss)]
pub(crate) fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::Pair;

    fn measured(per_second: f64, cpu: Option<f64>) -> Measurement {
        Measurement { per_second, cpu_us_per_operation: cpu, p50_ms: 2.0, workload: "put".into(), ..Measurement::default() }
    }

    #[test]
    fn ratios_are_tricorn_over_the_other_system() {
        let pairs = vec![Pair { ours: measured(300.0, Some(50.0)), peer: measured(100.0, Some(100.0)), error_free_rounds: 3 }];
        let text = comparison(&Comparison { peer: "etcd", pairs, rounds: 3 });
        for part in ["3.00x", "0.50x", "1.00x", "medians of 3 rounds"] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
        assert!(table(&[measured(1.0, None)]).contains(" - "));
    }

    #[test]
    fn unreliable_cpu_figures_get_a_remark() {
        for (error_free_rounds, stayed_busy, remark) in
            [(3, false, None), (1, false, Some("without errors: 1")), (0, false, Some("every round")), (3, true, Some("not become idle"))]
        {
            let pair = Pair { ours: Measurement { stayed_busy, ..measured(1.0, None) }, peer: measured(1.0, None), error_free_rounds };
            let text = comparison(&Comparison { peer: "etcd", pairs: vec![pair], rounds: 3 });
            assert_eq!(text.lines().count(), 5 + usize::from(remark.is_some()), "{text}");
            assert!(text.contains(remark.unwrap_or_default()), "{text}");
        }
    }
}
