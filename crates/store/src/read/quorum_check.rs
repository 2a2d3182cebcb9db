//! The quorum check of a read-index round: the leader asks the voters whether they still follow it, with pipelined heartbeats.
//!
//! openraft sends no heartbeat to a member while another is in flight. A reader would wait for the rest of that one and then for its own:
//! up to two round trips, or until TCP retransmits a lost packet. So reads use heartbeat streams of their own.

use crate::metrics::Counters;
use crate::runtime::mutation::{Mutation, active};
use crate::transport::REDIAL_INTERVAL;
use crate::transport::heartbeat_stream::{HeartbeatStream, is_ack};
use crate::transport::link::Lane;
use crate::transport::links::Links;
use crate::types::members::is_quorum;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_proto::peer::{AppendRequest, Vote};

/// The leader's heartbeat streams to the voters.
pub(crate) struct QuorumCheck {
    me: u64,
    links: Arc<Links>,
    counters: Arc<Counters>,
    max_wait: Duration,
    /// Each with the time at which it was opened.
    streams: Mutex<BTreeMap<u64, (HeartbeatStream, Instant)>>,
}

impl QuorumCheck {
    /// A stream is abandoned when a response takes longer than `max_wait`.
    pub fn new(me: u64, links: Arc<Links>, counters: Arc<Counters>, max_wait: Duration) -> Self {
        Self { me, links, counters, max_wait, streams: Mutex::default() }
    }

    /// Whether a quorum of each set of `voters` still accepts `vote` at some time after this call. It must be this member's current vote.
    pub async fn confirms(&self, vote: Vote, voters: &[BTreeSet<u64>]) -> bool {
        let answers = self.ask(vote, voters.iter().flatten().copied().filter(|voter| *voter != self.me).collect());
        active(Mutation::NobodyAsked) || count_acks(self.me, voters, answers).await
    }

    /// Sends a heartbeat to each member. Each future yields the member's id if it acknowledges.
    fn ask(&self, vote: Vote, others: BTreeSet<u64>) -> Vec<impl Future<Output = Option<u64>> + use<>> {
        let mut streams = self.streams.lock();
        // Keep a stream that failed at once for a while, so that a dead member is not dialed in every round.
        streams.retain(|member, (heartbeats, opened)| {
            others.contains(member) && !(heartbeats.has_ended() && opened.elapsed() >= REDIAL_INTERVAL)
        });
        // It names no log entry, so a lagging follower can acknowledge it.
        let heartbeat = AppendRequest { vote: Some(vote), ..AppendRequest::default() };
        let query = |member| {
            let (heartbeats, _) = match streams.entry(member) {
                Entry::Occupied(open) => open.into_mut(),
                Entry::Vacant(none) => {
                    none.insert((HeartbeatStream::on(self.links.get(member, Lane::Control).ok()?, self.max_wait), Instant::now()))
                }
            };
            let response = heartbeats.beat(heartbeat.clone()).ok()?;
            self.counters.peer_sent_bytes.add(heartbeat.encoded_len() as u64);
            Some(response.map(move |response| is_ack(&response).then_some(member)))
        };
        others.into_iter().filter_map(query).collect()
    }
}

/// Waits until the acknowledgements form a quorum with `me`, or no more can come.
async fn count_acks(me: u64, voters: &[BTreeSet<u64>], answers: impl IntoIterator<Item = impl Future<Output = Option<u64>>>) -> bool {
    let (mut answers, mut agreed) = (answers.into_iter().collect::<FuturesUnordered<_>>(), vec![me]);
    while !is_quorum(voters, |voter| agreed.contains(&voter)) {
        let Some(response) = answers.next().await else { return false };
        agreed.extend(response);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::grpc::GrpcTransport;

    #[tokio::test(start_paused = true)]
    async fn an_unreachable_member_is_not_dialed_in_every_round() {
        let (links, counters) = (Arc::new(Links::new(Arc::new(GrpcTransport::new(None, None)))), Arc::<Counters>::default());
        links.learn(2, &["no URL".to_owned()]);
        let quorum_check = QuorumCheck::new(1, links, counters.clone(), REDIAL_INTERVAL * 10);
        let bytes = AppendRequest { vote: Some(Vote::default()), ..AppendRequest::default() }.encoded_len() as u64;
        for calls in [1, 1, 2, 2, 3] {
            assert!(!quorum_check.confirms(Vote::default(), &[[1, 2].into()]).await);
            assert_eq!(counters.peer_sent_bytes.get(), calls * bytes);
            tokio::time::advance(REDIAL_INTERVAL / 2).await;
        }
    }

    #[test]
    fn only_a_quorum_of_each_voter_set_is_awaited() {
        // The responses of members 2, 3, … to member 1: yes, no, or none yet.
        let cases: [(&[&[u64]], _, _); 8] = [
            (&[&[1]], "", Some(true)),
            (&[&[1, 2, 3]], "?y", Some(true)),
            (&[&[1, 2, 3]], "n?", None),
            (&[&[1, 2, 3]], "nn", Some(false)),
            (&[&[1, 2, 3, 4, 5]], "yn??", None),
            (&[&[1, 2, 3], &[1, 4, 5]], "yynn", Some(false)),
            (&[&[1, 2, 3], &[1, 4, 5]], "y??y", Some(true)),
            (&[&[2, 3]], "yn", Some(false)),
        ];
        for (voters, replies, expected) in cases {
            let response = async |(member, word)| if word == '?' { std::future::pending().await } else { (word == 'y').then_some(member) };
            let answers = (2..).zip(replies.chars()).map(response);
            let voters: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            assert_eq!(count_acks(1, &voters, answers).now_or_never(), expected, "{voters:?} {replies}");
        }
    }
}
