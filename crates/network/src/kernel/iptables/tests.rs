//! The applier in a real kernel, with each back end.
#![allow(clippy::unwrap_used)]

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::testing::Netns;

const fn forward(to: &'static str, position: Position) -> Jump {
    Jump { table: Table::Filter, from: "FORWARD", matches: "", to, position }
}

const POLICY: Owner = Owner { jumps: &[forward("TRICORN-NP", Position::Policy)], owns: |chain| chain.starts_with("TRICORN-NP") };
const GUARD: Owner = Owner { jumps: &[forward("TRICORN-LB", Position::Guard)], owns: |chain| chain.starts_with("TRICORN-LB") };
const PODS: Owner = Owner { jumps: &[forward("TRICORN-FORWARD", Position::Accept)], owns: |chain| chain == "TRICORN-FORWARD" };
const PROXY: Owner = Owner {
    jumps: &[
        Jump { matches: "-m conntrack --ctstate NEW -m comment --comment \"portals\"", ..forward("KUBE-SERVICES", Position::Services) },
        forward("KUBE-FORWARD", Position::Services),
        Jump { table: Table::Nat, from: "OUTPUT", matches: "", to: "KUBE-SERVICES", position: Position::Services },
    ],
    owns: |chain| chain.starts_with("KUBE-") && chain != "KUBE-IPTABLES-HINT",
};

struct Host {
    netns: Netns,
    backend: Backend,
}

fn hosts() -> impl Iterator<Item = Host> {
    Backend::ALL.into_iter().filter_map(|backend| Some(Host { netns: Netns::with_backend(backend)?, backend }))
}

impl Host {
    /// Runs iptables once for each of the argument lists that `;` separates.
    fn iptables(&self, commands: &str) -> String {
        self.netns.sh(&commands.split(';').map(|arguments| format!("iptables-{} -w {arguments}\n", self.backend)).collect::<String>())
    }

    fn rules(&self, table: Table, chain: &str) -> Vec<String> {
        let prefix = format!("-A {chain} ");
        self.iptables(&format!("-t {table} -S {chain}")).lines().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect()
    }

    /// The targets of the rules in FORWARD.
    fn order(&self) -> String {
        self.rules(Table::Filter, "FORWARD").iter().filter_map(|rule| ruleset::target(rule)).collect::<Vec<_>>().join(" ")
    }

    fn commit(&self, applier: &mut Applier) -> bool {
        self.netns.block_on(applier.commit()).unwrap()
    }

    fn verify(&self, applier: &mut Applier) -> bool {
        self.netns.block_on(applier.verify()).unwrap()
    }

    fn start(&self, owner: Owner) -> Applier {
        let mut applier = applier(IpFamily::V4, owner);
        self.commit(&mut applier);
        applier
    }
}

/// An applier with one rule in each chain that the owner jumps to.
fn applier(family: IpFamily, owner: Owner) -> Applier {
    let mut applier = Applier::new(family, owner);
    for jump in owner.jumps {
        applier.set_chain(jump.table, jump.to, vec![rule(1)]);
    }
    applier
}

/// A rule in the form in which the kernel prints it.
fn rule(port: u16) -> String {
    format!("-p udp -m udp --dport {port} -j ACCEPT")
}

#[test]
fn owners_that_start_at_once_are_in_order_around_the_rules_of_the_host_and_of_an_earlier_release() {
    for host in hosts() {
        host.iptables(
            "-N KUBE-FORWARD; -N TRICORN-FORWARD; -A FORWARD -j KUBE-FORWARD; -A FORWARD -s 192.0.2.0/24 -j DROP; -A FORWARD -j LOG; \
             -A FORWARD -j REJECT; -A FORWARD -j TRICORN-FORWARD",
        );
        let mut appliers = [PODS, POLICY, PROXY, GUARD].map(|owner| applier(IpFamily::V4, owner));
        host.netns.block_on(futures::future::try_join_all(appliers.iter_mut().map(Applier::commit))).unwrap();
        assert_eq!(host.order(), "TRICORN-NP TRICORN-LB KUBE-SERVICES KUBE-FORWARD DROP TRICORN-FORWARD LOG REJECT");
        assert!(appliers.iter_mut().all(|applier| host.verify(applier)));

        host.iptables("-I FORWARD -i docker0 -j ACCEPT");
        assert!(!host.verify(&mut appliers[3]));
        assert!(host.commit(&mut appliers[3]));
        assert_eq!(host.order(), "TRICORN-NP TRICORN-LB ACCEPT KUBE-SERVICES KUBE-FORWARD DROP TRICORN-FORWARD LOG REJECT");
        assert!(appliers.iter_mut().all(|applier| host.verify(applier)));
    }
}

