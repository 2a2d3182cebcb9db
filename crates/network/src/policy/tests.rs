//! Compares the compiler with the evaluator of `explain`, on random clusters that change step by step.

#![allow(clippy::unwrap_used)]

mod draw;
mod interpreter;
mod packets;
mod world;

use std::ops::Range;

use tricorn_client::Key;
use tricorn_meta::IpFamily::{self, V4, V6};

use super::explain::{Protocol, Verdict};
use super::state::{SetChange, State, Step};
use crate::kernel::ipset::Entry;
use crate::kernel::iptables::Ruleset;
use interpreter::{Interpreter, Packet};
use world::{Host, NODES, Probe, World};

const FAMILIES: [&[IpFamily]; 4] = [&[V4, V6], &[V4], &[V6, V4], &[V6]];
const ROUNDS: usize = 12;
const PROBES_PER_ROUND: usize = 50;

/// Changes the compiler's output, to show that the comparison notices.
type Mistake = fn(&mut [Step]);

/// How often each verdict was seen for a direction.
#[derive(Debug, Default)]
struct Tally {
    not_isolated: usize,
    allowed: usize,
    denied: usize,
}

impl Tally {
    fn count(&mut self, verdict: &Verdict) {
        match verdict {
            Verdict::NotIsolated => self.not_isolated += 1,
            Verdict::Allowed { .. } => self.allowed += 1,
            Verdict::Denied { .. } => self.denied += 1,
            _ => {}
        }
    }
}

/// The packet as `node` filters it. `None` if it takes another way, or the node itself sends it.
fn packet_at(node: usize, probe: &Probe) -> Option<Packet> {
    let (from_port, to_bridge) = (probe.from.bridge_port(node), probe.to.bridge_port(node).is_some());
    (probe.from != Host::Node(node) && (from_port.is_some() || to_bridge)).then(|| Packet {
        source: probe.from.address(probe.family),
        destination: probe.to.address(probe.family),
        protocol: match probe.protocol {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        },
        port: probe.port,
        from_port,
        to_bridge,
        to_node: probe.to == Host::Node(node) || probe.to == Host::Dns,
    })
}

/// Makes a few changes. Returns whether the compilers have also forgotten what the kernel holds.
fn advance(world: &mut World) -> bool {
    (0..=world.draw.below(4)).for_each(|_| world.change());
    match world.draw.below(12) {
        0 => world.restart_agents(),
        1 => world.compilers.iter_mut().for_each(State::reset),
        _ => return false,
    }
    true
}

/// Runs one seed, and returns the first disagreement.
fn compare(seed: u64, mistake: Mistake, tally: &mut Tally) -> Result<(), String> {
    let mut world = World::new(seed, FAMILIES[seed as usize % FAMILIES.len()]);
    let mut kernels: [Interpreter; NODES] = Default::default();
    for round in 0..ROUNDS {
        if round > 0 && advance(&mut world) {
            kernels = Default::default();
        }
        let probes: Vec<_> = (0..PROBES_PER_ROUND).map(|_| world.probe()).collect();
        let reports: Vec<_> = probes.iter().map(|probe| world.evaluate(probe)).collect();
        reports.iter().flat_map(|report| [&report.egress, &report.ingress]).for_each(|verdict| tally.count(verdict));
        for (node, kernel) in kernels.iter_mut().enumerate() {
            let mut steps = world.compilers[node].take_steps();
            mistake(&mut steps);
            let seen: Vec<_> =
                probes.iter().zip(&reports).filter_map(|(probe, report)| Some((probe, report, packet_at(node, probe)?))).collect();
            let verdicts = |kernel: &Interpreter| seen.iter().map(|(.., packet)| kernel.passes(packet)).collect::<Vec<_>>();
            let mut history = vec![verdicts(kernel)];
            for step in &steps {
                kernel.apply(step);
                history.push(verdicts(kernel));
            }
            for (index, (probe, report, _)) in seen.iter().enumerate() {
                let passed: Vec<bool> = history.iter().map(|verdicts| verdicts[index]).collect();
                let must_pass = world.must_pass(node, probe, report);
                let slipped_through = !passed[0] && !must_pass && passed.contains(&true);
                if passed.last() != Some(&must_pass) || slipped_through {
                    let objects = world.describe(probe);
                    return Err(format!(
                        "seed {seed}, round {round}, node {node}: passed before and after each step: {passed:?}\n{report}{objects}"
                    ));
                }
            }
        }
    }
    for (state, kernel) in world.compilers.iter_mut().zip(&mut kernels) {
        world.cluster.policies.iter().for_each(|policy| state.remove_policy(&Key::of(policy)));
        state.take_steps().iter().for_each(|step| kernel.apply(step));
        assert!(!kernel.has_unused_sets(), "seed {seed}: sets outlive their policies");
    }
    Ok(())
}

