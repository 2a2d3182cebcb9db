//! Conversion between the versions of built-in kinds. Most versions differ only in `apiVersion`.

use serde_json::{Map, Value, json};
use tricorn_meta::gvk;
use tricorn_meta::json::{get, list, remove, set};
use tricorn_schema::{catalog, find_type_mismatch, prune};

/// Converts the object to `group`/`version` in place.
pub(crate) fn convert(value: &mut Value, group: &str, version: &str) {
    let from = value["apiVersion"].as_str().unwrap_or_default().to_owned();
    match (from.as_str(), group, version) {
        ("v1", "events.k8s.io", _) => rename_all(value, false),
        ("events.k8s.io/v1", "", "v1") => rename_all(value, true),
        ("autoscaling/v1", "autoscaling", "v2") => autoscaler_to_v2(value),
        ("autoscaling/v2", "autoscaling", "v1") => autoscaler_to_v1(value),
        _ => {}
    }
    value["apiVersion"] = gvk::join_api_version(group, version).into();
    tricorn_schema::normalize_builtin(value);
}

/// core/v1 name and events.k8s.io/v1 name of the same field.
const EVENT_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

fn rename_all(value: &mut Value, to_core: bool) {
    let Some(object) = value.as_object_mut() else { return };
    let renamed: Map<String, Value> = std::mem::take(object)
        .into_iter()
        .map(|(name, value)| {
            let found = EVENT_FIELDS.iter().find(|(core, new)| name == if to_core { *new } else { *core });
            let name = found.map_or(name, |(core, new)| if to_core { (*core).to_owned() } else { (*new).to_owned() });
            (name, value)
        })
        .collect();
    *object = renamed;
}

const CPU_TARGET: &str = "targetCPUUtilizationPercentage";
const CPU_CURRENT: &str = "currentCPUUtilizationPercentage";

/// The annotations in which HorizontalPodAutoscaler v1 carries fields that only v2 has, and the paths of those fields.
const ROUND_TRIP_ANNOTATIONS: [(&str, &str); 4] = [
    ("autoscaling.alpha.kubernetes.io/metrics", "spec.metrics"),
    ("autoscaling.alpha.kubernetes.io/behavior", "spec.behavior"),
    ("autoscaling.alpha.kubernetes.io/current-metrics", "status.currentMetrics"),
    ("autoscaling.alpha.kubernetes.io/conditions", "status.conditions"),
];

/// A metric's field paths in v2 and their names in the v1 annotations. `*` stands for `target` in the spec and `current` in the status.
const METRIC: [(&str, &str); 8] = [
    ("name", "name"),
    ("container", "container"),
    ("describedObject", "target"),
    ("metric.name", "metricName"),
    ("metric.selector", "selector"),
    ("*.value", "*Value"),
    ("*.averageValue", "*AverageValue"),
    ("*.averageUtilization", "*AverageUtilization"),
];

fn autoscaler_to_v1(value: &mut Value) {
    let measured = list(value, "status.currentMetrics").iter().find_map(|metric| cpu_utilization(metric, "current"));
    if let Some(share) = measured {
        set(value, &format!("status.{CPU_CURRENT}"), share);
    }
    if let Some(metrics) = value.pointer_mut("/spec/metrics").and_then(Value::as_array_mut)
        && let Some(at) = metrics.iter().position(|metric| cpu_utilization(metric, "target").is_some())
    {
        let share = cpu_utilization(&metrics.remove(at), "target");
        set(value, &format!("spec.{CPU_TARGET}"), share);
    }
    let mut annotations = take_annotations(value);
    for (annotation, field) in ROUND_TRIP_ANNOTATIONS {
        annotations.shift_remove(annotation);
        if let Some(content) = remove(value, field).filter(|content| *content != json!([])) {
            annotations.insert(annotation.to_owned(), convert_field(field, content, true).to_string().into());
        }
    }
    put_annotations(value, annotations);
}

