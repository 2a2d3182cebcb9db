//! Information about the host, for the Node's labels and status.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{NodeSwapStatus, NodeSystemInfo};
use procfs_core::{FromRead, Meminfo};

use crate::config::KubeletConfig;
use crate::runtime::RuntimeInfo;

/// The architecture as Go and OCI name it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The labels a Node is registered with.
pub fn labels(config: &KubeletConfig) -> BTreeMap<String, String> {
    let mut labels = config.node_labels.clone();
    for (key, value) in [
        ("kubernetes.io/hostname", config.node_name.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", architecture()),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", architecture()),
    ] {
        labels.insert(key.to_owned(), value.to_owned());
    }
    labels
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// `status.nodeInfo`.
pub(super) fn node_info(config: &KubeletConfig, runtime: &RuntimeInfo) -> NodeSystemInfo {
    let system = read("/etc/os-release");
    let swap_bytes = Meminfo::from_file("/proc/meminfo").map_or(0, |memory| memory.swap_total as i64);
    NodeSystemInfo {
        // Only the host's namespace maps every ID to itself. A kernel without user namespaces has no such file.
        running_in_user_namespace: Some(!matches!(
            read("/proc/self/uid_map").split_whitespace().collect::<Vec<_>>()[..],
            [] | ["0", "0", "4294967295"]
        )),
        machine_id: read("/etc/machine-id"),
        system_uuid: read("/sys/class/dmi/id/product_uuid"),
        boot_id: read("/proc/sys/kernel/random/boot_id"),
        kernel_version: read("/proc/sys/kernel/osrelease"),
        os_image: system.lines().find_map(|line| line.strip_prefix("PRETTY_NAME=")).unwrap_or("Linux").trim_matches('"').to_owned(),
        container_runtime_version: format!("{}://{}", runtime.name, runtime.version),
        kubelet_version: config.version.clone(),
        kube_proxy_version: String::new(),
        operating_system: "linux".into(),
        architecture: architecture().into(),
        swap: (swap_bytes > 0).then_some(NodeSwapStatus { capacity: Some(swap_bytes) }),
    }
}
