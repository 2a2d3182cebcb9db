//! The private network of a cluster: a bridge for each subnet, with a veth pair to each host. The bridges share a namespace, which is
//! the router between them. It knows only its own subnets, so it has no route to a pod.
//!
//! None of it is in the machine's network namespace. So several clusters can use the same addresses, and deleting the namespaces deletes
//! the bridges, links, addresses and filter rules.

pub(crate) mod client;
pub(crate) mod delay;
pub(crate) mod dialer;
mod filter;
pub(crate) mod layout;
mod links;
mod nfqueue;
pub(crate) mod resolver;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use self::layout::Layout;
use crate::error::{Error, Result};
use crate::state::HostRecord;
use crate::system::command::{run, run_with};

/// The last number of a bridge's own addresses: the gateway and DNS resolver of its subnet.
pub(crate) const GATEWAY: u8 = 1;

/// A network partition between one host and another, or all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The host.
    pub host: String,
    /// The other host. `None` means the whole network.
    pub peer: Option<String>,
    /// Whether only the packets that `host` sends are dropped.
    #[serde(default)]
    pub one_way: bool,
}

impl Cut {
    /// Whether healing `host` (towards `peer`, or towards all) removes this cut.
    pub(crate) fn healed_by(&self, host: &str, peer: Option<&str>) -> bool {
        let touches = |name: &str| self.host == name || self.peer.as_deref() == Some(name);
        touches(host) && peer.is_none_or(touches)
    }
}

/// The namespaces, bridges and links of one cluster.
#[derive(Clone, Debug)]
pub struct Network {
    id: String,
    subnet: Ipv4Addr,
    layout: Layout,
}

/// The lock to hold while creating or removing namespaces: concurrent `ip netns` commands race to set up /run/netns.
pub(crate) fn netns_lock() -> Result<Flock<std::fs::File>> {
    let dir = std::fs::File::open("/run").map_err(|e| Error::io("open /run", e))?;
    Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, e)| Error::io("lock /run", e.into()))
}

/// Runs `action` on a thread in the network namespace mounted at `netns`. Sockets and the files of /proc/sys/net belong to the namespace of
/// the thread that opens them.
pub(crate) fn in_netns<T: Send>(netns: PathBuf, action: impl FnOnce() -> std::io::Result<T> + Send) -> std::io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || dialer::enter(Some(netns)).and_then(|()| action()))?;
        thread.join().unwrap_or_else(|_| Err(std::io::Error::other("the thread in the network namespace panicked")))
    })
}

/// The address of the bridge in the subnet that `address` belongs to.
pub(crate) fn gateway_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits((address.to_bits() & !0xff) | u32::from(GATEWAY)).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits((address.to_bits() & !0xffff) | u128::from(GATEWAY)).into(),
    }
}

impl Network {
    /// The network of the cluster `id`, whose first IPv4 subnet is the /24 `subnet`.
    pub fn new(id: &str, subnet: Ipv4Addr, layout: Layout) -> Self {
        Self { id: id.to_owned(), subnet, layout }
    }

    /// The name of a host's network namespace.
    pub fn netns(&self, host: &str) -> String {
        format!("tricorn-{}-{host}", self.id)
    }

    /// Where a namespace is mounted.
    pub fn netns_path(name: &str) -> PathBuf {
        PathBuf::from("/run/netns").join(name)
    }

    /// The name of the bridges' namespace, which has the address .1 in each subnet.
    pub fn hub(&self) -> String {
        self.netns("net")
    }

    /// The IPv4 address in the first subnet with `last` as its last octet.
    pub fn address(&self, last: u8) -> Ipv4Addr {
        let [a, b, c, _] = self.subnet.octets();
        Ipv4Addr::new(a, b, c, last)
    }

    /// The primary address, and with dual stack the secondary one, that end in `last` in subnet `link`: for 1 and 22, 172.30.1.22 and
    /// fd00:30:0:1::22.
    pub fn addresses(&self, link: u8, last: u8) -> (IpAddr, Option<IpAddr>) {
        let [a, b, c, _] = self.subnet.octets();
        let ipv4 = Ipv4Addr::new(a, b, c.wrapping_add(link), last);
        // The decimal digits become hexadecimal ones, so that both addresses read alike.
        let digits = u16::from(last / 100) * 0x100 + u16::from(last / 10 % 10) * 0x10 + u16::from(last % 10);
        let ipv6 = Ipv6Addr::new(0xfd00, 0x30, 0, link.into(), 0, 0, 0, digits);
        self.layout.families.select(ipv4.into(), ipv6.into())
    }

