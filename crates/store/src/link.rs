//! How one member reaches another. The real way is gRPC; a simulation brings its own.

use crate::error::Error;
use crate::peers::Peers;
use async_trait::async_trait;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error as ThisError;
use tokio::sync::watch;
use tokio::time::Instant;
use tricorn_proto::peer::{
    Answer, AppendReply, AppendRequest, ChangeReply, ChangeRequest, ForwardRequest, GroupReply, HashKvReply, HashKvRequest, LeaseReply,
    ReadIndexReply, ReadIndexRequest, SnapshotChunk, SnapshotReply, StateRequest, TransferReply, TransferRequest, VoteReply, VoteRequest,
};

/// For how long the links to a member that has left are kept. Raft speaks to a new one a moment before it lists it, and to an old one after.
const GRACE: Duration = Duration::from_secs(30);

/// A message that got no answer.
#[derive(Debug, Clone, ThisError)]
#[error("peer: {reason}")]
pub struct LinkError {
    /// The other member certainly has not seen it, or has refused to look at it.
    pub unsent: bool,
    /// No answer in time.
    pub late: bool,
    /// What happened.
    pub reason: String,
}

impl LinkError {
    /// Nothing has come `within` the time that was allowed.
    pub(crate) fn late(within: Duration) -> Self {
        Self { unsent: false, late: true, reason: format!("no answer within {within:?}") }
    }

    /// What it means for a write that was forwarded.
    pub(crate) fn for_write(&self) -> Error {
        if self.late { Error::Timeout } else { Error::LeaderChanged }
    }
}

/// The answer of another member.
pub type LinkResult<T> = Result<T, LinkError>;

/// What travels in which connection: bulk never delays signs of life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Log entries.
    Log,
    /// Votes, heartbeats, read indexes, forwarded requests.
    Control,
    /// Snapshots.
    Bulk,
}

/// Opens links.
pub trait Transport: Send + Sync + 'static {
    /// Says which cluster this member is of, before it asks for anything but who is in a group. The others must be of the same one.
    fn belongs_to(&self, _cluster_id: u64) {}
    /// A link to the member at one of `urls`; connects when it is used, and again when that breaks. Nobody but `member` may answer, if it is
    /// known: one that was removed may still run where another has taken its place.
    fn link(&self, member: Option<u64>, urls: &[String], lane: Lane) -> Arc<dyn Link>;
    /// Lets the member at `urls` reach this one for the next seconds, also if it cannot call it.
    fn stay_within_reach(&self, _member: u64, _urls: &[String]) {}
    /// Lets go of what is kept for a member beside its links.
    fn forget(&self, _member: u64) {}
}

