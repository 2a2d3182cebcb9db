//! The rules that belong to no Service, the jumps from the built-in chains, and the removal of all rules.

use tricorn_meta::IpFamily;
use tricorn_network::Result;
use tricorn_network::kernel::iptables::{self, Jump, Owner, Position, Table, comment};

use crate::config::FamilyConfig;
use crate::dispatch::{ChainUpdate, OWN_PREFIX, Tree};

/// The mark of packets that need SNAT.
const MASQUERADE: &str = "0x4000/0x4000";
/// A comment in KUBE-POSTROUTING that tells our rules from kube-proxy's, which rewrites that chain when it starts.
const MARKER: &str = "written by the Tricorn proxy";
/// Comes before the rules for the node's own addresses, for packets from outside. OUTPUT cannot use the socket match.
const INBOUND: &str = "TRICORN-SVC-INBOUND";

const PORTALS: &str = "-m comment --comment \"kubernetes service portals\"";
const NEW_PORTALS: &str = "-m conntrack --ctstate NEW -m comment --comment \"kubernetes service portals\"";
const NEW_EXTERNAL: &str = "-m conntrack --ctstate NEW -m comment --comment \"kubernetes externally-visible service portals\"";
const NEW_FIREWALL: &str = "-m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\"";
const FORWARDING: &str = "-m comment --comment \"kubernetes forwarding rules\"";

const fn jump(table: Table, from: &'static str, matches: &'static str, to: &'static str) -> Jump {
    Jump { table, from, matches, to, position: Position::Services }
}

/// The jumps to chains that only Tricorn has come first.
const JUMPS: &[Jump] = &[
    jump(Table::Nat, "PREROUTING", "", INBOUND),
    jump(Table::Nat, "OUTPUT", "", Tree::NodeAddresses.root()),
    jump(Table::Nat, "PREROUTING", PORTALS, "KUBE-SERVICES"),
    jump(Table::Nat, "OUTPUT", PORTALS, "KUBE-SERVICES"),
    jump(Table::Nat, "POSTROUTING", "-m comment --comment \"kubernetes postrouting rules\"", "KUBE-POSTROUTING"),
    jump(Table::Filter, "INPUT", NEW_FIREWALL, "KUBE-PROXY-FIREWALL"),
    jump(Table::Filter, "INPUT", NEW_EXTERNAL, "KUBE-EXTERNAL-SERVICES"),
    jump(Table::Filter, "INPUT", "", "KUBE-FIREWALL"),
    jump(Table::Filter, "INPUT", "-m comment --comment \"kubernetes health check service ports\"", "KUBE-NODEPORTS"),
    jump(Table::Filter, "FORWARD", NEW_FIREWALL, "KUBE-PROXY-FIREWALL"),
    jump(Table::Filter, "FORWARD", NEW_EXTERNAL, "KUBE-EXTERNAL-SERVICES"),
    jump(Table::Filter, "FORWARD", NEW_PORTALS, "KUBE-SERVICES"),
    jump(Table::Filter, "FORWARD", FORWARDING, "KUBE-FORWARD"),
    jump(Table::Filter, "OUTPUT", NEW_FIREWALL, "KUBE-PROXY-FIREWALL"),
    jump(Table::Filter, "OUTPUT", NEW_PORTALS, "KUBE-SERVICES"),
    jump(Table::Filter, "OUTPUT", "", "KUBE-FIREWALL"),
];

pub(crate) const OWNER: Owner = Owner { jumps: JUMPS, owns };

/// KUBE-KUBELET-CANARY and the like belong to other programs.
fn owns(chain: &str) -> bool {
    const PREFIXES: [&str; 6] = [OWN_PREFIX, "KUBE-SVC-", "KUBE-SVL-", "KUBE-SEP-", "KUBE-EXT-", "KUBE-FW-"];
    PREFIXES.iter().any(|prefix| chain.starts_with(prefix))
        || ["KUBE-NODEPORTS", "KUBE-MARK-MASQ"].contains(&chain)
        || JUMPS.iter().any(|jump| jump.to == chain)
}

