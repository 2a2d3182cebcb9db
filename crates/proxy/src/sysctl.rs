//! Kernel settings that Services and routes need.

use std::path::Path;

use crate::command::run;

/// Sets the required sysctls. One that cannot be set is logged and skipped.
pub(crate) async fn prepare() {
    set("net/ipv4/ip_forward", "1");
    // Node ports on loopback addresses are rewritten to leave over another interface.
    set("net/ipv4/conf/all/route_localnet", "1");
    let bridge = "net/bridge/bridge-nf-call-iptables";
    // Few distributions load this module by default.
    if read(bridge).is_some() || run("load br_netfilter", "modprobe", &["br_netfilter"], None).await.is_ok() {
        set(bridge, "1");
    } else {
        tracing::warn!(
            "failed to load br_netfilter: pods cannot reach pods on the same node through a Service; run `modprobe br_netfilter`"
        );
    }
    // Strict reverse path filtering drops asymmetric replies. Loose filtering drops only packets whose source has no route.
    if read("net/ipv4/conf/all/rp_filter").as_deref() == Some("1") {
        set("net/ipv4/conf/all/rp_filter", "2");
    }
}

fn read(name: &str) -> Option<String> {
    std::fs::read_to_string(Path::new("/proc/sys").join(name)).ok().map(|text| text.trim().to_owned())
}

fn set(name: &str, value: &str) {
    if read(name).as_deref() == Some(value) {
        return;
    }
    if let Err(error) = std::fs::write(Path::new("/proc/sys").join(name), value) {
        tracing::warn!(sysctl = name, value, %error, "failed to set a sysctl");
    }
}
