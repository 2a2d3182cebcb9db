//! The taints of devices, as the scheduler and the eviction controller both match them.

use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule, DeviceToleration};

/// Whether the toleration covers the taint. An empty key or effect matches every one.
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let covers = |wanted: Option<&str>, actual: &str| wanted.is_none_or(|wanted| wanted.is_empty() || wanted == actual);
    let covers_value = match toleration.operator.as_deref().unwrap_or("") {
        "" | "Equal" => toleration.value.as_deref().unwrap_or("") == taint.value.as_deref().unwrap_or(""),
        operator => operator == "Exists",
    };
    covers_value && covers(toleration.key.as_deref(), &taint.key) && covers(toleration.effect.as_deref(), &taint.effect)
}

/// Whether the rule taints this device. An empty selector selects every device, and a rule without a selector none.
pub fn rule_selects(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        let fields = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
        fields.into_iter().all(|(wanted, actual)| wanted.as_deref().is_none_or(|wanted| wanted == actual))
    })
}
