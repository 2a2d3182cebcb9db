//! The pods' bridge. The CNI plugin adds its addresses and ports, and the kernel gives it the smallest MTU of its ports.

use ipnet::IpNet;
use rtnetlink::{Handle, LinkBridge};

use super::host::{Host, delete_address};
use super::nodes::gateway;
use super::{sysctls, tunnel};
use crate::kernel::netlink;
use crate::{BRIDGE, Result};

/// Creates the bridge before the plugin does, so that its settings hold for the first pod. Removes the addresses of an old pod CIDR.
pub(super) async fn sync(handle: &Handle, host: &Host, own_cidrs: &[IpNet], cluster_ranges: &[IpNet]) -> Result<()> {
    let Some(first) = own_cidrs.first() else { return Ok(()) };
    if let Some(bridge) = host.link(BRIDGE) {
        let is_current = |address: &IpNet| own_cidrs.iter().any(|cidr| address.trunc() == *cidr);
        let is_from_cluster = |address: &IpNet| cluster_ranges.iter().any(|range| range.contains(address));
        let stale: Vec<IpNet> =
            host.addresses_of(bridge.index).filter(|address| is_from_cluster(address) && !is_current(address)).collect();
        for address in stale {
            delete_address(handle, bridge.index, address).await?;
        }
    } else {
        // A bridge without a MAC address of its own takes the lowest of its ports, and pods would keep sending to one that has gone.
        let bridge = LinkBridge::new(BRIDGE).address(tunnel::mac(gateway(*first)).to_vec()).down();
        let created = handle.link().add(bridge.build()).execute().await;
        created.map_err(|error| netlink::error(format!("create the bridge {BRIDGE}"), error))?;
    }
    sysctls::configure_link(BRIDGE, cluster_ranges)
}
