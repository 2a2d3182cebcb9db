//! `/metrics/resource`, which metrics-server reads.

use std::sync::Arc;

use super::exposition::Exposition;
use crate::context::Context;
use crate::pod::spec;
use crate::stats::{self, Snapshot, Usage};

/// The end of a name, the help, and the value.
type Column = (&'static str, &'static str, fn(&Usage) -> f64);

const COLUMNS: [Column; 3] = [
    ("cpu_usage_seconds_total", "CPU time in core-seconds", |usage| usage.cpu_nanoseconds as f64 / 1e9),
    ("memory_working_set_bytes", "Memory in use, less the cache that is reclaimed first", |usage| usage.memory.working_set_bytes as f64),
    ("swap_usage_bytes", "Memory that is swapped out", |usage| usage.memory.swap_bytes as f64),
];
const START_TIME: Column = ("start_time_seconds", "Start time since the Unix epoch", |usage| usage.started.as_millisecond() as f64 / 1e3);

/// Measures, and returns the response.
pub async fn encode(context: &Arc<Context>) -> String {
    write(&stats::snapshot(context, false).await)
}

fn write(snapshot: &Snapshot) -> String {
    let (mut pods, mut containers) = (Vec::new(), Vec::new());
    for stats in &snapshot.pods {
        let (namespace, pod) = (("namespace", spec::namespace(&stats.pod)), ("pod", spec::name(&stats.pod)));
        pods.push((vec![namespace, pod], &stats.usage));
        containers.extend(stats.containers.iter().map(|it| (vec![("container", it.name.as_str()), namespace, pod], &it.usage)));
    }
    let node = snapshot.node.iter().map(|usage| (Vec::new(), usage)).collect();
    let mut out = Exposition::default();
    for (prefix, rows, extra) in [("container", containers, Some(START_TIME)), ("pod", pods, None), ("node", node, None)] {
        for (suffix, help, value) in COLUMNS.into_iter().chain(extra) {
            let name = format!("{prefix}_{suffix}");
            let mut metric = out.by_name(&name, help);
            rows.iter().for_each(|(labels, usage)| metric.sample_at(labels, value(usage), usage.time));
        }
    }
    out.gauge("resource_scrape_error", "1 if the node's usage could not be read").sample(&[], u8::from(snapshot.node.is_none()));
    out.0
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn a_restarted_container_has_one_series_of_each_metric_with_a_timestamp() {
        let root = tempfile::tempdir().unwrap();
        let (_, snapshot) = crate::stats::testing::node(root.path()).await;
        let (text, time) = (super::write(&snapshot), snapshot.pods[0].containers[0].usage.time.as_millisecond());
        let expected =
            [("cpu_usage_seconds_total", 1.5), ("memory_working_set_bytes", 3e3), ("swap_usage_bytes", 0.0), ("start_time_seconds", 1e3)]
                .map(|(name, value)| format!(r#"container_{name}{{container="app",namespace="shop",pod="web"}} {value} {time}"#));
        assert_eq!(text.lines().filter(|line| line.starts_with("container_")).collect::<Vec<_>>(), expected);
    }
}
