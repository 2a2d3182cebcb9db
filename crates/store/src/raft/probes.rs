//! Probes every other member once a second, and logs lost peers and a lost quorum.
//!
//! The probes also keep connections open: those that an election and its winner will need, and the reverse connections of a member that the
//! others cannot dial.

use crate::raft::node::RaftNode;
use crate::runtime::ticker::Ticker;
use crate::transport::link::{Lane, Link};
use crate::transport::peers::PeerChange;
use futures::future::{join_all, join3};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between probes of one member.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A member that does not respond at its new peer URLs is logged once in this many probes.
const MISSES_PER_WARNING: u32 = 60;

/// Probes the other members until this one stops. Each is probed independently, because a timeout is longer than the interval.
pub(crate) async fn drive(node: Arc<RaftNode>) {
    let (mut ticks, mut probing, mut in_flight) = (Ticker::every(PROBE_INTERVAL, &node.stop), BTreeSet::new(), FuturesUnordered::new());
    let mut had_quorum = true;
    loop {
        tokio::select! {
            biased;
            Some(id) = in_flight.next() => {
                probing.remove(&id);
            }
            is_running = ticks.next() => {
                if !is_running {
                    return;
                }
                let due = node.others().into_iter().filter(|id| probing.insert(*id));
                in_flight.extend(due.map(|id| join3(probe(&node, id), preconnect(&node, id), probe_new_urls(&node, id)).map(move |_| id)));
            }
        }
        let (others, voters) = (node.others(), Vec::from_iter(node.raft.voter_ids()));
        // A leader that is being removed still leads until that is committed.
        let leader = node.server_metrics.borrow().current_leader;
        node.links.keep(|id| others.contains(&id) || [Some(node.id), leader].contains(&Some(id)));
        node.links.peers.update_membership(node.id, &others, &voters);
        let missing = node.links.peers.missing_from_quorum(&voters);
        match (std::mem::replace(&mut had_quorum, missing.is_none()), missing) {
            (true, Some(missing)) => {
                let missing = node.links.describe_all(missing);
                tracing::warn!(%missing, voters = voters.len(), "lost quorum: this member cannot reach a majority of the voters");
            }
            (false, None) => tracing::info!("quorum restored: this member reaches a majority of the voters again"),
            _ => {}
        }
    }
}

/// Returns a member's round-trip time and election timeout, if it responds.
async fn measure(node: &RaftNode, link: &dyn Link) -> Option<(Duration, Duration)> {
    let started = Instant::now();
    // The TTL of lease 0 is the cheapest request that only the intended member responds to.
    let millis = link.time_left(0, node.election_timeout * 2).await.ok()?.election_timeout_millis;
    Some((started.elapsed(), Duration::from_millis(millis)))
}

/// Opens the replication connection to a voter before an election. Connecting takes round trips, or seconds if the first URL is dead.
async fn preconnect(node: &RaftNode, member: u64) {
    let both_vote = node.raft.voter_ids().filter(|id| [node.id, member].contains(id)).count() == 2;
    if both_vote
        && !node.leadership.borrow().is_leader
        && let Ok(link) = node.links.get(member, Lane::Log)
    {
        measure(node, link.as_ref()).await;
    }
}

/// Checks whether a member with changed peer URLs responds at the new ones.
async fn probe_new_urls(node: &RaftNode, member: u64) {
    let Some(urls) = node.links.pending_urls(member) else { return };
    let links: Vec<_> = urls.chunks(1).map(|url| node.links.once(member, url)).collect();
    if join_all(links.iter().map(|link| measure(node, link.as_ref()))).await.iter().any(Option::is_some) {
        node.links.confirm_urls(member, urls);
    } else if node.links.peers.is_active(member) && node.links.count_miss(member).is_multiple_of(MISSES_PER_WARNING) {
        tracing::warn!(
            peer = %node.links.describe(member),
            urls = %urls.join(","),
            "peer responds only at its previous URLs, which are forgotten at a restart: move it, or correct its URLs with `etcdctl \
             member update`"
        );
    }
}

async fn probe(node: &RaftNode, member: u64) {
    node.links.stay_within_reach(member);
    let query = async || measure(node, node.links.get(member, Lane::Control).ok()?.as_ref()).await;
    let (was_active, mut took) = (node.links.peers.is_active(member), query().await);
    if took.is_some() && !was_active {
        // The first probe included the time to connect.
        took = query().await;
    }
    match node.links.peers.probed(member, took) {
        Some(PeerChange::Lost) => tracing::warn!(peer = %node.links.describe(member), "peer became inactive"),
        Some(PeerChange::Active) => {
            tracing::info!(peer = %node.links.describe(member), "peer became active");
            node.links.peers.reconnected.notify_waiters();
        }
        None => {}
    }
}
