//! Columns of the smaller kinds, most of which configure the cluster.

use std::collections::BTreeMap;

use serde_json::Value;
use tricorn_meta::json::{get, list, strings, text};

use super::cell::{Cell, Column, age_at, col, last_true_condition, wide};

pub(super) fn columns(group: &str, kind: &str) -> Option<&'static [Column]> {
    Some(match (group, kind) {
        ("", "Namespace") => const { &[col("Name", Cell::Name), col("Status", Cell::TextOrEmpty("status.phase")), col("Age", Cell::Age)] },
        ("", "ConfigMap") => {
            const { &[col("Name", Cell::Name), col("Data", Cell::Number(data)).with_type("string"), col("Age", Cell::Age)] }
        }
        ("", "ResourceQuota") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Request", Cell::Computed(|o, _| quota(o, false))),
                    col("Limit", Cell::Computed(|o, _| quota(o, true))),
                    col("Age", Cell::Age),
                ]
            }
        }
        ("", "ComponentStatus") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Status", Cell::Computed(|o, _| healthy(o))),
                    col("Message", Cell::Computed(|o, _| health(o).map_or("", |c| text(c, "message")).to_owned())),
                    col("Error", Cell::Computed(|o, _| health(o).map_or("", |c| text(c, "error")).to_owned())),
                ]
            }
        }
        ("coordination.k8s.io", "Lease") => {
            const { &[col("Name", Cell::Name), col("Holder", Cell::TextOrEmpty("spec.holderIdentity")), col("Age", Cell::Age)] }
        }
        ("scheduling.k8s.io", "PriorityClass") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Value", Cell::Int("value")),
                    col("Global-Default", Cell::Bool("globalDefault")),
                    col("Age", Cell::Age),
                    col("PreemptionPolicy", Cell::TextOrEmpty("preemptionPolicy")),
                ]
            }
        }
        ("node.k8s.io", "RuntimeClass") => {
            const { &[col("Name", Cell::Name), col("Handler", Cell::TextOrEmpty("handler")), col("Age", Cell::Age)] }
        }
        ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration") => {
            const { &[col("Name", Cell::Name), col("Webhooks", Cell::Count("webhooks")), col("Age", Cell::Age)] }
        }
        ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Validations", Cell::Count("spec.validations")),
                    col("ParamKind", Cell::Computed(|o, _| param_kind(o))),
                    col("Age", Cell::Age),
                ]
            }
        }
        ("admissionregistration.k8s.io", "MutatingAdmissionPolicy") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Mutations", Cell::Count("spec.mutations")),
                    col("ParamKind", Cell::Computed(|o, _| param_kind(o))),
                    col("Age", Cell::Age),
                ]
            }
        }
        ("admissionregistration.k8s.io", "ValidatingAdmissionPolicyBinding" | "MutatingAdmissionPolicyBinding") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("PolicyName", Cell::TextOrEmpty("spec.policyName")),
                    col("ParamRef", Cell::Computed(|o, _| param_ref(o))),
                    col("Age", Cell::Age),
                ]
            }
        }
        ("flowcontrol.apiserver.k8s.io", "FlowSchema") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("PriorityLevel", Cell::TextOrEmpty("spec.priorityLevelConfiguration.name")),
                    col("MatchingPrecedence", Cell::Int("spec.matchingPrecedence")).with_type("string"),
                    col("DistinguisherMethod", Cell::Text("spec.distinguisherMethod.type")),
                    col("Age", Cell::Age),
                    col("MissingPL", Cell::Computed(|o, _| dangling(o))),
                ]
            }
        }
        ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Type", Cell::TextOrEmpty("spec.type")),
                    col("NominalConcurrencyShares", Cell::ValueOrNone("spec.limited.nominalConcurrencyShares")),
                    col("Queues", Cell::ValueOrNone("spec.limited.limitResponse.queuing.queues")),
                    col("HandSize", Cell::ValueOrNone("spec.limited.limitResponse.queuing.handSize")),
                    col("QueueLengthLimit", Cell::ValueOrNone("spec.limited.limitResponse.queuing.queueLengthLimit")),
                    col("Age", Cell::Age),
                ]
            }
        }
        ("apiregistration.k8s.io", "APIService") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Service", Cell::Computed(|o, _| service(o))),
                    col("Available", Cell::Computed(|o, _| available(o))),
                    col("Age", Cell::Age),
                ]
            }
        }
        ("resource.k8s.io", "ResourceClaim") => {
            const { &[col("Name", Cell::Name), col("State", Cell::Computed(|o, _| claim_state(o))), col("Age", Cell::Age)] }
        }
        ("resource.k8s.io", "DeviceClass" | "ResourceClaimTemplate") => const { &[col("Name", Cell::Name), col("Age", Cell::Age)] },
        ("resource.k8s.io", "ResourceSlice") => {
            const {
                &[
                    col("Name", Cell::Name),
                    col("Node", Cell::TextOrEmpty("spec.nodeName")),
                    col("Driver", Cell::TextOrEmpty("spec.driver")),
                    col("Pool", Cell::TextOrEmpty("spec.pool.name")),
                    col("Age", Cell::Age),
                ]
            }
        }
        ("apiextensions.k8s.io", "CustomResourceDefinition") => CRD,
        ("resource.k8s.io", "DeviceTaintRule") => DEVICE_TAINT_RULE,
        ("storagemigration.k8s.io", "StorageVersionMigration") => MIGRATION,
        _ => return None,
    })
}

const CRD: &[Column] = &[
    col("Name", Cell::Name),
    col("Scope", Cell::TextOrEmpty("spec.scope")),
    col("Versions", Cell::Computed(|o, _| served_versions(o))),
    col("Created At", Cell::Created),
    wide("Group", Cell::TextOrEmpty("spec.group")),
    wide("Kind", Cell::TextOrEmpty("spec.names.kind")),
    wide(
        "ShortNames",
        Cell::Computed(|o, _| list(o, "spec.names.shortNames").iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",")),
    ),
    wide("Established", Cell::Condition("Established")),
];

