//! The store alone: members started with etcd's flags on loopback.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::sync::RwLockReadGuard;
use tricorn_testbed::{Disk, Leaves};

use crate::command::{Ran, binary, run};
use crate::disk::can_mount;
use crate::ports::{free_ports, free_urls};
use crate::turn::together;
use crate::wait::until;

const SOON: Duration = Duration::from_secs(60);

/// Starts a member with its arguments and its log.
type Spawn = fn(&[String], &Path) -> Child;

/// Three members on loopback; they go when it is dropped.
pub struct Members {
    dir: TempDir,
    members: Vec<(Vec<String>, Child)>,
    endpoints: Vec<String>,
    spawn: Spawn,
    _turn: RwLockReadGuard<'static, ()>,
}

impl Members {
    /// Starts them; they may take a moment to agree on a leader.
    ///
    /// # Panics
    /// When there are no ports, or the program cannot be started.
    pub async fn start() -> Self {
        Self::with("http", "").await
    }

    /// The same, with this scheme between them and further flags.
    ///
    /// # Panics
    /// As [`Members::start`].
    pub async fn with(scheme: &str, flags: &str) -> Self {
        Self::of(spawn, scheme, flags).await
    }

    /// Three members of the machine's etcd, each of which is Tricorn's when it is [started again](Members::start_again).
    ///
    /// # Panics
    /// As [`Members::start`].
    pub async fn of_etcd(flags: &str) -> Self {
        Self { spawn, ..Self::of(spawn_etcd, if flags.contains("--peer-auto-tls") { "https" } else { "http" }, flags).await }
    }

    /// Three with a disk each that can [lose its power](Members::cut_power); none where this machine has no such disks, which is said.
    ///
    /// # Panics
    /// As [`Members::start`].
    pub async fn on_own_disks(flags: &str) -> Option<Self> {
        if can_mount() { Some(Self::of(spawn_on_own_disk, "http", flags).await) } else { None }
    }

    async fn of(spawn: Spawn, scheme: &str, flags: &str) -> Self {
        let turn = together().await;
        let (clients, peers) = (free_urls::<3>(), free_ports::<3>().map(|port| format!("{scheme}://127.0.0.1:{port}")));
        let cluster = peers.iter().enumerate().map(|(n, peer)| format!("m{n}={peer}")).collect::<Vec<_>>().join(",");
        let dir = tempfile::tempdir().unwrap();
        let mut group = Self { members: Vec::new(), endpoints: clients.to_vec(), spawn, dir, _turn: turn };
        for n in 0..3 {
            let data = group.dir.path().join(format!("m{n}")).display().to_string();
            // One dash or two, a value after a blank or after `=`: etcd takes all of it. The last ones are what Jepsen's test of etcd gives it.
            let line = format!(
                "etcd -name m{n} --data-dir={data} --listen-client-urls {0} --advertise-client-urls {0} --listen-peer-urls={1} \
                 --initial-advertise-peer-urls {1} --initial-cluster {cluster} --initial-cluster-state new --initial-cluster-token t \
                 --enable-v2 --log-outputs stderr --logger zap --snapshot-count 100 --experimental-initial-corrupt-check \
                 --experimental-corrupt-check-time 1m {flags}",
                clients[n], peers[n]
            );
            let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let child = spawn(&arguments, &group.log(n));
            group.members.push((arguments, child));
        }
        group
    }

    /// A file of the test's own.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Where a member's clients reach it.
    pub fn endpoint(&self, member: usize) -> &str {
        &self.endpoints[member]
    }

    /// The flags that a member is started with; changes count from its next start on.
    pub fn flags(&mut self, member: usize) -> &mut Vec<String> {
        &mut self.members[member].0
    }

