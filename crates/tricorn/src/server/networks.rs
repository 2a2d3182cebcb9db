//! Validates the network flags of a new cluster, and derives addresses from them.

use std::net::IpAddr;

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use tricorn_cluster::protocol::{NetworkSettings, parse_ranges};
use tricorn_meta::{IpFamily, ServiceAddresses};

fn family(range: &IpNet) -> IpFamily {
    IpFamily::of(range.addr())
}

/// The `number`th address of the primary Service range, or the last one of a range that has fewer.
fn service_address(service_cidr: &str, number: u128) -> Result<IpAddr> {
    let ranges = parse_ranges(service_cidr, "--service-cidr")?;
    let addresses = ranges.first().map(|range| ServiceAddresses::new(range.addr(), range.prefix_len()));
    let address = addresses.and_then(|addresses| addresses.get(number.min(addresses.count()).checked_sub(1)?));
    address.with_context(|| format!("--service-cidr {service_cidr} has no addresses: choose a larger network"))
}

/// The address of the Service `kubernetes`. Its family is the cluster's primary one.
pub fn api_service_address(service_cidr: &str) -> Result<IpAddr> {
    service_address(service_cidr, 1)
}

/// The cluster DNS address if no flag names one.
pub fn default_cluster_dns(service_cidr: &str) -> Result<IpAddr> {
    service_address(service_cidr, 10)
}

/// Refuses settings that cannot work. They cannot be changed once the cluster exists.
pub fn check_settings(settings: &NetworkSettings) -> Result<()> {
    let NetworkSettings { cluster_cidr, service_cidr, cluster_dns, cluster_domain } = settings;
    let (pods, services) = (settings.pod_ranges()?, settings.service_ranges()?);
    if !pods.iter().map(family).eq(services.iter().map(family)) {
        bail!(
            "--cluster-cidr {cluster_cidr} and --service-cidr {service_cidr} differ in their IP families: give both the same families in \
             the same order, such as --cluster-cidr 10.42.0.0/16,fd00:42::/56 --service-cidr 10.43.0.0/16,fd00:43::/112"
        );
    }
    pods.iter().zip(&services).try_for_each(|(pods, services)| check_ranges(pods, services))?;
    let (api, dns) = (api_service_address(service_cidr)?, cluster_dns.parse::<IpAddr>().context("--cluster-dns")?);
    if dns == api {
        bail!("--cluster-dns {dns} is the address of the Service `kubernetes`: choose another address in {service_cidr}");
    }
    if IpFamily::of(dns) != IpFamily::of(api) {
        bail!("--cluster-dns {dns}: expected an {} address, like the first range of --service-cidr", IpFamily::of(api));
    }
    tricorn_dns::check_domain(cluster_domain).context("--cluster-domain")
}

/// Checks the two ranges of one family.
fn check_ranges(pods: &IpNet, services: &IpNet) -> Result<()> {
    let (shortest, node_bits) = tricorn_controllers::pod_range_prefixes(family(pods)).into_inner();
    if !(shortest..=node_bits).contains(&pods.prefix_len()) {
        bail!("--cluster-cidr {pods}: expected a prefix of {shortest} to {node_bits} bits, since each node gets a /{node_bits} of it");
    }
    let longest = services.max_prefix_len() - 2;
    if services.prefix_len() > longest {
        bail!("--service-cidr {services} is too small: expected a prefix of at most {longest} bits");
    }
    for (flag, range) in [("--cluster-cidr", pods), ("--service-cidr", services)] {
        // The first 16 bits are zero in the loopback address and in IPv4-mapped ones.
        if let IpAddr::V6(network) = range.addr()
            && (network.is_unicast_link_local() || network.is_multicast() || network.segments()[0] == 0)
        {
            bail!("{flag} {range} cannot be routed: choose a global network, or a unique local one in fd00::/8");
        }
    }
    if pods.contains(services) || services.contains(pods) {
        bail!("--cluster-cidr {pods} and --service-cidr {services} overlap: choose separate networks");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Why the settings are refused; empty if they are not.
    fn problem(pods: &str, services: &str, dns: &str, domain: &str) -> String {
        let [cluster_cidr, service_cidr, cluster_dns, cluster_domain] = [pods, services, dns, domain].map(str::to_owned);
        let checked = check_settings(&NetworkSettings { cluster_cidr, service_cidr, cluster_dns, cluster_domain });
        checked.err().map(|error| error.to_string()).unwrap_or_default()
    }

    fn is_good(pods: &str, dns: &str, domain: &str) -> bool {
        problem(pods, "10.43.0.0/16", dns, domain).is_empty()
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
    fn ranges_with_ipv6_are_checked_for_each_family() {
        for (pods, services, dns, expected) in [
            ("fd00:42::/56", "fd00:43::/64", "fd00:43::a", ""),
            ("10.42.0.0/16,fd00:42::/48", "10.43.0.0/16,fd00:43::/112", "10.43.0.10", ""),
            ("fd00:42::/56,10.42.0.0/16", "fd00:43::/112,10.43.0.0/16", "fd00:43::a", ""),
            ("fd00:42::/56,10.42.0.0/16", "fd00:43::/112,10.43.0.0/16", "10.43.0.10", "expected an IPv6 address"),
            ("fd00:42::/56,10.42.0.0/16", "10.43.0.0/16,fd00:43::/112", "10.43.0.10", "differ in their IP families"),
            ("10.42.0.0/16,fd00:42::/56", "10.43.0.0/16", "10.43.0.10", "differ in their IP families"),
            ("10.42.0.0/16,fd00:42::/56", "10.43.0.0/16,fd00:42::/112", "10.43.0.10", "overlap"),
            ("fd00:42::/80", "fd00:43::/112", "fd00:43::a", "48 to 64 bits"),
            ("fd00:42::/56", "fd00:43::/127", "fd00:43::a", "too small"),
            ("fd00:42::/56", "fe80::/112", "fe80::a", "cannot be routed"),
        ] {
            let found = problem(pods, services, dns, "cluster.local");
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{pods} {services}: {found}");
        }
    }

    #[test]
    fn the_dns_address_follows_the_service_range() {
        let found = ["10.43.0.0/16", "10.96.7.7/12", "10.1.2.8/29", "10.1.2.4/30", "fd00:43::/112,10.43.0.0/16"]
            .map(|cidr| default_cluster_dns(cidr).unwrap().to_string());
        assert_eq!(found, ["10.43.0.10", "10.96.0.10", "10.1.2.14", "10.1.2.6", "fd00:43::a"]);
    }
}
