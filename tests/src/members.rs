//! A three-member `tricorn etcd` cluster on loopback.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::sync::RwLockReadGuard;
use tricorn_testbed::{Disk, Survives};

use crate::command::{CommandOutput, binary, run};
use crate::disk::can_mount;
use crate::machine_lock::lock_shared;
use crate::ports::{free_ports, free_urls};
use crate::wait::until;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a member with its arguments and its log.
type Spawn = fn(&[String], &Path) -> Child;

/// Three members on loopback, which are killed when this is dropped.
pub struct Members {
    dir: TempDir,
    members: Vec<(Vec<String>, Child)>,
    endpoints: Vec<String>,
    spawn: Spawn,
    _lock: RwLockReadGuard<'static, ()>,
}

impl Members {
    /// Starts them; they may take a moment to agree on a leader.
    ///
    /// # Panics
    /// If there are no ports, or the program cannot be started.
    pub async fn start() -> Self {
        Self::with("http", "").await
    }

    /// Starts them with a peer URL scheme and extra flags.
    ///
    /// # Panics
    /// As [`Members::start`].
    pub async fn with(scheme: &str, flags: &str) -> Self {
        Self::spawn_all(spawn, scheme, flags).await
    }

    /// Starts three members of the installed etcd. [`Members::start_again`] replaces one with Tricorn.
    ///
    /// # Panics
    /// As [`Members::start`].
    pub async fn of_etcd(flags: &str) -> Self {
        Self { spawn, ..Self::spawn_all(spawn_etcd, if flags.contains("--peer-auto-tls") { "https" } else { "http" }, flags).await }
    }

    /// Starts them on disk images that support [`Members::cut_power`]. Returns `None` if this machine cannot mount them.
    ///
    /// # Panics
    /// As [`Members::start`].
    pub async fn on_own_disks(flags: &str) -> Option<Self> {
        if can_mount() { Some(Self::spawn_all(spawn_on_own_disk, "http", flags).await) } else { None }
    }

    async fn spawn_all(spawn: Spawn, scheme: &str, flags: &str) -> Self {
        let machine_lock = lock_shared().await;
        let (clients, peers) = (free_urls::<3>(), free_ports::<3>().map(|port| format!("{scheme}://127.0.0.1:{port}")));
        let cluster = peers.iter().enumerate().map(|(n, peer)| format!("m{n}={peer}")).collect::<Vec<_>>().join(",");
        let dir = tempfile::tempdir().unwrap();
        let mut members = Self { members: Vec::new(), endpoints: clients.to_vec(), spawn, dir, _lock: machine_lock };
        for n in 0..3 {
            let data = members.dir.path().join(format!("m{n}")).display().to_string();
            // The flag styles are mixed on purpose, because etcd accepts one dash or two, and a value after a space or `=`. The last flags
            // are those of Jepsen's etcd test.
            let line = format!(
                "etcd -name m{n} --data-dir={data} --listen-client-urls {0} --advertise-client-urls {0} --listen-peer-urls={1} \
                 --initial-advertise-peer-urls {1} --initial-cluster {cluster} --initial-cluster-state new --initial-cluster-token t \
                 --enable-v2 --log-outputs stderr --logger zap --snapshot-count 100 --experimental-initial-corrupt-check \
                 --experimental-corrupt-check-time 1m {flags}",
                clients[n], peers[n]
            );
            let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let child = spawn(&arguments, &members.log(n));
            members.members.push((arguments, child));
        }
        members
    }

    /// A path in the test's temporary directory.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A member's client URL.
    pub fn endpoint(&self, member: usize) -> &str {
        &self.endpoints[member]
    }

    /// A member's flags. Changes apply at its next start.
    pub fn flags(&mut self, member: usize) -> &mut Vec<String> {
        &mut self.members[member].0
    }

