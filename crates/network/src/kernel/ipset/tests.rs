//! IP sets in a real kernel, checked with the `ipset` program.
#![allow(clippy::unwrap_used)]

use std::net::{Ipv4Addr, Ipv6Addr};

use super::*;
use crate::testing::Netns;

fn address(text: &str) -> Entry {
    Entry::Address(text.parse().unwrap())
}

fn network(text: &str) -> Entry {
    Entry::Network(text.parse().unwrap())
}

fn members(netns: &Netns, name: &str) -> String {
    netns.sh(&format!("ipset save {name} | sed -n 's/^add {name} //p' | LC_ALL=C sort | xargs")).trim().to_owned()
}

#[test]
fn each_kind_of_set_is_written_and_adopted() {
    let Some(netns) = Netns::new() else { return };
    let port = |text: &str, protocol| Entry::AddressPort(text.parse().unwrap(), protocol, 53);
    // Each set is given entries of both families.
    let fill = |sets: &mut Sets, family| {
        sets.create("t-ip", SetKind::Address, family);
        sets.replace("t-ip", ["10.0.0.1", "fd00::1", "0.0.0.0", "::"].map(address).into());
        sets.create("t-net", SetKind::Network, family);
        sets.replace("t-net", [network("10.0.0.9/24"), network("fd00::9/64"), address("10.1.0.1"), address("fd01::1")].into());
        sets.create("t-port", SetKind::AddressPort, family);
        sets.replace("t-port", [port("10.0.0.1", 6), port("10.0.0.1", 132), port("fd00::1", 17)].into());
    };
    for (family, expected) in [
        (IpFamily::V4, ["10.0.0.1", "10.0.0.0/24 10.1.0.1", "10.0.0.1,sctp:53 10.0.0.1,tcp:53"]),
        (IpFamily::V6, ["fd00::1", "fd00::/64 fd01::1", "fd00::1,udp:53"]),
    ] {
        for _restart in 0..2 {
            let mut sets = Sets::new("t-");
            fill(&mut sets, family);
            netns.block_on(sets.commit()).unwrap();
            assert_eq!(["t-ip", "t-net", "t-port"].map(|name| members(&netns, name)), expected);
            assert!(netns.block_on(sets.verify()).unwrap());
            let listed = netns.block_on(protocol::contents(sets.sets.keys().cloned().collect())).unwrap();
            assert!(sets.sets.iter().all(|(name, set)| listed[name].1 == set.entries));
        }
    }
}

#[test]
fn the_range_of_all_addresses_and_its_halves_are_independent() {
    let Some(netns) = Netns::new() else { return };
    let mut sets = Sets::new("t-");
    sets.create("t-net", SetKind::Network, IpFamily::V4);
    for (entries, expected) in [
        (&["0.0.0.0/0", "128.0.0.0/1"][..], "0.0.0.0/1 128.0.0.0/1"),
        (&["0.0.0.0/0"], "0.0.0.0/1 128.0.0.0/1"),
        (&["128.0.0.0/1"], "128.0.0.0/1"),
        (&[], ""),
    ] {
        sets.replace("t-net", entries.iter().copied().map(network).collect());
        netns.block_on(sets.commit()).unwrap();
        assert_eq!(members(&netns, "t-net"), expected);
        assert!(netns.block_on(sets.verify()).unwrap());
    }
}

#[test]
fn a_set_in_use_is_adopted_and_a_stale_one_goes_once_no_rule_uses_it() {
    let Some(netns) = Netns::new() else { return };
    netns.sh("for set in t-kept t-stale other; do ipset create $set hash:ip; ipset add $set 10.0.0.1; ipset add $set 10.0.0.2; done
              for set in t-kept t-stale; do iptables -w -A INPUT -m set --match-set $set src; done");
    let mut sets = Sets::new("t-");
    sets.create("t-kept", SetKind::Address, IpFamily::V4);
    sets.replace("t-kept", ["10.0.0.2", "10.0.0.3"].map(address).into());
    netns.block_on(sets.commit()).unwrap();
    netns.block_on(sets.destroy_removed()).unwrap();
    assert_eq!(members(&netns, "t-kept"), "10.0.0.2 10.0.0.3");
    assert_eq!(members(&netns, "t-stale"), "10.0.0.1 10.0.0.2");

    netns.sh("iptables -w -F INPUT");
    netns.block_on(cleanup("t-k")).unwrap();
    netns.block_on(sets.destroy_removed()).unwrap();
    assert_eq!(netns.sh("ipset list -n"), "other\n");
}

#[test]
fn what_another_program_changed_is_repaired() {
    let Some(netns) = Netns::new() else { return };
    let mut sets = Sets::new("t-");
    sets.create("t-ip", SetKind::Address, IpFamily::V4);
    sets.add("t-ip", address("10.0.0.1"));
    netns.block_on(sets.commit()).unwrap();
    for damage in ["ipset flush t-ip", "ipset add t-ip 10.0.0.7", "ipset destroy t-ip"] {
        netns.sh(damage);
        assert!(!netns.block_on(sets.verify()).unwrap(), "{damage}");
        netns.block_on(sets.commit()).unwrap();
        assert_eq!(members(&netns, "t-ip"), "10.0.0.1");
    }
    netns.sh("ipset destroy t-ip");
    sets.add("t-ip", address("10.0.0.2"));
    netns.block_on(sets.commit()).unwrap();
    assert_eq!(members(&netns, "t-ip"), "10.0.0.1 10.0.0.2");
}

#[test]
fn a_set_holds_the_pods_of_the_largest_cluster() {
    let Some(netns) = Netns::new() else { return };
    let mut sets = Sets::new("t-");
    sets.create("t-4", SetKind::Address, IpFamily::V4);
    sets.replace("t-4", (1..=150_000).map(|number| Entry::Address(Ipv4Addr::from_bits(number).into())).collect());
    sets.create("t-6", SetKind::AddressPort, IpFamily::V6);
    sets.replace("t-6", (1..=5_000).map(|number| Entry::AddressPort(Ipv6Addr::from_bits(number).into(), 6, 80)).collect());
    netns.block_on(sets.commit()).unwrap();
    assert_eq!(netns.sh("ipset list -t | sed -n 's/Number of entries: //p'"), "150000\n5000\n");
    assert_eq!(netns.block_on(protocol::contents(vec!["t-6".into()])).unwrap()["t-6"].1, sets.sets["t-6"].entries);
}
