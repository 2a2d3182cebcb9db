//! Drops the frames that would get past iptables, which sees only untagged IPv4 and IPv6 on a bridge, and ARP with a forged sender.
//!
//! The rules name each port of the bridge, because matching the bridge itself needs `nft_meta_bridge`, which some kernels lack.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures::TryStreamExt;
use rtnetlink::packet_route::link::{BridgeGroupFwdMask, InfoBridge, InfoData, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::{Handle, LinkBridge};

use super::bridge_port::is_valid_name;
use crate::kernel::iptables::ebtables;
use crate::kernel::netlink;
use crate::{BRIDGE, Error, Result};

/// Returns for the frames that are allowed.
const FRAMES: &str = "TRICORN-NP-FRAMES";
/// Drops a frame if it came from a port of the pods' bridge.
const DROP_FRAME: &str = "TRICORN-NP-DROP-FRAME";
const CHAINS: [&str; 2] = [FRAMES, DROP_FRAME];

// The names of these types would need /etc/ethertypes. A tagged frame has the type of its outer tag.
const IPV4: &str = "0x0800";
const IPV6: &str = "0x86dd";
const ARP: &str = "0x0806";
/// A bridge hands frames for these addresses to the host on the port itself, where no rule for the bridge matches them.
const LINK_LOCAL_GROUPS: &str = "01:80:c2:00:00:00/ff:ff:ff:ff:ff:f0";
/// For the LLDP address among them, some kernels skip the bridge's rules too, unless the bridge is set to forward it.
const LLDP_GROUP: BridgeGroupFwdMask = BridgeGroupFwdMask::from_bits_retain(1 << 0x0e);

/// Keeps the rules in the kernel. A new one replaces those of the agent's previous run.
#[derive(Default)]
pub struct FrameFilter {
    /// `None` before the first write.
    rules: Option<Vec<String>>,
    /// The kernel's listing just after that write.
    listing: Vec<String>,
}

impl FrameFilter {
    /// Filters the ports that the bridge has now, given the port of each local address. Without `bindings`, removes the rules.
    pub async fn write(&mut self, bindings: Option<&[(IpAddr, String)]>) -> Result<()> {
        let rules = match bindings {
            Some(bindings) => rules(&netlink::with_route_socket(prepare_ports).await?, bindings),
            None => Vec::new(),
        };
        if self.rules.as_ref() == Some(&rules) {
            return Ok(());
        }
        self.listing = if rules.is_empty() {
            cleanup().await?;
            Vec::new()
        } else {
            ebtables::replace(&CHAINS, &rules).await?;
            ebtables::list(&CHAINS).await?
        };
        self.rules = Some(rules);
        Ok(())
    }

    /// Whether the kernel still holds what was written.
    pub async fn verify(&self) -> Result<bool> {
        Ok(self.rules.as_ref().is_none_or(Vec::is_empty) || ebtables::list(&CHAINS).await? == self.listing)
    }
}

/// Removes the rules from the kernel.
pub async fn cleanup() -> Result<()> {
    ebtables::cleanup(&CHAINS).await
}

fn rules(ports: &BTreeSet<String>, bindings: &[(IpAddr, String)]) -> Vec<String> {
    let mut rules = vec![format!("{FRAMES} -d {LINK_LOCAL_GROUPS} -j {DROP_FRAME}")];
    rules.extend([IPV4, IPV6].map(|kind| format!("{FRAMES} -p {kind} -j RETURN")));
    for port in ports {
        let addresses: Vec<IpAddr> = bindings.iter().filter(|(_, bound)| bound == port).map(|(address, _)| *address).collect();
        if addresses.is_empty() {
            // Its pod is not known yet, and must be able to announce its address.
            rules.push(format!("{FRAMES} -p {ARP} -i {port} -j RETURN"));
        }
        for address in addresses.into_iter().filter(IpAddr::is_ipv4) {
            rules.push(format!("{FRAMES} -p {ARP} -i {port} --arp-ip-src {address} -j RETURN"));
        }
    }
    rules.push(format!("{FRAMES} -j {DROP_FRAME}"));
    rules.extend(ports.iter().map(|port| format!("{DROP_FRAME} -i {port} -j DROP")));
    rules
}

/// Makes all frames of the bridge's ports pass its rules, and returns their names. There are none before the bridge exists.
async fn prepare_ports(handle: &Handle) -> Result<BTreeSet<String>> {
    let links: Vec<LinkMessage> =
        handle.link().dump().execute().try_collect().await.map_err(|error| netlink::error(format!("list the ports of {BRIDGE}"), error))?;
    let Some(bridge) = links.iter().find(|link| name(link) == Some(BRIDGE)) else { return Ok(BTreeSet::new()) };
    let forwarded = forwarded_groups(bridge).unwrap_or(BridgeGroupFwdMask::empty());
    if !forwarded.contains(LLDP_GROUP) {
        let changed = handle.link().change(LinkBridge::new(BRIDGE).group_fwd_mask(forwarded | LLDP_GROUP).build()).execute().await;
        changed.map_err(|error| netlink::error(format!("set group_fwd_mask of {BRIDGE}"), error))?;
    }
    let ports = links.iter().filter(|link| link.attributes.contains(&LinkAttribute::Controller(bridge.header.index)));
    let ports: BTreeSet<String> = ports.filter_map(name).map(String::from).collect();
    match ports.iter().find(|port| !is_valid_name(port)) {
        Some(port) => Err(Error::Io {
            operation: format!("filter the ports of {BRIDGE}"),
            source: std::io::Error::other(format!("a rule cannot name {port:?}; rename it")),
        }),
        None => Ok(ports),
    }
}

fn name(link: &LinkMessage) -> Option<&str> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    })
}

fn forwarded_groups(bridge: &LinkMessage) -> Option<BridgeGroupFwdMask> {
    let infos = bridge.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    })?;
    let settings = infos.iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Bridge(settings)) => Some(settings),
        _ => None,
    })?;
    settings.iter().find_map(|setting| match setting {
        InfoBridge::GroupFwdMask(mask) => Some(*mask),
        _ => None,
    })
}
