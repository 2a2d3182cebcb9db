//! Removes what a worker has put into the kernel's network stack.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use rtnetlink::Handle;
use tricorn_kubelet::KubeletConfig;
use tricorn_meta::IpFamily;
use tricorn_network::kernel::iptables::{self, Owner, Table};
use tricorn_network::kernel::netlink;
use tricorn_network::{BRIDGE, load_balancer, pods, policy};

/// The chains that the `portmap` plugin leaves after its last host port.
const PORTMAP: Owner = Owner { jumps: &[], owns: |chain| chain.starts_with("CNI-HOSTPORT-") };

/// Call this when no pod is left.
pub(super) async fn remove(data_dir: &Path, kubelet: &KubeletConfig) -> Result<()> {
    load_balancer::cleanup().await.context("remove the addresses of load balancers")?;
    tricorn_proxy::cleanup().await.context("remove the rules of Services")?;
    policy::cleanup().await.context("remove the rules of NetworkPolicies")?;
    pods::cleanup(&kubelet.cni_conf_dir).await.context("remove the pod network")?;
    // With another CNI plugin, the bridge of that name is that plugin's.
    if kubelet.root_dir.join("cni/state").exists() || kubelet.root_dir.join("cni/conf").exists() {
        remove_bridge().await?;
    }
    for family in IpFamily::ALL {
        // Other containers on the host may have host ports too.
        if iptables::packet_counts(family, Table::Nat, "CNI-HOSTPORT-DNAT").await.is_ok_and(|rules| rules.is_empty()) {
            iptables::cleanup(family, &PORTMAP).await.context("remove the chains of host ports")?;
        }
    }
    if let Some(address) = [data_dir, &kubelet.root_dir].into_iter().find_map(cluster_dns) {
        tricorn_dns::release(address).await;
    }
    Ok(())
}

async fn remove_bridge() -> Result<()> {
    let Ok(index) = nix::net::if_::if_nametoindex(BRIDGE) else { return Ok(()) };
    let failed = |error| netlink::error(format!("remove the bridge {BRIDGE}"), error);
    Ok(netlink::with_route_socket(async |handle: &Handle| handle.link().del_ifindex(index).execute().await.map_err(failed)).await?)
}

/// The DNS address in the `agent.json` of a directory.
fn cluster_dns(dir: &Path) -> Option<IpAddr> {
    let agent: serde_json::Value = serde_json::from_slice(&std::fs::read(dir.join("agent.json")).ok()?).ok()?;
    agent.pointer("/settings/cluster_dns")?.as_str()?.parse().ok()
}
