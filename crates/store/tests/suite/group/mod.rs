//! Members in one process, on loopback sockets, with mutual TLS.

pub mod disk;

use crate::group::disk::Hands;
use bytes::Bytes;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_bench::{Detour, Port};
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest};
use tricorn_store::{Bootstrap, Error, InitialMember, MemoryDisk, PeerListen, PeerTls, Store, StoreConfig, Timing};
use tricorn_store_rocksdb::RocksDisk;

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), value: Bytes::copy_from_slice(value.as_bytes()), ..PutRequest::default() }
}

pub fn get(key: &str) -> RangeRequest {
    RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..RangeRequest::default() }
}

pub async fn value(store: &Store, key: &str) -> Option<Bytes> {
    within(store.range(get(key))).await.unwrap().kvs.first().map(|kv| kv.value.clone())
}

pub async fn within<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), what).await.expect("in time")
}

/// Asks again until the answer is yes.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// For many members, or few elections: other tests use the machine, too, and nobody should lose the leader by their doing.
pub fn calm() -> Timing {
    Timing { election: (Duration::from_millis(500), Duration::from_secs(1)), ..Timing::default() }
}

pub fn tls() -> PeerTls {
    #[expect(deprecated, reason = "it has no post-quantum key exchange: decision 50")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut ca = CertificateParams::new(Vec::<String>::new()).unwrap();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_cert = ca.self_signed(&ca_key).unwrap();
    let issuer = Issuer::new(ca, ca_key);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let cert = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(ca_cert.der().clone()).unwrap();
    let roots = Arc::new(roots);
    let chain: Vec<CertificateDer<'static>> = vec![cert.der().clone()];
    let key = || PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build().unwrap();
    let server = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key())
        .unwrap();
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key())
        .unwrap();
    PeerTls { server: Some(Arc::new(server)), client: Arc::new(client), callers: None }
}

pub struct Seat {
    pub name: String,
    /// It stays the seat's while nobody sits there: who asks is told at once that nobody is at home.
    pub port: Port,
    /// How the others get there, if they are far away.
    detour: Option<Detour>,
    pub storage: Arc<dyn tricorn_store::Disk>,
    pub memory: Option<MemoryDisk>,
    /// On its disk, when that is in memory.
    pub hands: Hands,
    pub store: Option<Store>,
}

pub struct Group {
    pub seats: Vec<Seat>,
    pub tls: PeerTls,
    pub timing: Timing,
    /// For those that are started from now on; zero for never.
    pub scrub_interval: Duration,
    /// So many began it; those behind them came later.
    founders: usize,
    round_trip: Option<Duration>,
    dir: Option<tempfile::TempDir>,
}

impl Group {
    /// Three members; on RocksDB with `real`, otherwise on memory disks.
    pub async fn of_three(real: bool, timing: Timing) -> Self {
        Self::of(3, real, timing).await
    }

    /// The same with as many members as are wanted.
    pub async fn of(founders: usize, real: bool, timing: Timing) -> Self {
        Self::apart(None, founders, real, timing).await
    }

    /// The same with a `round_trip` between any two.
    pub async fn apart(round_trip: Option<Duration>, founders: usize, real: bool, timing: Timing) -> Self {
        let dir = real.then(|| tempfile::tempdir().unwrap());
        let mut group = Self { seats: Vec::new(), tls: tls(), timing, scrub_interval: Duration::ZERO, founders, round_trip, dir };
        (0..founders).for_each(|_| group.seat());
        for n in 0..founders {
            group.start(n).await;
        }
        group
    }

    /// Has a member add one more, and starts that. It follows at first, and votes by itself as soon as it has caught up.
    pub async fn join(&mut self, through: usize) -> usize {
        self.seat();
        let n = self.seats.len() - 1;
        let (name, url) = (self.seats[n].name.clone(), self.url(n));
        let id = within(self.store(through).member_add(name, vec![url], Vec::new(), false)).await.unwrap();
        until("it is known as one that follows", async || {
            let listed = within(self.store(through).members(true)).await.unwrap();
            listed.iter().any(|member| member.id == id && member.is_learner)
        })
        .await;
        self.start(n).await;
        assert_eq!(self.store(n).member_id(), id);
        until("it votes", async || !self.store(n).status().is_learner).await;
        n
    }

