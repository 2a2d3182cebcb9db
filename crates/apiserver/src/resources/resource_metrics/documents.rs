//! NodeMetrics and PodMetrics, and their Table.

use super::summary::{PodReference, Sample, Samples};
use serde_json::{Value, json};
use tricorn_meta::json::{list, text};
use tricorn_meta::{Quantity, Timestamp};

fn usage(sample: &Sample) -> Option<Value> {
    let cpu: Quantity = format!("{}n", sample.nano_cores?).parse().ok()?;
    Some(json!({"cpu": cpu.to_string(), "memory": Quantity::from_bytes(i64::try_from(sample.memory_bytes).ok()?).to_string()}))
}

/// What both kinds have. `object` is the Node or Pod.
fn common(kind: &str, object: &Value, sample: &Sample, now: Timestamp) -> Value {
    let mut metadata = json!({"creationTimestamp": now.rfc3339()});
    for field in ["name", "namespace", "labels"].into_iter().filter(|field| !object["metadata"][field].is_null()) {
        metadata[field] = object["metadata"][field].clone();
    }
    let window = format!("{}s", sample.window_millis as f64 / 1000.0);
    json!({"kind": kind, "apiVersion": super::API_VERSION, "metadata": metadata, "timestamp": sample.time.rfc3339(), "window": window})
}

pub(super) fn node_metrics(node: &Value, samples: &Samples, now: Timestamp) -> Option<Value> {
    let sample = samples.node.as_ref()?;
    let mut metrics = common("NodeMetrics", node, sample, now);
    metrics["usage"] = usage(sample)?;
    Some(metrics)
}

/// `None` unless every reported container has its usage, since an autoscaler would take a part of the pod for the whole.
pub(super) fn pod_metrics(pod: &Value, samples: &Samples, now: Timestamp) -> Option<Value> {
    let field = |name: &str| text(&pod["metadata"], name).to_owned();
    // A kubelet reports a static pod under the UID of its mirror pod.
    let containers = samples.pods.get(&PodReference { namespace: field("namespace"), name: field("name"), uid: field("uid") })?;
    let earliest =
        containers.iter().filter_map(|(_, sample)| sample.as_ref()).min_by_key(|sample| sample.time.millis() - sample.window_millis)?;
    let mut metrics = common("PodMetrics", pod, earliest, now);
    let entries = containers.iter().map(|(name, sample)| {
        let usage = usage(sample.as_ref()?)?;
        Some(json!({"name": name, "usage": usage}))
    });
    metrics["containers"] = entries.collect::<Option<Value>>()?;
    Some(metrics)
}

/// The columns and cells of a Table, as metrics-server has them.
pub(super) fn table(items: &[&Value]) -> Value {
    let columns = [("Name", "name"), ("cpu", "quantity"), ("memory", "quantity"), ("Window", "duration")]
        .map(|(name, format)| json!({"name": name, "type": "string", "format": format, "description": "", "priority": 0}));
    let row = |item: &Value| {
        let parts = || list(item, "containers").iter().chain([item]);
        let [cpu, memory] = ["cpu", "memory"]
            .map(|name| parts().filter_map(|part| Quantity::from_json(&part["usage"][name])).sum::<Quantity>().to_string());
        json!({"cells": [item["metadata"]["name"], cpu, memory, item["window"]]})
    };
    let rows: Vec<Value> = items.iter().map(|item| row(item)).collect();
    json!({"kind": "Table", "columnDefinitions": columns, "rows": rows})
}
