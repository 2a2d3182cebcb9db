//! Validates the network flags of a new cluster.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, bail};
use tricorn_meta::ServiceAddresses;

use tricorn_cluster::protocol::NetworkSettings;

/// Parses `A.B.C.D/N` into the network and the prefix length.
pub fn ipv4_network(text: &str, flag: &str) -> Result<(Ipv4Addr, u8)> {
    let parsed = text.split_once('/').and_then(|(ip, bits)| Some((ip.parse().ok()?, bits.parse().ok()?)));
    match parsed {
        Some((ip, bits)) if bits <= 30 => Ok((ip, bits)),
        _ => bail!("{flag} {text}: expected a network such as 10.43.0.0/16"),
    }
}

fn service_addresses(service_cidr: &str) -> Result<ServiceAddresses> {
    let (network, bits) = ipv4_network(service_cidr, "--service-cidr")?;
    Ok(ServiceAddresses::new(network, bits))
}

/// The tenth address of the Service range, or the last one of a range that has fewer.
pub fn default_cluster_dns(service_cidr: &str) -> Result<IpAddr> {
    let number = service_addresses(service_cidr)?.range().take(10).max();
    Ok(Ipv4Addr::from_bits(number.with_context(|| format!("--service-cidr {service_cidr} has no addresses"))?).into())
}

/// Refuses settings that cannot work. They cannot be changed once the cluster exists.
pub fn check_settings(settings: &NetworkSettings) -> Result<()> {
    let NetworkSettings { cluster_cidr: pods, service_cidr: services, cluster_dns, cluster_domain } = settings;
    let ((of_pods, pod_bits), (of_services, bits)) = (ipv4_network(pods, "--cluster-cidr")?, ipv4_network(services, "--service-cidr")?);
    if !(8..=24).contains(&pod_bits) {
        bail!("--cluster-cidr {pods}: expected a prefix of 8 to 24 bits, since each node gets a /24 of it");
    }
    if (of_pods.to_bits() ^ of_services.to_bits()).leading_zeros() >= pod_bits.min(bits).into() {
        bail!("--cluster-cidr {pods} and --service-cidr {services} overlap: choose separate networks");
    }
    if *cluster_dns == service_addresses(services)?.first().to_string() {
        bail!("--cluster-dns {cluster_dns} is the address of the Service `kubernetes`: choose another address in {services}");
    }
    tricorn_dns::check_domain(cluster_domain).context("--cluster-domain")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_good(pods: &str, dns: &str, domain: &str) -> bool {
        let [cluster_cidr, service_cidr, cluster_dns, cluster_domain] = [pods, "10.43.0.0/16", dns, domain].map(str::to_owned);
        check_settings(&NetworkSettings { cluster_cidr, service_cidr, cluster_dns, cluster_domain }).is_ok()
    }

    #[test]
    fn unusable_networks_are_refused() {
        let with_pods = |pods| is_good(pods, "10.43.0.10", "cluster.local");
        assert_eq!(["10.42.0.0/16", "192.168.0.0/24", "11.0.0.0/8"].map(with_pods), [true; 3]);
        assert_eq!(["10.42.0.0", "10.42.0.0/25", "fd00::/16", "10.0.0.0/8", "10.43.7.0/24"].map(with_pods), [false; 5]);
        assert!(!is_good("10.42.0.0/16", "10.43.0.1", "cluster.local"));
        assert_eq!(["", ".", "a..b", "a b"].map(|domain| is_good("10.42.0.0/16", "10.43.0.10", domain)), [false; 4]);
    }

    #[test]
    fn the_dns_address_follows_the_service_range() {
        let found =
            ["10.43.0.0/16", "10.96.7.7/12", "10.1.2.8/29", "10.1.2.4/30"].map(|cidr| default_cluster_dns(cidr).unwrap().to_string());
        assert_eq!(found, ["10.43.0.10", "10.96.0.10", "10.1.2.14", "10.1.2.6"]);
    }
}
