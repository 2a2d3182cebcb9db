//! Locks and elections: parity with etcd, and what happens when a client, lease or leader is lost.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use crate::support::{Clients, DEADLINE, Etcd, TestServer, member, url, with_leader, within};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tricorn_proto::etcdserverpb::*;
use tricorn_proto::v3electionpb::election_client::ElectionClient;
use tricorn_proto::v3electionpb::*;
use tricorn_proto::v3lockpb::lock_client::LockClient;
use tricorn_proto::v3lockpb::*;
use tricorn_store::{Bootstrap, InitialMember, Store};

/// The clients that these tests need, on their own connection.
#[derive(Clone)]
struct Client {
    lock: LockClient<Channel>,
    election: ElectionClient<Channel>,
    all: Clients,
}

impl Client {
    async fn connect(endpoint: &str) -> Self {
        let all = Clients::connect(endpoint).await;
        let channel = Channel::from_shared(endpoint.to_owned()).unwrap().connect().await.unwrap();
        Self { lock: LockClient::new(channel.clone()), election: ElectionClient::new(channel), all }
    }

    async fn of(ours: &TestServer) -> Self {
        Self::connect(&format!("http://{}", ours.address)).await
    }

    async fn grant(&mut self, id: i64, ttl: i64) {
        self.all.lease.lease_grant(LeaseGrantRequest { id, ttl }).await.unwrap();
    }

    async fn revoke(&mut self, id: i64) {
        self.all.lease.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    }

    /// Requests a lock in the background.
    fn locking(&self, name: &str, lease: i64) -> JoinHandle<Result<Response<LockResponse>, Status>> {
        let mut client = self.lock.clone();
        let request = LockRequest { name: b(name), lease };
        tokio::spawn(async move { client.lock(request).await })
    }

    fn campaigning(&self, name: &str, lease: i64, value: &str) -> JoinHandle<Result<Response<CampaignResponse>, Status>> {
        let mut client = self.election.clone();
        let request = CampaignRequest { name: b(name), lease, value: b(value) };
        tokio::spawn(async move { client.campaign(request).await })
    }

    /// Observes an election in the background. etcd sends the response headers only with the first leader.
    fn observing(&self, name: &str) -> Observed {
        let (mut client, name) = (self.election.clone(), b(name));
        let (found, seen) = mpsc::channel(16);
        tokio::spawn(async move {
            let mut stream = match client.observe(LeaderRequest { name }).await {
                Ok(stream) => stream.into_inner(),
                Err(status) => return drop(found.send(Err(status)).await),
            };
            while let Some(message) = stream.message().await.transpose() {
                if found.send(message).await.is_err() {
                    return;
                }
            }
        });
        Observed(seen)
    }

    async fn unlock(&mut self, key: &str) {
        // During a leader change the outcome is unknown, so retry as clients do. Unlocking twice is harmless.
        let unlocked = async {
            while let Err(status) = self.lock.unlock(UnlockRequest { key: b(key) }).await {
                assert_eq!(status.code(), Code::Unavailable, "{status}");
            }
        };
        within(unlocked).await;
    }

    async fn keys(&mut self, name: &str) -> Vec<String> {
        let request = RangeRequest { key: b(&format!("{name}/")), range_end: b(&format!("{name}0")), ..RangeRequest::default() };
        let found = within(self.all.kv.range(request)).await.unwrap().into_inner();
        found.kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
    }

