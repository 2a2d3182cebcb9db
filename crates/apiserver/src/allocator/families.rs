//! Decides a Service's `ipFamilyPolicy` and `ipFamilies` from what it asks for and what the cluster has. Pure.

use serde_json::{Value, json};
use tricorn_meta::json::{list, text};
use tricorn_meta::{FieldError, FieldPath, IpFamily};
use tricorn_schema::kinds::validate_service_addresses;

const SINGLE_STACK: &str = "SingleStack";
const REQUIRE_DUAL_STACK: &str = "RequireDualStack";

/// The lists that have an entry for each family, with what error messages call one entry.
const LISTS: [(&str, &str); 2] = [("clusterIPs", "cluster IP"), ("ipFamilies", "IP family")];

/// The family of a valid address.
pub(super) fn family_of(address: &str) -> IpFamily {
    if address.contains(':') { IpFamily::V6 } else { IpFamily::V4 }
}

/// The families that a Service lists, primary first.
pub(super) fn listed(service: &Value) -> Vec<IpFamily> {
    list(service, "spec.ipFamilies").iter().filter_map(|name| IpFamily::named(name.as_str()?)).collect()
}

/// Such a Service needs nothing of the cluster, so it may have any families.
fn is_headless_without_selector(service: &Value) -> bool {
    text(service, "spec.clusterIP") == "None" && service["spec"]["selector"].as_object().is_none_or(|selector| selector.is_empty())
}

/// Whether an update leaves everything that decides the families as it was. It is then accepted even if the cluster lacks one of them, as
/// with imported data.
pub(super) fn are_unchanged(old: &Value, new: &Value) -> bool {
    !listed(old).is_empty()
        && is_headless_without_selector(old) == is_headless_without_selector(new)
        && ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"].iter().all(|field| old["spec"][field] == new["spec"][field])
}

/// Completes `ipFamilyPolicy` and `ipFamilies`, and drops the secondary address of a Service that becomes single-stack. `configured` has the
/// cluster's families, primary first.
pub(super) fn resolve(configured: &[IpFamily], old: Option<&Value>, new: &mut Value) -> Result<(), Vec<FieldError>> {
    let is_unrestricted = is_headless_without_selector(new);
    if new["spec"]["ipFamilyPolicy"].is_null() {
        new["spec"]["ipFamilyPolicy"] = json!(if is_unrestricted { REQUIRE_DUAL_STACK } else { SINGLE_STACK });
    }
    refuse(validate_service_addresses(new, old))?;
    let is_single_stack = text(new, "spec.ipFamilyPolicy") == SINGLE_STACK;
    if let Some(old) = old.filter(|_| is_single_stack) {
        drop_secondary(old, new);
    }

    let (mut errors, mut families) = (policy_errors(old, new), listed(new));
    let addresses = list(new, "spec.clusterIPs").iter().filter_map(Value::as_str).filter(|address| *address != "None");
    for (index, family) in addresses.map(family_of).enumerate().skip(families.len()) {
        if !configured.contains(&family) {
            let path = FieldPath::new("spec.clusterIPs").index(index);
            errors.push(FieldError::invalid(
                &path,
                new["spec"]["clusterIPs"].clone(),
                format!("{family} is not configured on this cluster"),
            ));
        }
        families.push(family);
    }
    refuse(errors)?;
    if !is_unrestricted {
        refuse(unconfigured(configured, new, &families))?;
    }

    if families.is_empty() {
        families.extend(configured.first());
    }
    if let [primary] = families[..]
        && !is_single_stack
        && (is_unrestricted || configured.contains(&primary.other()))
    {
        families.push(primary.other());
    }
    new["spec"]["ipFamilies"] = families.into_iter().map(IpFamily::as_str).collect();
    Ok(())
}

