//! A leader asks the voters whether they still follow it, and need not wait for their answers to the last time.
//!
//! openraft sends a member no heartbeat while another is under way, so that a reader waits for what is left of that one and then for its own:
//! up to two round trips. These are heartbeats too, on streams of their own (`docs/decisions/0046-readers-have-their-own-heartbeats.md`).

use crate::host;
use crate::link::{Lane, LinkResult, Links};
use crate::members::is_quorum;
use crate::mutation::{Mutation, active};
use futures::StreamExt;
use futures::stream::{BoxStream, FuturesUnordered};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tricorn_proto::peer::append_reply::Result as Reply;
use tricorn_proto::peer::{AppendReply, AppendRequest, Vote};

/// Questions that a member may owe the answer to. One that owes more is not asked: others are quicker.
const AHEAD: usize = 64;

type Replies = BoxStream<'static, LinkResult<AppendReply>>;

/// The streams to the voters.
pub(crate) struct Canvass {
    me: u64,
    links: Arc<Links>,
    patience: Duration,
    ways: Mutex<BTreeMap<u64, Way>>,
}

impl Canvass {
    /// For the member `me`, which gives up a stream when an answer takes longer than `patience`.
    pub fn new(me: u64, links: Arc<Links>, patience: Duration) -> Self {
        Self { me, links, patience, ways: Mutex::default() }
    }

    /// Whether a quorum of each set of `voters` takes `vote` for the newest, at some time from now on. This member must have it now.
    pub async fn confirms(&self, vote: Vote, voters: &[BTreeSet<u64>]) -> bool {
        let answers = self.ask(vote, voters.iter().flatten().copied().filter(|voter| *voter != self.me).collect());
        active(Mutation::NobodyAsked) || tally(self.me, voters, answers).await
    }

    fn ask(&self, vote: Vote, others: BTreeSet<u64>) -> Vec<(u64, oneshot::Receiver<()>)> {
        let mut ways = self.ways.lock();
        ways.retain(|member, way| others.contains(member) && !way.waiting.is_closed());
        let ask = |member| {
            let link = self.links.get(member, Lane::Control).ok()?;
            let open = || Way::open(|requests| async move { link.append(requests).await }, self.patience);
            Some((member, ways.entry(member).or_insert_with(open).ask(vote)?))
        };
        others.into_iter().filter_map(ask).collect()
    }
}

/// Waits until those who have agreed are a quorum with `me`, or nobody else will.
async fn tally(me: u64, voters: &[BTreeSet<u64>], answers: Vec<(u64, oneshot::Receiver<()>)>) -> bool {
    let answer = async |(member, agrees): (u64, oneshot::Receiver<()>)| agrees.await.ok().map(|()| member);
    let (mut answers, mut agreed) = (answers.into_iter().map(answer).collect::<FuturesUnordered<_>>(), vec![me]);
    while !is_quorum(voters, |voter| agreed.contains(&voter)) {
        let Some(answer) = answers.next().await else { return false };
        agreed.extend(answer);
    }
    true
}

/// The stream to one member. It ends with the first answer that is not a yes in time.
struct Way {
    requests: mpsc::Sender<AppendRequest>,
    /// Who has asked, in the same order. The answer is taken for one who has gone, too: else it would vouch for the next.
    waiting: mpsc::Sender<oneshot::Sender<()>>,
    _listener: AbortOnDropHandle<Option<()>>,
}

impl Way {
    fn open<F>(append: impl FnOnce(BoxStream<'static, AppendRequest>) -> F, patience: Duration) -> Self
    where
        F: Future<Output = LinkResult<Replies>> + Send + 'static,
    {
        let ((requests, sent), (waiting, mut askers)) = (mpsc::channel(AHEAD), mpsc::channel::<oneshot::Sender<()>>(AHEAD));
        let opened = append(ReceiverStream::new(sent).boxed());
        let listener = host::spawn(async move {
            let mut replies = timeout(patience, opened).await.ok()?.ok()?;
            loop {
                let asker = askers.recv().await?;
                let Reply::Matched(_) = timeout(patience, replies.next()).await.ok()??.ok()?.result? else { return None };
                let _or_gone = asker.send(());
            }
        });
        Self { requests, waiting, _listener: AbortOnDropHandle::new(listener) }
    }

    /// Is told when the member has agreed. The heartbeat names no entry, so that one which is behind can.
    fn ask(&mut self, vote: Vote) -> Option<oneshot::Receiver<()>> {
        let (request, asker) = (self.requests.try_reserve().ok()?, self.waiting.try_reserve().ok()?);
        let (agrees, agreed) = oneshot::channel();
        asker.send(agrees);
        request.send(AppendRequest { vote: Some(vote), ..AppendRequest::default() });
        Some(agreed)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::FutureExt;
    use tricorn_proto::peer::Matched;

    const PATIENCE: Duration = Duration::from_secs(1);
    const YES: Reply = Reply::Matched(Matched { last: None });

    /// A way, what arrives at its end, and what answers there.
    fn way() -> (Way, BoxStream<'static, AppendRequest>, impl Fn(Reply)) {
        let ((answer, answers), mut arrived) = (mpsc::channel(AHEAD), None);
        let append = |requests| {
            arrived = Some(requests);
            async { Ok(ReceiverStream::new(answers).boxed()) }
        };
        let way = Way::open(append, PATIENCE);
        (way, arrived.unwrap(), move |reply| answer.try_send(Ok(AppendReply { result: Some(reply), hint: None })).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn no_question_waits_for_another_and_each_has_its_own_answer() {
        let (mut way, mut arrived, answer) = way();
        let [gone, second, refused, last] = [(); 4].map(|()| way.ask(Vote::default()).unwrap());
        assert_eq!(std::iter::from_fn(|| arrived.next().now_or_never()).count(), 4);
        drop(gone);
        [YES, YES, Reply::HigherVote(Vote::default()), YES].into_iter().for_each(answer);
        assert_eq!([second.await, refused.await, last.await].map(|agreed| agreed.is_ok()), [true, false, false]);
        assert!(way.waiting.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_member_is_asked_so_often_and_for_so_long() {
        let (mut way, _arrived, _answer) = way();
        let asked: Vec<_> = (0..2 * AHEAD).filter_map(|_| way.ask(Vote::default())).collect();
        let (count, begun) = (asked.len(), tokio::time::Instant::now());
        assert!(futures::future::join_all(asked).await.iter().all(Result::is_err));
        assert_eq!((count, begun.elapsed(), way.waiting.is_closed()), (AHEAD, PATIENCE, true));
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
            let (mut answers, mut silent) = (Vec::new(), Vec::new());
            for (member, word) in (2..).zip(said.chars()) {
                let (agrees, agreed) = oneshot::channel();
                answers.push((member, agreed));
                match word {
                    'y' => agrees.send(()).unwrap(),
                    '?' => silent.push(agrees),
                    _ => drop(agrees),
                }
            }
            let voters: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            assert_eq!(tally(1, &voters, answers).now_or_never(), expected, "{voters:?} {said}");
        }
    }
}
