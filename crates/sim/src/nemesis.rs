//! The nemesis injects faults, chosen by the seed.

use crate::cluster::{Cluster, MemberState, bring_up, url};
use crate::network::NetworkConditions;
use crate::plan::Fault;
use crate::rng::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The nemesis adds no members beyond this many.
const MAX_MEMBERS: usize = 7;

/// The fault injector of one run.
pub struct Nemesis {
    cluster: Arc<Cluster>,
    rng: Rng,
}

impl Nemesis {
    /// Creates the nemesis for a cluster.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let rng = Rng::new(cluster.plan.seed, "nemesis");
        Self { cluster, rng }
    }

    /// Injects faults until the deadline.
    pub async fn run(mut self, until: Instant) {
        let faults = self.cluster.plan.faults.clone();
        while Instant::now() < until {
            let pause = self.rng.ms(50, self.cluster.plan.pause_ms);
            sleep(pause).await;
            // The most frequent action is to heal partitions and end slowdowns.
            if self.rng.chance(300) {
                self.heal();
                continue;
            }
            if let Some(fault) = self.rng.pick(&faults) {
                self.inject(fault).await;
            }
        }
    }

    fn note(&self, what: &str) {
        self.cluster.checker.trace.note(&format!("nemesis: {what}"));
    }

    fn heal(&mut self) {
        self.note("heals the network and disks");
        self.cluster.net.heal();
        self.cluster.net.set_conditions(self.cluster.plan.conditions);
        self.cluster.set_disk_ms(self.cluster.plan.disk_ms);
    }

    /// A random running member, biased towards the leader.
    fn pick_victim(&mut self) -> Option<usize> {
        let leader = self.cluster.leader().filter(|_| self.rng.chance(500));
        leader.or_else(|| self.rng.pick(&self.cluster.members_in(MemberState::On)))
    }

    async fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Crash => {
                if let Some(member) = self.pick_victim() {
                    self.crash(member);
                }
            }
            Fault::PowerCut => {
                self.note("cuts the power of all members");
                for member in self.cluster.members_in(MemberState::On) {
                    self.cluster.crash(member);
                    self.restart_later(member);
                }
            }
            Fault::Restart => {
                if let Some(member) = self.pick_victim() {
                    self.note(&format!("stops s{member}"));
                    self.cluster.stop(member).await;
                    self.restart_later(member);
                }
            }
            Fault::Partition => self.partition(),
            Fault::Reset => {
                let all = self.cluster.members_in(MemberState::On);
                if let (Some(one), Some(other)) = (self.rng.pick(&all), self.rng.pick(&all)) {
                    self.note(&format!("resets the connections between s{one} and s{other}"));
                    self.cluster.net.reset(&url(one), &url(other));
                }
            }
            Fault::Freeze => self.freeze(),
            Fault::Clock => {
                let by = i64::try_from(self.rng.between(0, 7_200_000)).unwrap_or(0) - 3_600_000;
                if let Some(host) = self.pick_victim().and_then(|member| self.cluster.host(member)) {
                    host.jump_clock(by);
                }
            }
            Fault::SlowDisk => {
                self.note("slows disks down");
                self.cluster.set_disk_ms(200);
            }
            Fault::SlowNetwork => {
                self.note("slows the network down");
                let slow = NetworkConditions { latency_ms: (5, 180), ..self.cluster.plan.conditions };
                self.cluster.net.set_conditions(slow);
            }
            Fault::SyncError => self.fail_sync(),
            Fault::Transfer => self.transfer(),
            Fault::Membership => self.change_members().await,
            Fault::Loss => self.lose_disk(),
            Fault::Rot => self.corrupt_state(),
            Fault::Amnesia => self.corrupt_log().await,
        }
    }

    fn crash(&mut self, member: usize) {
        if self.rng.chance(500) {
            self.note(&format!("cuts the power of s{member}"));
            self.cluster.crash(member);
        } else if let Some(host) = self.cluster.host(member) {
            let max_steps = [10, 200, 3000][self.rng.index(3)];
            let steps = self.rng.between(1, max_steps);
            self.note(&format!("will cut the power of s{member} after {steps} steps"));
            host.crash_in(steps);
        }
        self.restart_later(member);
    }

    /// Restarts a member after a random delay, if it is off by then.
    fn restart_later(&mut self, member: usize) {
        let after = if self.rng.chance(300) { self.rng.ms(0, 50) } else { self.rng.ms(50, 6000) };
        let cluster = self.cluster.clone();
        tokio::spawn(async move {
            sleep(after).await;
            bring_up(&cluster, member).await;
        });
    }

    fn partition(&mut self) {
        let all = self.cluster.members_in(MemberState::On);
        let side: Vec<usize> = match self.cluster.leader().filter(|_| self.rng.chance(400)) {
            Some(leader) => vec![leader],
            None => all.iter().copied().filter(|_| self.rng.chance(400)).collect(),
        };
        let (outbound, inbound) = [(true, true), (true, true), (true, false), (false, true)][self.rng.index(4)];
        self.cut_off(&side, &all, outbound, inbound);
    }

    fn cut_off(&self, side: &[usize], all: &[usize], outbound: bool, inbound: bool) {
        self.note(&format!("partitions {side:?} off, outbound {outbound}, inbound {inbound}"));
        for inside in side {
            for outside in all.iter().filter(|member| !side.contains(member)) {
                if outbound {
                    self.cluster.net.cut(&url(*inside), &url(*outside));
                }
                if inbound {
                    self.cluster.net.cut(&url(*outside), &url(*inside));
                }
            }
        }
    }

    fn freeze(&mut self) {
        let Some(member) = self.pick_victim() else { return };
        let Some(host) = self.cluster.host(member) else { return };
        let duration = if self.rng.chance(500) { self.rng.ms(100, 1500) } else { self.rng.ms(1000, 6000) };
        self.note(&format!("freezes s{member} for {} ms", duration.as_millis()));
        host.freeze();
        let trace = self.cluster.checker.trace.clone();
        tokio::spawn(async move {
            sleep(duration).await;
            trace.note(&format!("s{member} resumed"));
            host.thaw();
        });
    }

    fn fail_sync(&mut self) {
        let Some(member) = self.pick_victim() else { return };
        let Some(disk) = self.cluster.disk(member) else { return };
        let after = self.rng.below(30);
        self.note(&format!("will fail an fsync of s{member} after {after} successful ones"));
        disk.fail_sync_in(Some(after), self.rng.chance(500));
        // A supervisor would restart a member that stops after a failed fsync.
        let (cluster, wait) = (self.cluster.clone(), self.rng.ms(500, 6000));
        tokio::spawn(async move {
            sleep(wait).await;
            cluster.crash(member);
            bring_up(&cluster, member).await;
        });
    }

    fn transfer(&mut self) {
        let Some(target) = self.rng.pick(&self.cluster.ready()) else { return };
        let (Some(id), Some(via)) = (self.cluster.id(target), self.rng.pick(&self.cluster.ready())) else { return };
        self.note(&format!("asks s{via} to transfer leadership to s{target}"));
        let cluster = self.cluster.clone();
        tokio::spawn(async move {
            let moved = cluster.request(via, |store| async move { store.move_leader(id).await }).await;
            cluster.checker.trace.note(&format!("leadership transfer to s{target}: {}", describe(moved.as_ref())));
        });
    }

    async fn change_members(&mut self) {
        // A cluster cannot survive losing one member's data and removing another at the same time.
        if self.cluster.repairing().is_some() || self.cluster.corrupt_member().is_some() {
            return;
        }
        let (on, off) = (self.cluster.members_in(MemberState::On), self.cluster.members_in(MemberState::Off));
        let Some(via) = self.rng.pick(&self.cluster.ready()) else { return };
        let all = on.len() + off.len();
        if all < MAX_MEMBERS && (all <= 3 || self.rng.chance(500)) {
            add_member(&self.cluster, via).await;
        } else if let Some(member) = self.rng.pick(&on).filter(|_| all > 3) {
            remove_member(&self.cluster, via, member).await;
        }
    }

    /// Whether a member may lose its data: only one at a time, and only with at least three voters.
    fn can_lose_one(&self) -> bool {
        let enough =
            self.cluster.checker.model.lock().memberships.last().is_some_and(|(_, now)| now.voters.iter().all(|set| set.ids.len() >= 3));
        enough && self.cluster.repairing().is_none() && self.cluster.corrupt_member().is_none()
    }

    /// Corrupts the state of a member, whether on or off. Other faults continue during the repair.
    fn corrupt_state(&mut self) {
        let off = self.rng.pick(&self.cluster.members_in(MemberState::Off)).filter(|_| self.rng.chance(500));
        let Some(member) = off.or_else(|| self.pick_victim()).filter(|_| self.can_lose_one()) else { return };
        // A member with an empty log cannot be distinguished from one that has lost its log.
        let Some(disk) = self.cluster.disk(member).filter(|disk| !disk.log().is_empty()) else { return };
        let is_hidden = self.rng.chance(300);
        self.note(&format!("corrupts the state of s{member}, hidden {is_hidden}"));
        disk.corrupt_state(is_hidden);
    }

    /// Corrupts the log of a running member. Often this sets up the worst case: a bare quorum that includes the member has just committed
    /// entries, and the member comes back together with those that missed them.
    async fn corrupt_log(&mut self) {
        let Some(member) = self.pick_victim() else { return };
        let (all, is_worst) = (self.cluster.members_in(MemberState::On), self.rng.chance(400));
        let mut behind: Vec<usize> =
            all.iter().copied().filter(|other| *other != member && Some(*other) != self.cluster.leader()).collect();
        behind.truncate(all.len().saturating_sub(1) / 2);
        if is_worst {
            self.heal();
            self.cut_off(&behind, &all, true, true);
            sleep(self.rng.ms(50, 1000)).await;
        }
        let Some(disk) = self.cluster.disk(member).filter(|disk| self.can_lose_one() && !disk.log().is_empty()) else { return };
        let is_hidden = !is_worst && self.rng.chance(500);
        self.note(&format!("corrupts the log of s{member}, hidden {is_hidden}"));
        disk.corrupt_log();
        if !is_hidden {
            self.cluster.crash(member);
            self.restart_later(member);
        }
        if is_worst {
            self.heal();
            behind.push(member);
            self.cut_off(&behind, &all, true, true);
        }
    }

    /// Loses a member's disk, so that it has to be replaced.
    fn lose_disk(&mut self) {
        let all_there = self.can_lose_one() && self.cluster.members_in(MemberState::Off).is_empty() && self.cluster.ready().len() >= 3;
        let Some(member) = self.pick_victim().filter(|member| all_there && self.cluster.begin_repair(*member)) else { return };
        self.note(&format!("loses the disk of s{member}"));
        self.cluster.retire(member);
        let (cluster, wait) = (self.cluster.clone(), self.rng.ms(100, 3000));
        tokio::spawn(async move {
            sleep(wait).await;
            replace(&cluster, member).await;
        });
    }
}