#[test]
fn pods_are_accepted_behind_the_filters_of_a_firewall_and_before_its_default() {
    for host in hosts() {
        host.iptables(
            "-P FORWARD DROP; -N allowed; -A allowed -s 10.0.0.0/8 -j RETURN; -A allowed -j DROP; -N logging; -N reject; -N track; \
             -A FORWARD -j allowed; -A FORWARD -j logging; -A FORWARD -j reject; -A FORWARD -j track",
        );
        let mut pods = host.start(PODS);
        assert_eq!(host.order(), "allowed logging reject track TRICORN-FORWARD");
        for (change, order) in [
            ("-A reject -j REJECT", "allowed logging TRICORN-FORWARD reject track"),
            ("-F reject; -A logging -m limit --limit 3/min -j LOG", "allowed TRICORN-FORWARD logging reject track"),
            ("-A FORWARD -d 192.0.2.1 -j DROP", "allowed logging reject track DROP TRICORN-FORWARD"),
        ] {
            host.iptables(change);
            assert!(!host.verify(&mut pods), "{change}");
            host.commit(&mut pods);
            assert_eq!(host.order(), order);
        }
    }
}

#[test]
fn damage_is_found_also_among_routine_writes_and_is_repaired() {
    for host in hosts() {
        let mut policy = host.start(POLICY);
        let mut proxy = host.start(PROXY);
        let damages =
            ["-F", "-D TRICORN-NP 1", "-I TRICORN-NP -j ACCEPT", "-R TRICORN-NP 1 -j RETURN", "-D FORWARD 1", "-F; -X TRICORN-NP"];
        for (port, damage) in (2..).zip(damages) {
            assert!(host.verify(&mut policy));
            host.iptables(damage);
            proxy.set_chain(Table::Nat, "KUBE-SERVICES", vec![rule(port)]);
            host.commit(&mut proxy);
            assert!(!host.verify(&mut policy), "{damage}");
            host.commit(&mut policy);
            assert_eq!(host.rules(Table::Filter, "TRICORN-NP"), [rule(1)]);
            assert!(host.order().starts_with("TRICORN-NP"));
        }
    }
}

#[test]
fn routine_writes_do_not_make_nft_rules_need_a_check() {
    let Some(netns) = Netns::with_backend(Backend::Nft) else { return };
    netns.block_on(async {
        let mut proxy = applier(IpFamily::V4, PROXY);
        proxy.commit().await.unwrap();
        let namespace = Namespace::current().unwrap();
        let epoch = namespace.writes.lock().await.epoch().await;
        assert!(proxy.verify().await.unwrap());
        proxy.set_chain(Table::Nat, "KUBE-SERVICES", vec![rule(2)]);
        proxy.set_chain(Table::Filter, "KUBE-SERVICES", vec![rule(2)]);
        proxy.commit().await.unwrap();
        assert_eq!(namespace.writes.lock().await.epoch().await, epoch);
    });
}

#[test]
fn random_edits_of_a_long_chain_write_only_the_new_rules() {
    for host in hosts() {
        let mut random = StdRng::seed_from_u64(79);
        let mut proxy = host.start(PROXY);
        let mut rules: Vec<String> = (1..60).map(rule).collect();
        for round in 0..16 {
            for port in (0..3).map(|edit| 100 + round * 3 + edit) {
                let index = [0, rules.len() - 1, random.random_range(0..rules.len())][random.random_range(0..3)];
                match random.random_range(0..4) {
                    0 => drop(rules.remove(index)),
                    1 => rules[index] = rule(port),
                    2 => rules.insert(index, rule(port)),
                    _ => rules.insert(index + 1, rule(port)),
                }
            }
            proxy.set_chain(Table::Nat, "KUBE-SERVICES", rules.clone());
            host.commit(&mut proxy);
            assert_eq!(host.rules(Table::Nat, "KUBE-SERVICES"), rules);
            assert!(round == 0 || proxy.last_written(Table::Nat) <= 3);
            assert_eq!(proxy.rule_count(Table::Nat), rules.len());
        }
        assert!(!host.commit(&mut proxy));
    }
}

#[test]
fn thousands_of_chains_are_written_adopted_and_deleted() {
    for host in hosts() {
        let mut many = Ruleset::default();
        for port in 1..=2500 {
            let chain = hashed_name("KUBE-SVC-", &port.to_string());
            many.rule(Table::Nat, &chain, format!("-m udp -p udp -d 10.1.0.1 --dport {port} -j DNAT --to-destination 10.0.0.1"));
            many.rule(Table::Nat, &chain, "-j RETURN");
            many.rule(Table::Nat, "KUBE-SERVICES", format!("-j {chain}"));
        }
        for written in [7500, 0] {
            let mut proxy = Applier::new(IpFamily::V4, PROXY);
            proxy.replace(&Ruleset::default(), &many);
            host.commit(&mut proxy);
            assert_eq!(proxy.last_written(Table::Nat), written);
            assert!(host.verify(&mut proxy));
        }
        host.start(PROXY);
        assert_eq!(host.iptables("-t nat -S").matches("-N ").count(), 1);
    }
}

