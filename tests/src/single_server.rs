//! One server on loopback, for tests that need an API and nothing else.

use std::path::{Path, PathBuf};
use std::time::Duration;

use etcd_client::{Certificate, Client, CompactionOptions, ConnectOptions, Identity, TlsOptions};
use tempfile::TempDir;
use tokio::process::Child;
use tokio::sync::RwLockReadGuard;
use tricorn_bench::LinkProxy;

use crate::machine_lock::{lock_shared, lower_priority};
use crate::members::spawn;
use crate::ports::free_ports;
use crate::wait::until;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The bootstrap flags, which a joining server replaces.
const BOOTSTRAP_FLAGS: [&str; 3] = ["--cluster-init", "--name", "a"];
/// The added round-trip time to a lagging follower.
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// A server on loopback without workers, which is killed when dropped.
pub struct SingleServer {
    dir: TempDir,
    etcd: String,
    arguments: Vec<String>,
    server: Child,
    _detours: Vec<LinkProxy>,
    _lock: Option<RwLockReadGuard<'static, ()>>,
}

/// The arguments that bootstrap a server in `data` on free ports, and its etcd URL.
///
/// # Panics
/// If there are no free ports.
pub fn arguments(data: &Path) -> (Vec<String>, String) {
    let [api, store, peer] = free_ports();
    let data = data.display().to_string();
    let arguments = [
        ["server", "--cluster-init", "--name", "a", "--data-dir", &data].as_slice(),
        &["--bind-address", "127.0.0.1", "--advertise-address", "127.0.0.1"],
        &["--api-port", &api, "--etcd-port", &store, "--peer-port", &peer],
    ]
    .concat();
    (arguments.into_iter().map(str::to_owned).collect(), format!("https://127.0.0.1:{store}"))
}

impl SingleServer {
    /// Starts it and waits until it is ready.
    ///
    /// # Panics
    /// If it fails to start.
    pub async fn start() -> Self {
        Self::with(&[]).await
    }

    /// Starts it with extra flags, in which `DATA` stands for its data directory.
    ///
    /// # Panics
    /// If it fails to start.
    pub async fn with(flags: &[&str]) -> Self {
        Self::with_lock(flags, Some(lock_shared().await)).await
    }

    /// Starts it for a long test without timing assertions. Instead of taking the machine lock, it runs at the lowest CPU priority, as does
    /// everything that the test's thread starts afterwards.
    ///
    /// # Panics
    /// If it fails to start.
    pub async fn at_low_priority(flags: &[&str]) -> Self {
        lower_priority().await;
        Self::with_lock(flags, None).await
    }

    /// A second server, which follows this one.
    ///
    /// # Panics
    /// If it fails to start.
    pub async fn follower(&self) -> Self {
        Self::with_lock(&self.join_flags().each_ref().map(String::as_str), None).await
    }

    /// A follower that learns of commits a few milliseconds after the leader responds. Only its peer port has added latency.
    ///
    /// # Panics
    /// If it fails to start.
    pub async fn lagging_follower(&self) -> Self {
        let delay_peer_port = |arguments: &mut [String]| {
            let after = |flag| arguments.iter().position(|word| word == flag).expect("the flag") + 1;
            let detours = [("--api-port", Duration::ZERO), ("--peer-port", ROUND_TRIP)].map(|(flag, round_trip)| {
                let port: u16 = arguments[after(flag)].parse().expect("a port");
                LinkProxy::between(([127, 0, 0, 2], port).into(), ([127, 0, 0, 1], port).into(), round_trip).expect("a detour")
            });
            let advertised = after("--advertise-address");
            arguments[advertised] = "127.0.0.2".into();
            detours.into()
        };
        Self::with_proxies(delay_peer_port, &self.join_flags().each_ref().map(String::as_str), None).await
    }

    /// A server of a separate cluster, under this one's machine lock.
    ///
    /// # Panics
    /// If it fails to start.
    pub async fn other_cluster(&self) -> Self {
        Self::with_lock(&[], None).await
    }

    /// The arguments for a second server that joins this one.
    ///
    /// # Panics
    /// If this server has not written its kubeconfig.
    pub fn joining(&self, data: &Path) -> Vec<String> {
        let (mut arguments, _) = arguments(data);
        arguments.retain(|word| !BOOTSTRAP_FLAGS.contains(&word.as_str()));
        arguments.extend(self.join_flags());
        arguments
    }

    fn join_flags(&self) -> [String; 6] {
        let config = kube::config::Kubeconfig::read_from(self.kubeconfig()).expect("the kubeconfig");
        let url = config.clusters.into_iter().find_map(|named| named.cluster?.server).expect("the server's address");
        let token = self.scratch("d/token/server").display().to_string();
        ["--name", "b", "--join", &url, "--token-file", &token].map(str::to_owned)
    }

