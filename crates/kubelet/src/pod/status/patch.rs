//! Patches that change only the kubelet's fields of a pod's status, and leave those of other writers.

use k8s_openapi::api::core::v1::PodStatus;
use serde_json::{Value, json};

use super::conditions;

/// The fields of a status that the kubelet owns, in a form that is the same before and after the API has stored them.
pub fn owned_fields(status: &PodStatus) -> Value {
    let mut conditions: Vec<_> = status.conditions.iter().flatten().filter(|one| conditions::is_owned(&one.type_)).cloned().collect();
    conditions.sort_by(|one, other| one.type_.cmp(&other.type_));
    let owned = PodStatus {
        conditions: Some(conditions),
        resource_claim_statuses: None,
        extended_resource_claim_status: None,
        node_allocatable_resource_claim_statuses: None,
        nominated_node_name: None,
        ..status.clone()
    };
    let mut fields = serde_json::to_value(owned).unwrap_or_default();
    drop_empty(&mut fields);
    fields
}

/// Removes the members that are empty, and returns whether anything is left.
fn drop_empty(value: &mut Value) -> bool {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| drop_empty(member));
            !members.is_empty()
        }
        Value::Array(items) => {
            items.retain_mut(drop_empty);
            !items.is_empty()
        }
        Value::Null => false,
        _ => true,
    }
}

/// The strategic merge patch that sets `status`, whichever of the statuses in `before` the API has.
pub fn patch<'a>(status: &PodStatus, before: impl IntoIterator<Item = &'a PodStatus>) -> serde_json::Result<Value> {
    let before: Vec<&PodStatus> = before.into_iter().collect();
    let mut fields: serde_json::Map<String, Value> = serde_json::from_value(serde_json::to_value(status)?)?;
    let was_set = |is_set: fn(&PodStatus) -> bool| before.iter().any(|before| is_set(before));
    // A removed field needs an explicit null.
    for (key, was_set) in [("reason", was_set(|old| old.reason.is_some())), ("message", was_set(|old| old.message.is_some()))] {
        if was_set {
            fields.entry(key).or_insert(Value::Null);
        }
    }
    // These lists are merged by address, so without `replace` the pod's address from before a reboot would stay.
    for (key, was_set) in [("podIPs", was_set(|old| old.pod_ips.is_some())), ("hostIPs", was_set(|old| old.host_ips.is_some()))] {
        if was_set && let Some(Value::Array(addresses)) = fields.get_mut(key) {
            addresses.insert(0, json!({"$patch": "replace"}));
        }
    }
    if let Some(Value::Array(items)) = fields.get_mut("conditions") {
        // Conditions are merged too, so one that becomes true would keep its old reason.
        for condition in items.iter_mut().filter_map(Value::as_object_mut) {
            for key in ["reason", "message"] {
                condition.entry(key).or_insert(Value::Null);
            }
        }
        let has = |status: &PodStatus, kind: &str| conditions::find(status, kind).is_some();
        let ended = conditions::TEMPORARY.into_iter().filter(|kind| !has(status, kind) && before.iter().any(|old| has(old, kind)));
        items.extend(ended.map(|kind| json!({"type": kind, "$patch": "delete"})));
    }
    Ok(Value::Object(fields))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodIP;

    use super::*;
    use crate::pod::status::conditions::condition;

    /// Pods get new addresses after a reboot.
    #[test]
    fn a_patch_removes_old_addresses_and_fields() {
        let at = |ip: &str| PodStatus { pod_ips: Some(vec![PodIP { ip: ip.into() }]), ..PodStatus::default() };
        let before = PodStatus { reason: Some("Evicted".into()), ..at("10.42.0.8") };
        let addresses = json!([{"$patch": "replace"}, {"ip": "10.42.0.15"}]);
        assert_eq!(patch(&at("10.42.0.15"), [&before]).unwrap(), json!({"podIPs": addresses, "reason": null}));
        assert_eq!(patch(&at("10.42.0.15"), []).unwrap(), json!({"podIPs": [{"ip": "10.42.0.15"}]}));
    }

    #[test]
    fn a_patch_clears_the_reason_of_a_true_condition() {
        let status = PodStatus { conditions: Some(vec![condition("Ready", true, None)]), ..PodStatus::default() };
        assert_eq!(
            patch(&status, []).unwrap()["conditions"],
            json!([{"type": "Ready", "status": "True", "reason": null, "message": null}])
        );
    }

    #[test]
    fn a_patch_removes_a_finished_resize_and_leaves_what_others_wrote() {
        let conditions = ["PodResizeInProgress", "example.com/gate"].map(|kind| condition(kind, true, None));
        let before = PodStatus { conditions: Some(conditions.into()), resource_claim_statuses: Some(Vec::new()), ..PodStatus::default() };
        let status = PodStatus { conditions: Some(Vec::new()), ..PodStatus::default() };
        assert_eq!(patch(&status, [&before]).unwrap(), json!({"conditions": [{"type": "PodResizeInProgress", "$patch": "delete"}]}));
    }
}
