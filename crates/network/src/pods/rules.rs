//! The pod network's iptables rules: forwarding, masquerading, MSS clamping, and who may use the tunnel's port.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tricorn_meta::IpFamily;

use super::{PodNetworkConfig, TUNNEL_PORT, tunnel};
use crate::kernel::ipset::{self, Entry, SetKind, Sets};
use crate::kernel::iptables::{self, Applier, Jump, Owner, Position, Ruleset, Table, comment};
use crate::{BRIDGE, Result};

const SET_PREFIX: &str = "tricorn-net-";

const FORWARD: &str = "TRICORN-FORWARD";
const INPUT: &str = "TRICORN-INPUT";
const POSTROUTING: &str = "TRICORN-POSTROUTING";
const OUTPUT: &str = "TRICORN-NET-OUTPUT";
const GUARD_FORWARD: &str = "TRICORN-NET-FORWARD";
const GUARD_INPUT: &str = "TRICORN-NET-INPUT";
const NOTRACK: &str = "TRICORN-NET-NOTRACK";

const fn jump(table: Table, from: &'static str, to: &'static str, position: Position) -> Jump {
    Jump { table, from, matches: "", to, position }
}

/// The rules that drop are in the mangle table, where no ACCEPT of a firewall or a Service can come before them.
const JUMPS: &[Jump] = &[
    jump(Table::Raw, "PREROUTING", NOTRACK, Position::Guard),
    jump(Table::Raw, "OUTPUT", NOTRACK, Position::Guard),
    jump(Table::Mangle, "INPUT", GUARD_INPUT, Position::Guard),
    jump(Table::Mangle, "FORWARD", GUARD_FORWARD, Position::Guard),
    jump(Table::Nat, "POSTROUTING", POSTROUTING, Position::Accept),
    jump(Table::Filter, "INPUT", INPUT, Position::Accept),
    jump(Table::Filter, "FORWARD", FORWARD, Position::Accept),
    jump(Table::Filter, "OUTPUT", OUTPUT, Position::Accept),
];

const OWNER: Owner =
    Owner { jumps: JUMPS, owns: |chain| [FORWARD, INPUT, POSTROUTING].contains(&chain) || chain.starts_with("TRICORN-NET-") };

/// The name of the set of all nodes' addresses.
fn node_set(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "tricorn-net-nodes4",
        IpFamily::V6 => "tricorn-net-nodes6",
    }
}

