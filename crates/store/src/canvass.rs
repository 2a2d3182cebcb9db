//! A leader asks the voters whether they still follow it, and need not wait for their answers to the last time.
//!
//! openraft sends a member no heartbeat while another is under way, so that a reader waits for what is left of that one and then for its own:
//! up to two round trips, or until TCP has noticed a lost packet. These are heartbeats too, on streams of their own
//! (`docs/decisions/0046-readers-have-their-own-heartbeats.md`).

use crate::counters::Counters;
use crate::link::{Lane, Links};
use crate::members::is_quorum;
use crate::mutation::{Mutation, active};
use crate::network::REDIAL;
use crate::pulse::{Pulse, is_yes};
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

/// The streams to the voters.
pub(crate) struct Canvass {
    me: u64,
    links: Arc<Links>,
    counters: Arc<Counters>,
    patience: Duration,
    /// With the time at which each was opened.
    pulses: Mutex<BTreeMap<u64, (Pulse, Instant)>>,
}

impl Canvass {
    /// For the member `me`, which gives up a stream when an answer takes longer than `patience`.
    pub fn new(me: u64, links: Arc<Links>, counters: Arc<Counters>, patience: Duration) -> Self {
        Self { me, links, counters, patience, pulses: Mutex::default() }
    }

    /// Whether a quorum of each set of `voters` takes `vote` for the newest, at some time from now on. This member must have it now.
    pub async fn confirms(&self, vote: Vote, voters: &[BTreeSet<u64>]) -> bool {
        let answers = self.ask(vote, voters.iter().flatten().copied().filter(|voter| *voter != self.me).collect());
        active(Mutation::NobodyAsked) || tally(self.me, voters, answers).await
    }

    /// Each answer names its member, if that agrees.
    fn ask(&self, vote: Vote, others: BTreeSet<u64>) -> Vec<impl Future<Output = Option<u64>> + use<>> {
        let mut pulses = self.pulses.lock();
        // One that has ended at once stays for a while: a member that is down is not to be called in every round.
        pulses.retain(|member, (pulse, opened)| others.contains(member) && !(pulse.has_ended() && opened.elapsed() >= REDIAL));
        // It names no entry, so that one which is behind can agree.
        let heartbeat = AppendRequest { vote: Some(vote), ..AppendRequest::default() };
        let ask = |member| {
            let (pulse, _) = match pulses.entry(member) {
                Entry::Occupied(open) => open.into_mut(),
                Entry::Vacant(none) => none.insert((Pulse::on(self.links.get(member, Lane::Control).ok()?, self.patience), Instant::now())),
            };
            let answer = pulse.beat(heartbeat.clone()).ok()?;
            self.counters.peer_sent_bytes.add(heartbeat.encoded_len() as u64);
            Some(answer.map(move |answer| is_yes(&answer).then_some(member)))
        };
        others.into_iter().filter_map(ask).collect()
    }
}

/// Waits until those who have agreed are a quorum with `me`, or nobody else will.
async fn tally(me: u64, voters: &[BTreeSet<u64>], answers: impl IntoIterator<Item = impl Future<Output = Option<u64>>>) -> bool {
    let (mut answers, mut agreed) = (answers.into_iter().collect::<FuturesUnordered<_>>(), vec![me]);
    while !is_quorum(voters, |voter| agreed.contains(&voter)) {
        let Some(answer) = answers.next().await else { return false };
        agreed.extend(answer);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::GrpcTransport;

    #[tokio::test(start_paused = true)]
    async fn a_member_that_cannot_be_reached_is_not_called_in_every_round() {
        let (links, counters) = (Arc::new(Links::new(Arc::new(GrpcTransport::new(None, None)))), Arc::<Counters>::default());
        links.learn(2, &["no URL".to_owned()]);
        let canvass = Canvass::new(1, links, counters.clone(), REDIAL * 10);
        let bytes = AppendRequest { vote: Some(Vote::default()), ..AppendRequest::default() }.encoded_len() as u64;
        for calls in [1, 1, 2, 2, 3] {
            assert!(!canvass.confirms(Vote::default(), &[[1, 2].into()]).await);
            assert_eq!(counters.peer_sent_bytes.get(), calls * bytes);
            tokio::time::advance(REDIAL / 2).await;
        }
    }

    #[test]
    fn a_quorum_of_each_set_is_waited_for_and_nobody_else() {
        // What members 2, 3, … say to member 1: yes, no, or nothing yet.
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
        for (voters, said, expected) in cases {
            let answer = async |(member, word)| if word == '?' { std::future::pending().await } else { (word == 'y').then_some(member) };
            let answers = (2..).zip(said.chars()).map(answer);
            let voters: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            assert_eq!(tally(1, &voters, answers).now_or_never(), expected, "{voters:?} {said}");
        }
    }
}
