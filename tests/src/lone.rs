//! One server on loopback, for tests that need an API and nothing else.

use std::path::{Path, PathBuf};
use std::time::Duration;

use etcd_client::{Certificate, Client, CompactionOptions, ConnectOptions, Identity, TlsOptions};
use tempfile::TempDir;
use tokio::process::Child;
use tokio::sync::RwLockReadGuard;
use tricorn_bench::Detour;

use crate::members::spawn;
use crate::ports::free_ports;
use crate::turn::{give_way, together};
use crate::wait::until;

const READY: Duration = Duration::from_secs(60);
/// What one that joins has other words for.
const FOUNDING: [&str; 3] = ["--cluster-init", "--name", "a"];
/// Of the way to a late follower.
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// A server with no other beside it and no worker; gone when dropped.
pub struct LoneServer {
    dir: TempDir,
    etcd: String,
    arguments: Vec<String>,
    server: Child,
    _detours: Vec<Detour>,
    _turn: Option<RwLockReadGuard<'static, ()>>,
}

/// How such a server is started on a data directory, on ports that are free now; and the URL of its store.
///
/// # Panics
/// When there are no free ports.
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

impl LoneServer {
    /// Starts it and waits until it is ready.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn start() -> Self {
        Self::with(&[]).await
    }

    /// The same with further flags, in which `DATA` stands for its data directory.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn with(flags: &[&str]) -> Self {
        Self::in_turn(flags, Some(together().await)).await
    }

    /// The same for a long test in which nothing is timed: it takes no turn, and gives way to all others instead. So does whatever the
    /// test's thread starts afterwards.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn meanwhile(flags: &[&str]) -> Self {
        give_way().await;
        Self::in_turn(flags, None).await
    }

    /// A second server, which follows this one.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn follower(&self) -> Self {
        Self::in_turn(&self.join_flags().each_ref().map(String::as_str), None).await
    }

    /// One that hears of a commit some milliseconds after the leader's answer: the way to its peers' port is long, and no other.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn late_follower(&self) -> Self {
        let by_detours = |arguments: &mut [String]| {
            let after = |flag| arguments.iter().position(|word| word == flag).expect("the flag") + 1;
            let detours = [("--api-port", Duration::ZERO), ("--peer-port", ROUND_TRIP)].map(|(flag, round_trip)| {
                let port: u16 = arguments[after(flag)].parse().expect("a port");
                Detour::between(([127, 0, 0, 2], port).into(), ([127, 0, 0, 1], port).into(), round_trip).expect("a detour")
            });
            let advertised = after("--advertise-address");
            arguments[advertised] = "127.0.0.2".into();
            detours.into()
        };
        Self::reached(by_detours, &self.join_flags().each_ref().map(String::as_str), None).await
    }

    /// The server of another cluster, within the turn of this one.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn beside(&self) -> Self {
        Self::in_turn(&[], None).await
    }

    /// How a second server is started on a data directory.
    ///
    /// # Panics
    /// When this one has written no kubeconfig.
    pub fn joining(&self, data: &Path) -> Vec<String> {
        let (mut arguments, _) = arguments(data);
        arguments.retain(|word| !FOUNDING.contains(&word.as_str()));
        arguments.extend(self.join_flags());
        arguments
    }

    fn join_flags(&self) -> [String; 6] {
        let config = kube::config::Kubeconfig::read_from(self.kubeconfig()).expect("the kubeconfig");
        let url = config.clusters.into_iter().find_map(|named| named.cluster?.server).expect("the server's address");
        let token = self.scratch("d/token/server").display().to_string();
        ["--name", "b", "--join", &url, "--token-file", &token].map(str::to_owned)
    }

    async fn in_turn(flags: &[&str], turn: Option<RwLockReadGuard<'static, ()>>) -> Self {
        Self::reached(|_| Vec::new(), flags, turn).await
    }

    /// The same, where `ways` makes those by which others reach it, and says so in its arguments.
    async fn reached(ways: impl FnOnce(&mut [String]) -> Vec<Detour>, flags: &[&str], turn: Option<RwLockReadGuard<'static, ()>>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("d");
        let (mut arguments, etcd) = arguments(&data);
        if flags.contains(&"--join") {
            arguments.retain(|word| !FOUNDING.contains(&word.as_str()));
        }
        arguments.extend(flags.iter().map(|flag| flag.replace("=DATA/", &format!("={}/", data.display()))));
        let detours = ways(&mut arguments);
        let server = spawn(&arguments, &dir.path().join("log"));
        let server = Self { dir, etcd, arguments, server, _detours: detours, _turn: turn };
        server.ready().await;
        server
    }

    async fn ready(&self) {
        until("the server is ready", READY, async || {
            let client = self.try_client().await.map_err(|error| format!("{error}\n{}", self.log()))?;
            let request = http::Request::get("/readyz").body(Vec::new()).map_err(|error| error.to_string())?;
            client.request_text(request).await.map_err(|error| format!("{error}\n{}", self.log()))
        })
        .await;
    }

    /// Ends it at once, unless it has ended.
    pub async fn kill(&mut self) {
        let _it_has_ended = self.server.kill().await;
    }

    /// Kills it, starts it as before with further flags, and waits until it is ready.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn restart(&mut self, flags: &[&str]) {
        self.kill().await;
        let arguments: Vec<String> = self.arguments.iter().cloned().chain(flags.iter().map(ToString::to_string)).collect();
        self.server = spawn(&arguments, &self.scratch("log"));
        self.ready().await;
    }

    /// What it was first started with.
    pub fn arguments(&self) -> &[String] {
        &self.arguments
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join("d/kubeconfig")
    }

    /// Its process.
    ///
    /// # Panics
    /// When it has ended.
    pub fn pid(&self) -> u32 {
        self.server.id().expect("the server runs")
    }

    /// The most memory that it has had, in bytes.
    ///
    /// # Panics
    /// When the kernel does not say.
    pub fn most_memory(&self) -> u64 {
        tricorn_bench::peak_bytes(self.pid()).expect("its most memory")
    }

    /// A file of the test's own.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn try_client(&self) -> Result<kube::Client, String> {
        let config = kube::config::Kubeconfig::read_from(self.kubeconfig()).map_err(|error| error.to_string())?;
        let options = kube::config::KubeConfigOptions::default();
        let mut config = kube::Config::from_custom_kubeconfig(config, &options).await.map_err(|error| error.to_string())?;
        // Tests want to see refusals, not to have them tried again.
        config.default_retry = false;
        kube::Client::try_from(config).map_err(|error| error.to_string())
    }

    /// A kube-rs client of the administrator's.
    ///
    /// # Panics
    /// When the kubeconfig cannot be used.
    pub async fn client(&self) -> kube::Client {
        self.try_client().await.expect("a client")
    }

    /// The flags with which a command reaches its store.
    pub fn endpoint_flags(&self) -> Vec<String> {
        let file = |flag: &str, name: &str| format!("--{flag}={}", self.dir.path().join("d/pki").join(name).display());
        vec![
            format!("--endpoints={}", self.etcd),
            file("cacert", "ca.crt"),
            file("cert", "etcd-client.crt"),
            file("key", "etcd-client.key"),
        ]
    }

    /// A client of its store.
    ///
    /// # Panics
    /// When the store does not let itself be reached.
    pub async fn store(&self) -> Client {
        let pem = |name: &str| std::fs::read(self.dir.path().join("d/pki").join(name)).unwrap();
        let identity = Identity::from_pem(pem("etcd-client.crt"), pem("etcd-client.key"));
        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(pem("ca.crt"))).identity(identity);
        let options = ConnectOptions::new().with_tls(tls);
        Client::connect([&self.etcd], Some(options)).await.expect("the store's client")
    }

    /// Forgets every revision before the present one.
    ///
    /// # Panics
    /// When the store does not do it.
    pub async fn compact(&self) {
        let mut client = self.store().await;
        let revision = client.get("none", None).await.expect("a read of the store").header().map_or(0, |header| header.revision());
        client.compact(revision, Some(CompactionOptions::new().with_physical())).await.expect("a compaction");
    }

    /// What the server has said.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}
