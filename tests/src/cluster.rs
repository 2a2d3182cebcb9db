//! A multi-host cluster for one test.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::RwLockWriteGuard;
use tricorn_testbed::{
    Cluster, ClusterConfig, Network, Silent, StateFile, Status, Survives, cut_power, exec_command, is_root, remove_data, status,
};

use crate::command::{CommandOutput, binary, run, run_within};
use crate::disk::can_mount;
use crate::machine_lock::lock_exclusive;
use crate::wait::until;

/// How long to wait for the cluster to converge.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How many lines of each log a failed test prints.
const LOG_LINES: usize = 60;

/// A cluster in network namespaces, which is removed when dropped.
pub struct TestCluster {
    /// The underlying testbed cluster.
    pub testbed: Cluster,
    dir: ClusterDir,
    _lock: RwLockWriteGuard<'static, ()>,
}

/// A temporary directory that, unlike `TempDir`, is never deleted through a mount below it.
struct ClusterDir(PathBuf);

impl ClusterDir {
    fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ClusterDir {
    fn drop(&mut self) {
        if let Err(error) = remove_data(&self.0) {
            eprintln!("failed to remove the test's directory: {error}");
        }
    }
}

impl TestCluster {
    /// Starts a cluster: three servers and two workers unless `change` says otherwise. Without root, prints why and returns `None`.
    ///
    /// # Panics
    /// If the cluster fails to start.
    pub async fn start(change: impl FnOnce(&mut ClusterConfig)) -> Option<Self> {
        if !is_root() {
            eprintln!("skipped: hosts in network namespaces need root");
            return None;
        }
        let machine_lock = lock_exclusive().await;
        // A short path, because Unix socket paths below it have a length limit.
        let dir = ClusterDir(tempfile::Builder::new().prefix("tricorn-").tempdir_in("/tmp").expect("a temporary directory").keep());
        let mut config = ClusterConfig::new(dir.path().join("d"), binary());
        config.api_port = 0;
        change(&mut config);
        Some(Self { testbed: start_cluster(config, &dir).await, dir, _lock: machine_lock })
    }

    /// Takes the cluster down and starts it again on its data, as `tricorn down` and `tricorn up` do.
    ///
    /// # Panics
    /// If either fails.
    pub async fn down_and_up(self) -> Self {
        let Self { testbed, dir, _lock: machine_lock } = self;
        let config = testbed.config().clone();
        testbed.down().await.expect("take the cluster down");
        Self { testbed: start_cluster(config, &dir).await, dir, _lock: machine_lock }
    }

    /// Starts one server and one worker whose disk supports [`TestCluster::cut_power`]. Processes that exit are restarted.
    /// Returns `None` if this machine cannot mount disk images.
    ///
    /// # Panics
    /// As [`TestCluster::start`].
    pub async fn on_own_disk(change: impl FnOnce(&mut ClusterConfig)) -> Option<Self> {
        let change = |config: &mut ClusterConfig| {
            (config.servers, config.workers, config.own_disks, config.restart) = (1, 1, true, true);
            change(config);
        };
        if can_mount() { Self::start(change).await } else { None }
    }

    /// Kills the worker and discards the unsynced writes on its [disk](TestCluster::on_own_disk).
    ///
    /// # Panics
    /// If that fails.
    pub async fn cut_power(&self, leaves: Survives) {
        cut_power(self.file(), &["w1".into()], leaves).await.unwrap();
    }

    /// The cluster's state, for the testbed's functions.
    pub fn file(&self) -> &StateFile {
        self.testbed.file()
    }

    /// Replaces the workers' `registries.yaml`. A worker reads it when it starts.
    ///
    /// # Panics
    /// If it cannot be written.
    pub fn write_registries(&self, text: &str) {
        std::fs::write(self.testbed.dir().join("registries.yaml"), text).expect("write registries.yaml");
    }

    /// A path in the test's temporary directory.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The repository's root.
    pub fn repository() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
    }

    /// Runs kubectl as the administrator.
    pub async fn kubectl(&self, line: &str) -> CommandOutput {
        self.kubectl_args(&line.split_whitespace().collect::<Vec<_>>()).await
    }

    /// Runs kubectl as the administrator, with arguments that hold spaces.
    pub async fn kubectl_args(&self, arguments: &[&str]) -> CommandOutput {
        run("kubectl", arguments, &[("KUBECONFIG", &self.testbed.kubeconfig())]).await
    }

    /// Runs kubectl until its output contains all of `words`, and returns it. Events, for example, are written asynchronously.
    pub async fn until_output(&self, line: &str, words: &[&str]) -> String {
        until(&format!("`kubectl {line}` prints {words:?}"), TIMEOUT, async || {
            let output = self.kubectl(line).await;
            let found = output.code == Some(0) && words.iter().all(|word| output.out.contains(word));
            if found { Ok(output.out) } else { Err(format!("{}{}", output.out, output.err)) }
        })
        .await
    }

    /// Applies a manifest given as text.
    pub async fn apply(&self, manifest: &str) -> CommandOutput {
        // A file of its own, since calls may overlap.
        let file = tempfile::Builder::new().suffix(".yaml").tempfile_in(self.dir.path()).expect("create a file for the manifest");
        std::fs::write(&file, manifest).expect("write the manifest");
        self.kubectl_args(&["apply", "-f", file.path().to_str().expect("a path")]).await
    }