/// The rules of one family. `tunnels` has the families of the outer packets of this node's tunnels.
fn compile(config: &PodNetworkConfig, family: IpFamily, mtu: u32, tunnels: &BTreeSet<IpFamily>) -> Ruleset {
    let mut rules = Ruleset::default();
    for jump in JUMPS {
        rules.chain(jump.table, jump.to);
    }
    let mut add = |table, chain, matches: &str, reason: &str, target: &str| {
        rules.rule(table, chain, format!("{matches} {} -j {target}", comment(reason)));
    };
    let (nodes, to_port) = (node_set(family), format!("-p udp -m udp --dport {TUNNEL_PORT}"));

    // Masqueraded, a pod's packet to the tunnel's port would pass for its node's, and could carry any source address past NetworkPolicies.
    let reason = "only nodes send to the tunnel";
    add(Table::Mangle, GUARD_FORWARD, &format!("{to_port} -m set --match-set {nodes} dst"), reason, "DROP");
    if let Some(own) = config.node_addresses.iter().find(|address| IpFamily::of(**address) == family)
        && tunnels.contains(&family)
    {
        let inbound = format!("-d {own} ! -i {BRIDGE} {to_port} -m set --match-set {nodes} src");
        let outbound = format!("-s {own} {to_port} -m set --match-set {nodes} dst");
        // Outer packets inherit the mark that asks for masquerading, and each flow inside would cost a second conntrack entry.
        for (matches, chain) in [(&inbound, INPUT), (&outbound, OUTPUT)] {
            add(Table::Raw, NOTRACK, matches, "VXLAN between nodes", "CT --notrack");
            add(Table::Filter, chain, matches, "VXLAN between nodes", "ACCEPT");
        }
        // A packet that a Service has redirected to the port is tracked.
        add(Table::Mangle, GUARD_INPUT, &format!("{inbound} -m conntrack --ctstate UNTRACKED"), "VXLAN between nodes", "RETURN");
        add(Table::Mangle, GUARD_INPUT, &to_port, reason, "DROP");
    }

    let Some(pods) = config.cluster_ranges.iter().find(|range| IpFamily::of(range.addr()) == family) else { return rules };
    // This also covers a node that has joined while this agent was down.
    add(Table::Mangle, GUARD_FORWARD, &format!("! -d {pods} -i {BRIDGE} {to_port} -m conntrack --ctdir ORIGINAL"), reason, "DROP");
    let (multicast, header_bytes) = match family {
        IpFamily::V4 => ("224.0.0.0/4", 20 + 20),
        IpFamily::V6 => ("ff00::/8", 40 + 20),
    };
    // Pods that started with a larger MTU, and peers on larger links, then send segments that fit without any ICMP message.
    let clamp = format!("TCPMSS --set-mss {}", mtu - header_bytes);
    for (side, reason) in [("-s", "from pods"), ("-d", "to pods")] {
        add(Table::Mangle, GUARD_FORWARD, &format!("{side} {pods} -p tcp -m tcp --tcp-flags SYN,RST SYN"), reason, &clamp);
        add(Table::Filter, FORWARD, &format!("{side} {pods}"), reason, "ACCEPT");
    }

    let masquerade = "MASQUERADE --random-fully";
    for tunnel in tunnels.iter().map(|family| tunnel::name(*family)) {
        add(Table::Nat, POSTROUTING, &format!("! -s {pods} -o {tunnel}"), "replies must return through the tunnel", masquerade);
    }
    add(Table::Nat, POSTROUTING, &format!("-d {pods}"), "to pods", "RETURN");
    add(Table::Nat, POSTROUTING, &format!("-d {multicast}"), "multicast", "RETURN");
    add(Table::Nat, POSTROUTING, &format!("-s {pods}"), "pods leaving the cluster", masquerade);

    if let Some(dns) = config.dns_address.filter(|address| IpFamily::of(*address) == family) {
        for protocol in ["udp", "tcp"] {
            let query = format!("-s {pods} -d {dns} -p {protocol} -m {protocol} --dport 53");
            add(Table::Filter, INPUT, &query, "cluster DNS on this node", "ACCEPT");
        }
    }
    match family {
        // The portmap plugin sets route_localnet on the bridge, which would open the host's loopback services to pods.
        IpFamily::V4 => {
            let matches = format!("-d 127.0.0.0/8 -i {BRIDGE} -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT");
            add(Table::Mangle, GUARD_INPUT, &matches, "pods to the loopback addresses of the node", "DROP");
        }
        // Unlike ARP, neighbour solicitations and advertisements pass the host's firewall.
        IpFamily::V6 => {
            for kind in [135, 136] {
                let matches = format!("-i {BRIDGE} -p ipv6-icmp -m icmp6 --icmpv6-type {kind}");
                add(Table::Filter, INPUT, &matches, "neighbour discovery of pods", "ACCEPT");
            }
        }
    }
    rules
}

/// Keeps the rules and sets in the kernel, for each family of the cluster or of this node's addresses.
pub(super) struct Rules {
    sets: Sets,
    appliers: Vec<(IpFamily, Applier)>,
}

impl Rules {
    pub(super) fn new(config: &PodNetworkConfig) -> Self {
        let addresses = config.cluster_ranges.iter().map(|range| range.addr()).chain(config.node_addresses.iter().copied());
        let families: BTreeSet<IpFamily> = addresses.map(IpFamily::of).collect();
        let mut sets = Sets::new(SET_PREFIX);
        for &family in &families {
            sets.create(node_set(family), SetKind::Address, family);
        }
        Self { sets, appliers: families.into_iter().map(|family| (family, Applier::new(family, OWNER))).collect() }
    }

    pub(super) async fn sync(
        &mut self,
        config: &PodNetworkConfig,
        nodes: &BTreeSet<IpAddr>,
        mtu: u32,
        tunnels: &BTreeSet<IpFamily>,
    ) -> Result<()> {
        for (family, applier) in &mut self.appliers {
            let addresses = nodes.iter().copied().filter(|address| IpFamily::of(*address) == *family);
            self.sets.replace(node_set(*family), addresses.map(Entry::Address).collect());
            // Every ruleset has the same chains, so none has to be removed.
            applier.replace(&Ruleset::default(), &compile(config, *family, mtu, tunnels));
        }
        self.sets.commit().await?;
        for (_, applier) in &mut self.appliers {
            applier.commit().await?;
        }
        self.sets.destroy_removed().await
    }

    /// Checks the kernel for what another program has removed, so that the next sync repairs it.
    pub(super) async fn verify(&mut self) -> Result<()> {
        self.sets.verify().await?;
        for (_, applier) in &mut self.appliers {
            applier.verify().await?;
        }
        Ok(())
    }
}

/// Removes the rules and sets.
pub(super) async fn cleanup() -> Result<()> {
    for family in IpFamily::ALL {
        iptables::cleanup(family, &OWNER).await?;
    }
    ipset::cleanup(SET_PREFIX).await
}
