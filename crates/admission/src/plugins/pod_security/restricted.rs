//! The restricted level of the Pod Security Standards, which requires hardened pods.

use serde_json::Value;

use super::baseline;
use super::check::{Pod, Rule, Violation, containers, name, noun_with_names, quoted, security, violation};

const VOLUME_KINDS: &[&str] =
    &["configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "image", "persistentVolumeClaim", "projected", "secret"];

/// Returns the violations in the order in which they are reported.
pub(super) fn check(pod: &Pod<'_>) -> impl Iterator<Item = Violation> {
    let as_linux = !(pod.is_windows() && pod.policy.since(25));
    let has_host_users = !pod.is_relaxed_by_user_namespace();
    let rules: [(Rule, u32, bool); 7] = [
        (allow_privilege_escalation, 8, as_linux),
        (capabilities, 22, as_linux),
        (baseline::proc_mount, 35, true),
        (restricted_volumes, 0, true),
        (run_as_non_root, 0, has_host_users),
        (run_as_user, 23, has_host_users),
        (seccomp, 19, as_linux),
    ];
    rules
        .into_iter()
        .filter(|(_, release, applies)| *applies && pod.policy.restricts_since(*release))
        .filter_map(move |(rule, ..)| rule(pod))
}

fn allow_privilege_escalation(pod: &Pod<'_>) -> Option<Violation> {
    let bad = pod.bad_containers(|c| security(c, "/allowPrivilegeEscalation").and_then(Value::as_bool) != Some(false));
    if bad.is_empty() {
        return None;
    }
    let detail = format!("{} must set securityContext.allowPrivilegeEscalation=false", containers(&bad));
    violation("allowPrivilegeEscalation != false", detail)
}

fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    fn list<'a>(container: &'a Value, path: &str) -> impl Iterator<Item = &'a str> {
        security(container, path).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
    }
    let added = |c: &Value| list(c, "/capabilities/add").filter(|a| *a != "NET_BIND_SERVICE").map(str::to_owned).collect::<Vec<_>>();
    let not_dropping = pod.bad_containers(|c| !list(c, "/capabilities/drop").any(|d| d == "ALL"));
    let adding = pod.bad_containers(|c| !added(c).is_empty());
    let mut details = Vec::new();
    if !not_dropping.is_empty() {
        details.push(format!("{} must set securityContext.capabilities.drop=[\"ALL\"]", containers(&not_dropping)));
    }
    if !adding.is_empty() {
        let mut what: Vec<String> = pod.containers().flat_map(added).collect();
        what.sort();
        what.dedup();
        let what: Vec<&str> = what.iter().map(String::as_str).collect();
        details.push(format!("{} must not include {} in securityContext.capabilities.add", containers(&adding), quoted(&what)));
    }
    if details.is_empty() { None } else { violation("unrestricted capabilities", details.join("; ")) }
}

fn restricted_volumes(pod: &Pod<'_>) -> Option<Violation> {
    let kind = |volume: &Value| {
        let keys = volume.as_object().into_iter().flatten();
        keys.filter(|(key, value)| *key != "name" && !value.is_null())
            .map(|(key, _)| key.clone())
            .find(|key| !VOLUME_KINDS.contains(&key.as_str()))
    };
    let bad: Vec<&str> = pod.volumes().filter(|v| kind(v).is_some()).map(name).collect();
    if bad.is_empty() {
        return None;
    }
    let mut kinds: Vec<String> = pod.volumes().filter_map(kind).collect();
    kinds.sort();
    kinds.dedup();
    let kinds: Vec<&str> = kinds.iter().map(String::as_str).collect();
    let verb = if bad.len() == 1 { "uses" } else { "use" };
    violation(
        "restricted volume types",
        format!("{} {verb} restricted volume {}", noun_with_names("volume", &bad), noun_with_names("type", &kinds)),
    )
}

/// Returns `pod or container "a"` for the containers that leave a security context field unset, unless the pod sets it.
fn missing_in(pod: &Pod<'_>, field: &str) -> Option<String> {
    let path = format!("/{field}");
    let names = pod.bad_containers(|c| security(c, &path).is_none());
    (pod.security(field).is_none() && !names.is_empty()).then(|| format!("pod or {}", containers(&names)))
}

fn run_as_non_root(pod: &Pod<'_>) -> Option<Violation> {
    let (offenders, _) = pod.setters("runAsNonRoot", |value| value.as_bool() != Some(true));
    let detail = if offenders.is_empty() {
        format!("{} must set securityContext.runAsNonRoot=true", missing_in(pod, "runAsNonRoot")?)
    } else {
        format!("{} must not set securityContext.runAsNonRoot=false", offenders.join(" and "))
    };
    violation("runAsNonRoot != true", detail)
}

fn run_as_user(pod: &Pod<'_>) -> Option<Violation> {
    let (offenders, _) = pod.setters("runAsUser", |user| user.as_i64() == Some(0));
    if offenders.is_empty() { None } else { violation("runAsUser=0", format!("{} must not set runAsUser=0", offenders.join(" and "))) }
}

/// Schema validation allows no profile types other than `RuntimeDefault`, `Localhost` and `Unconfined`.
fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    baseline::seccomp(pod).or_else(|| {
        let offenders = missing_in(pod, "seccompProfile")?;
        violation(
            "seccompProfile",
            format!("{offenders} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\""),
        )
    })
}