fn autoscaler_to_v2(value: &mut Value) {
    let cpu = |side: &str, amounts: Value| json!({"type": "Resource", "resource": {"name": "cpu", side: amounts}});
    // The annotation, if present, is more complete and overwrites this below.
    if let Some(share) = remove(value, &format!("status.{CPU_CURRENT}")) {
        set(value, "status.currentMetrics", json!([cpu("current", json!({"averageUtilization": share}))]));
    }
    let wanted = remove(value, &format!("spec.{CPU_TARGET}"));
    let mut annotations = take_annotations(value);
    for (annotation, field) in ROUND_TRIP_ANNOTATIONS {
        if let Some(content) = annotations.shift_remove(annotation).and_then(|text| read(field, text.as_str()?)) {
            set(value, field, content);
        }
    }
    put_annotations(value, annotations);
    if let Some(share) = wanted {
        let mut metrics = vec![cpu("target", json!({"type": "Utilization", "averageUtilization": share}))];
        metrics.extend_from_slice(list(value, "spec.metrics"));
        set(value, "spec.metrics", metrics);
    }
}

/// The utilization in a CPU resource metric, the only metric that v1 has fields for.
fn cpu_utilization(metric: &Value, side: &str) -> Option<Value> {
    let resource = metric.get("resource").filter(|resource| metric["type"] == "Resource" && resource["name"] == "cpu")?;
    resource[side].get("averageUtilization").cloned()
}

fn take_annotations(value: &mut Value) -> Map<String, Value> {
    match remove(value, "metadata.annotations") {
        Some(Value::Object(annotations)) => annotations,
        _ => Map::new(),
    }
}

fn put_annotations(value: &mut Value, annotations: Map<String, Value>) {
    if !annotations.is_empty() {
        set(value, "metadata.annotations", annotations);
    }
}

/// Parses an annotation into its v2 field. Users can write any annotation, and a value of the wrong type would make the object undecodable,
/// so it is dropped.
fn read(field: &str, text: &str) -> Option<Value> {
    let mut content = convert_field(field, tricorn_meta::json::parse(text.as_bytes()).ok()?, false);
    let autoscaler = catalog().resource("autoscaling", "v2", "horizontalpodautoscalers")?.schema()?;
    let node = field.split('.').try_fold(autoscaler, |node, name| node.field(name))?;
    prune(node, &mut content);
    (!content.is_null() && find_type_mismatch(node, &content).is_none()).then_some(content)
}

/// Converts a field's value between its v2 form and its annotation form.
fn convert_field(field: &str, content: Value, to_v1: bool) -> Value {
    match (field, content) {
        ("spec.metrics", Value::Array(metrics)) => metrics.iter().map(|one| metric(one, "target", to_v1)).collect(),
        ("status.currentMetrics", Value::Array(metrics)) => metrics.iter().map(|one| metric(one, "current", to_v1)).collect(),
        ("spec.behavior", content) => map_initials(content, if to_v1 { char::to_ascii_uppercase } else { char::to_ascii_lowercase }),
        (_, content) => content,
    }
}

fn metric(metric: &Value, side: &str, to_v1: bool) -> Value {
    let mut made = Map::new();
    for (source, fields) in metric.as_object().into_iter().flatten() {
        let mut other = if fields.is_object() { json!({}) } else { fields.clone() };
        for (new, old) in METRIC {
            let old = match (source.as_str(), old) {
                ("external", "selector") => "metricSelector",
                ("object", "*AverageValue") => "averageValue",
                _ => old,
            };
            let (new, old) = (new.replace('*', side), old.replace('*', side));
            let (from, to) = if to_v1 { (new, old) } else { (old, new) };
            if let Some(value) = get(fields, &from) {
                set(&mut other, &to, value.clone());
            }
        }
        // v1 has no target type. It follows from which amount is set.
        let types = [("averageUtilization", "Utilization"), ("averageValue", "AverageValue"), ("value", "Value")];
        if let Some((_, kind)) = types.iter().find(|(amount, _)| !to_v1 && other["target"].get(amount).is_some()) {
            set(&mut other, "target.type", *kind);
        }
        made.insert(source.clone(), other);
    }
    made.into()
}

