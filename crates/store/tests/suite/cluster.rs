//! A test cluster in one process, on loopback sockets with mutual TLS.

pub mod disk;

use crate::cluster::disk::DiskFaults;
use bytes::Bytes;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_bench::{LinkProxy, ReservedPort};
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

/// Polls a condition until it holds, and panics after a deadline.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Long election timeouts, so that load from other tests does not cause elections.
pub fn stable_timing() -> Timing {
    Timing { election: (Duration::from_millis(500), Duration::from_secs(1)), ..Timing::default() }
}

pub fn tls() -> PeerTls {
    #[expect(deprecated, reason = "ring's own provider has no post-quantum key exchange, which this test does not need")]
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

pub struct Node {
    pub name: String,
    /// Stays reserved while the member is down, so that connections are refused at once.
    pub port: ReservedPort,
    /// A proxy that adds latency, if the cluster has any.
    detour: Option<LinkProxy>,
    pub storage: Arc<dyn tricorn_store::Disk>,
    pub memory: Option<MemoryDisk>,
    /// Fault injection, for in-memory disks.
    pub faults: DiskFaults,
    pub store: Option<Store>,
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub tls: PeerTls,
    pub timing: Timing,
    /// Applies to members started from now on. Zero disables scrubbing.
    pub scrub_interval: Duration,
    /// The number of initial members. Later nodes join.
    initial_members: usize,
    round_trip: Option<Duration>,
    dir: Option<tempfile::TempDir>,
}

impl Cluster {
    /// Three members, on RocksDB or on in-memory disks.
    pub async fn of_three(on_rocksdb: bool, timing: Timing) -> Self {
        Self::of(3, on_rocksdb, timing).await
    }

    /// The same with any number of members.
    pub async fn of(initial_members: usize, on_rocksdb: bool, timing: Timing) -> Self {
        Self::with_latency(None, initial_members, on_rocksdb, timing).await
    }

    /// The same with a `round_trip` between any two.
    pub async fn with_latency(round_trip: Option<Duration>, initial_members: usize, on_rocksdb: bool, timing: Timing) -> Self {
        let dir = on_rocksdb.then(|| tempfile::tempdir().unwrap());
        let mut cluster = Self { nodes: Vec::new(), tls: tls(), timing, scrub_interval: Duration::ZERO, initial_members, round_trip, dir };
        (0..initial_members).for_each(|_| cluster.add_node());
        for n in 0..initial_members {
            cluster.start(n).await;
        }
        cluster
    }

    /// Adds a member through an existing one and starts it. It joins as a learner, and this waits for its automatic promotion.
    pub async fn join(&mut self, through: usize) -> usize {
        self.add_node();
        let n = self.nodes.len() - 1;
        let (name, url) = (self.nodes[n].name.clone(), self.url(n));
        let id = within(self.store(through).member_add(name, vec![url], Vec::new(), false)).await.unwrap();
        until("it is listed as a learner", async || {
            let listed = within(self.store(through).members(true)).await.unwrap();
            listed.iter().any(|member| member.id == id && member.is_learner)
        })
        .await;
        self.start(n).await;
        assert_eq!(self.store(n).member_id(), id);
        until("it votes", async || !self.store(n).status().is_learner).await;
        n
    }

    /// Reserves a port and a disk for one more member, without starting it.
    pub fn add_node(&mut self) {
        let port = ReservedPort::reserve().unwrap();
        let (name, faults) = (format!("s{}", self.nodes.len() + 1), DiskFaults::default());
        let memory = self.dir.is_none().then(MemoryDisk::default);
        let storage = match (&self.dir, &memory) {
            (Some(dir), _) => Arc::new(RocksDisk::at(dir.path().join(&name))),
            (None, Some(memory)) => faults.wrap(memory),
            (None, None) => unreachable!(),
        };
        let detour = self.round_trip.map(|round_trip| LinkProxy::to(port.address(), round_trip).unwrap());
        self.nodes.push(Node { name, port, detour, storage, memory, faults, store: None });
    }

    async fn start(&mut self, n: usize) {
        let listener = TcpListener::bind(self.nodes[n].port.address()).unwrap();
        let store = Store::start(self.config(n, PeerListen::Listener(listener))).await.unwrap();
        self.nodes[n].store = Some(store);
    }

    pub fn url(&self, n: usize) -> String {
        let Node { port, detour, .. } = &self.nodes[n];
        format!("https://{}", detour.as_ref().map_or(port.address(), LinkProxy::address))
    }

    pub fn config(&self, n: usize, listen: PeerListen) -> StoreConfig {
        let all = (0..self.nodes.len()).map(|n| InitialMember { name: self.nodes[n].name.clone(), peer_urls: vec![self.url(n)] });
        let mut config = StoreConfig::new(self.nodes[n].name.clone(), MemoryDisk::default());
        // Open a directory afresh at each start, as a new process would.
        let storage = &self.nodes[n].storage;
        config.disk = storage.dir().map_or_else(|| storage.clone(), |dir| Arc::new(RocksDisk::at(dir)));
        config.peer_urls = vec![self.url(n)];
        config.client_urls = vec![format!("https://127.0.0.1:1{n}")];
        config.bootstrap = if n < self.initial_members {
            Bootstrap::Group { members: all.take(self.initial_members).collect(), token: "test".into() }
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
        self.nodes[n].store.as_ref().unwrap()
    }

    /// Waits for an established leader, and returns its index.
    pub async fn leader(&self) -> usize {
        let mut found = None;
        until("a leader is elected", async || {
            found =
                (0..self.nodes.len()).find(|n| self.nodes[*n].store.as_ref().is_some_and(|store| store.leadership().borrow().is_leader));
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    /// Kills a member. An in-memory disk loses all unsynced writes.
    pub fn kill(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        if let Some(memory) = &mut node.memory {
            *memory = memory.crash();
            node.storage = node.faults.wrap(memory);
        }
        // Release operations that are blocked on the old disk.
        node.faults.clear();
        node.store = None;
    }

    /// Writes until a member has purged all its current log entries. A peer that lacks them then needs a snapshot.
    pub async fn write_until_purged(&self, n: usize) {
        let last = self.store(n).status().last_index;
        until("the log is purged", async || {
            for _ in 0..20 {
                within(self.store(n).put(put("filler", "v"), None)).await.unwrap();
            }
            self.store(n).status().purged_index > last
        })
        .await;
    }

    /// Gives a member that is off another disk.
    pub fn set_disk(&mut self, n: usize, disk: &MemoryDisk) {
        let node = &mut self.nodes[n];
        (node.memory, node.storage) = (Some(disk.clone()), node.faults.wrap(disk));
    }

    pub async fn stop(&mut self, n: usize) {
        let store = self.nodes[n].store.take().unwrap();
        within(store.shutdown()).await.unwrap();
    }

    /// Restarts a member with its disk and address.
    pub async fn restart(&mut self, n: usize) {
        let mut fresh = None;
        until("the member comes back", async || {
            let Ok(listener) = TcpListener::bind(self.nodes[n].port.address()) else { return false };
            match Store::start(self.config(n, PeerListen::Listener(listener))).await {
                Ok(store) => fresh = Some(store),
                // The previous instance may not have released its files yet.
                Err(Error::Disk { .. }) => return false,
                Err(error) => panic!("{error}"),
            }
            true
        })
        .await;
        self.nodes[n].store = fresh;
    }

    pub async fn shutdown(mut self) {
        for node in &mut self.nodes {
            if let Some(store) = node.store.take() {
                within(store.shutdown()).await.unwrap();
            }
        }
    }
}