/// One connection to one member.
#[async_trait]
pub trait Link: Send + Sync + 'static {
    /// Sends log entries, without waiting for one answer before the next request; answers come in order.
    async fn append(&self, requests: BoxStream<'static, AppendRequest>) -> LinkResult<BoxStream<'static, LinkResult<AppendReply>>>;
    /// Asks for a vote.
    async fn vote(&self, request: VoteRequest, within: Duration) -> LinkResult<VoteReply>;
    /// Has the other stand for election at once.
    async fn transfer(&self, request: TransferRequest, within: Duration) -> LinkResult<TransferReply>;
    /// Sends a whole state.
    async fn install(&self, chunks: BoxStream<'static, SnapshotChunk>) -> LinkResult<SnapshotReply>;
    /// Asks for the other's whole state.
    async fn state(&self, request: StateRequest) -> LinkResult<BoxStream<'static, LinkResult<SnapshotChunk>>>;
    /// Has the leader propose a command.
    async fn forward(&self, request: ForwardRequest, within: Duration) -> LinkResult<Answer>;
    /// Asks the leader how far a reader must have applied.
    async fn read_index(&self, request: ReadIndexRequest, within: Duration) -> LinkResult<ReadIndexReply>;
    /// Has the leader renew a lease.
    async fn keep_alive(&self, lease: i64, within: Duration) -> LinkResult<LeaseReply>;
    /// Asks the leader what is left of a lease.
    async fn time_left(&self, lease: i64, within: Duration) -> LinkResult<LeaseReply>;
    /// Has the leader change the group.
    async fn change(&self, request: ChangeRequest, within: Duration) -> LinkResult<ChangeReply>;
    /// Asks for the checksum of what the other holds.
    async fn hash_kv(&self, request: HashKvRequest, within: Duration) -> LinkResult<HashKvReply>;
    /// Asks who is in the group.
    async fn group(&self, within: Duration) -> LinkResult<GroupReply>;
}

#[derive(Default)]
struct Known {
    urls: Vec<String>,
    /// Where it was before, until it has answered at `urls`. It is told to move before it does, and may be needed for the quorum that says so.
    former: Vec<String>,
    /// Times that it has answered there only.
    misses: u32,
    /// Since when it has not been needed.
    gone: Option<Instant>,
    lanes: HashMap<Lane, Arc<dyn Link>>,
}

impl Known {
    fn all(&self) -> Vec<String> {
        [self.urls.as_slice(), &self.former].concat()
    }
}

/// The links of one member to all others.
pub(crate) struct Links {
    transport: Arc<dyn Transport>,
    known: Mutex<HashMap<u64, Known>>,
    /// Names the members whose streams of entries are to end now.
    pub given_up: watch::Sender<Vec<u64>>,
    pub peers: Peers,
}

impl Links {
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Self { transport, known: Mutex::new(HashMap::new()), given_up: watch::Sender::default(), peers: Peers::default() }
    }

    /// Where a member is said to be now; links are made anew.
    pub fn learn(&self, id: u64, urls: &[String]) {
        let mut known = self.known.lock();
        let there = known.entry(id).or_default();
        there.gone = None;
        if there.urls != urls {
            let mut former = std::mem::take(if there.former.is_empty() { &mut there.urls } else { &mut there.former });
            former.retain(|url| !urls.contains(url));
            *there = Known { urls: urls.to_vec(), former, ..Known::default() };
        }
    }

    /// Forgets the members that have not been needed for a while, and closes their connections.
    pub fn keep(&self, is_needed: impl Fn(u64) -> bool) {
        self.known.lock().retain(|id, there| {
            there.gone = (!is_needed(*id)).then(|| there.gone.unwrap_or_else(Instant::now));
            let stays = there.gone.is_none_or(|since| since.elapsed() < GRACE);
            if !stays {
                self.transport.forget(*id);
            }
            stays
        });
    }

    /// The members whose addresses this one knows.
    pub fn members(&self) -> BTreeSet<u64> {
        self.known.lock().keys().copied().collect()
    }

    /// See [`Transport::stay_within_reach`].
    pub fn stay_within_reach(&self, id: u64) {
        if let Some(there) = self.known.lock().get(&id) {
            self.transport.stay_within_reach(id, &there.all());
        }
    }

    /// Where a member is said to be, if it is still looked for where it was, too.
    pub fn moving_to(&self, id: u64) -> Option<Vec<String>> {
        self.known.lock().get(&id).filter(|there| !there.former.is_empty()).map(|there| there.urls.clone())
    }

    /// A member has answered at `urls`.
    pub fn found_at(&self, id: u64, urls: Vec<String>) {
        if let Some(there) = self.known.lock().get_mut(&id).filter(|there| there.urls == urls) {
            *there = Known { urls, ..Known::default() };
        }
    }

    /// A member has not answered where it is said to be. How often that has been so.
    pub fn miss_at(&self, id: u64) -> u32 {
        let mut known = self.known.lock();
        let there = known.entry(id).or_default();
        there.misses = there.misses.wrapping_add(1);
        there.misses
    }

    /// A link for a question or two, to a member that is known by hearsay only.
    pub fn once(&self, id: u64, urls: &[String]) -> Arc<dyn Link> {
        self.transport.link(Some(id), urls, Lane::Control)
    }

    pub fn get(&self, id: u64, lane: Lane) -> LinkResult<Arc<dyn Link>> {
        let mut known = self.known.lock();
        let there =
            known.get_mut(&id).ok_or_else(|| LinkError { unsent: true, late: false, reason: format!("no address of member {id:x}") })?;
        if let Some(link) = there.lanes.get(&lane) {
            return Ok(link.clone());
        }
        let link = self.transport.link(Some(id), &there.all(), lane);
        there.lanes.insert(lane, link.clone());
        Ok(link)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::grpc::GrpcTransport;

    #[tokio::test(start_paused = true)]
    async fn a_link_goes_when_its_member_has_not_been_needed_for_a_while() {
        let links = Links::new(Arc::new(GrpcTransport::new(None, None)));
        let learn = |id| links.learn(id, &["http://there:2380".to_owned()]);
        let made = [1, 2, 3, 4].map(|id| {
            learn(id);
            Arc::downgrade(&links.get(id, Lane::Log).unwrap())
        });
        links.keep(|id| id == 1);
        tokio::time::advance(GRACE / 2).await;
        links.keep(|id| id <= 2);
        learn(3);
        tokio::time::advance(GRACE / 2).await;
        links.keep(|id| id == 1);
        assert_eq!(made.map(|link| link.upgrade().is_some()), [true, true, true, false]);
    }

    #[tokio::test]
    async fn a_running_member_forgets_who_is_not_in_its_group() {
        let group = crate::fixtures::group(crate::CorruptionChecks::default()).await;
        let (links, ids) = (&group[0].0.node().links, BTreeSet::from_iter(group.iter().map(|(store, ..)| store.member_id())));
        group[0].0.settled().await;
        links.learn(7, &["http://there:2380".to_owned()]);
        let forgotten = async {
            while links.members().contains(&7) {
                links.known.lock().values_mut().for_each(|there| there.gone = Some(Instant::now() - GRACE));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), forgotten).await.unwrap();
        assert_eq!(links.members(), ids);
        for (store, ..) in group {
            store.shutdown().await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_member_is_looked_for_where_it_has_last_answered_until_it_answers_where_it_should_be() {
        let links = Links::new(Arc::new(GrpcTransport::new(None, None)));
        let urls = |names: &str| names.split(' ').map(str::to_owned).collect::<Vec<_>>();
        for (told, found, expected) in
            [("a", "", "a"), ("b", "", "b a"), ("c", "b", "c a"), ("a", "", "a"), ("a d", "", "a d"), ("e", "e", "e")]
        {
            links.learn(7, &urls(told));
            links.found_at(7, urls(found));
            assert_eq!(links.known.lock()[&7].all(), urls(expected), "{told}");
            assert_eq!(links.moving_to(7), (told != expected).then(|| urls(told)));
        }
    }
}