    /// The primary address of the machine outside the cluster.
    pub fn client_address(&self) -> IpAddr {
        self.addresses(0, client::NUMBER).0
    }

    /// Makes the bridges drop exactly the traffic that crosses `cuts` between `hosts`, and ICMP if the layout says so. The ebtables table is
    /// replaced atomically.
    pub async fn apply_cuts(&self, cuts: &[Cut], hosts: &[HostRecord]) -> Result<()> {
        let rules = filter::table(cuts, hosts, self.layout.filter_icmp);
        let net = format!("--net=/run/netns/{}", self.hub());
        run_with("cut links", &["nsenter", &net, "ebtables-restore"], Some(&rules)).await?;
        Ok(())
    }

    /// Drops `percent` of the packets to `host`.
    pub async fn set_packet_loss(&self, host: &str, percent: u8) -> Result<()> {
        // A separate chain can be rewritten without touching the rules of the host's Service proxy.
        let mut rules = String::from("*filter\n:TESTBED-LOSS - [0:0]\n");
        if percent > 0 {
            let probability = f64::from(percent.min(100)) / 100.0;
            rules.push_str(&format!("-A TESTBED-LOSS -i eth0 -m statistic --mode random --probability {probability} -j DROP\n"));
        }
        rules.push_str("COMMIT\n");
        let what = format!("drop packets to {host}");
        let net = format!("--net={}", Self::netns_path(&self.netns(host)).display());
        for iptables in self.iptables_programs() {
            run_with(&what, &["nsenter", &net, &format!("{iptables}-restore"), "--noflush"], Some(&rules)).await?;
            if run(&what, &["nsenter", &net, iptables, "-C", "INPUT", "-j", "TESTBED-LOSS"]).await.is_err() {
                run(&what, &["nsenter", &net, iptables, "-I", "INPUT", "-j", "TESTBED-LOSS"]).await?;
            }
        }
        Ok(())
    }

    /// Adds or removes the rule that sends the packets for `host` and its pods to the NFQUEUE of [`delay`]. Packets bypass the queue while
    /// no process has it open.
    pub async fn set_queueing(&self, host: &str, enabled: bool) -> Result<()> {
        let (what, number) = (format!("queue packets to {host}"), nfqueue::QUEUE_NUMBER.to_string());
        let net = format!("--net={}", Self::netns_path(&self.netns(host)).display());
        let rule = ["PREROUTING", "-i", "eth0", "-j", "NFQUEUE", "--queue-num", &number, "--queue-bypass"];
        for iptables in self.iptables_programs() {
            let with_verb = |verb| [&["nsenter", &net, iptables, "-w", "-t", "mangle", verb][..], &rule].concat();
            if enabled != run(&what, &with_verb("-C")).await.is_ok() {
                run(&what, &with_verb(if enabled { "-I" } else { "-D" })).await?;
            }
        }
        Ok(())
    }

    fn iptables_programs(&self) -> Vec<&'static str> {
        layout::list(self.layout.families.select("iptables", "ip6tables"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn healing_matches_either_end_or_the_pair() {
        let pair = Cut { host: "s1".into(), peer: Some("w1".into()), one_way: false };
        assert!(pair.healed_by("s1", None) && pair.healed_by("w1", Some("s1")));
        assert!(!pair.healed_by("s2", None) && !pair.healed_by("s1", Some("s2")));
        let all = Cut { host: "s1".into(), peer: None, one_way: false };
        assert!(all.healed_by("s1", None) && !all.healed_by("s1", Some("w1")));
    }

    #[test]
    fn names_contain_the_cluster_id() {
        let net = Network::new("00c0ffee", Ipv4Addr::new(172, 30, 0, 0), Layout::default());
        assert_eq!(net.netns("s1"), "tricorn-00c0ffee-s1");
        assert_eq!(net.address(11), Ipv4Addr::new(172, 30, 0, 11));
    }
}