    /// Waits until the queue holds exactly these keys.
    async fn until_keys(&mut self, name: &str, wanted: &[&str]) {
        let started = Instant::now();
        loop {
            let keys = self.keys(name).await;
            if keys == wanted {
                return;
            }
            assert!(started.elapsed() < DEADLINE, "{keys:?} never became {wanted:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

struct Observed(mpsc::Receiver<Result<LeaderResponse, Status>>);

impl Observed {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        within(self.0.recv()).await.expect("the stream ends with an error")
    }
}

fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// The responses of one server, one on each line.
struct Transcript(Vec<String>);

impl Transcript {
    /// Records a response. Only the revision of its header is kept.
    fn record<T>(
        &mut self,
        what: &str,
        response: Result<Response<T>, Status>,
        describe: impl FnOnce(T) -> (Option<ResponseHeader>, String),
    ) {
        self.0.push(match response {
            Ok(response) => {
                let (header, rest) = describe(response.into_inner());
                format!("{what}: at {} {rest}", header.unwrap().revision)
            }
            Err(status) => format!("{what}: {:?} {}", status.code(), status.message()),
        });
    }

    fn locked(&mut self, what: &str, response: Result<Response<LockResponse>, Status>) {
        self.record(what, response, |lock| (lock.header, format!("{:?}", lock.key)));
    }

    fn won(&mut self, what: &str, response: Result<Response<CampaignResponse>, Status>) {
        self.record(what, response, |won| (won.header, format!("{:?}", won.leader)));
    }

    fn leader(&mut self, what: &str, response: Result<Response<LeaderResponse>, Status>) {
        self.record(what, response, |leader| (leader.header, format!("{:?}", leader.kv)));
    }
}

async fn locks(c: &mut Client, t: &mut Transcript) {
    for lease in [7, 8, 9] {
        c.grant(lease, 100).await;
    }
    for lease in [12345, -5] {
        t.locked("no such lease", within(c.locking("l", lease)).await.unwrap());
    }
    t.locked("free", within(c.locking("l", 7)).await.unwrap());
    t.locked("held by the same lease", within(c.locking("l", 7)).await.unwrap());
    let second = c.locking("l", 8);
    c.until_keys("l", &["l/7", "l/8"]).await;
    let third = c.locking("l", 9);
    c.until_keys("l", &["l/7", "l/8", "l/9"]).await;
    t.record("unlock", c.lock.unlock(UnlockRequest { key: b("l/7") }).await, |done| (done.header, String::new()));
    t.locked("second", within(second).await.unwrap());
    c.revoke(8).await;
    t.locked("third", within(third).await.unwrap());
    t.record("unlock nothing", c.lock.unlock(UnlockRequest { key: b("l/7") }).await, |done| (done.header, String::new()));
    t.record("unlock no key", c.lock.unlock(UnlockRequest::default()).await, |done| (done.header, String::new()));
    // A name that extends another is a different lock.
    t.locked("another", within(c.locking("l2", 7)).await.unwrap());
    t.locked("no name", within(c.locking("", 7)).await.unwrap());

    // If a waiter's lease expires, 3.4 still grants the lock; 3.6 and our server do not.
    c.unlock("l/9").await;
    c.revoke(7).await;
    c.grant(7, 100).await;
    t.locked("held", within(c.locking("l", 9)).await.unwrap());
    let waiting = c.locking("l", 7);
    c.until_keys("l", &["l/7", "l/9"]).await;
    waiting.abort();
    c.until_keys("l", &["l/9"]).await;

    let free = within(c.locking("session", 0)).await.unwrap().unwrap().into_inner();
    let id = i64::from_str_radix(std::str::from_utf8(&free.key).unwrap().strip_prefix("session/").unwrap(), 16).unwrap();
    let left = c.all.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().into_inner();
    assert_eq!(left.keys, [free.key]);
    t.0.push(format!("a lease of {} seconds", left.granted_ttl));
}

async fn elections(c: &mut Client, t: &mut Transcript) {
    let named = |name: &str| LeaderRequest { name: b(name) };
    let proclaim = |leader: Option<LeaderKey>, value: &str| ProclaimRequest { leader, value: b(value) };
    for lease in [17, 18] {
        c.grant(lease, 100).await;
    }
    t.leader("nobody", c.election.leader(named("e")).await);
    t.won("no such lease", within(c.campaigning("e", 99, "x")).await.unwrap());
    let mut seen = c.observing("e");
    t.won("alone", within(c.campaigning("e", 17, "first")).await.unwrap());
    t.leader("seen: first", seen.next().await.map(Response::new));
    t.leader("first", c.election.leader(named("e")).await);
    t.won("again", within(c.campaigning("e", 17, "first")).await.unwrap());
    t.won("again, another value", within(c.campaigning("e", 17, "second")).await.unwrap());
    t.leader("seen: second", seen.next().await.map(Response::new));
    let second = c.campaigning("e", 18, "other");
    c.until_keys("e", &["e/11", "e/12"]).await;
    t.leader("still the first", c.election.leader(named("e")).await);

    let first = c.election.leader(named("e")).await.unwrap().into_inner().kv.unwrap();
    let leader = LeaderKey { name: b("e"), key: first.key, rev: first.create_revision, lease: 17 };
    let actual = |done: ProclaimResponse| (done.header, String::new());
    t.record("proclaim", c.election.proclaim(proclaim(Some(leader.clone()), "third")).await, actual);
    t.leader("seen: third", seen.next().await.map(Response::new));
    let stale = LeaderKey { rev: leader.rev - 1, ..leader.clone() };
    t.record("proclaim of another", c.election.proclaim(proclaim(Some(stale.clone()), "x")).await, actual);
    let unleased = LeaderKey { lease: 99, ..leader.clone() };
    t.record("proclaim without a lease", c.election.proclaim(proclaim(Some(unleased), "x")).await, actual);
    t.record("proclaim nothing", c.election.proclaim(proclaim(None, "x")).await, actual);
    t.record("proclaim an empty one", c.election.proclaim(proclaim(Some(LeaderKey::default()), "x")).await, actual);

    let actual = |done: ResignResponse| (done.header, String::new());
    let resign = |leader: Option<LeaderKey>| ResignRequest { leader };
    t.record("resign nothing", c.election.resign(resign(None)).await, actual);
    t.record("resign an empty one", c.election.resign(resign(Some(LeaderKey::default()))).await, actual);
    t.record("resign another", c.election.resign(resign(Some(stale))).await, actual);
    t.record("resign", c.election.resign(resign(Some(leader.clone()))).await, actual);
    t.won("second", within(second).await.unwrap());
    t.record("resign again", c.election.resign(resign(Some(leader.clone()))).await, actual);
    t.record("proclaim afterwards", c.election.proclaim(proclaim(Some(leader), "x")).await, |done| (done.header, String::new()));

    t.leader("seen: other", seen.next().await.map(Response::new));
    let waiting = c.campaigning("e", 17, "gone");
    c.until_keys("e", &["e/11", "e/12"]).await;
    waiting.abort();
    c.until_keys("e", &["e/12"]).await;
    c.revoke(18).await;
    t.leader("nobody again", c.election.leader(named("e")).await);
}

async fn transcript_of(endpoint: &str) -> Vec<String> {
    let (mut client, mut transcript) = (Client::connect(endpoint).await, Transcript(Vec::new()));
    locks(&mut client, &mut transcript).await;
    elections(&mut client, &mut transcript).await;
    transcript.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_elections_match_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    let ours = TestServer::start(|_| {}).await;
    let expected = transcript_of(&etcd.endpoint).await;
    let actual = transcript_of(&format!("http://{}", ours.address)).await;
    for (actual, expected) in actual.iter().zip(&expected) {
        assert_eq!(actual, expected);
    }
    assert_eq!(actual.len(), expected.len());
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_holder_at_a_time() {
    let ours = TestServer::start(|_| {}).await;
    let mut contenders = tokio::task::JoinSet::new();
    for contender in 1..=2 {
        let mut client = Client::of(&ours).await;
        contenders.spawn(async move {
            client.grant(contender, 100).await;
            for _ in 0..20 {
                let key = within(client.locking("counter", contender)).await.unwrap().unwrap().into_inner().key;
                // A lost update would show that both held the lock.
                let read = RangeRequest { key: b("n"), ..RangeRequest::default() };
                let found = client.all.kv.range(read).await.unwrap().into_inner().kvs;
                let n: u32 = found.first().map_or(0, |kv| std::str::from_utf8(&kv.value).unwrap().parse().unwrap());
                let write = PutRequest { key: b("n"), value: (n + 1).to_string().into(), ..PutRequest::default() };
                client.all.kv.put(write).await.unwrap();
                client.lock.unlock(UnlockRequest { key }).await.unwrap();
            }
        });
    }
    while let Some(done) = within(contenders.join_next()).await {
        done.unwrap();
    }
    let found = ours.store.range(RangeRequest { key: b("n"), ..RangeRequest::default() }).await.unwrap();
    assert_eq!(found.kvs[0].value, "40");
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_or_leadership_ends_with_its_lease() {
    let ours = TestServer::start(|_| {}).await;
    let mut client = Client::of(&ours).await;
    client.grant(2, 100).await;
    client.grant(1, 4).await;
    within(client.locking("l", 1)).await.unwrap().unwrap();
    within(client.campaigning("e", 1, "v")).await.unwrap().unwrap();
    let (lock, election) = (client.locking("l", 2), client.campaigning("e", 2, "w"));
    assert_eq!(within(lock).await.unwrap().unwrap().into_inner().key, "l/2");
    assert_eq!(within(election).await.unwrap().unwrap().into_inner().leader.unwrap().key, "e/2");
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_whose_key_is_deleted_gets_an_error() {
    let ours = TestServer::start(|_| {}).await;
    let mut client = Client::of(&ours).await;
    for lease in [1, 2] {
        client.grant(lease, 100).await;
    }
    within(client.locking("l", 1)).await.unwrap().unwrap();
    within(client.campaigning("e", 1, "v")).await.unwrap().unwrap();
    let (lock, election) = (client.locking("l", 2), client.campaigning("e", 2, "w"));
    client.until_keys("l", &["l/1", "l/2"]).await;
    client.until_keys("e", &["e/1", "e/2"]).await;
    client.revoke(2).await;
    // The first still holds both.
    assert_eq!(within(lock).await.unwrap().unwrap_err().message(), "mutex: session is expired");
    assert_eq!(within(election).await.unwrap().unwrap_err().message(), "election: not leader");
    assert_eq!(client.keys("l").await, ["l/1"]);
    ours.stop().await;
}

/// Clients retry like this after a broken connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_campaign_keeps_its_position() {
    let ours = TestServer::start(|_| {}).await;
    let mut client = Client::of(&ours).await;
    for lease in [1, 2] {
        client.grant(lease, 100).await;
    }
    let first = within(client.campaigning("e", 1, "v")).await.unwrap().unwrap().into_inner().leader;
    let _behind = client.campaigning("e", 2, "w");
    client.until_keys("e", &["e/1", "e/2"]).await;
    assert_eq!(within(client.campaigning("e", 1, "v")).await.unwrap().unwrap().into_inner().leader, first);
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnected_waiter_leaves_no_key_or_lease() {
    let ours = TestServer::start(|_| {}).await;
    let mut client = Client::of(&ours).await;
    client.grant(1, 100).await;
    within(client.locking("l", 1)).await.unwrap().unwrap();
    let other = Client::of(&ours).await;
    let waiting = other.locking("l", 0);
    while client.keys("l").await.len() < 2 {}
    // Close the whole connection, not only the call.
    waiting.abort();
    drop(other);
    client.until_keys("l", &["l/1"]).await;
    let started = Instant::now();
    while client.all.lease.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases != [LeaseStatus { id: 1 }] {
        assert!(started.elapsed() < DEADLINE, "the disconnected waiter's lease still exists");
    }
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_stops_ends_every_wait() {
    let ours = TestServer::start(|_| {}).await;
    let mut client = Client::of(&ours).await;
    for lease in [1, 2] {
        client.grant(lease, 100).await;
    }
    within(client.locking("l", 1)).await.unwrap().unwrap();
    let waiting = client.locking("l", 2);
    let mut observed = client.observing("e");
    client.until_keys("l", &["l/1", "l/2"]).await;
    ours.stop.cancel();
    let refused = within(waiting).await.unwrap().unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: server stopped"));
    assert_eq!(observed.next().await.unwrap_err().code(), Code::Unavailable);
    let left = ours.store.range(RangeRequest { key: b("l/2"), ..RangeRequest::default() }).await.unwrap();
    assert_eq!(left.count, 0, "a lock that has failed is not held later");
    ours.stop().await;
}

/// A cluster of three members, each serving the API.
struct ThreeMembers(Vec<TestServer>);

impl ThreeMembers {
    async fn start() -> Self {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let names = ["s0", "s1", "s2"];
        let initial = |(name, listener): (&str, &TcpListener)| InitialMember { name: name.to_owned(), peer_urls: vec![url(listener)] };
        let members: Vec<_> = names.into_iter().zip(&listeners).map(initial).collect();
        let mut starting = tokio::task::JoinSet::new();
        for (name, listener) in names.into_iter().zip(listeners) {
            let bootstrap = Bootstrap::Group { members: members.clone(), token: "t".into() };
            starting.spawn(Store::start(member(name, listener, bootstrap)));
        }
        let mut cluster = Vec::new();
        while let Some(store) = within(starting.join_next()).await {
            let server = TestServer::with_store(store.unwrap().unwrap(), |config| config.no_leader_grace = Duration::from_millis(500));
            cluster.push(server.await);
        }
        Self(cluster)
    }

    /// The leader comes first.
    async fn clients(&mut self) -> Vec<Client> {
        let mut leadership = self.0[0].store.leadership();
        let leader = within(leadership.wait_for(|now| now.leader.is_some())).await.unwrap().leader;
        self.0.sort_by_key(|member| Some(member.store.member_id()) != leader);
        let mut clients = Vec::new();
        for member in &self.0 {
            clients.push(Client::of(member).await);
        }
        clients
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_survive_a_leader_change_and_fail_without_a_leader() {
    let mut cluster = ThreeMembers::start().await;
    let mut clients = cluster.clients().await;
    for lease in [1, 2, 3] {
        clients[0].grant(lease, 600).await;
    }
    within(clients[1].locking("l", 1)).await.unwrap().unwrap();
    let waiting = clients[2].locking("l", 2);
    clients[1].until_keys("l", &["l/1", "l/2"]).await;
    let next = cluster.0[1].store.member_id();
    within(cluster.0[0].store.move_leader(next)).await.unwrap();
    assert!(!waiting.is_finished());
    // First a requested leader change, then a forced one.
    let mut clients = cluster.clients().await;
    cluster.0.remove(0).stop().await;
    clients.remove(0);
    clients[0].unlock("l/1").await;
    assert_eq!(within(waiting).await.unwrap().unwrap().into_inner().key, "l/2");

    let mut clients = cluster.clients().await;
    let request = with_leader(LockRequest { name: b("l"), lease: 3 });
    let mut lock = clients[1].lock.clone();
    let waiting = tokio::spawn(async move { lock.lock(request).await });
    clients[1].until_keys("l", &["l/2", "l/3"]).await;
    cluster.0.remove(0).stop().await;
    let refused = within(waiting).await.unwrap().unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
}