    async fn with_lock(flags: &[&str], lock: Option<RwLockReadGuard<'static, ()>>) -> Self {
        Self::with_proxies(|_| Vec::new(), flags, lock).await
    }

    /// Starts a server. `add_proxies` may put proxies in front of its ports and advertise them in its arguments.
    async fn with_proxies(
        add_proxies: impl FnOnce(&mut [String]) -> Vec<LinkProxy>,
        flags: &[&str],
        lock: Option<RwLockReadGuard<'static, ()>>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("d");
        let (mut arguments, etcd) = arguments(&data);
        if flags.contains(&"--join") {
            arguments.retain(|word| !BOOTSTRAP_FLAGS.contains(&word.as_str()));
        }
        arguments.extend(flags.iter().map(|flag| flag.replace("=DATA/", &format!("={}/", data.display()))));
        let detours = add_proxies(&mut arguments);
        let server = spawn(&arguments, &dir.path().join("log"));
        let server = Self { dir, etcd, arguments, server, _detours: detours, _lock: lock };
        server.ready().await;
        server
    }

    async fn ready(&self) {
        until("the server is ready", READY_TIMEOUT, async || {
            let client = self.try_client().await.map_err(|error| format!("{error}\n{}", self.log()))?;
            let request = http::Request::get("/readyz").body(Vec::new()).map_err(|error| error.to_string())?;
            client.request_text(request).await.map_err(|error| format!("{error}\n{}", self.log()))
        })
        .await;
    }

    /// Kills the server, unless it has already exited.
    pub async fn kill(&mut self) {
        let _already_exited = self.server.kill().await;
    }

    /// Kills it, starts it as before with further flags, and waits until it is ready.
    ///
    /// # Panics
    /// If it fails to start.
    pub async fn restart(&mut self, flags: &[&str]) {
        self.kill().await;
        let arguments: Vec<String> = self.arguments.iter().cloned().chain(flags.iter().map(ToString::to_string)).collect();
        self.server = spawn(&arguments, &self.scratch("log"));
        self.ready().await;
    }

    /// The arguments of its first start.
    pub fn arguments(&self) -> &[String] {
        &self.arguments
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join("d/kubeconfig")
    }

    /// The server's PID.
    ///
    /// # Panics
    /// If it has exited.
    pub fn pid(&self) -> u32 {
        self.server.id().expect("the server runs")
    }

    /// The server's peak resident memory in bytes.
    ///
    /// # Panics
    /// If the kernel does not report it.
    pub fn peak_memory_bytes(&self) -> u64 {
        tricorn_bench::peak_rss_bytes(self.pid()).expect("the server's peak memory")
    }

    /// A path in the test's temporary directory.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn try_client(&self) -> Result<kube::Client, String> {
        let config = kube::config::Kubeconfig::read_from(self.kubeconfig()).map_err(|error| error.to_string())?;
        let options = kube::config::KubeConfigOptions::default();
        let mut config = kube::Config::from_custom_kubeconfig(config, &options).await.map_err(|error| error.to_string())?;
        // Tests assert on errors, so the client must not retry.
        config.default_retry = false;
        kube::Client::try_from(config).map_err(|error| error.to_string())
    }

    /// A kube-rs client with the admin credentials.
    ///
    /// # Panics
    /// If the kubeconfig is invalid.
    pub async fn client(&self) -> kube::Client {
        self.try_client().await.expect("a client")
    }

    /// The endpoint and TLS flags for its etcd API.
    pub fn endpoint_flags(&self) -> Vec<String> {
        let file = |flag: &str, name: &str| format!("--{flag}={}", self.dir.path().join("d/pki").join(name).display());
        vec![
            format!("--endpoints={}", self.etcd),
            file("cacert", "ca.crt"),
            file("cert", "etcd-client.crt"),
            file("key", "etcd-client.key"),
        ]
    }

    /// A client of its etcd API.
    ///
    /// # Panics
    /// If the connection fails.
    pub async fn store(&self) -> Client {
        let pem = |name: &str| std::fs::read(self.dir.path().join("d/pki").join(name)).unwrap();
        let identity = Identity::from_pem(pem("etcd-client.crt"), pem("etcd-client.key"));
        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(pem("ca.crt"))).identity(identity);
        let options = ConnectOptions::new().with_tls(tls);
        Client::connect([&self.etcd], Some(options)).await.expect("the store's client")
    }

    /// Compacts the store at the current revision.
    ///
    /// # Panics
    /// If the compaction fails.
    pub async fn compact(&self) {
        let mut client = self.store().await;
        let revision = client.get("none", None).await.expect("a read of the store").header().map_or(0, |header| header.revision());
        client.compact(revision, Some(CompactionOptions::new().with_physical())).await.expect("a compaction");
    }

    /// The server's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}
