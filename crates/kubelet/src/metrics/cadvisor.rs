//! `/metrics/cadvisor`: the usage of cgroups, with cAdvisor's names and labels.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use procfs_core::net::DeviceStatus;

use super::exposition::Exposition;
use crate::context::Context;
use crate::pod::spec;
use crate::stats::cgroup::{CpuDetails, DiskIo};
use crate::stats::{self, Snapshot, Usage, host};

type Labels<'a> = [(&'static str, &'a str); 6];

/// The name, the help, and the value.
type Column<T, V> = (&'static str, &'static str, fn(&T) -> V);

/// One cgroup, with what takes more than one metric from a file.
struct Row<'a> {
    labels: Labels<'a>,
    usage: &'a Usage,
    cpu: CpuDetails,
    disk_io: BTreeMap<String, DiskIo>,
}

const USAGE: [Column<Usage, Option<u64>>; 10] = [
    ("container_memory_usage_bytes", "Memory in use, with the page cache", |usage| Some(usage.memory.usage_bytes)),
    ("container_memory_working_set_bytes", "That, less the cache that is reclaimed first", |usage| Some(usage.memory.working_set_bytes)),
    ("container_memory_rss", "Anonymous memory in bytes", |usage| Some(usage.memory.rss_bytes)),
    ("container_memory_cache", "Page cache in bytes", |usage| Some(usage.memory.cache_bytes)),
    ("container_memory_swap", "Memory that is swapped out, in bytes", |usage| Some(usage.memory.swap_bytes)),
    ("container_spec_memory_limit_bytes", "The memory limit, or 0", |usage| Some(usage.memory.limit_bytes.unwrap_or_default())),
    ("container_oom_events_total", "Processes killed for lack of memory", |usage| usage.cgroup.oom_kills()),
    ("container_threads", "Running threads", |usage| usage.cgroup.threads()),
    ("container_start_time_seconds", "Start time since the Unix epoch", |usage| usage.started.as_second().try_into().ok()),
    ("container_last_seen", "Time of the measurement since the Unix epoch", |usage| usage.time.as_second().try_into().ok()),
];

const CPU: [Column<CpuDetails, Option<f64>>; 7] = [
    ("container_cpu_user_seconds_total", "CPU time in user mode", |cpu| Some(cpu.user_seconds)),
    ("container_cpu_system_seconds_total", "CPU time in the kernel", |cpu| Some(cpu.system_seconds)),
    ("container_cpu_cfs_periods_total", "Periods in which a CPU limit applied", |cpu| Some(cpu.periods as f64)),
    ("container_cpu_cfs_throttled_periods_total", "Periods in which it was reached", |cpu| Some(cpu.throttled_periods as f64)),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent waiting for the next period", |cpu| Some(cpu.throttled_seconds)),
    ("container_spec_cpu_period", "The CFS period in microseconds", |cpu| cpu.period_microseconds.map(|period| period as f64)),
    ("container_spec_cpu_quota", "The CFS quota in microseconds", |cpu| cpu.quota_microseconds.map(|quota| quota as f64)),
];

const DISK: [Column<DiskIo, u64>; 4] = [
    ("container_fs_reads_total", "Read operations", |io| io.reads),
    ("container_fs_writes_total", "Write operations", |io| io.writes),
    ("container_fs_reads_bytes_total", "Bytes read", |io| io.read_bytes),
    ("container_fs_writes_bytes_total", "Bytes written", |io| io.written_bytes),
];

const NETWORK: [Column<DeviceStatus, u64>; 8] = [
    ("container_network_receive_bytes_total", "Bytes received", |device| device.recv_bytes),
    ("container_network_receive_packets_total", "Packets received", |device| device.recv_packets),
    ("container_network_receive_packets_dropped_total", "Packets dropped while receiving", |device| device.recv_drop),
    ("container_network_receive_errors_total", "Errors while receiving", |device| device.recv_errs),
    ("container_network_transmit_bytes_total", "Bytes sent", |device| device.sent_bytes),
    ("container_network_transmit_packets_total", "Packets sent", |device| device.sent_packets),
    ("container_network_transmit_packets_dropped_total", "Packets dropped while sending", |device| device.sent_drop),
    ("container_network_transmit_errors_total", "Errors while sending", |device| device.sent_errs),
];

/// Measures, and returns the response.
pub async fn encode(context: &Arc<Context>) -> String {
    let snapshot = stats::snapshot(context, false).await;
    stats::blocking(context, move |context| write(context, &snapshot)).await
}

fn write(context: &Context, snapshot: &Snapshot) -> String {
    let (mut out, rows) = (Exposition::default(), rows(snapshot));
    out.gauge("machine_cpu_cores", "Logical CPUs").sample(&[], context.machine.milli_cpu / 1000);
    out.gauge("machine_memory_bytes", "Installed memory").sample(&[], context.machine.memory_bytes);
    write_cpu_and_memory(&mut out, &rows);
    write_pressure(&mut out, &rows);
    write_disks(&mut out, &rows, &context.config.root_dir);
    write_network(&mut out, snapshot);
    out.0
}

/// Queries tell containers from the cgroups above them by `container` and `image`, which only containers have.
fn labels<'a>(usage: &'a Usage, [namespace, pod]: [&'a str; 2], [container, image, id]: [&'a str; 3]) -> Labels<'a> {
    [("container", container), ("id", usage.cgroup.path()), ("image", image), ("name", id), ("namespace", namespace), ("pod", pod)]
}

fn with<'a>(labels: &Labels<'a>, name: &'static str, value: &'a str) -> Vec<(&'a str, &'a str)> {
    labels.iter().copied().chain([(name, value)]).collect()
}

