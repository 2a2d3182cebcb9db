//! Refuses a virtual IP that could not be held, or that would take another machine's traffic.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tricorn_network::load_balancer::FloatingAddress;
use tricorn_store::MemberInfo;

use crate::protocol::NetworkSettings;

const PROBES: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// Removes the address that an earlier process left, and checks that this host can hold it.
///
/// Before a cluster is created no server can have the address, so with `is_new_cluster` any machine that answers for it is an error.
pub async fn prepare_host(address: IpAddr, is_new_cluster: bool) -> Result<()> {
    let floating = FloatingAddress(address);
    let failed = || format!("--vip {address} needs the capabilities CAP_NET_ADMIN and CAP_NET_RAW");
    floating.release().await.with_context(failed)?;
    if let Some(objection) = floating.objection().await.with_context(failed)? {
        bail!("--vip {address}: {objection}. Choose an unused address in a subnet that all servers share, or use a load balancer");
    }
    // A link without a carrier must not keep a server from voting.
    let Some(link) = floating.open().await.with_context(failed)? else { return Ok(()) };
    // The kernel checks the capability even if there is nothing to remove.
    link.release().await.with_context(failed)?;
    for _ in 0..if is_new_cluster { PROBES } else { 0 } {
        link.probe()?;
        tokio::time::sleep(PROBE_INTERVAL).await;
        if let Some(mac) = link.rival() {
            bail!(
                "--vip {address}: the machine {mac} has this address. If it is a server of your cluster, use --join instead of \
                 --cluster-init; otherwise choose an unused address"
            );
        }
    }
    Ok(())
}

/// Fails if `address` is in the cluster's pod or Service ranges, or belongs to one of `members`.
pub fn check_cluster(address: IpAddr, settings: &NetworkSettings, members: &[MemberInfo]) -> Result<()> {
    for (kind, ranges) in [("pod", settings.pod_ranges()?), ("Service", settings.service_ranges()?)] {
        if let Some(range) = ranges.iter().find(|range| range.contains(&address)) {
            bail!("--vip {address} is in the {kind} range {range}: choose an unused address in the servers' subnet");
        }
    }
    let has_address = |url: &String| {
        let url = url.parse::<http::Uri>().ok();
        url.and_then(|url| url.host()?.trim_matches(['[', ']']).parse().ok()) == Some(address)
    };
    if let Some(owner) = members.iter().find(|entry| entry.member.peer_urls.iter().any(has_address)) {
        bail!("--vip {address} is the address of the server {}: choose an unused address in the servers' subnet", owner.member.name);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tricorn_store::Member;

    use super::*;

    #[test]
    fn addresses_of_pods_services_and_servers_are_refused() {
        let settings = NetworkSettings {
            cluster_cidr: "10.42.0.0/16,fd00:42::/56".into(),
            service_cidr: "10.43.0.0/16,fd00:43::/112".into(),
            cluster_dns: "10.43.0.10".into(),
            cluster_domain: "cluster.local".into(),
        };
        let members = [("s1", "https://10.0.0.11:2380"), ("s2", "https://[fd00::12]:2380")].map(|(name, url)| MemberInfo {
            id: 1,
            member: Member { name: name.into(), peer_urls: vec![url.into()], ..Member::default() },
            is_learner: false,
        });
        let check = |address: &str| check_cluster(address.parse().unwrap(), &settings, &members);
        check("10.0.0.1").unwrap();
        for (address, words) in
            [("10.42.0.9", "pod range"), ("fd00:43::9", "Service range"), ("10.0.0.11", "server s1"), ("fd00:0::12", "server s2")]
        {
            assert!(check(address).unwrap_err().to_string().contains(words), "{address}");
        }
    }
}
