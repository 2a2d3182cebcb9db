//! Hosts on two subnets with two routers between them, and pods made by the real CNI plugin. Every host has strict reverse path filtering,
//! and a firewall that rejects all that it does not know.

use std::io::Write;
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;
use tempfile::TempDir;

use super::{list, node};
use crate::pods::nodes::Member;
use crate::pods::sync::{Synced, Syncer};
use crate::pods::{PodNetworkConfig, cni};
use crate::testing::Netns;

pub(super) const IPV4: &str = "10.42.0.0/16";
pub(super) const IPV6: &str = "fd42::/56";
pub(super) const DUAL_STACK: &str = "10.42.0.0/16 fd42::/56";
const SUBNETS: [[&str; 2]; 2] = [["192.0.2.0/24", "2001:db8:a::/64"], ["198.51.100.0/24", "2001:db8:b::/64"]];
/// The routers' addresses on their subnets.
pub(super) const ROUTERS: [[&str; 2]; 2] = [["192.0.2.1", "2001:db8:a::1"], ["198.51.100.1", "2001:db8:b::1"]];
pub(super) const DNS: &str = "10.43.0.10";
/// The only TCP ports that the hosts' firewalls open: those that a listener gets if it asks for any.
const OPEN_PORTS: &str = "32768:60999";
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
const CNI_DIR: &str = "/usr/lib/cni";

pub(super) struct Lab {
    pub(super) routers: [Netns; 2],
    pub(super) hosts: Vec<Host>,
    ranges: Vec<IpNet>,
    link_mtu: u32,
}

pub(super) struct Host {
    pub(super) netns: Netns,
    pub(super) config: PodNetworkConfig,
    pub(super) node: Node,
    pub(super) syncer: Syncer,
    _directory: TempDir,
}

pub(super) struct Pod {
    pub(super) netns: Netns,
    pub(super) addresses: Vec<IpAddr>,
}

impl Lab {
    /// `link_mtu` is that of the subnets, and `transit_mtu` that of the link between the routers.
    pub(super) fn new(ranges: &str, link_mtu: u32, transit_mtu: u32) -> Option<Self> {
        if !Path::new(CNI_DIR).join("bridge").exists() {
            eprintln!("skipped: {CNI_DIR} has no CNI plugins");
            return None;
        }
        let routers = [Netns::new()?, Netns::new()?];
        for router in &routers {
            router.sh("cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/all/forwarding");
        }
        routers[0].connect("transit", &routers[1], "transit");
        for (side, router) in routers.iter().enumerate() {
            let ([ipv4, ipv6], [subnet4, subnet6], own, other) = (ROUTERS[side], SUBNETS[1 - side], side + 1, 2 - side);
            router.sh(&format!(
                "ip link add lan type bridge mcast_snooping 0; ip link set lan up; ip link set transit mtu {transit_mtu} up
                 ip address add {ipv4}/24 dev lan; ip address add {ipv6}/64 dev lan
                 ip address add 203.0.113.{own}/30 dev transit; ip address add 2001:db8:c::{own}/64 dev transit
                 ip route add {subnet4} via 203.0.113.{other}; ip route add {subnet6} via 2001:db8:c::{other}"
            ));
        }
        Some(Self { routers, hosts: Vec::new(), ranges: list(ranges), link_mtu })
    }

    /// Adds a host with these addresses and prefix lengths. Host N has the pod CIDRs 10.42.N.0/24 and fd42:0:0:N::/64.
    pub(super) fn add_host(&mut self, side: usize, addresses: &str) {
        let (number, netns, addresses, mtu) = (self.hosts.len(), Netns::new().unwrap(), list::<IpNet>(addresses), self.link_mtu);
        netns.connect("eth0", &self.routers[side], &format!("host{number}"));
        self.routers[side].sh(&format!("ip link set host{number} mtu {mtu} master lan up"));
        let mut script = format!(
            "cd /proc/sys/net; echo 1 > ipv6/conf/default/accept_dad
             echo 0 > ipv4/ip_forward; echo 1 > ipv4/conf/all/rp_filter; echo 1 > ipv4/conf/default/rp_filter
             ip link set eth0 mtu {mtu} up; ip address add {DNS}/32 dev lo scope host
             for tables in iptables ip6tables; do
               printf '%s\\n' '*filter' '-A INPUT -i lo -j ACCEPT' '-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT' \
                 '-A INPUT -i eth0 -p 58 -j ACCEPT' '-A INPUT -p tcp --dport {OPEN_PORTS} -j ACCEPT' '-A INPUT -j DROP' \
                 '-A FORWARD -j REJECT' COMMIT | $tables-restore -w
             done
             ip6tables -w -t raw -A PREROUTING ! -p ipv6-icmp -m rpfilter --invert -j DROP\n"
        );
        for address in &addresses {
            let router = ROUTERS[side][usize::from(address.addr().is_ipv6())];
            script += &format!("ip address add {address} dev eth0; ip route add default via {router} dev eth0 onlink\n");
        }
        netns.sh(&script);
        let cidr = |range: &IpNet| if range.addr().is_ipv4() { format!("10.42.{number}.0/24") } else { format!("fd42:0:0:{number}::/64") };
        let (cidrs, internal): (Vec<_>, Vec<_>) =
            (self.ranges.iter().map(cidr).collect(), addresses.iter().map(|address| address.addr().to_string()).collect());
        let directory = tempfile::tempdir().unwrap();
        let config = PodNetworkConfig {
            node_name: format!("host{number}"),
            node_addresses: addresses.iter().map(IpNet::addr).collect(),
            cluster_ranges: self.ranges.clone(),
            dns_address: DNS.parse().ok(),
            cni_bin_dir: CNI_DIR.into(),
            cni_conf_dir: directory.path().join("conf"),
            cni_state_dir: directory.path().join("state"),
            mtu: None,
        };
        let node = node(&config.node_name, &internal.join(" "), &cidrs.join(" "));
        self.hosts.push(Host { netns, node, syncer: Syncer::new(config.clone()), config, _directory: directory });
    }

