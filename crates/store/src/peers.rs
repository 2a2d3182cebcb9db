//! Whether the other members answer, and how far away they are. Each asks each once a second, which also keeps the connections open that an
//! election and its winner need, and those by which the others reach a member that they cannot call.

use crate::counters::TimingSnapshot;
use crate::link::{Lane, Link};
use crate::node::Node;
use crate::store::Store;
use crate::ticks::Ticks;
use futures::future::{join_all, join3};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Between two probes.
const PERIOD: Duration = Duration::from_secs(1);
/// The quickest of so many is the distance. What the others took longer, they waited for a busy member.
const PROBES: usize = 30;
/// A member that is to move is warned of each time that it has been missed so often where it should be.
const MISSES: u32 = 60;
/// Less is no distance: the two members' own work takes nearly as long.
const NEAR: Duration = Duration::from_millis(1);

/// What a member knows of another by asking it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Peer {
    /// It has answered the last probe.
    pub is_active: bool,
    /// Times that it has ceased to answer.
    pub disconnections: u64,
    /// Probes that it has not answered in time.
    pub missed_probes: u64,
    /// How long it took to answer the others.
    pub round_trips: TimingSnapshot,
    /// Heartbeats of this member that it has answered.
    pub heartbeats: u64,
    /// Those that it has not, while they were of use.
    pub missed_heartbeats: u64,
    /// What the network takes there and back. Zero below a millisecond, and while it is not active.
    pub distance: Duration,
    /// For how long it refuses its vote to others when it has heard of a leader, as it has last said.
    pub election_timeout: Option<Duration>,
    probes: VecDeque<Duration>,
}

impl Peer {
    /// Notes how long a probe took, if it was answered.
    fn probed(&mut self, took: Option<Duration>) {
        self.disconnections += u64::from(self.is_active && took.is_none());
        self.is_active = took.is_some();
        if let Some(took) = took {
            self.round_trips.record(took);
            self.probes.truncate(PROBES - 1);
            self.probes.push_front(took);
        } else {
            self.missed_probes += 1;
            self.probes.clear();
        }
        self.distance = self.probes.iter().min().copied().filter(|quickest| *quickest >= NEAR).unwrap_or_default();
    }
}

#[derive(Default)]
struct Known {
    peers: BTreeMap<u64, Peer>,
    to_quorum: Duration,
}

impl Known {
    /// How far the farthest of the nearest quorum is; zero if none answers.
    fn find_quorum(&mut self, me: u64, voters: &[u64]) {
        let distance = |id: &u64| self.peers.get(id).filter(|peer| peer.is_active).map(|peer| peer.distance);
        let mut distances: Vec<Duration> =
            voters.iter().filter_map(|id| if *id == me { Some(Duration::ZERO) } else { distance(id) }).collect();
        distances.sort_unstable();
        self.to_quorum = distances.get(voters.len() / 2).copied().unwrap_or_default();
    }

    /// To the leader, and from there to a quorum. Only the leader knows the second: it is guessed rather too long, which costs less.
    fn round(&self, leader: u64) -> Duration {
        let to_leader = self.peers.get(&leader).map_or(Duration::ZERO, |peer| peer.distance);
        to_leader + to_leader.max(self.to_quorum)
    }
}

/// All other members.
#[derive(Default)]
pub(crate) struct Peers {
    known: Mutex<Known>,
    /// One answers that did not.
    pub returned: Notify,
    /// One has told of another election timeout. For one listener.
    pub retimed: Notify,
}

impl Peers {
    /// Counts a heartbeat.
    pub fn heartbeat(&self, member: u64, is_answered: bool) {
        let mut known = self.known.lock();
        let peer = known.peers.entry(member).or_default();
        *(if is_answered { &mut peer.heartbeats } else { &mut peer.missed_heartbeats }) += 1;
    }

    /// The distance of the farthest of these.
    pub fn farthest(&self, members: impl Iterator<Item = u64>) -> Duration {
        let known = self.known.lock();
        members.filter_map(|member| Some(known.peers.get(&member)?.distance)).max().unwrap_or_default()
    }

    fn probed(&self, member: u64, answer: Option<(Duration, Option<Duration>)>) {
        let mut known = self.known.lock();
        let peer = known.peers.entry(member).or_default();
        peer.probed(answer.map(|(took, _)| took));
        if let Some((_, told)) = answer
            && std::mem::replace(&mut peer.election_timeout, told) != told
        {
            self.retimed.notify_one();
        }
    }

    fn is_active(&self, member: u64) -> bool {
        self.known.lock().peers.get(&member).is_some_and(|peer| peer.is_active)
    }
}

/// Probes the other members, until this one stops. Each by itself: one that is silent is waited for longer than a period.
pub(crate) async fn drive(node: Arc<Node>) {
    let (mut ticks, mut asked, mut under_way) = (Ticks::every(PERIOD, &node.stop), BTreeSet::new(), FuturesUnordered::new());
    loop {
        tokio::select! {
            biased;
            Some(id) = under_way.next() => {
                asked.remove(&id);
            }
            is_running = ticks.next() => {
                if !is_running {
                    return;
                }
                let due = node.others().into_iter().filter(|id| asked.insert(*id));
                under_way.extend(due.map(|id| join3(probe(&node, id), prepare_to_lead(&node, id), look_for(&node, id)).map(move |_| id)));
            }
        }
        let (others, voters) = (node.others(), Vec::from_iter(node.raft.voter_ids()));
        // A leader that is leaving leads until that is committed.
        let leader = node.standing.borrow().current_leader;
        node.links.keep(|id| others.contains(&id) || [Some(node.id), leader].contains(&Some(id)));
        let mut known = node.links.peers.known.lock();
        known.peers.retain(|id, _| others.contains(id));
        known.find_quorum(node.id, &voters);
    }
}

