//! Limits a pool address to the ports of its Service.
//!
//! The announcing node has the address as one of its own. Without these rules, every listener, host port and node port of that node would
//! be reachable at it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use tricorn_client::load_balancers::Port;
use tricorn_meta::IpFamily;

use crate::Result;
use crate::kernel::iptables::{self, Applier, Jump, Owner, Position, Table};
use crate::pods::TUNNEL_PORT;

/// Runs before DNAT, and drops what is not for a port of the Service.
const PORTS_CHAIN: &str = "TRICORN-LB-PORTS";
/// Runs after DNAT, and rejects what the proxy has not sent to a pod.
const INPUT_CHAIN: &str = "TRICORN-LB-INPUT";
const NEW_AND_LOCAL: &str = "-m conntrack ! --ctstate RELATED,ESTABLISHED -m addrtype --dst-type LOCAL";
const JUMPS: &[Jump] = &[
    Jump { table: Table::Mangle, from: "PREROUTING", matches: NEW_AND_LOCAL, to: PORTS_CHAIN, position: Position::Guard },
    Jump { table: Table::Filter, from: "INPUT", matches: NEW_AND_LOCAL, to: INPUT_CHAIN, position: Position::Guard },
];

fn owner() -> Owner {
    Owner { jumps: JUMPS, owns: |chain| chain.starts_with("TRICORN-LB") }
}

/// The rules of one family. It has none while there is no address.
pub(super) struct Guard {
    family: IpFamily,
    applier: Option<Applier>,
    /// What the kernel has, if that is known.
    installed: Option<BTreeMap<IpAddr, BTreeSet<Port>>>,
}

impl Guard {
    pub(super) fn new(family: IpFamily) -> Self {
        Self { family, applier: None, installed: None }
    }

    pub(super) fn covers(&self, address: IpAddr) -> bool {
        self.installed.as_ref().is_some_and(|installed| installed.contains_key(&address))
    }

    /// Guards those of `addresses` that are of this family.
    pub(super) async fn sync(&mut self, addresses: &BTreeMap<IpAddr, BTreeSet<Port>>) -> Result<()> {
        let own = addresses.iter().filter(|(address, _)| IpFamily::of(**address) == self.family);
        let wanted: BTreeMap<_, _> = own.map(|(address, ports)| (*address, ports.clone())).collect();
        if self.installed.as_ref() == Some(&wanted) {
            return Ok(());
        }
        self.installed = None;
        if wanted.is_empty() {
            self.applier = None;
            cleanup(self.family).await?;
        } else {
            let (ports, input) = rules(self.family, &wanted);
            let applier = self.applier.get_or_insert_with(|| Applier::new(self.family, owner()));
            applier.set_chain(Table::Mangle, PORTS_CHAIN, ports);
            applier.set_chain(Table::Filter, INPUT_CHAIN, input);
            applier.commit().await?;
        }
        self.installed = Some(wanted);
        Ok(())
    }

    /// Makes the next sync repair the rules if another program has changed them.
    pub(super) async fn verify(&mut self) -> Result<()> {
        if let Some(applier) = &mut self.applier
            && !applier.verify().await?
        {
            self.installed = None;
        }
        Ok(())
    }
}

pub(super) async fn cleanup(family: IpFamily) -> Result<()> {
    iptables::cleanup(family, &owner()).await
}

/// The rules of [`PORTS_CHAIN`] and of [`INPUT_CHAIN`].
fn rules(family: IpFamily, addresses: &BTreeMap<IpAddr, BTreeSet<Port>>) -> (Vec<String>, Vec<String>) {
    // Neighbor discovery needs ICMPv6, and people expect a ping to work.
    let icmp = format!("-p {} -j RETURN", if family == IpFamily::V4 { "icmp" } else { "ipv6-icmp" });
    // The tunnel's packets are not tracked, so each of them comes here, and not only the first of a connection.
    let tunnel = format!("-p udp -m udp --dport {TUNNEL_PORT} -m conntrack --ctstate UNTRACKED -j RETURN");
    let (mut before_dnat, mut input) = (vec![tunnel.clone(), icmp.clone()], vec![tunnel, icmp]);
    for (address, ports) in addresses {
        let address = IpNet::from(*address);
        for port in ports {
            let protocol = port.protocol.as_str().to_lowercase();
            before_dnat.push(format!("-d {address} -p {protocol} -m {protocol} --dport {} -j RETURN", port.number));
        }
        before_dnat.push(format!("-d {address} -j DROP"));
        input.push(format!("-d {address} -p tcp -j REJECT --reject-with tcp-reset"));
        input.push(format!("-d {address} -j REJECT"));
    }
    (before_dnat, input)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::UdpSocket;

    use super::*;
    use crate::testing::Netns;

    #[test]
    fn the_packets_of_the_tunnel_skip_the_rules_of_the_addresses() {
        let Some(host) = Netns::new() else { return };
        host.sh(&format!("iptables -w -t raw -A OUTPUT -p udp --dport {TUNNEL_PORT} -j CT --notrack"));
        host.block_on(async {
            let mut guard = Guard::new(IpFamily::V4);
            guard.sync(&BTreeMap::from([("192.0.2.240".parse().unwrap(), BTreeSet::new())])).await.unwrap();
            let socket = UdpSocket::bind(("127.0.0.1", TUNNEL_PORT)).unwrap();
            socket.send_to(b"x", ("127.0.0.1", TUNNEL_PORT)).unwrap();
            socket.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
            socket.recv(&mut [0]).unwrap();
            for (table, chain) in [(Table::Mangle, PORTS_CHAIN), (Table::Filter, INPUT_CHAIN)] {
                let (rule, packets) = iptables::packet_counts(IpFamily::V4, table, chain).await.unwrap().remove(0);
                assert!(rule.ends_with("-j RETURN") && packets == 1, "{chain}: {rule}: {packets}");
            }
        });
    }
}
