//! Writes Prometheus' text format for values that are measured at a scrape. `prometheus_client` has no timestamps, which metrics-server
//! needs, and no counters whose names lack `_total`.

use std::fmt::{Display, Write};

use k8s_openapi::jiff::Timestamp;

/// A response in the making.
#[derive(Debug, Default)]
pub(super) struct Exposition(pub String);

/// A metric whose samples are being written.
pub(super) struct Metric<'a> {
    text: &'a mut String,
    name: &'a str,
}

impl Exposition {
    pub fn counter<'a>(&'a mut self, name: &'a str, help: &str) -> Metric<'a> {
        self.metric(name, "counter", help)
    }

    pub fn gauge<'a>(&'a mut self, name: &'a str, help: &str) -> Metric<'a> {
        self.metric(name, "gauge", help)
    }

    /// A counter if the name ends in `_total`, and else a gauge.
    pub fn by_name<'a>(&'a mut self, name: &'a str, help: &str) -> Metric<'a> {
        if name.ends_with("_total") { self.counter(name, help) } else { self.gauge(name, help) }
    }

    fn metric<'a>(&'a mut self, name: &'a str, kind: &str, help: &str) -> Metric<'a> {
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
        Metric { text: &mut self.0, name }
    }
}

impl Metric<'_> {
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.text.push_str(self.name);
        for (index, (name, value)) in labels.iter().enumerate() {
            self.text.extend([if index == 0 { "{" } else { "," }, name, "=\""]);
            if value.contains(['\\', '"', '\n']) {
                self.text.push_str(&value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"));
            } else {
                self.text.push_str(value);
            }
            self.text.push('"');
        }
        let _ = writeln!(self.text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }

    pub fn sample_at(&mut self, labels: &[(&str, &str)], value: f64, time: Timestamp) {
        self.sample(labels, format_args!("{value} {}", time.as_millisecond()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_timestamps_are_in_milliseconds() {
        let mut out = Exposition::default();
        let mut metric = out.by_name("a_total", "Help");
        metric.sample(&[], 1);
        metric.sample_at(&[("b", "\"\\\n"), ("c", "")], 1.5, Timestamp::from_second(2).unwrap());
        assert_eq!(out.0, "# HELP a_total Help\n# TYPE a_total counter\na_total 1\na_total{b=\"\\\"\\\\\\n\",c=\"\"} 1.5 2000\n");
    }
}
