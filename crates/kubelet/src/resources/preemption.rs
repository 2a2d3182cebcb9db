//! Chooses the pods that are stopped so that a critical pod fits.

use k8s_openapi::api::core::v1::Pod;

use super::Amounts;
use super::fit::amount;
use crate::pod::resources::{BEST_EFFORT, BURSTABLE, GUARANTEED, is_critical, priority, qos_class};

/// A pod that holds resources, and its requests.
pub(super) type Holder<'a> = (&'a Pod, &'a Amounts);

/// The pods whose end frees `missing`. A pod of a better QoS class is taken only for what all pods of the worse ones cannot free.
pub(super) fn victims<'a>(critical: &Pod, holders: &[Holder<'a>], missing: &Amounts) -> Option<Vec<&'a Pod>> {
    let has_lower_priority =
        |pod: &Pod| pod.spec.as_ref().is_some_and(|spec| spec.priority.is_some()) && priority(pod) < priority(critical);
    let mut worse: Vec<Holder<'a>> = holders.iter().copied().filter(|(pod, _)| !is_critical(pod) || has_lower_priority(pod)).collect();
    let mut chosen: Vec<Holder<'a>> = Vec::new();
    for class in [GUARANTEED, BURSTABLE, BEST_EFFORT] {
        let mut candidates: Vec<Holder<'a>> = worse.extract_if(.., |(pod, _)| qos_class(pod) == class).collect();
        let mut left = missing.clone();
        worse.iter().chain(&chosen).for_each(|(_, requests)| subtract(&mut left, requests));
        while !left.is_empty() {
            let key = |(_, requests): &Holder<'_>| (remainder(&left, requests), amount(requests, "memory"), amount(requests, "cpu"));
            let (best, _) = candidates.iter().enumerate().min_by_key(|(_, holder)| key(holder))?;
            let victim = candidates.swap_remove(best);
            subtract(&mut left, victim.1);
            chosen.push(victim);
        }
    }
    Some(chosen.into_iter().map(|(pod, _)| pod).collect())
}

fn subtract(missing: &mut Amounts, freed: &Amounts) {
    missing.retain(|resource, missing| {
        *missing -= amount(freed, resource);
        *missing > 0
    });
}

/// How far `freed` is from covering `missing`: the sum of the squares of the shares that remain, each in billionths.
fn remainder(missing: &Amounts, freed: &Amounts) -> i128 {
    let share = |resource: &str, missing: i64| i128::from((missing - amount(freed, resource)).max(0)) * 1_000_000_000 / i128::from(missing);
    missing.iter().map(|(resource, missing)| share(resource, *missing).pow(2)).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::spec;
    use crate::resources::{fit, tests::pod};

    #[test]
    fn the_fewest_and_smallest_pods_of_the_worst_class_are_chosen() {
        let amounts = json!({"cpu": "3", "memory": "1"});
        let pods = [
            pod("best-effort", &json!({}), &json!({})),
            pod("small", &json!({"cpu": "1"}), &json!({})),
            pod("large", &json!({"cpu": "2"}), &json!({})),
            pod("guaranteed", &amounts, &json!({"resources": {"requests": amounts, "limits": amounts}})),
            pod("critical", &json!({"cpu": "9"}), &json!({"priority": 2_000_000_000})),
        ];
        let requests = pods.each_ref().map(fit::requests);
        let holders: Vec<Holder<'_>> = pods.iter().zip(&requests).collect();
        for (resource, missing, expected) in [
            ("pods", 1, Some(vec!["best-effort"])),
            ("cpu", 500, Some(vec!["small"])),
            ("cpu", 1500, Some(vec!["large"])),
            ("cpu", 3000, Some(vec!["large", "small"])),
            ("cpu", 4000, Some(vec!["guaranteed", "small"])),
            ("cpu", 7000, None),
        ] {
            let chosen = victims(&pods[4], &holders, &[(resource.to_owned(), missing)].into());
            assert_eq!(chosen.map(|pods| pods.into_iter().map(spec::uid).collect()), expected, "{missing} of {resource}");
        }
    }
}
