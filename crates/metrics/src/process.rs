//! The standard `process_*` metrics, read from `/proc`.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// `/proc` reports times in units of `USER_HZ`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Adds the `process_*` metrics to `registry`. They are read at each scrape; one that cannot be read is left out.
pub fn register_process_metrics(registry: &mut Registry) {
    registry.register_collector(Box::new(Process));
}

/// When this process started, in seconds since the Unix epoch.
pub(crate) fn start_time() -> Option<f64> {
    Some(number_after("/proc/stat", "btime")? + stat_field(&read("/proc/self/stat"), 22)? / TICKS_PER_SECOND)
}

fn read(file: &str) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

fn number_after(file: &str, name: &str) -> Option<f64> {
    read(file).split_once(name)?.1.split_whitespace().next()?.parse().ok()
}

/// Fields are numbered as in proc_pid_stat(5). Field 2 is the command name, which may contain spaces and parentheses.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

#[derive(Debug)]
struct Process;

impl Collector for Process {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let stat = read("/proc/self/stat");
        let field = |number| stat_field(&stat, number);
        if let Some((user, system)) = field(14).zip(field(15)) {
            let cpu = encoder.encode_descriptor("process_cpu_seconds", "User and system CPU time", None, MetricType::Counter)?;
            ConstCounter::new((user + system) / TICKS_PER_SECOND).encode(cpu)?;
        }
        let gauges = [
            ("process_start_time_seconds", "Start time since the Unix epoch", start_time()),
            ("process_resident_memory_bytes", "Resident memory", number_after("/proc/self/status", "VmRSS:").map(|kib| kib * 1024.0)),
            ("process_virtual_memory_bytes", "Virtual memory", field(23)),
            ("process_open_fds", "Open file descriptors", std::fs::read_dir("/proc/self/fd").ok().map(|open| open.count() as f64)),
            ("process_max_fds", "Limit on open file descriptors", number_after("/proc/self/limits", "Max open files")),
        ];
        for (name, help, value) in gauges {
            if let Some(value) = value {
                ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_are_those_of_this_process() {
        let mut registry = Registry::default();
        register_process_metrics(&mut registry);
        let text = crate::encode(&registry).unwrap();
        let of = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse::<f64>().unwrap();
        let age = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - of("process_start_time_seconds");
        assert!((-2.0..86_400.0).contains(&age), "{text}");
        assert!((0.0..1e6).contains(&of("process_cpu_seconds_total")), "{text}");
        assert!((3.0..=of("process_max_fds")).contains(&of("process_open_fds")), "{text}");
        assert!((1e6..1e11).contains(&of("process_resident_memory_bytes")), "{text}");
    }
}