/// How long a member takes to answer, if it does; and its election timeout, if it says that.
async fn time(node: &Node, link: &dyn Link) -> Option<(Duration, Option<Duration>)> {
    let begun = Instant::now();
    // Of no lease: the least that can be asked which only the member that is meant answers.
    let millis = link.time_left(0, node.election_timeout * 2).await.ok()?.election_timeout_millis;
    Some((begun.elapsed(), (millis > 0).then(|| Duration::from_millis(millis))))
}

/// Has a connection for entries to a voter before it is needed. To make one takes round trips, and seconds where the first URL leads nowhere.
async fn prepare_to_lead(node: &Node, member: u64) {
    let both_vote = node.raft.voter_ids().filter(|id| [node.id, member].contains(id)).count() == 2;
    if both_vote
        && !node.leadership.borrow().is_leader
        && let Ok(link) = node.links.get(member, Lane::Log)
    {
        time(node, link.as_ref()).await;
    }
}

/// Sees whether a member that is to move has done so.
async fn look_for(node: &Node, member: u64) {
    let Some(urls) = node.links.moving_to(member) else { return };
    let links: Vec<_> = urls.chunks(1).map(|url| node.links.once(member, url)).collect();
    if join_all(links.iter().map(|link| time(node, link.as_ref()))).await.iter().any(Option::is_some) {
        node.links.found_at(member, urls);
    } else if node.links.peers.is_active(member) && node.links.miss_at(member).is_multiple_of(MISSES) {
        tracing::warn!(
            peer = format!("{member:x}"),
            ?urls,
            "a member does not answer at the peer URLs that it is listed with, only where it was before, which is forgotten at a restart: \
             move it, or list it where it is with `etcdctl member update`"
        );
    }
}

async fn probe(node: &Node, member: u64) {
    node.links.stay_within_reach(member);
    let ask = async || time(node, node.links.get(member, Lane::Control).ok()?.as_ref()).await;
    let (was_active, mut took) = (node.links.peers.is_active(member), ask().await);
    if took.is_some() && !was_active {
        // That one has waited for the connection.
        took = ask().await;
    }
    if took.is_some() != was_active {
        tracing::info!(peer = format!("{member:x}"), "peer became {}", if was_active { "inactive" } else { "active" });
    }
    node.links.peers.probed(member, took);
    if took.is_some() && !was_active {
        node.links.peers.returned.notify_waiters();
    }
}

impl Node {
    /// The shortest election timeout of this member and of those others that `count`. They differ while a group's flags are being changed.
    pub fn shortest_election_timeout(&self, count: impl Fn(u64) -> bool) -> Duration {
        let known = self.links.peers.known.lock();
        let others = known.peers.iter().filter(|(id, _)| count(**id)).filter_map(|(_, peer)| peer.election_timeout);
        others.fold(self.election_timeout, Duration::min)
    }

    /// What the network takes of a write that begins here, about.
    pub fn distance(&self) -> Duration {
        let leader = self.leadership.borrow().leader;
        leader.map_or(Duration::ZERO, |leader| self.links.peers.known.lock().round(leader))
    }
}

impl Store {
    /// The other members by their ids, as far as they have been asked.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<u64, Peer> {
        self.node().links.peers.known.lock().peers.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test]
    async fn a_member_goes_by_the_distance_of_its_leader() {
        let store = crate::fixtures::alone().await;
        store.settled().await;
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
    fn the_distance_is_the_quickest_of_the_last_probes() {
        let then = |first, later| after([Some(first)].into_iter().chain(vec![Some(MS * 20); later])).distance;
        assert_eq!([then(MS * 2, PROBES - 1), then(MS * 2, PROBES), then(MS / 2, 1)], [MS * 2, MS * 20, Duration::ZERO]);
        let peer = after([None, Some(MS * 2), None, None, Some(MS * 9)]);
        assert_eq!(
            (peer.is_active, peer.disconnections, peer.missed_probes, peer.round_trips.count, peer.distance),
            (true, 1, 3, 2, MS * 9)
        );
    }

    #[test]
    fn a_write_goes_to_the_leader_and_to_a_quorum() {
        // Seen from member 1: how far 2, 3 and so on are, if they answer.
        for (others, leader, round, why) in [
            (&[][..], 1, 0, "alone"),
            (&[Some(0), Some(80)], 1, 0, "a quorum is near"),
            (&[None, Some(80)], 1, 80, "and has failed"),
            (&[None, None], 1, 0, "there is none"),
            (&[Some(0), Some(80)], 3, 160, "only the leader is far"),
            (&[Some(0), Some(20), Some(20), Some(80)], 2, 20, "only the leader is near"),
        ] {
            let peers = (2..).zip(others).map(|(id, took)| (id, after([took.map(|took: u32| MS * took)]))).collect();
            let mut known = Known { peers, ..Known::default() };
            known.find_quorum(1, &(1..).take(others.len() + 1).collect::<Vec<_>>());
            assert_eq!(known.round(leader), MS * round, "{why}");
        }
    }
}