fn assert_agreement(seeds: Range<u64>) {
    let mut tally = Tally::default();
    for seed in seeds {
        compare(seed, |_| {}, &mut tally).unwrap_or_else(|disagreement| panic!("{disagreement}"));
    }
    eprintln!("{tally:?}");
    let counts = [tally.not_isolated, tally.allowed, tally.denied];
    assert!(counts.iter().all(|count| count * 10 > counts.iter().sum()), "a verdict is too rare to be tested: {tally:?}");
}

/// Also: between the writes of one change, nothing passes that is denied both before and after it.
#[test]
fn the_rules_agree_with_the_evaluator() {
    assert_agreement(0..60);
}

#[test]
#[ignore = "long: make test-long"]
fn the_rules_agree_with_the_evaluator_for_many_seeds() {
    assert_agreement(60..1000);
}

fn replace_in_rules(steps: &mut [Step], old: &str, new: &str) {
    for step in steps {
        if let Step::Rules(_, rules) = step {
            let mut changed = Ruleset::default();
            for (table, name, rules) in rules.chains() {
                changed.chain(table, name).extend(rules.iter().map(|rule| rule.replace(old, new)));
            }
            *rules = changed;
        }
    }
}

fn edit_sets(steps: &mut [Step], mut keep: impl FnMut(&mut SetChange) -> bool) {
    for step in steps {
        if let Step::Sets(changes) = step {
            changes.retain_mut(&mut keep);
        }
    }
}

fn lose_entries(steps: &mut [Step], is_lost: fn(&Entry) -> bool) {
    edit_sets(steps, |change| {
        if let SetChange::Create { entries, .. } = change {
            entries.retain(|entry| !is_lost(entry));
        }
        true
    });
}

#[test]
fn planted_mistakes_are_found() {
    let mistakes: [(&str, Mistake); 10] = [
        ("a range ends one port early", |steps| replace_in_rules(steps, "79:82", "79:81")),
        ("the last of many ports is lost", |steps| replace_in_rules(steps, ",80:81", "")),
        ("SCTP is taken for TCP", |steps| replace_in_rules(steps, "-p sctp", "-p tcp")),
        ("the wrong address is matched", |steps| replace_in_rules(steps, " src ", " dst ")),
        ("DNS has another address", |steps| replace_in_rules(steps, "-d 10.43.0.10/", "-d 10.43.0.11/")),
        ("a pod stays in a set", |steps| edit_sets(steps, |change| !matches!(change, SetChange::Delete(..)))),
        ("a pod is not added to a set", |steps| edit_sets(steps, |change| !matches!(change, SetChange::Add(..)))),
        ("named UDP ports are lost", |steps| lose_entries(steps, |entry| matches!(entry, Entry::AddressPort(_, 17, _)))),
        ("IPv6 blocks are lost", |steps| lose_entries(steps, |entry| matches!(entry, Entry::Network(network) if network.addr().is_ipv6()))),
        ("entries are added before others are deleted", |steps| {
            steps.sort_by_key(|step| !matches!(step, Step::Sets(changes) if matches!(changes[0], SetChange::Add(..))));
        }),
    ];
    for (name, mistake) in mistakes {
        assert!((0..200).any(|seed| compare(seed, mistake, &mut Tally::default()).is_err()), "not found: {name}");
    }
}
