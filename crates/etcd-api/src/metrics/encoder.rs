//! Passes values that are counted elsewhere to `prometheus-client` at scrape time.
//!
//! Callers give each metric its full exported name, so that a search for the name finds its definition.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeLabelSet, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use tricorn_store::TimingSnapshot;

const NO_LABELS: [(&str, &str); 0] = [];

/// Returns the Prometheus text of the metrics that `collect` encodes.
pub(super) fn render(collect: impl Fn(&mut Encoder<'_>) -> fmt::Result + Send + Sync + 'static) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(FnCollector(collect)));
    // The only untyped metrics are the counters without `_total` (see `Encoder::counters`), which etcd declares as counters.
    Ok(tricorn_metrics::encode(&registry)?.replace(" untyped\n", " counter\n"))
}

struct FnCollector<F>(F);

impl<F> fmt::Debug for FnCollector<F> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("FnCollector")
    }
}

impl<F: Fn(&mut Encoder<'_>) -> fmt::Result + Send + Sync + 'static> Collector for FnCollector<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0(&mut Encoder(encoder))
    }
}

/// The values of one histogram.
pub(super) struct Histogram {
    /// Each bucket's upper bound and its own count, not a cumulative one.
    pub buckets: Vec<(f64, u64)>,
    pub count: u64,
    pub sum: f64,
}

impl Histogram {
    pub fn seconds<const MICROS: u32, const N: usize>(timing: &TimingSnapshot<MICROS, N>) -> Self {
        Self { buckets: timing.buckets().collect(), count: timing.count, sum: timing.sum }
    }

    pub fn milliseconds<const MICROS: u32, const N: usize>(timing: &TimingSnapshot<MICROS, N>) -> Self {
        let buckets = timing.buckets().map(|(bound, count)| ((bound * 1e3).round(), count)).collect();
        Self { buckets, count: timing.count, sum: timing.sum * 1e3 }
    }
}

/// Encodes one metric with each call. The plural methods take a value for each set of labels.
pub(super) struct Encoder<'a>(DescriptorEncoder<'a>);

impl Encoder<'_> {
    pub fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        self.counters(name, help, [(NO_LABELS, value)])
    }

    pub fn counters(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (impl EncodeLabelSet, u64)>) -> fmt::Result {
        // The library appends `_total` to every counter. Some of etcd's counters lack the suffix, so they go in as untyped.
        let (name, kind) = name.strip_suffix("_total").map_or((name, MetricType::Unknown), |stem| (stem, MetricType::Counter));
        let mut metric = self.0.encode_descriptor(name, help, None, kind)?;
        series.into_iter().try_for_each(|(labels, value)| metric.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&value, None))
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.gauges(name, help, [(NO_LABELS, value)])
    }

    pub fn gauges(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl EncodeLabelSet, impl EncodeGaugeValue)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        series.into_iter().try_for_each(|(labels, value)| metric.encode_family(&labels)?.encode_gauge(&value))
    }

    pub fn histogram(&mut self, name: &str, help: &str, histogram: Histogram) -> fmt::Result {
        self.histograms(name, help, [(NO_LABELS, histogram)])
    }

    pub fn histograms(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl EncodeLabelSet, Histogram)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        series.into_iter().try_for_each(|(labels, Histogram { buckets, count, sum })| {
            metric.encode_family(&labels)?.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
        })
    }
}