/// Adds the fixed chains, and the roots of the trees with the fixed rules around them.
pub(crate) fn write(config: &FamilyConfig, serves_dns: bool, roots: [(Tree, Vec<String>); 8], updates: &mut Vec<ChainUpdate>) {
    let mut chain = |table, name: &str, rules| updates.push((table, name.to_owned(), Some(rules)));
    chain(Table::Nat, "KUBE-MARK-MASQ", vec![format!("-j MARK --set-xmark {MASQUERADE}")]);
    let postrouting = vec![
        format!("{} -m mark ! --mark {MASQUERADE} -j RETURN", comment(MARKER)),
        // Clearing the mark keeps a packet that passes again, inside a tunnel, from being masqueraded twice.
        "-j MARK --set-xmark 0x4000/0x0".to_owned(),
        format!("{} -j MASQUERADE --random-fully", comment("kubernetes service traffic requiring SNAT")),
    ];
    chain(Table::Nat, "KUBE-POSTROUTING", postrouting);
    let forward = vec![
        "-m conntrack --ctstate INVALID -j DROP".to_owned(),
        format!("{FORWARDING} -m mark --mark {MASQUERADE} -j ACCEPT"),
        format!("{FORWARDING} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"),
    ];
    chain(Table::Filter, "KUBE-FORWARD", forward);
    // For hosts on which another program, such as the portmap plugin, has turned on route_localnet.
    let localnet = "! -s 127.0.0.0/8 -d 127.0.0.0/8 -m comment --comment \"block incoming localnet connections\" \
                    -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP";
    chain(Table::Filter, "KUBE-FIREWALL", Vec::from_iter((config.family == IpFamily::V4).then(|| localnet.to_owned())));

    let to_dns = config.dns_address.filter(|_| serves_dns).map(|address| format!("{} -d {address}", comment("cluster DNS on this node")));
    for (tree, mut rules) in roots {
        match tree {
            Tree::Services => {
                if let Some(to_dns) = &to_dns {
                    rules.insert(0, format!("{to_dns} -j RETURN"));
                }
                // Node ports on loopback are relayed, since DNAT from there needs route_localnet.
                let loopback = if config.family == IpFamily::V4 { "127.0.0.0/8" } else { "::1/128" };
                let remark = comment("kubernetes service nodeports; NOTE: this must be the last rule in this chain");
                rules.push(format!("! -d {loopback} {remark} -m addrtype --dst-type LOCAL -j {}", Tree::NodePorts.root()));
            }
            Tree::NodeAddresses => {
                let host_first = format!("{} -m socket --nowildcard -j RETURN", comment("a program on the host listens on this port"));
                // Without load balancers, the kernel need not have the socket match.
                chain(Table::Nat, INBOUND, if rules.is_empty() { Vec::new() } else { vec![host_first, format!("-j {}", tree.root())] });
            }
            Tree::RejectedExternal => rules.push(format!("-m addrtype --dst-type LOCAL -j {}", Tree::RejectedNodePorts.root())),
            Tree::HealthChecks => {
                if let (Some(to_dns), Some(pods)) = (&to_dns, config.pod_range) {
                    rules.extend(
                        ["udp", "tcp"].map(|protocol| format!("{to_dns} -s {pods} -p {protocol} -m {protocol} --dport 53 -j ACCEPT")),
                    );
                }
            }
            Tree::NodePorts | Tree::RejectedServices | Tree::RejectedNodePorts | Tree::Firewall => {}
        }
        chain(tree.table(), tree.root(), rules);
    }
}

/// Removes the proxy's rules. Once a kube-proxy has taken over the chains that both use, removes only those that it does not know.
pub async fn cleanup() -> Result<()> {
    const ONLY_TRICORN: Owner = Owner { jumps: JUMPS.split_at(2).0, owns: |chain| chain.starts_with(OWN_PREFIX) };
    for family in IpFamily::ALL {
        iptables::cleanup_marked(family, &OWNER, Table::Nat, "KUBE-POSTROUTING", MARKER).await?;
        iptables::cleanup(family, &ONLY_TRICORN).await?;
    }
    Ok(())
}
