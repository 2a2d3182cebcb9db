//! Reads one of an autoscaler's metrics, and computes its replica count and status.

use std::collections::HashMap;

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricStatus,
    PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;
use k8s_openapi::jiff::Timestamp;
use serde_json::Value;
use tricorn_client::pod_resources::scaled;
use tricorn_meta::json::{list, text};
use tricorn_meta::time::parse_duration;
use tricorn_meta::{LabelSelector, Quantity};

use super::api::{Api, series_selector};
use super::calculator::{PodTarget, Proposal, Sample, Workload};

/// What one metric calls for.
pub(super) struct Reading {
    pub(super) replicas: i32,
    /// The metric, as events and conditions name it.
    pub(super) description: String,
    pub(super) status: MetricStatus,
}

/// Reads the metrics of one autoscaler.
pub(super) struct Reader<'a> {
    pub(super) api: &'a Api,
    pub(super) namespace: &'a str,
    pub(super) selector: &'a LabelSelector,
    pub(super) workload: Workload<'a>,
}

impl Reader<'_> {
    pub(super) async fn read(&self, spec: &MetricSpec) -> Result<Reading, String> {
        let mut status = MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() };
        let (replicas, description) = if let Some(source) = &spec.resource {
            let (replicas, current, unit) = self.resource(&source.name, None, &source.target).await?;
            status.resource = Some(ResourceMetricStatus { name: source.name.clone(), current });
            (replicas, format!("{} resource{unit}", source.name))
        } else if let Some(source) = &spec.container_resource {
            let (replicas, current, unit) = self.resource(&source.name, Some(&source.container), &source.target).await?;
            let (name, container) = (source.name.clone(), source.container.clone());
            status.container_resource = Some(ContainerResourceMetricStatus { name, container, current });
            (replicas, format!("{} container resource{unit}", source.name))
        } else if let Some(source) = &spec.pods {
            let items = self.api.pod_metrics(self.namespace, self.selector, &source.metric).await;
            let items = items.map_err(|cause| format!("unable to get metric {}: {cause}", source.metric.name))?;
            let target = milli(source.target.average_value.as_ref()).ok_or("the metric has no target averageValue")?;
            let proposal = self.workload.for_pods(&custom_samples(&items), PodTarget::Average(target))?;
            status.pods = Some(PodsMetricStatus { metric: source.metric.clone(), current: average(&proposal) });
            (proposal.replicas, format!("pods metric {}", source.metric.name))
        } else if let Some(source) = &spec.object {
            let (metric, object) = (source.metric.clone(), source.described_object.clone());
            let items = self.api.object_metrics(self.namespace, &object, &metric).await;
            let items =
                items.map_err(|cause| format!("unable to get metric {} of {} {}: {cause}", metric.name, object.kind, object.name))?;
            let (replicas, current) = self.single_value(&items, &source.target)?;
            let description = format!("{} metric {}", object.kind, metric.name);
            status.object = Some(ObjectMetricStatus { metric, described_object: object, current });
            (replicas, description)
        } else if let Some(source) = &spec.external {
            let description = format!("external metric {}({})", source.metric.name, series_selector(&source.metric)?);
            let items = self.api.external_metrics(self.namespace, &source.metric).await;
            let items = items.map_err(|cause| format!("unable to get {description}: {cause}"))?;
            let (replicas, current) = self.single_value(&items, &source.target)?;
            status.external = Some(ExternalMetricStatus { metric: source.metric.clone(), current });
            (replicas, description)
        } else {
            return Err(format!("unknown metric source type {:?}", spec.type_));
        };
        Ok(Reading { replicas, description, status })
    }

    /// Returns the replicas, the current value, and the end of the metric's description.
    async fn resource(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<(i32, MetricValueStatus, &'static str), String> {
        let (target, measure, unit) = match (milli(target.average_value.as_ref()), target.average_utilization) {
            (Some(value), _) => (PodTarget::Average(value), "usage", ""),
            (_, Some(percent)) => {
                (PodTarget::Utilization { percent, resource, container }, "utilization", " utilization (percentage of request)")
            }
            _ => return Err("the metric has neither a target averageValue nor a target averageUtilization".to_owned()),
        };
        let failed = |cause: String| format!("failed to get {resource} {measure}: {cause}");
        let items = self.api.resource_metrics(self.namespace, self.selector).await;
        let items = items.map_err(|cause| failed(format!("unable to get metrics for resource {resource}: {cause}")))?;
        let proposal = self.workload.for_pods(&resource_samples(&items, resource, container), target).map_err(failed)?;
        let mut current = average(&proposal);
        if resource == "memory" {
            current.average_value = Some(QuantityText(Quantity::from_bytes(proposal.value / 1000).to_string()));
        }
        Ok((proposal.replicas, current, unit))
    }

    /// For an Object or External metric, whose value is the sum of its series.
    fn single_value(&self, items: &[Value], target: &MetricTarget) -> Result<(i32, MetricValueStatus), String> {
        let sum = sum(items.iter().map(|item| &item["value"])).ok_or("the metrics API returned a value that is not a quantity")?;
        match (milli(target.value.as_ref()), milli(target.average_value.as_ref())) {
            (value, Some(target_average)) if value.is_none() || target.type_ == "AverageValue" => {
                let proposal = self.workload.for_shared_value(sum, target_average);
                Ok((proposal.replicas, average(&proposal)))
            }
            (Some(value), _) => {
                let current = MetricValueStatus { value: Some(quantity(sum)), ..MetricValueStatus::default() };
                Ok((self.workload.for_value(sum, value)?.replicas, current))
            }
            _ => Err("the metric has neither a target value nor a target averageValue".to_owned()),
        }
    }
}

fn milli(quantity: Option<&QuantityText>) -> Option<i64> {
    quantity.map(|quantity| scaled(quantity, 1000))
}

fn quantity(milli: i64) -> QuantityText {
    QuantityText(Quantity::from_milli(milli).to_string())
}

fn average(proposal: &Proposal) -> MetricValueStatus {
    MetricValueStatus { average_value: Some(quantity(proposal.value)), average_utilization: proposal.utilization, value: None }
}

/// The sum of quantities in thousandths. `None` if there are none, or one is missing or invalid.
fn sum<'a>(quantities: impl Iterator<Item = &'a Value>) -> Option<i64> {
    let values: Option<Vec<i64>> = quantities.map(|value| Quantity::from_json(value).map(Quantity::milli_value)).collect();
    values?.into_iter().reduce(i64::saturating_add)
}

/// The usage in PodMetrics, of the whole pod or of one container, by pod name.
fn resource_samples(items: &[Value], resource: &str, container: Option<&str>) -> HashMap<String, Sample> {
    let sample = |item: &Value| {
        let containers = list(item, "containers").iter().filter(|one| container.is_none_or(|name| one["name"] == name));
        let value = sum(containers.map(|one| &one["usage"][resource]))?;
        let end: Timestamp = text(item, "timestamp").parse().ok()?;
        let start = end.checked_sub(parse_duration(text(item, "window")).unwrap_or_default()).ok()?;
        Some((text(item, "metadata.name").to_owned(), Sample { value, cpu_since: (resource == "cpu").then_some(start) }))
    };
    items.iter().filter_map(sample).collect()
}

/// The values of a custom metric, by pod name.
fn custom_samples(items: &[Value]) -> HashMap<String, Sample> {
    let sample = |item: &Value| {
        let value = Quantity::from_json(&item["value"])?.milli_value();
        Some((text(item, "describedObject.name").to_owned(), Sample { value, cpu_since: None }))
    };
    items.iter().filter_map(sample).collect()
}