fn refuse(errors: Vec<FieldError>) -> Result<(), Vec<FieldError>> {
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// Setting the policy to `SingleStack` is enough to give up the secondary family: lists that the client left alone are shortened.
fn drop_secondary(old: &Value, new: &mut Value) {
    for (field, _) in LISTS {
        if old["spec"][field] == new["spec"][field]
            && let Some(entries) = new["spec"].get_mut(field).and_then(Value::as_array_mut)
        {
            entries.truncate(1);
        }
    }
}

fn policy_error(service: &Value, detail: impl Into<String>) -> FieldError {
    FieldError::invalid(&FieldPath::new("spec.ipFamilyPolicy"), text(service, "spec.ipFamilyPolicy"), detail.into())
}

/// Errors for lists whose lengths contradict the policy.
fn policy_errors(old: Option<&Value>, new: &Value) -> Vec<FieldError> {
    let is_single_stack = text(new, "spec.ipFamilyPolicy") == SINGLE_STACK;
    let mut errors = Vec::new();
    for ((field, one), several) in LISTS.into_iter().zip(["cluster IPs", "IP families"]) {
        let length = |service: &Value| list(&service["spec"], field).len();
        if is_single_stack && length(new) == 2 {
            errors
                .push(policy_error(new, format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {several} are specified")));
        } else if !is_single_stack && (1..old.map_or(0, length)).contains(&length(new)) {
            errors.push(policy_error(new, format!("must be 'SingleStack' to release the secondary {one}")));
        }
    }
    errors
}

/// Errors for what the cluster cannot provide.
fn unconfigured(configured: &[IpFamily], service: &Value, families: &[IpFamily]) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if text(service, "spec.ipFamilyPolicy") == REQUIRE_DUAL_STACK && configured.len() < 2 {
        errors.push(policy_error(service, "this cluster is not configured for dual-stack services"));
    }
    for (index, family) in families.iter().enumerate().filter(|(_, family)| !configured.contains(family)) {
        errors.push(FieldError::invalid(
            &FieldPath::new("spec.ipFamilies").index(index),
            family.as_str(),
            "not configured on this cluster",
        ));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::IpFamily::{V4, V6};
    use super::*;

    /// The policy and families that a spec gets, or its errors.
    fn resolved(configured: &[IpFamily], old: Option<&Value>, spec: &Value) -> String {
        let (old, mut new) = (old.map(|spec| json!({"spec": spec})), json!({"spec": spec}));
        match resolve(configured, old.as_ref(), &mut new) {
            Ok(()) => format!("{} {:?}", text(&new, "spec.ipFamilyPolicy"), listed(&new)),
            Err(errors) => errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
        }
    }

    #[test]
    fn a_new_service_gets_the_families_that_it_asks_for_and_the_cluster_has() {
        let headless = json!({"clusterIP": "None", "clusterIPs": ["None"]});
        let six = json!({"clusterIP": "fd00::5", "clusterIPs": ["fd00::5"]});
        let cases: [(&[IpFamily], Value, &str); 14] = [
            (&[V4], json!({}), "SingleStack [V4]"),
            (&[V6, V4], json!({}), "SingleStack [V6]"),
            (&[V4, V6], json!({"ipFamilies": ["IPv6"]}), "SingleStack [V6]"),
            (&[V4, V6], six.clone(), "SingleStack [V6]"),
            (&[V6], json!({"ipFamilyPolicy": "PreferDualStack"}), "PreferDualStack [V6]"),
            (&[V6, V4], json!({"ipFamilyPolicy": "PreferDualStack"}), "PreferDualStack [V6, V4]"),
            (&[V4, V6], json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}), "RequireDualStack [V6, V4]"),
            (&[V4], headless.clone(), "RequireDualStack [V4, V6]"),
            (&[V6], headless, "RequireDualStack [V6, V4]"),
            (&[V4, V6], json!({"clusterIP": "None", "clusterIPs": ["None"], "selector": {"a": "b"}}), "SingleStack [V4]"),
            (&[V4], six, "spec.clusterIPs[0]: Invalid value: [\"fd00::5\"]: IPv6 is not configured on this cluster"),
            (&[V6], json!({"ipFamilies": ["IPv4"]}), "spec.ipFamilies[0]: Invalid value: \"IPv4\": not configured on this cluster"),
            (
                &[V4],
                json!({"ipFamilyPolicy": "RequireDualStack"}),
                "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services",
            ),
            (
                &[V4, V6],
                json!({"ipFamilies": ["IPv4", "IPv6"]}),
                "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are specified",
            ),
        ];
        for (configured, spec, expected) in cases {
            assert_eq!(resolved(configured, None, &spec), expected, "{configured:?} {spec}");
        }
    }

    #[test]
    fn only_the_policy_releases_the_secondary_family() {
        let old = json!({
            "clusterIP": "10.0.0.5", "clusterIPs": ["10.0.0.5", "fd00::5"], "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack",
        });
        let with = |field: &str, value: Value| {
            let mut new = old.clone();
            new[field] = value;
            resolved(&[V4, V6], Some(&old), &new)
        };
        assert_eq!(with("ipFamilyPolicy", json!("SingleStack")), "SingleStack [V4]");
        assert!(with("clusterIPs", json!(["10.0.0.5"])).ends_with("must be 'SingleStack' to release the secondary cluster IP"));
        assert!(with("ipFamilies", json!(["IPv4"])).ends_with("must be 'SingleStack' to release the secondary IP family"));
    }
}
