//! The links from this member to all others, with each member's name and peer URLs.

use crate::transport::link::{Lane, Link, LinkError, LinkResult, Transport};
use crate::transport::peers::PeerTable;
use crate::types::Member;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long the links to a removed member are kept. Raft contacts a new member shortly before it lists it, and a removed one shortly after.
const REMOVAL_GRACE: Duration = Duration::from_secs(30);

#[derive(Default)]
struct MemberLinks {
    urls: Vec<String>,
    /// Its previous URLs, until it responds at `urls`. The membership changes before it moves, and committing that may need its vote.
    former: Vec<String>,
    /// How often it has responded only at the previous URLs.
    misses: u32,
    /// Since when it has not been a member.
    gone: Option<Instant>,
    lanes: HashMap<Lane, Arc<dyn Link>>,
}

impl MemberLinks {
    fn all(&self) -> Vec<String> {
        [self.urls.as_slice(), &self.former].concat()
    }
}

/// The links of one member to all others.
pub(crate) struct Links {
    transport: Arc<dyn Transport>,
    known: Mutex<HashMap<u64, MemberLinks>>,
    names: Mutex<HashMap<u64, String>>,
    /// Names the members whose replication streams must be aborted.
    pub aborted_streams: watch::Sender<Vec<u64>>,
    pub peers: PeerTable,
}

