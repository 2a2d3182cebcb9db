//! The name and address of this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;

use anyhow::{Context, bail};
use tricorn_cluster::ServerFile;
use tricorn_meta::IpFamily;
use tricorn_meta::names::dns1123_subdomain;

const NAME_RULE: &str = "use up to 253 letters, digits, hyphens and dots, with a letter or digit at each end";

/// The source address of the default route: of IPv4, or else of IPv6. The error names `flag` instead of guessing, because a node with a wrong
/// address would run but be unreachable.
pub fn default_route_address(flag: &str) -> anyhow::Result<IpAddr> {
    IpFamily::ALL.into_iter().find_map(default_route_address_of).with_context(|| {
        format!(
            "cannot determine this machine's address, because it has no default route: start again when the network is up, or set {flag}"
        )
    })
}

/// The source address of one family's default route. `None` without such a route, or with only a link-local IPv6 address.
pub fn default_route_address_of(family: IpFamily) -> Option<IpAddr> {
    // Addresses reserved for documentation (RFC 5737, RFC 3849). Connecting a UDP socket sends nothing.
    let (any, elsewhere): (IpAddr, IpAddr) = match family {
        IpFamily::V4 => (Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into()),
        IpFamily::V6 => (Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((elsewhere, 9)).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V6(address) if address.is_unicast_link_local() || address.is_loopback() => None,
        address => Some(address),
    }
}

/// The host name, in lower case.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_lowercase()
}

/// The name of a node: `--name`, or else the host name. It is made lower case, as the kubelet's `--hostname-override` is.
pub fn node_name(given: Option<&str>) -> anyhow::Result<String> {
    let name = given.map_or_else(host_name, |name| name.trim().to_lowercase());
    match (dns1123_subdomain(&name).is_empty(), given) {
        (true, _) => Ok(name),
        (false, Some(given)) => bail!("--name {given:?} is not a valid name: {NAME_RULE}"),
        (false, None) if name.is_empty() => bail!("this machine has no host name: set --name"),
        (false, None) => bail!("the host name {name:?} is not a valid name: set --name, and {NAME_RULE}"),
    }
}

/// Like [`node_name`], but the server that `data_dir` belongs to keeps the spelling under which its cluster knows it.
pub fn server_name(given: Option<&str>, data_dir: &Path) -> anyhow::Result<String> {
    let wanted = given.map_or_else(host_name, str::to_lowercase);
    // A damaged file is reported when the server starts.
    match ServerFile::read(data_dir) {
        Ok(Some(file)) if file.name().to_lowercase() == wanted => Ok(file.name().to_owned()),
        _ => node_name(given),
    }
}

#[cfg(test)]
mod tests {
    use tricorn_cluster::protocol::NetworkSettings;

    use super::*;

    #[test]
    fn a_name_is_made_lower_case_and_validated() {
        assert_eq!(node_name(Some("Shelf-B2.example.org\n")).unwrap(), "shelf-b2.example.org");
        for name in ["", "a_b", "-a", "a b", "../a"] {
            assert!(node_name(Some(name)).unwrap_err().to_string().contains("--name"), "{name}");
        }
    }

    #[test]
    fn an_existing_server_keeps_its_name() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(server_name(Some("Head"), dir.path()).unwrap(), "head");
        let [cluster_cidr, service_cidr, cluster_dns, cluster_domain] = Default::default();
        let settings = NetworkSettings { cluster_cidr, service_cidr, cluster_dns, cluster_domain };
        ServerFile::new("Head_1", 7, "hash", true, &settings).write(dir.path()).unwrap();
        let names = ["Head_1", "head_1", "Other"].map(|name| server_name(Some(name), dir.path()).unwrap());
        assert_eq!(names, ["Head_1", "Head_1", "other"]);
    }
}
