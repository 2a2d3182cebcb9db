use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use super::super::announcer::STEP_INTERVAL;
use super::super::election::{Action, Election, LIFETIME};
use super::super::frames::{Claim, Mac};

const SECOND: Duration = Duration::from_secs(1);

struct Host {
    mac: Mac,
    /// `None` while no agent runs.
    election: Option<Election>,
    is_stopped: bool,
    is_reluctant: bool,
    /// Until when the kernel has the address.
    expires: Option<Instant>,
    /// Hosts hear each other if this is equal.
    segment: usize,
    inbox: Vec<Claim>,
    actions: Vec<Action>,
}

/// Hosts that step at the same instants, which is the worst case for collisions.
struct Link {
    address: IpAddr,
    hosts: Vec<Host>,
    now: Instant,
}

impl Link {
    /// `seed` changes the ranks.
    fn new(seed: u8, count: u8) -> Self {
        let (address, now) = (Ipv4Addr::new(10, 0, 0, seed).into(), Instant::now());
        let host = |number| {
            let mac = Mac([2, 0, 0, 0, 0, number]);
            let (election, inbox, actions) = (Some(Election::standby(address, mac, now)), Vec::new(), Vec::new());
            Host { mac, election, is_stopped: false, is_reluctant: false, expires: None, segment: 0, inbox, actions }
        };
        Self { address, hosts: (0..count).map(host).collect(), now }
    }

    fn holders(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|&index| self.hosts[index].expires.is_some_and(|expires| expires > self.now)).collect()
    }

    fn step(&mut self) {
        self.now += STEP_INTERVAL;
        let (address, now, mut frames) = (self.address, self.now, Vec::new());
        for (index, host) in self.hosts.iter_mut().enumerate() {
            let inbox = std::mem::take(&mut host.inbox);
            let Some(election) = host.election.as_mut().filter(|_| !host.is_stopped) else { continue };
            let mut actions: Vec<_> = inbox.iter().filter_map(|claim| election.hear(claim, now)).collect();
            actions.extend(election.tick(host.is_reluctant, now));
            for &action in &actions {
                match action {
                    Action::Claim | Action::Renew => host.expires = Some(now + LIFETIME),
                    Action::Release => host.expires = None,
                    Action::Announce if !election.is_holding() => {}
                    _ => frames.push((index, action)),
                }
            }
            host.actions.extend(actions);
        }
        let holders = self.holders();
        for (from, action) in frames {
            let segment = self.hosts[from].segment;
            for other in (0..self.hosts.len()).filter(|other| *other != from) {
                let (speaker, listener) = match action {
                    _ if self.hosts[other].segment != segment => continue,
                    Action::Announce => (from, other),
                    Action::Probe if holders.contains(&other) => (other, from),
                    _ => continue,
                };
                let claim = Claim { address, mac: self.hosts[speaker].mac, is_announcement: action == Action::Announce };
                self.hosts[listener].inbox.push(claim);
            }
        }
    }

    /// Runs for `duration`, and returns the holders after each step.
    fn run(&mut self, duration: Duration) -> Vec<Vec<usize>> {
        let steps = duration.as_millis() / STEP_INTERVAL.as_millis();
        let step = |_| {
            self.step();
            self.holders()
        };
        (0..steps).map(step).collect()
    }

    /// Asserts that one host has the address after `within` and keeps it, and returns that host.
    fn elect(&mut self, within: Duration) -> usize {
        let holders = self.run(within).pop().unwrap();
        assert_eq!(holders.len(), 1, "{}", self.address);
        assert!(self.run(10 * SECOND).iter().all(|later| *later == holders), "{}", self.address);
        holders[0]
    }
}

#[test]
fn another_host_takes_over_within_four_seconds_and_two_hold_only_for_a_moment() {
    let mut winners = [0; 5];
    for seed in 0..100 {
        let mut link = Link::new(seed, 5);
        let first = link.elect(4 * SECOND);
        winners[first] += 1;
        link.hosts.remove(first);
        assert!(link.run(7 * SECOND / 2).iter().filter(|holders| holders.len() > 1).count() <= 1);
        link.elect(STEP_INTERVAL);
    }
    assert!(winners.iter().all(|count| *count >= 10), "{winners:?}");
}

#[test]
fn the_address_stays_while_its_agent_restarts_and_when_a_better_host_joins() {
    for seed in 0..20 {
        let mut link = Link::new(seed, 3);
        link.hosts[0].election = None;
        let holder = link.elect(4 * SECOND);
        link.hosts[0].election = Some(Election::standby(link.address, link.hosts[0].mac, link.now));
        link.hosts[holder].election = None;
        assert!(link.run(15 * SECOND).iter().all(|holders| *holders == [holder]));
        link.hosts[holder].election = Some(Election::holding(link.address, link.hosts[holder].mac, link.now));
        assert!(link.run(60 * SECOND).iter().all(|holders| *holders == [holder]));
        assert!(!link.hosts.iter().flat_map(|host| &host.actions).any(|action| matches!(action, Action::ReportForeign(_))));
    }
}

#[test]
fn a_stopped_agent_loses_the_address_and_does_not_take_it_back() {
    let mut link = Link::new(1, 2);
    let holder = link.elect(4 * SECOND);
    link.hosts[holder].is_stopped = true;
    let next = link.elect(LIFETIME + 4 * SECOND);
    link.hosts[holder].is_stopped = false;
    assert!(next != holder && link.run(10 * SECOND).iter().all(|holders| *holders == [next]));
}

#[test]
fn one_holder_is_left_soon_after_a_partition_heals() {
    for seed in 0..20 {
        let mut link = Link::new(seed, 4);
        link.hosts.iter_mut().enumerate().for_each(|(index, host)| host.segment = index);
        assert_eq!(link.run(5 * SECOND).pop().unwrap().len(), 4);
        link.hosts.iter_mut().for_each(|host| host.segment = 0);
        link.elect(3 * SECOND / 2);
    }
}

#[test]
fn a_reluctant_host_claims_only_when_it_is_alone() {
    for seed in 0..20 {
        let mut link = Link::new(seed, 2);
        link.hosts[0].is_reluctant = true;
        assert_eq!(link.elect(4 * SECOND), 1);
        link.hosts.pop();
        assert_eq!(link.elect(5 * SECOND), 0);
    }
}

#[test]
fn a_foreign_machine_keeps_its_address_whatever_its_rank_and_is_reported_once() {
    for seed in 0..20 {
        let mut link = Link::new(seed, 2);
        link.hosts[1].election = None;
        assert_eq!(link.elect(4 * SECOND), 0);
        link.hosts[1].expires = Some(link.now + 1000 * SECOND);
        assert_eq!(link.elect(6 * SECOND), 1);
        assert!(link.run(90 * SECOND).iter().all(|holders| *holders == [1]));
        assert_eq!(link.hosts[0].actions.iter().filter(|action| **action == Action::ReportForeign(link.hosts[1].mac)).count(), 1);
    }
}
