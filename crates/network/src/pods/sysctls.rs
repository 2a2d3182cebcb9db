//! The sysctls of the pod network's own links. docs/network.md lists them.

use ipnet::IpNet;

use crate::Result;
use crate::kernel::sysctl;

/// Configures IPv6 on the bridge or a tunnel.
pub(super) fn configure_link(link: &str, cluster_ranges: &[IpNet]) -> Result<()> {
    let name = |setting: &str| format!("net/ipv6/conf/{link}/{setting}");
    // Absent if the kernel has no IPv6, or the link's MTU is too small for it.
    if sysctl::read(&name("accept_ra")).is_none() {
        return Ok(());
    }
    // A pod must not become the host's router.
    sysctl::set(&name("accept_ra"), "0")?;
    if cluster_ranges.iter().any(|range| range.addr().is_ipv6()) {
        // Duplicate address detection would cut off the first pod on the bridge for up to two seconds.
        sysctl::set(&name("accept_dad"), "0")?;
        sysctl::set(&name("disable_ipv6"), "0")?;
    }
    Ok(())
}