/// Changes the first letter of every field name. Upstream serializes `behavior` with its capitalized Go field names.
fn map_initials(value: Value, change: fn(&char) -> char) -> Value {
    match value {
        Value::Object(fields) => {
            let renamed = fields.into_iter().map(|(name, value)| {
                let mut letters = name.chars();
                let first = letters.next().map(|letter| change(&letter));
                (first.into_iter().chain(letters).collect::<String>(), map_initials(value, change))
            });
            Value::Object(renamed.collect())
        }
        Value::Array(items) => items.into_iter().map(|item| map_initials(item, change)).collect(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_round_trip_between_groups() {
        let core = json!({"apiVersion": "v1", "kind": "Event", "metadata": {}, "involvedObject": {"name": "a"}, "message": "m",
            "source": {}, "reportingComponent": "", "reportingInstance": ""});
        let mut new = core.clone();
        convert(&mut new, "events.k8s.io", "v1");
        assert_eq!(
            new,
            json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {}, "regarding": {"name": "a"}, "note": "m", "deprecatedSource": {}})
        );
        convert(&mut new, "", "v1");
        assert_eq!(new, core);
    }

    #[test]
    fn autoscalers_round_trip_through_v1() {
        let v2 = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"}, "spec": {
            "scaleTargetRef": {"kind": "Deployment", "name": "d"},
            "maxReplicas": 2,
            "metrics": [
                {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}},
                {"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "1"}}},
                {"type": "Object", "object": {"metric": {"name": "m"}, "describedObject": {"kind": "Service", "name": "s"},
                    "target": {"type": "AverageValue", "averageValue": "1"}}},
                {"type": "External", "external": {"metric": {"name": "m", "selector": {"matchLabels": {"a": "b"}}},
                    "target": {"type": "Value", "value": "1"}}},
            ],
            "behavior": {"scaleDown": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 15}]}},
        }, "status": {
            "desiredReplicas": 1,
            "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 40, "averageValue": "20m"}}}],
            "conditions": [{"type": "AbleToScale", "status": "True"}],
        }});
        let mut value = v2.clone();
        convert(&mut value, "autoscaling", "v1");
        assert_eq!(value["spec"], json!({CPU_TARGET: 50, "scaleTargetRef": {"kind": "Deployment", "name": "d"}, "maxReplicas": 2}));
        assert_eq!(value["status"], json!({CPU_CURRENT: 40, "currentReplicas": 0, "desiredReplicas": 1}));
        let annotation = |name: &str| {
            let text = value["metadata"]["annotations"][format!("autoscaling.alpha.kubernetes.io/{name}")].as_str().unwrap();
            serde_json::from_str::<Value>(text).unwrap()
        };
        let expected = json!([
            {"type": "Pods", "pods": {"metricName": "m", "targetAverageValue": "1"}},
            {"type": "Object", "object": {"metricName": "m", "target": {"kind": "Service", "name": "s"}, "averageValue": "1"}},
            {"type": "External", "external": {"metricName": "m", "metricSelector": {"matchLabels": {"a": "b"}}, "targetValue": "1"}},
        ]);
        assert_eq!(annotation("metrics"), expected);
        assert_eq!(annotation("behavior"), json!({"ScaleDown": {"Policies": [{"Type": "Pods", "Value": 1, "PeriodSeconds": 15}]}}));
        let v1 = catalog().resource("autoscaling", "v1", "horizontalpodautoscalers").and_then(|resource| resource.schema()).unwrap();
        assert_eq!(prune(v1, &mut value), Vec::<String>::new());
        convert(&mut value, "autoscaling", "v2");
        assert_eq!(value, v2);
    }

    #[test]
    fn invalid_round_trip_annotations_are_dropped() {
        let annotations = json!({
            "autoscaling.alpha.kubernetes.io/metrics": "[{\"type\": 1}]",
            "autoscaling.alpha.kubernetes.io/behavior": "{\"ScaleUp\": null, \"ScaleDown\": {\"StabilizationWindowSeconds\": 60}}",
            "autoscaling.alpha.kubernetes.io/conditions": "x",
        });
        let mut value = json!({"apiVersion": "autoscaling/v1", "metadata": {"annotations": annotations}, "spec": {}});
        convert(&mut value, "autoscaling", "v2");
        let spec = json!({"behavior": {"scaleDown": {"stabilizationWindowSeconds": 60}}});
        assert_eq!(value, json!({"apiVersion": "autoscaling/v2", "metadata": {}, "spec": spec}));
    }
}
