//! Test servers: ours in this process, and the installed etcd as a child process.

pub mod calls;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tricorn_bench::ReservedPort;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tricorn_etcd_api::{Address, EtcdApi, EtcdApiConfig, serve};
use tricorn_pki::{Authorities, Authority, ClientAuth, Identity, Profile, RotatingIdentity, server_config};
use tricorn_proto::etcdserverpb::StatusRequest;
use tricorn_proto::etcdserverpb::auth_client::AuthClient;
use tricorn_proto::etcdserverpb::cluster_client::ClusterClient;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::lease_client::LeaseClient;
use tricorn_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tricorn_proto::etcdserverpb::watch_client::WatchClient;
use tricorn_store::{Bootstrap, MemoryDisk, PeerListen, Store, StoreConfig};
use tricorn_store_rocksdb::RocksDisk;

/// The timeout of every wait in these tests.
pub const DEADLINE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_hours(1);

/// Our server, on a free port.
pub struct TestServer {
    pub store: Store,
    pub address: SocketAddr,
    pub stop: CancellationToken,
    api: Option<EtcdApi>,
    _dir: Option<TempDir>,
}

impl TestServer {
    pub async fn start(change: impl FnOnce(&mut EtcdApiConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new("t", RocksDisk::at(dir.path()));
        config.client_urls = vec!["http://127.0.0.1:2379".into()];
        let store = within(Store::start(config)).await.unwrap();
        within(store.wait_until_ready()).await;
        Self { _dir: Some(dir), ..Self::with_store(store, change).await }
    }

    /// Serves the API for a running store.
    pub async fn with_store(store: Store, change: impl FnOnce(&mut EtcdApiConfig)) -> Self {
        let mut config = EtcdApiConfig { listen: vec![Address::Tcp(SocketAddr::from(([127, 0, 0, 1], 0)))], ..EtcdApiConfig::default() };
        change(&mut config);
        let stop = CancellationToken::new();
        let api = serve(store.clone(), config, stop.clone()).await.unwrap();
        Self { store, address: api.addresses[0], stop, api: Some(api), _dir: None }
    }

    pub fn metrics_address(&self) -> SocketAddr {
        self.api.as_ref().unwrap().metrics_addresses[0]
    }

    pub async fn clients(&self) -> Clients {
        Clients::connect(&format!("http://{}", self.address)).await
    }

    /// Stops the server and its store, and fails if that takes too long.
    pub async fn stop(mut self) {
        self.stop.cancel();
        within(self.api.take().unwrap().closed()).await;
        within(self.store.shutdown()).await.unwrap();
    }
}

/// The configuration of a cluster member with its data in memory.
pub fn member(name: &str, listener: TcpListener, bootstrap: Bootstrap) -> StoreConfig {
    let mut config = StoreConfig::new(name, MemoryDisk::default());
    config.peer_urls = vec![url(&listener)];
    config.bootstrap = bootstrap;
    config.peer_listen = PeerListen::Listener(listener);
    config
}

pub fn url(listener: &TcpListener) -> String {
    format!("http://{}", listener.local_addr().unwrap())
}

/// The installed etcd, killed on drop.
pub struct Etcd {
    _ports: [ReservedPort; 2],
    child: Child,
    pub endpoint: String,
    dir: TempDir,
}

impl Etcd {
    /// The path of the installed etcd. If there is none, prints why the test is skipped.
    fn program() -> Option<&'static str> {
        let program = ["/usr/bin/etcd", "/usr/local/bin/etcd"].into_iter().find(|path| Path::new(path).exists());
        if program.is_none() {
            println!("skipped: there is no etcd on this machine (package etcd-server)");
        }
        program
    }

    /// Whether etcd is installed. If not, prints why the test is skipped.
    pub fn is_installed() -> bool {
        Self::program().is_some()
    }

    /// Starts etcd, or returns `None` if it is not installed.
    pub async fn start() -> Option<Self> {
        Self::started(|_, _| {})
    }