    /// The file with what a member has said.
    pub fn log(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("m{member}.log"))
    }

    /// Takes a member away at once.
    ///
    /// # Panics
    /// When it is not there.
    pub async fn kill(&mut self, member: usize) {
        self.members[member].1.kill().await.unwrap();
    }

    /// Takes all away at once, and with them what their [own disks](Members::on_own_disks) have not been told to keep.
    ///
    /// # Panics
    /// When one is not there, or has not come as far as to mount its disk.
    pub async fn cut_power(&mut self, leaves: Leaves) {
        let processes: Vec<u32> = self.members.iter().map(|(_, child)| child.id().unwrap()).collect();
        // Not killed yet: a disk that goes with its process is written out first.
        run("sh", &["-c", &processes.iter().fold("kill -STOP".to_owned(), |line, process| format!("{line} {process}"))], &[]).await.ok();
        for (member, process) in processes.into_iter().enumerate() {
            disk(&self.members[member].0).cut(process.cast_signed(), leaves).unwrap();
            self.kill(member).await;
        }
    }

    /// Asks a member to end, and waits until it has.
    ///
    /// # Panics
    /// When it is not there, or ends badly.
    pub async fn stop(&mut self, member: usize) {
        let process = self.members[member].1.id().unwrap();
        run("sh", &["-c", &format!("kill -TERM {process}")], &[]).await.ok();
        let (status, log) = self.ended(member).await;
        assert!(status.success(), "{status}: {log}");
    }

    /// Waits until a member has ended by itself; how, and what it has said.
    ///
    /// # Panics
    /// When it runs on.
    pub async fn ended(&mut self, member: usize) -> (ExitStatus, String) {
        let ended = tokio::time::timeout(SOON, self.members[member].1.wait()).await;
        let log = std::fs::read_to_string(self.log(member)).unwrap();
        assert!(ended.is_ok(), "member {member} runs on: {log}");
        (ended.unwrap().unwrap(), log)
    }

    /// Starts a member that was killed.
    pub fn start_again(&mut self, member: usize) {
        self.members[member].1 = (self.spawn)(&self.members[member].0, &self.log(member));
    }

    /// The same through a command that ends by running its further arguments.
    pub fn start_behind(&mut self, member: usize, wrapper: &[&str]) {
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(binary());
        self.members[member].1 = logged(command, &self.members[member].0, &self.log(member));
    }

    /// Waits until a member has said these words, in any of its runs.
    pub async fn says(&self, member: usize, words: &str) {
        until(words, SOON, async || {
            let log = std::fs::read_to_string(self.log(member)).unwrap_or_default();
            if log.contains(words) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Starts the machine's etcd in its place.
    pub fn start_etcd(&mut self, member: usize) {
        self.members[member].1 = spawn_etcd(&self.members[member].0, &self.log(member));
    }

    /// Runs etcdctl against one member.
    pub async fn etcdctl(&self, member: usize, arguments: &[&str]) -> Ran {
        let endpoint = format!("--endpoints={}", self.endpoints[member]);
        let all: Vec<&str> = [&[endpoint.as_str()], arguments].concat();
        run("etcdctl", &all, &[("ETCDCTL_API", Path::new("3"))]).await
    }

    /// Waits until a member says that it is well.
    pub async fn healthy(&self, member: usize) {
        until(&format!("member {member} is healthy"), SOON, async || {
            let ran = self.etcdctl(member, &["endpoint", "health"]).await;
            let log = || std::fs::read_to_string(self.log(member)).unwrap_or_default();
            if ran.code == Some(0) { Ok(()) } else { Err(format!("{}{}", ran.err, log())) }
        })
        .await;
    }

    /// The member that leads, as all see it.
    pub async fn leader(&self) -> usize {
        until("all agree on a leader", SOON, async || {
            let mut said = Vec::new();
            for member in 0..3 {
                let ran = self.etcdctl(member, &["endpoint", "status", "-w", "json"]).await;
                let status: Value = serde_json::from_str(&ran.out).unwrap_or_default();
                said.push((status[0]["Status"]["header"]["member_id"].clone(), status[0]["Status"]["leader"].clone()));
            }
            let leader = said.iter().position(|(member, leader)| member == leader && !member.is_null());
            let agreed = said.iter().all(|(_, leader)| *leader == said[0].1);
            leader.filter(|_| agreed).ok_or_else(|| format!("{said:?}"))
        })
        .await
    }
}

/// Starts the program under test; what it says goes to `log`.
///
/// # Panics
/// When it cannot be started.
pub fn spawn(arguments: &[String], log: &Path) -> Child {
    logged(Command::new(binary()), arguments, log)
}

/// The first argument is `etcd`.
fn spawn_etcd(arguments: &[String], log: &Path) -> Child {
    logged(Command::new(&arguments[0]), &arguments[1..], log)
}

fn spawn_on_own_disk(arguments: &[String], log: &Path) -> Child {
    let mut command = disk(arguments).command();
    command.arg(binary());
    logged(command, arguments, log)
}

fn disk(arguments: &[String]) -> Disk {
    Disk::at(arguments.iter().find_map(|argument| argument.strip_prefix("--data-dir=")).unwrap())
}

fn logged(mut command: Command, arguments: &[String], log: &Path) -> Child {
    let log = std::fs::File::options().create(true).append(true).open(log).unwrap();
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).kill_on_drop(true);
    command.spawn().unwrap()
}