    /// Syncs every host, and again those that learn from the others' on-link prefixes.
    pub(super) fn sync(&mut self) {
        let mut members: Vec<Member> = self.hosts.iter().map(|host| Member::of(&host.node)).collect();
        for number in (0..members.len()).chain(0..members.len() - 1) {
            let synced = self.hosts[number].sync(&members).unwrap();
            assert_eq!(synced.cidr_problem, None);
            members[number].on_link = Some(synced.on_link);
        }
    }
}

impl Host {
    pub(super) fn sync(&mut self, members: &[Member]) -> crate::Result<Synced> {
        self.netns.block_on(self.syncer.sync(members))
    }

    pub(super) fn conflist(&self) -> Option<Value> {
        serde_json::from_slice(&std::fs::read(self.config.cni_conf_dir.join(cni::FILE)).ok()?).ok()
    }

    pub(super) fn add_pod(&self) -> Pod {
        self.add_pod_with(|_| {})
    }

    /// Runs the bridge plugin as a container runtime does, with the written configuration after `edit`.
    pub(super) fn add_pod_with(&self, edit: impl FnOnce(&mut Value)) -> Pod {
        let (netns, conflist) = (Netns::new().unwrap(), self.conflist().unwrap());
        netns.sh("echo 1 > /proc/sys/net/ipv6/conf/default/accept_dad");
        let mut plugin = conflist["plugins"][0].clone();
        (plugin["name"], plugin["cniVersion"]) = (conflist["name"].clone(), conflist["cniVersion"].clone());
        edit(&mut plugin);
        let (id, path) = (format!("pod{}", netns.path().metadata().unwrap().ino()), netns.path().display().to_string());
        let output = self.netns.enter(|| {
            let variables = [("COMMAND", "ADD"), ("CONTAINERID", &id), ("NETNS", &path), ("IFNAME", "eth0"), ("PATH", CNI_DIR)];
            let mut command = Command::new(Path::new(CNI_DIR).join("bridge"));
            command.envs(variables.map(|(name, value)| (format!("CNI_{name}"), value))).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = command.spawn().unwrap();
            child.stdin.take().unwrap().write_all(plugin.to_string().as_bytes()).unwrap();
            child.wait_with_output().unwrap()
        });
        let result: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(output.status.success(), "{result}");
        let addresses = result["ips"].as_array().unwrap().iter().map(|ip| ip["address"].as_str().unwrap().parse::<IpNet>().unwrap().addr());
        // Segmentation offload would carry packets of any size across veth pairs.
        netns.sh("ip link set eth0 gso_max_segs 1");
        Pod { netns, addresses: addresses.collect() }
    }
}

/// A TCP connection from `client` to `address` in `server`: the client's end and the server's.
pub(super) fn connect(client: &Netns, server: &Netns, address: IpAddr) -> (TcpStream, TcpStream) {
    let listener = server.enter(|| TcpListener::bind((address, 0)).unwrap());
    let address = listener.local_addr().unwrap();
    let stream = client.enter(|| TcpStream::connect_timeout(&address, TIMEOUT)).unwrap_or_else(|error| panic!("{address}: {error}"));
    socket2::SockRef::from(&listener).set_read_timeout(Some(TIMEOUT)).unwrap();
    (stream, listener.accept().unwrap().0)
}

/// The source address that `server` sees of a connection from `client`.
pub(super) fn source(client: &Netns, server: &Netns, address: IpAddr) -> IpAddr {
    connect(client, server, address).1.peer_addr().unwrap().ip()
}

pub(super) fn udp(netns: &Netns, address: IpAddr, port: u16) -> UdpSocket {
    let socket = netns.enter(|| UdpSocket::bind((address, port)).unwrap());
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// The output of a script, with single spaces between its words.
pub(super) fn words(netns: &Netns, script: &str) -> String {
    netns.sh(script).split_whitespace().filter(|word| *word != "linkdown").collect::<Vec<_>>().join(" ")
}
