//! How much of each capacity of a device a request takes.

use k8s_openapi::api::resource::v1::{CapacityRequestPolicyRange, CapacityRequirements, Device, DeviceCapacity};
use tricorn_meta::Quantity;
use tricorn_meta::quantity::Format;

use crate::cache::amount;

pub(super) struct Share<'a> {
    pub(super) name: &'a str,
    pub(super) amount: Quantity,
    /// What other claims leave of the capacity.
    pub(super) free: Quantity,
}

/// One share for each capacity, or `None` if the device could not serve the request even if it were idle.
pub(super) fn shares<'a>(
    device: &'a Device,
    requirements: Option<&CapacityRequirements>,
    consumed: impl Fn(&str) -> Quantity,
) -> Option<Vec<Share<'a>>> {
    let requests = requirements.and_then(|requirements| requirements.requests.as_ref());
    if !requests.into_iter().flatten().all(|(name, _)| device.capacity.as_ref().is_some_and(|capacity| capacity.contains_key(name))) {
        return None;
    }
    let share = |(name, capacity): (&'a String, &DeviceCapacity)| {
        let total = amount(&capacity.value);
        let granted = granted(capacity, requests.and_then(|requests| requests.get(name)).map(amount))?;
        (Quantity::ZERO..=total).contains(&granted).then(|| Share { name, amount: granted, free: total - consumed(name) })
    };
    device.capacity.iter().flatten().map(share).collect()
}

/// The request, rounded up as the policy demands. Without a request it is the policy's default, or else everything.
fn granted(capacity: &DeviceCapacity, requested: Option<Quantity>) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return Some(amount(policy.and_then(|policy| policy.default.as_ref()).unwrap_or(&capacity.value)));
    };
    match policy.map(|policy| (&policy.valid_range, policy.valid_values.as_deref())) {
        Some((Some(range), _)) => round_into(range, requested),
        Some((None, Some(values @ [_, ..]))) => values.iter().map(amount).filter(|value| *value >= requested).min(),
        _ => Some(requested),
    }
}

fn round_into(range: &CapacityRequestPolicyRange, requested: Quantity) -> Option<Quantity> {
    let min = amount(&range.min);
    let rounded = match range.step.as_ref().map(amount).filter(|step| *step > Quantity::ZERO) {
        Some(step) if requested > min => next_step(min, step, requested)?,
        _ => requested.max(min),
    };
    range.max.as_ref().is_none_or(|max| rounded <= amount(max)).then_some(rounded)
}

/// The first of `min`, `min + step` and so on that is at least `requested`, or `None` if that is too large to compute.
fn next_step(min: Quantity, step: Quantity, requested: Quantity) -> Option<Quantity> {
    let next = |min: i64, step: i64, requested: i64| {
        let steps = requested.checked_sub(min)?.checked_add(step - 1)? / step;
        min.checked_add(steps.checked_mul(step)?)
    };
    let rounded = if [min, step].into_iter().all(|bound| Quantity::from_integer(bound.value()) == bound) {
        let whole = next(min.value(), step.value(), requested.value())?;
        if step.format() == Format::BinarySi { Quantity::from_bytes(whole) } else { Quantity::from_integer(whole) }
    } else {
        Quantity::from_milli(next(min.milli_value(), step.milli_value(), requested.milli_value())?)
    };
    (rounded >= requested).then_some(rounded)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn requests_are_rounded_up_as_the_policy_says() {
        let range = json!({"default": "2Gi", "validRange": {"min": "1Gi", "step": "512Mi", "max": "3Gi"}});
        let fractions = json!({"validRange": {"min": "100m", "step": "250m"}});
        let values = json!({"validValues": ["1", "4"]});
        for (policy, requested, expected) in [
            (&json!(null), None, Some("8Gi")),
            (&json!(null), Some("3"), Some("3")),
            (&range, None, Some("2Gi")),
            (&range, Some("1"), Some("1Gi")),
            (&range, Some("1025Mi"), Some("1536Mi")),
            (&range, Some("3Gi"), Some("3Gi")),
            (&range, Some("3073Mi"), None),
            (&fractions, Some("400m"), Some("600m")),
            (&fractions, Some("9E"), None),
            (&values, Some("2"), Some("4")),
            (&values, Some("5"), None),
        ] {
            let capacity = from_value(json!({"value": "8Gi", "requestPolicy": policy})).unwrap();
            let granted = granted(&capacity, requested.map(|text: &str| text.parse().unwrap()));
            assert_eq!(granted.map(|granted| granted.to_string()).as_deref(), expected, "{requested:?} of {policy}");
        }
    }
}