    /// Runs a command on a host, or on `client`, the machine outside the cluster.
    pub async fn on(&self, host: &str, line: &str) -> CommandOutput {
        self.on_args(host, &line.split_whitespace().collect::<Vec<_>>()).await
    }

    /// Like [`TestCluster::on`], with arguments that hold spaces.
    pub async fn on_args(&self, host: &str, argv: &[&str]) -> CommandOutput {
        let words: Vec<String> = argv.iter().copied().map(str::to_owned).collect();
        let command = exec_command(self.file(), host, &words).expect("a command on a host");
        let command = command.as_std();
        let arguments: Vec<_> = command.get_args().collect();
        run_within(Duration::from_secs(30), command.get_program(), &arguments, &[]).await
    }

    /// Runs a program in the bridge's network namespace. It reaches every host and nothing else, whichever hosts are down.
    pub async fn on_bridge(&self, argv: &[&str]) -> CommandOutput {
        run("nsenter", &[&[self.bridge_namespace().as_str()], argv].concat(), &[]).await
    }

    /// The nsenter argument for the bridge's network namespace.
    pub(crate) fn bridge_namespace(&self) -> String {
        format!("--net={}", Network::netns_path(&self.testbed.network().hub()).display())
    }

    /// The cluster's status, as in `tricorn status`.
    ///
    /// # Panics
    /// If it cannot be read.
    pub async fn status(&self) -> Status {
        status(self.file()).await.expect("the cluster's status")
    }

    /// The PID of a host's main process, in the machine's PID namespace.
    ///
    /// # Panics
    /// If the host is not running.
    pub async fn pid_of(&self, name: &str) -> u32 {
        let host = self.status().await.hosts.into_iter().find(|host| host.name == name);
        host.and_then(|host| host.pid).expect("a process").cast_unsigned()
    }

    /// The name of the leader, once all servers that run agree on one.
    pub async fn leader(&self) -> String {
        until("servers agree on a leader", TIMEOUT, async || {
            let status = self.status().await;
            status.leader.clone().ok_or_else(|| format!("{status:?}"))
        })
        .await
    }

    /// Waits until every server has applied all writes acknowledged before the call. Some responses come from a server's local state, and
    /// the next request may go to any server.
    pub async fn until_caught_up(&self) {
        let mut wanted = None;
        until("all servers have caught up", TIMEOUT, async || {
            let status = self.status().await;
            let applied = || status.hosts.iter().filter_map(|host| host.applied);
            // A healthy status includes the leader, which has applied every acknowledged write.
            if status.healthy && applied().min() >= *wanted.get_or_insert(applied().max()) { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    }

    /// A kube-rs client with the admin credentials.
    ///
    /// # Panics
    /// If the kubeconfig is invalid.
    pub async fn client(&self) -> kube::Client {
        let config = kube::config::Kubeconfig::read_from(self.testbed.kubeconfig()).expect("the kubeconfig");
        let options = kube::config::KubeConfigOptions::default();
        let config = kube::Config::from_custom_kubeconfig(config, &options).await.expect("a client's configuration");
        kube::Client::try_from(config).expect("a client")
    }

    /// Shuts the cluster down gracefully.
    ///
    /// # Panics
    /// If that fails.
    pub async fn down(self) {
        let Self { testbed, dir, _lock } = self;
        testbed.down().await.expect("take the cluster down");
        drop(dir);
    }
}

async fn start_cluster(config: ClusterConfig, dir: &ClusterDir) -> Cluster {
    Cluster::start(config, &Silent).await.unwrap_or_else(|error| {
        show_logs(dir.path());
        panic!("the cluster failed to start: {error}");
    })
}

/// Prints the cluster's objects and logs when it is dropped during a panic.
struct FailureDump<'a> {
    dir: &'a Path,
    kubeconfig: PathBuf,
}

impl Drop for FailureDump<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_objects();
            show_logs(self.dir);
        }
    }
}

impl FailureDump<'_> {
    fn show_objects(&self) {
        for line in ["get nodes,deployments,replicasets,pods -A -o wide", "describe nodes", "describe pods -A", "get events -A"] {
            let mut kubectl = std::process::Command::new("kubectl");
            kubectl.arg("--request-timeout=5s").args(line.split(' ')).env("KUBECONFIG", &self.kubeconfig);
            eprintln!("--- kubectl {line}");
            match kubectl.output() {
                Ok(output) => eprintln!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr)),
                Err(error) => eprintln!("{error}"),
            }
        }
    }
}

impl TestCluster {
    /// Returns a guard that prints the cluster's objects and logs if the test fails.
    pub fn dump_on_failure(&self) -> impl Drop + '_ {
        FailureDump { dir: self.dir.path(), kubeconfig: self.testbed.kubeconfig() }
    }
}

fn show_logs(dir: &Path) {
    for host in std::fs::read_dir(dir.join("d/logs")).into_iter().flatten().flatten() {
        for log in std::fs::read_dir(host.path()).into_iter().flatten().flatten() {
            let text = std::fs::read_to_string(log.path()).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            eprintln!("--- the end of {}", log.path().display());
            for line in lines.iter().skip(lines.len().saturating_sub(LOG_LINES)) {
                eprintln!("{line}");
            }
        }
    }
}
