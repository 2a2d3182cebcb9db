//! What probes have found out about the other members: whether they respond, and their network latency.

use crate::metrics::TimingSnapshot;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::Notify;

/// The latency is the minimum of this many probes. Slower ones have waited for a busy member.
const PROBE_WINDOW: usize = 30;

/// Lower latencies count as zero: processing on the two members takes nearly as long.
const MIN_LATENCY: Duration = Duration::from_millis(1);
/// A peer that has never responded counts as lost after this many probes. Members do not all start at the same moment.
const STARTUP_PROBES: u64 = 5;

/// What probes have found out about another member.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Peer {
    /// It responded to the last probe.
    pub is_active: bool,
    /// Times that it has stopped responding.
    pub disconnections: u64,
    /// Probes that timed out or failed.
    pub missed_probes: u64,
    /// The round-trip times of the successful probes.
    pub round_trips: TimingSnapshot,
    /// Heartbeats that it has responded to.
    pub heartbeats: u64,
    /// Heartbeats that it did not respond to within the leader lease.
    pub missed_heartbeats: u64,
    /// The network round-trip time. Zero below a millisecond, and while the peer is inactive.
    pub distance: Duration,
    /// Its election timeout, as last reported: how long it refuses votes after hearing from a leader.
    pub election_timeout: Option<Duration>,
    probes: VecDeque<Duration>,
}

impl Peer {
    /// Whether the peer has stopped responding, or has not responded in the first seconds after this member started.
    fn is_lost(&self) -> bool {
        !self.is_active && (self.disconnections > 0 || self.missed_probes >= STARTUP_PROBES)
    }

    /// Records a probe's round-trip time, or `None` if there was no response.
    fn probed(&mut self, took: Option<Duration>) {
        self.disconnections += u64::from(self.is_active && took.is_none());
        self.is_active = took.is_some();
        if let Some(took) = took {
            self.round_trips.record(took);
            self.probes.truncate(PROBE_WINDOW - 1);
            self.probes.push_front(took);
        } else {
            self.missed_probes += 1;
            self.probes.clear();
        }
        self.distance = self.probes.iter().min().copied().filter(|quickest| *quickest >= MIN_LATENCY).unwrap_or_default();
    }
}

#[derive(Default)]
struct Table {
    peers: BTreeMap<u64, Peer>,
    to_quorum: Duration,
}

impl Table {
    /// Computes the latency to the farthest member of the nearest quorum; zero if no quorum responds.
    fn find_quorum(&mut self, me: u64, voters: &[u64]) {
        let distance = |id: &u64| self.peers.get(id).filter(|peer| peer.is_active).map(|peer| peer.distance);
        let mut distances: Vec<Duration> =
            voters.iter().filter_map(|id| if *id == me { Some(Duration::ZERO) } else { distance(id) }).collect();
        distances.sort_unstable();
        self.to_quorum = distances.get(voters.len() / 2).copied().unwrap_or_default();
    }

    /// The latency to the leader plus the leader's to a quorum. Only the leader knows the second; overestimating it costs less.
    fn write_latency(&self, leader: u64) -> Duration {
        let to_leader = self.peers.get(&leader).map_or(Duration::ZERO, |peer| peer.distance);
        to_leader + to_leader.max(self.to_quorum)
    }
}

/// The probe results of all other members.
#[derive(Default)]
pub(crate) struct PeerTable {
    known: Mutex<Table>,
    /// Notified when an inactive peer responds again.
    pub reconnected: Notify,
    /// Notified when a peer reports a different election timeout. It has a single listener.
    pub timeout_changed: Notify,
}

/// A change of a peer's reachability that is worth a log line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PeerChange {
    Lost,
    Active,
}

impl PeerTable {
    /// Counts a heartbeat.
    pub fn heartbeat(&self, member: u64, is_answered: bool) {
        let mut known = self.known.lock();
        let peer = known.peers.entry(member).or_default();
        *(if is_answered { &mut peer.heartbeats } else { &mut peer.missed_heartbeats }) += 1;
    }

    /// The highest latency among `members`.
    pub fn farthest(&self, members: impl Iterator<Item = u64>) -> Duration {
        let known = self.known.lock();
        members.filter_map(|member| Some(known.peers.get(&member)?.distance)).max().unwrap_or_default()
    }

    /// Records a probe: its round-trip time and the peer's election timeout, or `None` if there was no response.
    pub fn probed(&self, member: u64, response: Option<(Duration, Duration)>) -> Option<PeerChange> {
        let mut known = self.known.lock();
        let peer = known.peers.entry(member).or_default();
        let (was_active, was_lost) = (peer.is_active, peer.is_lost());
        peer.probed(response.map(|(took, _)| took));
        if let Some((_, timeout)) = response
            && peer.election_timeout.replace(timeout) != Some(timeout)
        {
            self.timeout_changed.notify_one();
        }
        if peer.is_active && !was_active { Some(PeerChange::Active) } else { (peer.is_lost() && !was_lost).then_some(PeerChange::Lost) }
    }

    /// Whether the member responded to its last probe.
    pub fn is_active(&self, member: u64) -> bool {
        self.known.lock().peers.get(&member).is_some_and(|peer| peer.is_active)
    }

