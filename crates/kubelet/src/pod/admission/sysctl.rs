//! Which sysctls a pod may set.

use k8s_openapi::api::core::v1::PodSpec;

/// Sysctls that cannot affect other pods or the node. The last of them became namespaced in Linux 4.15, and the kubelet needs 5.6 for
/// `openat2`, so the list does not depend on the kernel.
const SAFE: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// The sysctls of an IPC namespace.
const IPC: [&str; 9] = [
    "fs.mqueue.*",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shm_rmid_forced",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
];

fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(name == pattern, |prefix| name.starts_with(prefix))
}

/// Checks a sysctl by its dotted name. An error ends a sentence about it.
pub(super) fn check(name: &str, pod_spec: &PodSpec, allowed_unsafe: &[String]) -> Result<(), &'static str> {
    if !SAFE.contains(&name) && !allowed_unsafe.iter().any(|pattern| matches(pattern, name)) {
        return Err("is not in the agent's --allowed-unsafe-sysctls");
    }
    match (name.starts_with("net."), IPC.iter().any(|pattern| matches(pattern, name))) {
        (true, _) if pod_spec.host_network == Some(true) => Err("is not allowed with spec.hostNetwork"),
        (_, true) if pod_spec.host_ipc == Some(true) => Err("is not allowed with spec.hostIPC"),
        (false, false) => Err("is not namespaced, and would change the whole node"),
        _ => Ok(()),
    }
}