/// The outcome of a request, for the trace.
fn describe<T>(response: Option<&tricorn_store::Result<T>>) -> String {
    match response {
        Some(Ok(_)) => "ok".to_owned(),
        Some(Err(error)) => error.to_string(),
        None => "no response".to_owned(),
    }
}

/// Adds a member and starts it. Returns its number on success.
async fn add_member(cluster: &Arc<Cluster>, via: usize) -> Option<usize> {
    let member = cluster.add_slot(true);
    cluster.checker.trace.note(&format!("nemesis: asks s{via} to add s{member}"));
    let added = cluster
        .request(via, move |store| async move { store.member_add(format!("s{member}"), vec![url(member)], Vec::new(), false).await });
    match added.await {
        Some(Ok(id)) => {
            cluster.set_id(member, id);
            let cluster = cluster.clone();
            tokio::spawn(async move { bring_up(&cluster, member).await });
            return Some(member);
        }
        // It may have been added anyway, and is then a member that never starts.
        Some(Err(error)) => {
            cluster.checker.trace.note(&format!("failed to add s{member}: {error}"));
            cluster.retire(member);
        }
        None => cluster.retire(member),
    }
    None
}

/// Removes a member, and retires it on success.
async fn remove_member(cluster: &Arc<Cluster>, via: usize, member: usize) -> bool {
    let Some(id) = cluster.id(member) else { return false };
    cluster.checker.trace.note(&format!("nemesis: asks s{via} to remove s{member}"));
    let removed = cluster.request(via, |store| async move { store.member_remove(id).await }).await;
    cluster.checker.trace.note(&format!("removal of s{member}: {}", describe(removed.as_ref())));
    if matches!(removed, Some(Ok(()) | Err(tricorn_store::Error::MemberNotFound))) {
        cluster.retire(member);
        return true;
    }
    false
}

/// Removes a member whose disk is lost, and adds a new one in its place.
async fn replace(cluster: &Arc<Cluster>, lost: usize) {
    let votes = |id: Option<u64>| {
        let model = cluster.checker.model.lock();
        let voters = model.memberships.last().into_iter().flat_map(|(_, now)| &now.voters).flat_map(|set| &set.ids);
        id.is_some_and(|id| voters.into_iter().any(|voter| *voter == id))
    };
    let mut fresh = None;
    for round in 0..60 {
        sleep(Duration::from_millis(700)).await;
        let ready = cluster.ready();
        let Some(via) = ready.get(round % ready.len().max(1)).copied() else { continue };
        if votes(cluster.id(lost)) {
            remove_member(cluster, via, lost).await;
        } else if fresh.is_none() {
            fresh = add_member(cluster, via).await;
        } else if fresh.is_some_and(|fresh| votes(cluster.id(fresh))) {
            cluster.end_repair();
            return;
        }
    }
}