    /// The path of a member's log.
    pub fn log(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("m{member}.log"))
    }

    /// Kills a member with SIGKILL.
    ///
    /// # Panics
    /// If that fails.
    pub async fn kill(&mut self, member: usize) {
        self.members[member].1.kill().await.unwrap();
    }

    /// Kills all members and discards the unsynced writes on their [disks](Members::on_own_disks).
    ///
    /// # Panics
    /// If a member is not running or has not mounted its disk yet.
    pub async fn cut_power(&mut self, leaves: Survives) {
        let processes: Vec<u32> = self.members.iter().map(|(_, child)| child.id().unwrap()).collect();
        // Only stop them for now: a disk that is unmounted by its process's exit is flushed first.
        run("sh", &["-c", &processes.iter().fold("kill -STOP".to_owned(), |line, process| format!("{line} {process}"))], &[]).await.ok();
        for (member, process) in processes.into_iter().enumerate() {
            disk(&self.members[member].0).cut(process.cast_signed(), leaves).unwrap();
            self.kill(member).await;
        }
    }

    /// Stops a member with SIGTERM and waits for it.
    ///
    /// # Panics
    /// If it is not running or exits with an error.
    pub async fn stop(&mut self, member: usize) {
        let process = self.members[member].1.id().unwrap();
        run("sh", &["-c", &format!("kill -TERM {process}")], &[]).await.ok();
        let (status, log) = self.exited(member).await;
        assert!(status.success(), "{status}: {log}");
    }

    /// Waits until a member exits. Returns its exit status and log.
    ///
    /// # Panics
    /// If it keeps running.
    pub async fn exited(&mut self, member: usize) -> (ExitStatus, String) {
        let exited = tokio::time::timeout(TIMEOUT, self.members[member].1.wait()).await;
        let log = std::fs::read_to_string(self.log(member)).unwrap();
        assert!(exited.is_ok(), "member {member} did not exit: {log}");
        (exited.unwrap().unwrap(), log)
    }

    /// Starts a member that was killed.
    pub fn start_again(&mut self, member: usize) {
        self.members[member].1 = (self.spawn)(&self.members[member].0, &self.log(member));
    }

    /// Starts a member through a wrapper command that executes its remaining arguments.
    pub fn start_wrapped(&mut self, member: usize, wrapper: &[&str]) {
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(binary());
        self.members[member].1 = spawn_logged(command, &self.members[member].0, &self.log(member));
    }

    /// Waits until a member's log, including earlier runs, contains `words`.
    pub async fn until_logged(&self, member: usize, words: &str) {
        until(words, TIMEOUT, async || {
            let log = std::fs::read_to_string(self.log(member)).unwrap_or_default();
            if log.contains(words) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Starts the installed etcd as this member.
    pub fn start_etcd(&mut self, member: usize) {
        self.members[member].1 = spawn_etcd(&self.members[member].0, &self.log(member));
    }

    /// Runs etcdctl against one member.
    pub async fn etcdctl(&self, member: usize, arguments: &[&str]) -> CommandOutput {
        let endpoint = format!("--endpoints={}", self.endpoints[member]);
        let all: Vec<&str> = [&[endpoint.as_str()], arguments].concat();
        run("etcdctl", &all, &[("ETCDCTL_API", Path::new("3"))]).await
    }

    /// Waits until a member is healthy.
    pub async fn healthy(&self, member: usize) {
        until(&format!("member {member} is healthy"), TIMEOUT, async || {
            let output = self.etcdctl(member, &["endpoint", "health"]).await;
            let log = || std::fs::read_to_string(self.log(member)).unwrap_or_default();
            if output.code == Some(0) { Ok(()) } else { Err(format!("{}{}", output.err, log())) }
        })
        .await;
    }

    /// Waits until all members agree on a leader, and returns it.
    pub async fn leader(&self) -> usize {
        until("all agree on a leader", TIMEOUT, async || {
            let mut statuses = Vec::new();
            for member in 0..3 {
                let output = self.etcdctl(member, &["endpoint", "status", "-w", "json"]).await;
                let status: Value = serde_json::from_str(&output.out).unwrap_or_default();
                statuses.push((status[0]["Status"]["header"]["member_id"].clone(), status[0]["Status"]["leader"].clone()));
            }
            let leader = statuses.iter().position(|(member, leader)| member == leader && !member.is_null());
            let agreed = statuses.iter().all(|(_, leader)| *leader == statuses[0].1);
            leader.filter(|_| agreed).ok_or_else(|| format!("{statuses:?}"))
        })
        .await
    }
}

/// Starts the binary under test, appending its standard error to `log`.
///
/// # Panics
/// If it fails to start.
pub fn spawn(arguments: &[String], log: &Path) -> Child {
    spawn_logged(Command::new(binary()), arguments, log)
}

/// The first argument is `etcd`.
fn spawn_etcd(arguments: &[String], log: &Path) -> Child {
    spawn_logged(Command::new(&arguments[0]), &arguments[1..], log)
}

fn spawn_on_own_disk(arguments: &[String], log: &Path) -> Child {
    let mut command = disk(arguments).command();
    command.arg(binary());
    spawn_logged(command, arguments, log)
}

fn disk(arguments: &[String]) -> Disk {
    Disk::at(arguments.iter().find_map(|argument| argument.strip_prefix("--data-dir=")).unwrap())
}

fn spawn_logged(mut command: Command, arguments: &[String], log: &Path) -> Child {
    let log = std::fs::File::options().create(true).append(true).open(log).unwrap();
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).kill_on_drop(true);
    command.spawn().unwrap()
}
