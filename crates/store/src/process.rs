//! What the kernel counts of the process that a member runs in. Both doors show it among their metrics.

/// The kernel tells times in hundredths of a second.
const TICKS: f64 = 100.0;

/// Prometheus' standard `process_*` metrics in its text format. What cannot be read is left out.
#[must_use]
pub fn process_metrics() -> String {
    let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
    let behind = |file: &str, name: &str| read(file).split_once(name)?.1.split_whitespace().next()?.parse::<f64>().ok();
    let stat = read("/proc/self/stat");
    // By the numbers of proc_pid_stat(5). The second field is the command's name, which may hold anything.
    let field = |number: usize| stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse::<f64>().ok();
    let cpu = field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS);
    let start = behind("/proc/stat", "btime").zip(field(22)).map(|(boot, since)| boot + since / TICKS);
    let open = std::fs::read_dir("/proc/self/fd").ok().map(|open| open.count() as f64);
    let all = [
        ("cpu_seconds_total", "counter", "Processor time used.", cpu),
        ("start_time_seconds", "gauge", "When it began, since 1970.", start),
        ("resident_memory_bytes", "gauge", "Memory in use.", behind("/proc/self/status", "VmRSS:").map(|kibibytes| kibibytes * 1024.0)),
        ("virtual_memory_bytes", "gauge", "Addresses in use.", field(23)),
        ("open_fds", "gauge", "Open files and sockets.", open),
        ("max_fds", "gauge", "How many may be open.", behind("/proc/self/limits", "Max open files")),
    ];
    let written = all.into_iter().filter_map(|(name, kind, help, value)| {
        Some(format!("# HELP process_{name} {help}\n# TYPE process_{name} {kind}\nprocess_{name} {}\n", value?))
    });
    written.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    #[test]
    fn the_figures_are_those_of_this_process() {
        let text = super::process_metrics();
        let of = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse::<f64>().unwrap();
        let age = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - of("process_start_time_seconds");
        assert!((-2.0..86_400.0).contains(&age), "{text}");
        assert!((3.0..=of("process_max_fds")).contains(&of("process_open_fds")), "{text}");
        assert!((1e6..1e11).contains(&of("process_resident_memory_bytes")), "{text}");
    }
}