#[test]
fn a_restart_keeps_affinity_and_the_counters_of_unchanged_chains() {
    for host in hosts() {
        let start = || {
            let mut proxy = applier(IpFamily::V4, PROXY);
            proxy.set_chain(Table::Nat, "KUBE-SERVICES", vec!["-j KUBE-SEP".into(), rule(1)]);
            proxy.set_chain(Table::Nat, "KUBE-SEP", vec!["-m conntrack --ctstate NEW -m recent --name KUBE-SEP --set".into()]);
            host.commit(&mut proxy);
            proxy
        };
        start();
        host.netns.enter(|| std::net::UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"x", "127.0.0.1:1").unwrap());
        let proxy = start();
        assert_eq!(proxy.last_written(Table::Nat), 1);
        assert!(host.netns.sh("cat /proc/net/xt_recent/KUBE-SEP").contains("src=127.0.0.1"));
        let counts = host.netns.block_on(packet_counts(IpFamily::V4, Table::Nat, "KUBE-SERVICES")).unwrap();
        assert_eq!(counts, [("-j KUBE-SEP".to_owned(), 1), (rule(1), 1)]);
    }
}

#[test]
fn a_refused_rule_is_quoted_and_the_next_commit_recovers() {
    for host in hosts() {
        let mut policy = host.start(POLICY);
        policy.set_chain(Table::Filter, "TRICORN-NP", vec!["-p udp --dport nonsense".into()]);
        let error = host.netns.block_on(policy.commit()).unwrap_err().to_string();
        assert!(error.ends_with("(the line is `-A TRICORN-NP -p udp --dport nonsense`)"), "{error}");
        assert_eq!(host.rules(Table::Filter, "TRICORN-NP"), [rule(1)]);

        let comments = ["", "-t nat", "a\" -j ACCEPT\n-F\n", "a\\", "!", &"é".repeat(300)];
        policy.set_chain(Table::Filter, "TRICORN-NP", comments.iter().map(|text| format!("{} -j DROP", comment(text))).collect());
        host.commit(&mut policy);
        assert_eq!(host.rules(Table::Filter, "TRICORN-NP").iter().filter(|rule| rule.ends_with(" -j DROP")).count(), comments.len());
        assert!(host.verify(&mut policy));
    }
}

#[test]
fn a_jump_exists_while_its_chain_does_and_cleanup_spares_other_owners() {
    for host in hosts() {
        let mut guard = host.start(GUARD);
        host.start(PODS);
        host.start(PROXY);
        host.netns.block_on(applier(IpFamily::V6, PROXY).commit()).unwrap();
        guard.remove_chain(Table::Filter, "TRICORN-LB");
        host.commit(&mut guard);
        assert_eq!(host.order(), "KUBE-SERVICES KUBE-FORWARD TRICORN-FORWARD");
        let save = format!("iptables-{0}-save; ip6tables-{0}-save", host.backend);
        for family in IpFamily::ALL {
            host.netns.block_on(cleanup_marked(family, &PROXY, Table::Nat, "KUBE-SERVICES", "another program")).unwrap();
            assert!(host.netns.sh(&save).contains("KUBE-SERVICES"));
            host.netns.block_on(cleanup(family, &PROXY)).unwrap();
        }
        assert!(!host.netns.sh(&save).contains("KUBE-SERVICES"));
        assert_eq!(host.order(), "TRICORN-FORWARD");
        host.netns.block_on(cleanup_marked(IpFamily::V4, &PODS, Table::Filter, "TRICORN-FORWARD", "--dport 1")).unwrap();
        assert_eq!(host.order(), "");
    }
}

#[test]
fn the_back_end_with_the_clusters_chains_or_else_the_hosts_rules_is_chosen() {
    for (backend, other) in [(Backend::Nft, Backend::Legacy), (Backend::Legacy, Backend::Nft)] {
        let Some(netns) = Netns::new() else { return };
        netns.block_on(cleanup(IpFamily::V4, &PROXY)).unwrap();
        netns.sh(&format!("iptables-{backend} -w -P FORWARD DROP"));
        assert_eq!(netns.block_on(Backend::detect()).unwrap(), backend);
        assert_eq!(netns.sh(&format!("iptables-{other}-save 2>/dev/null | grep -v '^#' || true")), "");
        netns.sh(&format!("iptables-{other} -w -N TRICORN-FORWARD"));
        assert_eq!(netns.block_on(Backend::detect()).unwrap(), other);
    }
}
