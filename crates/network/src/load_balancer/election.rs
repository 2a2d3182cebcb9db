//! Decides whether this node holds one address, from what it hears on the link. No server takes part.
//!
//! The holder announces the address every second. A candidate that misses an announcement probes for the address, which the holder's
//! kernel answers even while its agent restarts. After a silence that grows with its rank, the candidate claims the address. If two hold
//! it, the one with the worse rank gives it up.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};

use super::frames::{Claim, Mac};

/// How long the kernel keeps an address that is not renewed. It covers a restart of the agent.
pub(super) const LIFETIME: Duration = Duration::from_secs(20);
const RENEW_INTERVAL: Duration = Duration::from_secs(4);
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_AFTER: Duration = Duration::from_millis(1250);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Silence alone proves nothing to a process that was not running.
const MIN_UNANSWERED_PROBES: u32 = 3;
/// The silence after which the best rank claims the address. The worst waits [`RANK_SPREAD`] longer.
const CLAIM_AFTER: Duration = Duration::from_secs(2);
const RANK_SPREAD: Duration = Duration::from_secs(1);
/// How much longer a reluctant candidate waits, so that any other comes first.
const RELUCTANCE: Duration = Duration::from_millis(1500);
/// A rival that holds on for this long takes no part in the election, and gets the address whatever its rank.
const RIVAL_PATIENCE: Duration = Duration::from_secs(1);
/// A rival that has been silent for this long has given up.
const RIVAL_GONE_AFTER: Duration = Duration::from_secs(1);
/// A machine that answers for longer than [`LIFETIME`] without announcing is not a node whose agent restarts.
const FOREIGN_AFTER: Duration = Duration::from_secs(30);

/// What to do on the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Ask who has the address.
    Probe,
    /// Add the address to the link.
    Claim,
    /// Extend its lifetime.
    Renew,
    /// Tell all neighbors that it is here.
    Announce,
    /// Remove it from the link.
    Release,
    /// Report that a machine outside the cluster has it.
    ReportForeign(Mac),
}

#[derive(Debug)]
enum State {
    Standby { heard: Instant, announced: Instant, unanswered: u32, is_reported: bool },
    Holding { renewed: Instant, announced: Instant, rival: Option<Rival> },
}

#[derive(Clone, Copy, Debug)]
struct Rival {
    first_heard: Instant,
    last_heard: Instant,
}

/// One node's part in the election for one address.
#[derive(Debug)]
pub(super) struct Election {
    address: IpAddr,
    rank: u64,
    probed: Instant,
    state: State,
}

impl Election {
    /// A candidate that starts by listening.
    pub(super) fn standby(address: IpAddr, own: Mac, now: Instant) -> Self {
        Self { address, rank: rank(address, own), probed: now, state: standby(now) }
    }

    /// A node that found the address on its link, with an unknown part of its lifetime left.
    pub(super) fn holding(address: IpAddr, own: Mac, now: Instant) -> Self {
        let due = now.checked_sub(RENEW_INTERVAL).unwrap_or(now);
        Self { address, rank: rank(address, own), probed: now, state: State::Holding { renewed: due, announced: due, rival: None } }
    }

    pub(super) fn is_holding(&self) -> bool {
        matches!(self.state, State::Holding { .. })
    }

    /// Starts over, when the address could not be claimed.
    pub(super) fn stand_by(&mut self, now: Instant) {
        self.state = standby(now);
    }

    /// Another machine has said that it has the address.
    pub(super) fn hear(&mut self, claim: &Claim, now: Instant) -> Option<Action> {
        match &mut self.state {
            State::Standby { .. } if claim.is_announcement => self.state = standby(now),
            State::Standby { heard, announced, unanswered, is_reported } => {
                (*heard, *unanswered) = (now, 0);
                if now - *announced >= FOREIGN_AFTER && !std::mem::replace(is_reported, true) {
                    return Some(Action::ReportForeign(claim.mac));
                }
            }
            State::Holding { rival, .. } => {
                let first_heard = rival.map_or(now, |rival| rival.first_heard);
                if rank(self.address, claim.mac) < self.rank || now - first_heard >= RIVAL_PATIENCE {
                    self.state = standby(now);
                    return Some(Action::Release);
                }
                // The rival gives up when it hears this node.
                return rival.replace(Rival { first_heard, last_heard: now }).is_none().then_some(Action::Announce);
            }
        }
        None
    }

    /// What is due at `now`. Call it several times a second, after [`Election::hear`] for all that has arrived.
    pub(super) fn tick(&mut self, is_reluctant: bool, now: Instant) -> Vec<Action> {
        let delay = CLAIM_AFTER + RANK_SPREAD.mul_f64(self.rank as f64 / u64::MAX as f64) + RELUCTANCE * u32::from(is_reluctant);
        let mut actions = Vec::new();
        match &mut self.state {
            State::Standby { heard, unanswered, .. } if now - *heard >= PROBE_AFTER && now - self.probed >= PROBE_INTERVAL / 2 => {
                if now - *heard >= delay && *unanswered >= MIN_UNANSWERED_PROBES {
                    self.state = State::Holding { renewed: now, announced: now, rival: None };
                    actions.extend([Action::Claim, Action::Announce]);
                } else if is_due(&mut self.probed, PROBE_INTERVAL, now) {
                    *unanswered += 1;
                    actions.push(Action::Probe);
                }
            }
            State::Standby { .. } => {}
            // The process was stopped for so long that the address has expired, and another node may have it.
            State::Holding { renewed, .. } if now - *renewed >= LIFETIME => {
                self.state = standby(now);
                actions.push(Action::Release);
            }
            State::Holding { renewed, announced, rival } => {
                rival.take_if(|rival| now - rival.last_heard >= RIVAL_GONE_AFTER);
                actions.extend(is_due(renewed, RENEW_INTERVAL, now).then_some(Action::Renew));
                actions.extend(is_due(announced, ANNOUNCE_INTERVAL, now).then_some(Action::Announce));
                // Only a probe reveals a machine that has the address and does not announce it.
                let interval = if rival.is_some() { PROBE_INTERVAL } else { RENEW_INTERVAL };
                actions.extend(is_due(&mut self.probed, interval, now).then_some(Action::Probe));
            }
        }
        actions
    }
}

fn standby(now: Instant) -> State {
    State::Standby { heard: now, announced: now, unanswered: 0, is_reported: false }
}

fn is_due(last: &mut Instant, interval: Duration, now: Instant) -> bool {
    let is_due = now - *last >= interval;
    if is_due {
        *last = now;
    }
    is_due
}

/// A rendezvous hash: lower is better. It spreads addresses over the nodes, and any node can compute a rival's from its frames.
/// Nodes of different versions must agree on it.
fn rank(address: IpAddr, mac: Mac) -> u64 {
    let digest = Sha256::new().chain_update(address.to_string()).chain_update(mac.0).finalize();
    digest.iter().take(8).fold(0, |rank, byte| (rank << 8) | u64::from(*byte))
}