impl Links {
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            names: Mutex::default(),
            known: Mutex::new(HashMap::new()),
            aborted_streams: watch::Sender::default(),
            peers: PeerTable::default(),
        }
    }

    /// Records a member's name and peer URLs from a Raft membership.
    pub fn learn_member(&self, id: u64, member: &Member) {
        self.learn(id, &member.peer_urls);
        if !member.name.is_empty() {
            self.names.lock().entry(id).or_default().clone_from(&member.name);
        }
    }

    /// Names a member for the log: `name (hex id)`, or only the id while the name is unknown.
    pub fn describe(&self, id: u64) -> String {
        self.names.lock().get(&id).map_or_else(|| format!("{id:x}"), |name| format!("{name} ({id:x})"))
    }

    /// [`Self::describe`] for several members, separated by commas.
    pub fn describe_all(&self, ids: impl IntoIterator<Item = u64>) -> String {
        ids.into_iter().map(|id| self.describe(id)).collect::<Vec<_>>().join(", ")
    }

    /// Records a member's peer URLs. If they have changed, its links are recreated.
    pub fn learn(&self, id: u64, urls: &[String]) {
        let mut known = self.known.lock();
        let entry = known.entry(id).or_default();
        entry.gone = None;
        if entry.urls != urls {
            let mut former = std::mem::take(if entry.former.is_empty() { &mut entry.urls } else { &mut entry.former });
            former.retain(|url| !urls.contains(url));
            *entry = MemberLinks { urls: urls.to_vec(), former, ..MemberLinks::default() };
        }
    }

    /// Forgets the members that have not been needed for a while, and closes their connections.
    pub fn keep(&self, is_needed: impl Fn(u64) -> bool) {
        self.known.lock().retain(|id, entry| {
            entry.gone = (!is_needed(*id)).then(|| entry.gone.unwrap_or_else(Instant::now));
            let stays = entry.gone.is_none_or(|since| since.elapsed() < REMOVAL_GRACE);
            if !stays {
                self.transport.forget(*id);
                self.names.lock().remove(id);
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
        if let Some(entry) = self.known.lock().get(&id) {
            self.transport.offer_reverse_connection(id, &entry.all());
        }
    }

    /// A member's new URLs, as long as it has not responded there.
    pub fn pending_urls(&self, id: u64) -> Option<Vec<String>> {
        self.known.lock().get(&id).filter(|entry| !entry.former.is_empty()).map(|entry| entry.urls.clone())
    }

    /// Records that a member has responded at its new URLs.
    pub fn confirm_urls(&self, id: u64, urls: Vec<String>) {
        if let Some(entry) = self.known.lock().get_mut(&id).filter(|entry| entry.urls == urls) {
            *entry = MemberLinks { urls, ..MemberLinks::default() };
        }
    }

    /// Records that a member has not responded at its new URLs. Returns how often that has happened.
    pub fn count_miss(&self, id: u64) -> u32 {
        let mut known = self.known.lock();
        let entry = known.entry(id).or_default();
        entry.misses = entry.misses.wrapping_add(1);
        entry.misses
    }

    /// A temporary link to a member that only another member has reported.
    pub fn once(&self, id: u64, urls: &[String]) -> Arc<dyn Link> {
        self.transport.link(Some(id), urls, Lane::Control)
    }

    /// The link to a member on a lane, created on first use.
    pub fn get(&self, id: u64, lane: Lane) -> LinkResult<Arc<dyn Link>> {
        let mut known = self.known.lock();
        let entry = known.get_mut(&id).ok_or_else(|| LinkError {
            unsent: true,
            timed_out: false,
            reason: format!("no address is known for member {id:x}"),
        })?;
        if let Some(link) = entry.lanes.get(&lane) {
            return Ok(link.clone());
        }
        let link = self.transport.link(Some(id), &entry.all(), lane);
        entry.lanes.insert(lane, link.clone());
        Ok(link)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::transport::grpc::GrpcTransport;

    #[tokio::test]
    async fn members_are_described_by_name_and_hex_id() {
        let links = Links::new(Arc::new(GrpcTransport::new(None, None)));
        links.learn_member(0xab, &Member { name: "m1".into(), ..Member::default() });
        links.learn_member(0x1f, &Member::default());
        assert_eq!(links.describe_all([0xab, 0x1f]), "m1 (ab), 1f");
    }

    #[tokio::test(start_paused = true)]
    async fn links_are_dropped_after_the_removal_grace_period() {
        let links = Links::new(Arc::new(GrpcTransport::new(None, None)));
        let learn = |id| links.learn(id, &["http://there:2380".to_owned()]);
        let made = [1, 2, 3, 4].map(|id| {
            learn(id);
            Arc::downgrade(&links.get(id, Lane::Log).unwrap())
        });
        links.keep(|id| id == 1);
        tokio::time::advance(REMOVAL_GRACE / 2).await;
        links.keep(|id| id <= 2);
        learn(3);
        tokio::time::advance(REMOVAL_GRACE / 2).await;
        links.keep(|id| id == 1);
        assert_eq!(made.map(|link| link.upgrade().is_some()), [true, true, true, false]);
    }

    #[tokio::test]
    async fn a_running_member_forgets_addresses_outside_its_membership() {
        let group = crate::store::fixtures::group(crate::CorruptionChecks::default()).await;
        let (links, ids) = (&group[0].0.node().links, BTreeSet::from_iter(group.iter().map(|(store, ..)| store.member_id())));
        group[0].0.wait_until_ready().await;
        links.learn(7, &["http://there:2380".to_owned()]);
        let forgotten = async {
            while links.members().contains(&7) {
                links.known.lock().values_mut().for_each(|entry| entry.gone = Some(Instant::now() - REMOVAL_GRACE));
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
    async fn previous_urls_are_kept_until_a_member_responds_at_its_new_ones() {
        let links = Links::new(Arc::new(GrpcTransport::new(None, None)));
        let urls = |names: &str| names.split(' ').map(str::to_owned).collect::<Vec<_>>();
        for (listed, found, expected) in
            [("a", "", "a"), ("b", "", "b a"), ("c", "b", "c a"), ("a", "", "a"), ("a d", "", "a d"), ("e", "e", "e")]
        {
            links.learn(7, &urls(listed));
            links.confirm_urls(7, urls(found));
            assert_eq!(links.known.lock()[&7].all(), urls(expected), "{listed}");
            assert_eq!(links.pending_urls(7), (listed != expected).then(|| urls(listed)));
        }
    }
}