    /// Starts etcd from a snapshot, restored with etcdctl.
    pub async fn restored(snapshot: &Path) -> Option<Self> {
        Self::started(|data, peer| {
            let restored = Command::new("etcdctl")
                .env("ETCDCTL_API", "3")
                .args(["snapshot", "restore", snapshot.to_str().unwrap(), "--name", "t", "--data-dir", data.to_str().unwrap()])
                .args(["--initial-cluster", &format!("t={peer}"), "--initial-advertise-peer-urls", peer])
                .output()
                .unwrap();
            assert!(restored.status.success(), "{restored:?}");
        })
    }

    /// `prepare` gets the data directory, which does not exist yet, and the peer URL.
    fn started(prepare: impl FnOnce(&Path, &str)) -> Option<Self> {
        let program = Self::program()?;
        let dir = tempfile::tempdir().unwrap();
        let (log, data) = (dir.path().join("log"), dir.path().join("data"));
        let ports = [(); 2].map(|()| ReservedPort::reserve().unwrap());
        let [client, peer] = ports.each_ref().map(ReservedPort::url);
        prepare(&data, &peer);
        let child = Command::new(program)
            .args(["--name", "t", "--data-dir", data.to_str().unwrap(), "--log-level", "error"])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("t={peer}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(log).unwrap())
            .spawn()
            .unwrap();
        Some(Self { child, endpoint: client, dir, _ports: ports })
    }

    /// Its data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub async fn clients(&self) -> Clients {
        Clients::connect(&self.endpoint).await
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("etcd's exit status: {:?}; its log:", self.child.try_wait());
            println!("{}", std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// One client of each service.
#[derive(Clone)]
pub struct Clients {
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    pub auth: AuthClient<Channel>,
    pub cluster: ClusterClient<Channel>,
}

impl Clients {
    /// Connects, and waits until there is a leader.
    pub async fn connect(endpoint: &str) -> Self {
        let (mut clients, started) = (Self::at(endpoint).await, Instant::now());
        while clients.maintenance.status(StatusRequest {}).await.map_or(0, |status| status.into_inner().leader) == 0 {
            assert!(started.elapsed() < DEADLINE, "no leader at {endpoint}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        clients
    }

    /// Connects without waiting for a leader.
    pub async fn at(endpoint: &str) -> Self {
        let started = Instant::now();
        let channel = loop {
            let attempt = Channel::from_shared(endpoint.to_owned()).unwrap().connect().await;
            match attempt {
                Ok(channel) => break channel,
                Err(error) => assert!(started.elapsed() < DEADLINE, "cannot connect to {endpoint}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        Self {
            kv: KvClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
        }
    }
}

/// A certificate authority with a server's and a client's certificate.
pub struct TestPki {
    pub authority: Authority,
    pub client: Identity,
    server: Identity,
}

impl TestPki {
    pub fn new() -> Self {
        let now = SystemTime::now();
        let authority = Authority::create("etcd-ca", now, HOUR).unwrap();
        let server = authority.issue(&Profile::server("etcd", vec!["127.0.0.1".into(), "localhost".into()], HOUR), now).unwrap();
        let client = authority.issue(&Profile::client("root", &[], HOUR), now).unwrap();
        Self { authority, client, server }
    }

    /// A server configuration that requires client certificates.
    pub fn required(&self) -> Arc<rustls::ServerConfig> {
        let clients = ClientAuth::Required(Authorities::new(self.authority.certificate_pem()).unwrap());
        Arc::new(server_config(RotatingIdentity::new(&self.server).unwrap(), &clients, &[]).unwrap())
    }
}

/// Sends a GET and returns the status code and body.
pub async fn get(address: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n").as_bytes()).await.unwrap();
    let mut text = String::new();
    within(stream.read_to_string(&mut text)).await.unwrap();
    let status = text.split(' ').nth(1).unwrap().parse().unwrap();
    (status, text.split_once("\r\n\r\n").unwrap().1.to_owned())
}

/// A request that requires a leader.
pub fn with_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

/// Waits for `work`, and panics after [`DEADLINE`].
pub async fn within<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, work).await.expect("took too long")
}
