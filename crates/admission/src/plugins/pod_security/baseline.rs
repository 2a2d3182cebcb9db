//! The baseline level of the Pod Security Standards, which prevents known privilege escalations.

use std::collections::BTreeSet;

use serde_json::Value;

use super::check::{Pod, Rule, Violation, containers, name, noun_with_names, plural, quoted, security, violation};

const ALLOWED_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// The allowed sysctls, each with the first Kubernetes minor version that allows it.
const ALLOWED_SYSCTLS: &[(&str, u32)] = &[
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_notsent_lowat", 37),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_slow_start_after_idle", 37),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.tcp_wmem", 32),
];

/// The allowed SELinux types, each with the first Kubernetes minor version that allows it.
const ALLOWED_SELINUX_TYPES: &[(&str, u32)] =
    &[("", 0), ("container_engine_t", 31), ("container_init_t", 0), ("container_kvm_t", 0), ("container_t", 0)];

/// Returns the violations in the order in which they are reported. A rule is skipped if the restricted level applies a stricter form of it.
pub(super) fn check(pod: &Pod<'_>) -> impl Iterator<Item = Violation> {
    let policy = pod.policy;
    let rules: [(Rule, bool); 13] = [
        (app_armor, true),
        (capabilities, !policy.restricts_since(22)),
        (host_namespaces, true),
        (host_paths, !policy.restricts_since(0)),
        (host_ports, true),
        (host_probes, policy.since(34)),
        (privileged, true),
        (proc_mount, !policy.restricts_since(35) && !pod.is_relaxed_by_user_namespace()),
        (selinux, true),
        (seccomp_annotations, !policy.since(19)),
        (seccomp, policy.since(19) && !policy.restricts_since(19)),
        (sysctls, true),
        (windows_host, true),
    ];
    rules.into_iter().filter(|(_, applies)| *applies).filter_map(move |(rule, _)| rule(pod))
}

fn is_allowed(allowed: &[(&str, u32)], pod: &Pod<'_>, name: &str) -> bool {
    allowed.iter().any(|(known, release)| *known == name && pod.policy.since(*release))
}

fn is_unconfined(profile: &Value) -> bool {
    profile["type"] == "Unconfined"
}

/// Returns, sorted and as `key="value"`, the annotations whose key `is_profile_key` and whose profile is neither `allowed` nor `localhost/...`.
fn bad_annotations(pod: &Pod<'_>, is_profile_key: impl Fn(&str) -> bool, allowed: &[&str]) -> Vec<String> {
    let is_valid = |profile: &str| allowed.contains(&profile) || profile.starts_with("localhost/");
    let bad = pod.annotations.into_iter().flatten().filter(|(key, value)| is_profile_key(key) && !value.as_str().is_some_and(is_valid));
    bad.map(|(key, value)| format!("{key}={value}")).collect::<BTreeSet<_>>().into_iter().collect()
}

fn is_true(value: Option<&Value>) -> bool {
    value.and_then(Value::as_bool) == Some(true)
}

fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    let annotations =
        bad_annotations(pod, |key| key.starts_with("container.apparmor.security.beta.kubernetes.io/"), &["", "runtime/default"]);
    let (mut offenders, profiles) = pod.setters("appArmorProfile", is_unconfined);
    offenders.extend((!annotations.is_empty()).then(|| plural("annotation", annotations.len())));
    let what: Vec<&str> = profiles.first().map(|_| "Unconfined").into_iter().chain(annotations.iter().map(String::as_str)).collect();
    if offenders.is_empty() {
        return None;
    }
    let detail = format!("{} must not set AppArmor profile type to {}", offenders.join(" and "), quoted(&what));
    violation(plural("forbidden AppArmor profile", what.len()), detail)
}

fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    fn added(container: &Value) -> impl Iterator<Item = &str> {
        let added = security(container, "/capabilities/add").and_then(Value::as_array);
        added.into_iter().flatten().filter_map(Value::as_str).filter(|c| !ALLOWED_CAPABILITIES.contains(c))
    }
    let bad = pod.bad_containers(|c| added(c).next().is_some());
    let mut what: Vec<&str> = pod.containers().flat_map(added).collect();
    what.sort_unstable();
    what.dedup();
    if bad.is_empty() {
        return None;
    }
    let detail = format!("{} must not include {} in securityContext.capabilities.add", containers(&bad), quoted(&what));
    violation("non-default capabilities", detail)
}

fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let set: Vec<String> =
        ["hostNetwork", "hostPID", "hostIPC"].iter().filter(|f| is_true(pod.spec.get(**f))).map(|f| format!("{f}=true")).collect();
    if set.is_empty() { None } else { violation("host namespaces", set.join(", ")) }
}

fn host_paths(pod: &Pod<'_>) -> Option<Violation> {
    let bad: Vec<&str> = pod.volumes().filter(|v| v.get("hostPath").is_some_and(|p| !p.is_null())).map(name).collect();
    if bad.is_empty() { None } else { violation("hostPath volumes", noun_with_names("volume", &bad)) }
}

fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    fn ports(container: &Value) -> impl Iterator<Item = u64> {
        let ports = container.get("ports").and_then(Value::as_array).into_iter().flatten();
        ports.filter_map(|p| p.get("hostPort").and_then(Value::as_u64)).filter(|p| *p != 0)
    }
    let bad = pod.bad_containers(|c| ports(c).next().is_some());
    if bad.is_empty() {
        return None;
    }
    let mut used: Vec<String> = pod.containers().flat_map(ports).map(|p| p.to_string()).collect();
    used.sort();
    used.dedup();
    let verb = if bad.len() == 1 { "uses" } else { "use" };
    violation("hostPort", format!("{} {verb} {} {}", containers(&bad), plural("hostPort", used.len()), used.join(", ")))
}

fn host_probes(pod: &Pod<'_>) -> Option<Violation> {
    // Loopback is forbidden too, because the kubelet connects from the node's network namespace.
    fn hosts(container: &Value) -> impl Iterator<Item = &str> {
        let handlers = ["/livenessProbe", "/readinessProbe", "/startupProbe", "/lifecycle/postStart", "/lifecycle/preStop"];
        let actions = handlers.into_iter().flat_map(|handler| ["httpGet", "tcpSocket"].map(|action| format!("{handler}/{action}/host")));
        actions.filter_map(|action| container.pointer(&action)?.as_str()).filter(|host| !host.is_empty())
    }
    let bad = pod.bad_containers(|c| hosts(c).next().is_some());
    if bad.is_empty() {
        return None;
    }
    let used: Vec<&str> = pod.containers().flat_map(hosts).collect::<BTreeSet<_>>().into_iter().collect();
    violation(
        "probe or lifecycle host",
        format!(
            "{} {} {}",
            containers(&bad),
            if bad.len() == 1 { "uses" } else { "use" },
            noun_with_names("probe or lifecycle host", &used)
        ),
    )
}

fn privileged(pod: &Pod<'_>) -> Option<Violation> {
    let bad = pod.bad_containers(|c| is_true(security(c, "/privileged")));
    if bad.is_empty() {
        return None;
    }
    violation("privileged", format!("{} must not set securityContext.privileged=true", containers(&bad)))
}

pub(super) fn proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    let mount = |c: &Value| security(c, "/procMount").and_then(Value::as_str).filter(|m| *m != "Default").map(str::to_owned);
    let bad = pod.bad_containers(|c| mount(c).is_some());
    if bad.is_empty() {
        return None;
    }
    let mut values: Vec<String> = pod.containers().filter_map(mount).collect();
    values.sort();
    values.dedup();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    violation("procMount", format!("{} must not set securityContext.procMount to {}", containers(&bad), quoted(&values)))
}

fn selinux(pod: &Pod<'_>) -> Option<Violation> {
    fn text<'a>(options: &'a Value, field: &str) -> &'a str {
        options[field].as_str().unwrap_or_default()
    }
    let is_unknown = |kind: &&str| !is_allowed(ALLOWED_SELINUX_TYPES, pod, kind);
    let sets = |options: &Value, field: &str| !text(options, field).is_empty();
    let (offenders, bad) = pod.setters("seLinuxOptions", |it| is_unknown(&text(it, "type")) || sets(it, "user") || sets(it, "role"));
    if offenders.is_empty() {
        return None;
    }
    let kinds: Vec<&str> =
        bad.iter().map(|options| text(options, "type")).filter(is_unknown).collect::<BTreeSet<_>>().into_iter().collect();
    let set = ["user", "role"].into_iter().filter(|field| bad.iter().any(|options| sets(options, field)));
    let what =
        (!kinds.is_empty()).then(|| noun_with_names("type", &kinds)).into_iter().chain(set.map(|field| format!("{field} may not be set")));
    let what = what.collect::<Vec<_>>().join("; ");
    violation("seLinuxOptions", format!("{} set forbidden securityContext.seLinuxOptions: {what}", offenders.join(" and ")))
}

fn seccomp_annotations(pod: &Pod<'_>) -> Option<Violation> {
    let names: BTreeSet<&str> = pod.containers().map(name).collect();
    let of_container = |key: &str| key.strip_prefix("container.seccomp.security.alpha.kubernetes.io/").is_some_and(|it| names.contains(it));
    let is_profile_key = |key: &str| key == "seccomp.security.alpha.kubernetes.io/pod" || of_container(key);
    let bad = bad_annotations(pod, is_profile_key, &["runtime/default", "docker/default"]);
    if bad.is_empty() {
        None
    } else {
        violation("seccompProfile", format!("{} {}", plural("forbidden annotation", bad.len()), bad.join(", ")))
    }
}

pub(super) fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let (offenders, _) = pod.setters("seccompProfile", is_unconfined);
    if offenders.is_empty() {
        return None;
    }
    violation("seccompProfile", format!("{} must not set securityContext.seccompProfile.type to \"Unconfined\"", offenders.join(" and ")))
}

fn sysctls(pod: &Pod<'_>) -> Option<Violation> {
    let set = pod.security("sysctls").and_then(Value::as_array).into_iter().flatten();
    let bad: Vec<&str> = set.map(name).filter(|name| !is_allowed(ALLOWED_SYSCTLS, pod, name)).collect();
    if bad.is_empty() { None } else { violation("forbidden sysctls", bad.join(", ")) }
}

fn windows_host(pod: &Pod<'_>) -> Option<Violation> {
    let (offenders, _) = pod.setters("windowsOptions", |options| is_true(options.get("hostProcess")));
    if offenders.is_empty() {
        return None;
    }
    violation("hostProcess", format!("{} must not set securityContext.windowsOptions.hostProcess=true", offenders.join(" and ")))
}