    /// The lost voters, if the remaining ones are not a quorum.
    pub fn missing_from_quorum(&self, voters: &[u64]) -> Option<Vec<u64>> {
        let known = self.known.lock();
        let lost: Vec<u64> = voters.iter().copied().filter(|id| known.peers.get(id).is_some_and(Peer::is_lost)).collect();
        (!lost.is_empty() && lost.len() * 2 >= voters.len()).then_some(lost)
    }

    /// Drops the peers that are not among `others`, and recomputes the latency to the nearest quorum.
    pub fn update_membership(&self, me: u64, others: &BTreeSet<u64>, voters: &[u64]) {
        let mut known = self.known.lock();
        known.peers.retain(|id, _| others.contains(id));
        known.find_quorum(me, voters);
    }

    /// The shortest of `own` and the election timeouts of the peers selected by `include`.
    pub fn shortest_election_timeout(&self, own: Duration, include: impl Fn(u64) -> bool) -> Duration {
        let known = self.known.lock();
        known.peers.iter().filter(|(id, _)| include(**id)).filter_map(|(_, peer)| peer.election_timeout).fold(own, Duration::min)
    }

    /// The estimated network latency of a write that goes through `leader`.
    pub fn write_latency(&self, leader: u64) -> Duration {
        self.known.lock().write_latency(leader)
    }

    /// A copy of what is known about each peer.
    pub fn all(&self) -> BTreeMap<u64, Peer> {
        self.known.lock().peers.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_lost_peer_is_reported_once_and_once_more_when_it_is_back() {
        let peers = PeerTable::default();
        let changes = [true, true, false, false, false, true, true].map(|responds| peers.probed(2, responds.then_some((MS, MS))));
        assert_eq!(changes, [Some(PeerChange::Active), None, Some(PeerChange::Lost), None, None, Some(PeerChange::Active), None]);
    }

    #[test]
    fn a_peer_that_never_responds_is_reported_once_after_the_startup_probes() {
        let peers = PeerTable::default();
        let reported: Vec<u64> = (1..=3 * STARTUP_PROBES).filter(|_| peers.probed(2, None).is_some()).collect();
        assert_eq!(reported, [STARTUP_PROBES]);
    }

    #[test]
    fn a_lost_quorum_names_the_missing_voters() {
        let peers = PeerTable::default();
        for lost in [2, 3] {
            peers.probed(lost, Some((MS, MS)));
            peers.probed(lost, None);
        }
        assert_eq!(peers.missing_from_quorum(&[1, 2, 3]), Some(vec![2, 3]));
        assert_eq!(peers.missing_from_quorum(&[1, 2, 3, 4]), Some(vec![2, 3]));
        assert_eq!(peers.missing_from_quorum(&[1, 2, 3, 4, 5]), None);
        assert_eq!(peers.missing_from_quorum(&[1, 2, 4]), None, "3 is a learner");
        assert_eq!(peers.missing_from_quorum(&[]), None);
        peers.probed(3, Some((MS, MS)));
        assert_eq!(peers.missing_from_quorum(&[1, 2, 3]), None);
    }

    #[tokio::test]
    async fn write_latency_depends_on_the_latency_to_the_leader() {
        let store = crate::store::fixtures::single_member().await;
        store.wait_until_ready().await;
        let node = store.node();
        node.links.peers.known.lock().peers.insert(7, after([Some(MS * 20)]));
        assert_eq!(node.distance(), Duration::ZERO);
        node.leadership.send_modify(|now| now.leader = Some(7));
        assert_eq!(node.distance(), MS * 40);
        assert!(store.shutdown().await.is_ok());
    }

    fn after(probes: impl IntoIterator<Item = Option<Duration>>) -> Peer {
        let mut peer = Peer::default();
        probes.into_iter().for_each(|took| peer.probed(took));
        peer
    }

    #[test]
    fn latency_is_the_minimum_of_the_last_probes() {
        let then = |first, later| after([Some(first)].into_iter().chain(vec![Some(MS * 20); later])).distance;
        assert_eq!([then(MS * 2, PROBE_WINDOW - 1), then(MS * 2, PROBE_WINDOW), then(MS / 2, 1)], [MS * 2, MS * 20, Duration::ZERO]);
        let peer = after([None, Some(MS * 2), None, None, Some(MS * 9)]);
        assert_eq!(
            (peer.is_active, peer.disconnections, peer.missed_probes, peer.round_trips.count, peer.distance),
            (true, 1, 3, 2, MS * 9)
        );
    }

    #[test]
    fn a_write_goes_to_the_leader_and_to_a_quorum() {
        // As seen from member 1: the latencies of members 2, 3 and so on, if they respond.
        for (others, leader, write_latency, why) in [
            (&[][..], 1, 0, "alone"),
            (&[Some(0), Some(80)], 1, 0, "a quorum is near"),
            (&[None, Some(80)], 1, 80, "and has failed"),
            (&[None, None], 1, 0, "there is none"),
            (&[Some(0), Some(80)], 3, 160, "only the leader is far"),
            (&[Some(0), Some(20), Some(20), Some(80)], 2, 20, "only the leader is near"),
        ] {
            let peers = (2..).zip(others).map(|(id, took)| (id, after([took.map(|took: u32| MS * took)]))).collect();
            let mut known = Table { peers, ..Table::default() };
            known.find_quorum(1, &(1..).take(others.len() + 1).collect::<Vec<_>>());
            assert_eq!(known.write_latency(leader), MS * write_latency, "{why}");
        }
    }
}
