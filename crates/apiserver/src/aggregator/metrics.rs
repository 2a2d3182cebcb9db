//! The aggregator's metrics, with kube-apiserver's names and labels.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;

#[derive(Default)]
pub(super) struct Metrics {
    /// Replaced as a whole, which drops the series of deleted APIServices.
    unavailable: Mutex<Family<Labels, Gauge>>,
    outages: Family<Labels, Counter>,
}

impl Metrics {
    pub(super) fn set_unavailable<'a>(&self, all: impl Iterator<Item = (&'a str, bool)>) {
        let family = Family::<Labels, Gauge>::default();
        for (name, is_unavailable) in all {
            family.get_or_create(&vec![("name", name.to_owned())]).set(is_unavailable.into());
        }
        *self.unavailable.lock() = family;
    }

    pub(super) fn count_outage(&self, name: &str, reason: &str) {
        self.outages.get_or_create(&vec![("name", name.to_owned()), ("reason", reason.to_owned())]).inc();
    }

    pub(super) fn register(&self, all: &mut Registry) {
        all.register("aggregator_unavailable_apiservice", "Whether an APIService is unavailable", self.unavailable.lock().clone());
        all.register("aggregator_unavailable_apiservice", "How often an APIService has become unavailable", self.outages.clone());
    }
}