fn served_versions(crd: &Value) -> String {
    let served = list(crd, "spec.versions").iter().filter(|version| version["served"] == true);
    let mut names: Vec<String> =
        served.map(|version| format!("{}{}", text(version, "name"), if version["storage"] == true { "(storage)" } else { "" })).collect();
    names.sort();
    names.join(",")
}

const DEVICE_TAINT_RULE: &[Column] = &[
    col("Name", Cell::Name),
    col("Key", Cell::TextOrEmpty("spec.taint.key")),
    col("Value", Cell::TextOrEmpty("spec.taint.value")),
    col("Effect", Cell::TextOrEmpty("spec.taint.effect")),
    col("TimeAdded", Cell::Computed(|o, now| age_at(o, "spec.taint.timeAdded", now))),
    col("Age", Cell::Age),
];

const MIGRATION: &[Column] = &[
    col("Name", Cell::Name),
    col("Resource", Cell::Computed(|o, _| migrated_resource(o))),
    col("Status", Cell::Computed(|o, _| last_true_condition(o, &["Running", "Failed", "Succeeded"]).unwrap_or("Unknown").to_owned())),
];

fn migrated_resource(migration: &Value) -> String {
    match (text(migration, "spec.resource.resource"), text(migration, "spec.resource.group")) {
        (resource, "") => resource.to_owned(),
        (resource, group) => format!("{resource}.{group}"),
    }
}

/// The number of keys in `data` and `binaryData`.
fn data(map: &Value) -> i64 {
    let count = |key: &str| map.get(key).and_then(Value::as_object).map_or(0, serde_json::Map::len);
    i64::try_from(count("data") + count("binaryData")).unwrap_or(i64::MAX)
}

/// Formats used and hard amounts (`cpu: 1/2, pods: 3/10`), either for the `limits.` resources or for all others.
fn quota(quota: &Value, limits: bool) -> String {
    let (hard, used): (BTreeMap<String, String>, BTreeMap<String, String>) = (strings(quota, "status.hard"), strings(quota, "status.used"));
    let of_kind = hard.iter().filter(|(name, _)| name.starts_with("limits.") == limits);
    let parts: Vec<String> = of_kind.map(|(name, hard)| format!("{name}: {}/{hard}", used.get(name).map_or("0", String::as_str))).collect();
    parts.join(", ")
}

/// The `Healthy` condition of a component.
fn health(component: &Value) -> Option<&Value> {
    list(component, "conditions").iter().find(|c| text(c, "type") == "Healthy")
}

fn healthy(component: &Value) -> String {
    match health(component).map(|c| text(c, "status")) {
        Some("True") => "Healthy",
        Some(_) => "Unhealthy",
        None => "Unknown",
    }
    .to_owned()
}

fn param_kind(policy: &Value) -> String {
    let kind = text(policy, "spec.paramKind.kind");
    if kind.is_empty() { "<unset>".to_owned() } else { format!("{}/{kind}", text(policy, "spec.paramKind.apiVersion")) }
}

fn param_ref(binding: &Value) -> String {
    let (namespace, name) = (text(binding, "spec.paramRef.namespace"), text(binding, "spec.paramRef.name"));
    match (namespace, name) {
        (_, "") => get(binding, "spec.paramRef.selector").map_or_else(|| "<unset>".to_owned(), selector_in_go),
        ("", name) => format!("*/{name}"),
        (namespace, name) => format!("{namespace}/{name}"),
    }
}

/// Formats a label selector like the Go struct's `String` method, as upstream does in this column.
fn selector_in_go(selector: &Value) -> String {
    let labels: String = strings(selector, "matchLabels").iter().map(|(key, value)| format!("{key}: {value},")).collect();
    let requirement = |r: &Value| {
        let values: Vec<&str> = list(r, "values").iter().filter_map(Value::as_str).collect();
        format!("LabelSelectorRequirement{{Key:{},Operator:{},Values:[{}],}},", text(r, "key"), text(r, "operator"), values.join(" "))
    };
    let requirements: String = list(selector, "matchExpressions").iter().map(requirement).collect();
    format!("&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{requirements}}},}}")
}

fn dangling(schema: &Value) -> String {
    let condition = list(schema, "status.conditions").iter().find(|c| text(c, "type") == "Dangling");
    condition.map_or("?", |c| text(c, "status")).to_owned()
}

fn service(api: &Value) -> String {
    match text(api, "spec.service.name") {
        "" => "Local".to_owned(),
        name => format!("{}/{name}", text(api, "spec.service.namespace")),
    }
}

fn available(api: &Value) -> String {
    let condition = list(api, "status.conditions").iter().find(|c| text(c, "type") == "Available");
    match condition {
        None => "Unknown".to_owned(),
        Some(c) if text(c, "status") == "True" || text(c, "reason").is_empty() => text(c, "status").to_owned(),
        Some(c) => format!("{} ({})", text(c, "status"), text(c, "reason")),
    }
}

fn claim_state(claim: &Value) -> String {
    let deleted = !text(claim, "metadata.deletionTimestamp").is_empty();
    let allocated = get(claim, "status.allocation").is_some_and(|a| !a.is_null());
    let reserved = allocated && !list(claim, "status.reservedFor").is_empty();
    let words = [(deleted, "deleted"), (!allocated && !deleted, "pending"), (allocated, "allocated"), (reserved, "reserved")];
    words.into_iter().filter_map(|(holds, word)| holds.then_some(word)).collect::<Vec<_>>().join(",")
}