    /// One more place.
    pub fn seat(&mut self) {
        let port = Port::reserve().unwrap();
        let (name, hands) = (format!("s{}", self.seats.len() + 1), Hands::default());
        let memory = self.dir.is_none().then(MemoryDisk::default);
        let storage = match (&self.dir, &memory) {
            (Some(dir), _) => Arc::new(RocksDisk::at(dir.path().join(&name))),
            (None, Some(memory)) => hands.on(memory),
            (None, None) => unreachable!(),
        };
        let detour = self.round_trip.map(|round_trip| Detour::to(port.address(), round_trip).unwrap());
        self.seats.push(Seat { name, port, detour, storage, memory, hands, store: None });
    }

    async fn start(&mut self, n: usize) {
        let listener = TcpListener::bind(self.seats[n].port.address()).unwrap();
        let store = Store::start(self.config(n, PeerListen::Listener(listener))).await.unwrap();
        self.seats[n].store = Some(store);
    }

    pub fn url(&self, n: usize) -> String {
        let Seat { port, detour, .. } = &self.seats[n];
        format!("https://{}", detour.as_ref().map_or(port.address(), Detour::address))
    }

    pub fn config(&self, n: usize, listen: PeerListen) -> StoreConfig {
        let all = (0..self.seats.len()).map(|n| InitialMember { name: self.seats[n].name.clone(), peer_urls: vec![self.url(n)] });
        let mut config = StoreConfig::new(self.seats[n].name.clone(), MemoryDisk::default());
        // A directory is opened anew at each start, as a new process would.
        let storage = &self.seats[n].storage;
        config.disk = storage.dir().map_or_else(|| storage.clone(), |dir| Arc::new(RocksDisk::at(dir)));
        config.peer_urls = vec![self.url(n)];
        config.client_urls = vec![format!("https://127.0.0.1:1{n}")];
        config.bootstrap = if n < self.founders {
            Bootstrap::Group { members: all.take(self.founders).collect(), token: "test".into() }
        } else {
            Bootstrap::Join { peers: all.flat_map(|member| member.peer_urls).collect() }
        };
        config.peer_listen = listen;
        config.peer_tls = Some(self.tls.clone());
        config.timing = self.timing;
        config.scrub_interval = self.scrub_interval;
        // As in a server.
        config.has_own_thread = self.dir.is_some();
        config
    }

    pub fn store(&self, n: usize) -> &Store {
        self.seats[n].store.as_ref().unwrap()
    }

    /// The seat of the leader that has taken over fully.
    pub async fn leader(&self) -> usize {
        let mut found = None;
        until("somebody leads", async || {
            found =
                (0..self.seats.len()).find(|n| self.seats[*n].store.as_ref().is_some_and(|store| store.leadership().borrow().is_leader));
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    /// Takes a member away at once: nothing of what it had not synced is kept, when its disk can tell.
    pub fn kill(&mut self, n: usize) {
        let seat = &mut self.seats[n];
        if let Some(memory) = &mut seat.memory {
            *memory = memory.crash();
            seat.storage = seat.hands.on(memory);
        }
        // What waited is of a disk that is gone.
        seat.hands.let_go();
        seat.store = None;
    }

    /// Writes until a member's log has let go of all that it has now: who has not got that must be sent the state.
    pub async fn outrun(&self, n: usize) {
        let last = self.store(n).status().last_index;
        until("the log has gone", async || {
            for _ in 0..20 {
                within(self.store(n).put(put("filler", "v"), None)).await.unwrap();
            }
            self.store(n).status().purged_index > last
        })
        .await;
    }

    /// Gives a member that is off another disk.
    pub fn set_disk(&mut self, n: usize, disk: &MemoryDisk) {
        let seat = &mut self.seats[n];
        (seat.memory, seat.storage) = (Some(disk.clone()), seat.hands.on(disk));
    }

    pub async fn stop(&mut self, n: usize) {
        let store = self.seats[n].store.take().unwrap();
        within(store.shutdown()).await.unwrap();
    }

    /// Brings a member back on what it has, at the address it had.
    pub async fn revive(&mut self, n: usize) {
        let mut fresh = None;
        until("the member comes back", async || {
            let Ok(listener) = TcpListener::bind(self.seats[n].port.address()) else { return false };
            match Store::start(self.config(n, PeerListen::Listener(listener))).await {
                Ok(store) => fresh = Some(store),
                // The old one may not have let go of its files yet.
                Err(Error::Disk { .. }) => return false,
                Err(error) => panic!("{error}"),
            }
            true
        })
        .await;
        self.seats[n].store = fresh;
    }

    pub async fn shutdown(mut self) {
        for seat in &mut self.seats {
            if let Some(store) = seat.store.take() {
                within(store.shutdown()).await.unwrap();
            }
        }
    }
}