fn rows<'a>(snapshot: &'a Snapshot) -> Vec<Row<'a>> {
    let row = |usage: &'a Usage, pod, container| Row {
        labels: labels(usage, pod, container),
        usage,
        cpu: usage.cgroup.cpu_details(),
        disk_io: usage.cgroup.disk_io(),
    };
    let mut rows: Vec<_> = [&snapshot.node, &snapshot.all_pods].into_iter().flatten().map(|usage| row(usage, [""; 2], [""; 3])).collect();
    for stats in &snapshot.pods {
        let pod = [spec::namespace(&stats.pod), spec::name(&stats.pod)];
        rows.push(row(&stats.usage, pod, [""; 3]));
        rows.extend(stats.containers.iter().map(|it| row(&it.usage, pod, [&it.name, &it.image, &it.id].map(String::as_str))));
    }
    rows
}

fn write_cpu_and_memory(out: &mut Exposition, rows: &[Row<'_>]) {
    let mut metric = out.counter("container_cpu_usage_seconds_total", "CPU time in core-seconds");
    rows.iter().for_each(|row| metric.sample(&with(&row.labels, "cpu", "total"), row.usage.cpu_nanoseconds as f64 / 1e9));
    for (name, help, value) in CPU {
        let mut metric = out.by_name(name, help);
        rows.iter().filter_map(|row| Some((row, value(&row.cpu)?))).for_each(|(row, value)| metric.sample(&row.labels, value));
    }
    for (name, help, value) in USAGE {
        let mut metric = out.by_name(name, help);
        rows.iter().filter_map(|row| Some((row, value(row.usage)?))).for_each(|(row, value)| metric.sample(&row.labels, value));
    }
}

fn write_pressure(out: &mut Exposition, rows: &[Row<'_>]) {
    for resource in ["cpu", "memory", "io"] {
        let measured =
            rows.iter().filter_map(|row| row.usage.cgroup.pressure(resource).map(|(some, full)| (row, [some.total, full.total])));
        let measured: Vec<_> = measured.collect();
        for (index, (state, help)) in
            [("waiting", "Time in which some tasks waited"), ("stalled", "Time in which all did")].iter().enumerate()
        {
            let name = format!("container_pressure_{resource}_{state}_seconds_total");
            let mut metric = out.counter(&name, help);
            measured.iter().for_each(|(row, microseconds)| metric.sample(&row.labels, microseconds[index] as f64 / 1e6));
        }
    }
}

/// A cgroup that has not used any device yet gets zeros for the one that holds `root_dir`, so that dashboards show it.
fn write_disks(out: &mut Exposition, rows: &[Row<'_>], root_dir: &Path) {
    let device = root_dir.metadata().map(|metadata| metadata.dev()).unwrap_or_default();
    let unused = BTreeMap::from([(format!("{}:{}", libc::major(device), libc::minor(device)), DiskIo::default())]);
    let mut paths = HashMap::new();
    for (name, help, value) in DISK {
        let mut metric = out.counter(name, help);
        for row in rows {
            for (number, io) in if row.disk_io.is_empty() { &unused } else { &row.disk_io } {
                metric.sample(&with(&row.labels, "device", paths.entry(number).or_insert_with(|| device_path(number))), value(io));
            }
        }
    }
}

/// `/dev/sda` for `8:0`.
fn device_path(number: &str) -> String {
    let target = std::fs::read_link(Path::new("/sys/dev/block").join(number)).unwrap_or_default();
    target.file_name().map_or_else(|| number.to_owned(), |name| format!("/dev/{}", name.display()))
}

/// A pod's traffic is that of its sandbox, which has an image but no container name.
fn write_network(out: &mut Exposition, snapshot: &Snapshot) {
    let node = snapshot.node.iter().map(|usage| (labels(usage, [""; 2], [""; 3]), host::interfaces(None)));
    let pods = snapshot.pods.iter().map(|stats| {
        let sandbox = ["", "pause", stats.observed.sandbox().map_or("", |sandbox| &sandbox.id)];
        (labels(&stats.usage, [spec::namespace(&stats.pod), spec::name(&stats.pod)], sandbox), stats.interfaces())
    });
    let all: Vec<_> = node.chain(pods).collect();
    for (name, help, value) in NETWORK {
        let mut metric = out.counter(name, help);
        for (labels, interfaces) in &all {
            interfaces.iter().for_each(|device| metric.sample(&with(labels, "interface", &device.name), value(device)));
        }
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn only_containers_match_the_selectors_of_dashboards_and_no_series_is_repeated() {
        let root = tempfile::tempdir().unwrap();
        let (context, snapshot) = crate::stats::testing::node(root.path()).await;
        let text = super::write(&context, &snapshot);
        for (name, value) in [
            ("container_cpu_usage_seconds_total{", " 1.5"),
            ("container_memory_working_set_bytes{", " 3000"),
            ("container_cpu_cfs_periods_total{", " 0"),
            ("container_fs_reads_total{", " 0"),
            ("container_pressure_cpu_waiting_seconds_total{", " 2"),
        ] {
            let selected: Vec<_> = text.lines().filter(|line| line.starts_with(name) && !line.contains(r#"image="""#)).collect();
            let labels = r#"image="app:1",name="new",namespace="shop",pod="web""#;
            assert!(matches!(selected[..], [line] if line.contains(labels) && line.ends_with(value)), "{name} in {text}");
        }
        let series: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).map(|line| line.rsplit_once(' ').unwrap().0).collect();
        assert_eq!(series.iter().collect::<std::collections::HashSet<_>>().len(), series.len());
    }
}
