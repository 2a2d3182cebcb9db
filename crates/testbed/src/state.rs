//! The state of a cluster, kept in one JSON file so that `tricorn host`, `status` and `down` work from processes other than the supervisor.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::network::delay::Delay;
use crate::network::layout::{self, Layout};
use crate::network::{Cut, Network};
use crate::system::disk::Disk;
use crate::system::process::ProcessId;

/// An empty file that marks the directory as Tricorn's, even if a start has failed.
const MARKER_FILE: &str = ".tricorn";

/// The format of the state file that this version reads and writes.
pub(crate) const FORMAT: u32 = 1;

/// How the hosts of a cluster are isolated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Network namespaces on a private bridge (needs root).
    Namespaces,
    /// Only servers, as plain processes on loopback addresses.
    Loopback,
}

impl std::fmt::Display for Mode {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::Namespaces => "namespaces",
            Self::Loopback => "loopback",
        })
    }
}

/// The role of a host in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs the store, the API server, the scheduler and the controllers.
    Server,
    /// Runs pods.
    Worker,
}

/// The state that the supervisor should bring a host to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Desired {
    /// Powered on, its main process running.
    On,
    /// Powered off once its main process, which has been sent SIGTERM, exits.
    Stopping,
    /// Powered off.
    Off,
}

/// The configuration and state of one host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostRecord {
    /// Its name: s1, s2, w1, …
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Its address in the primary IP family.
    pub address: IpAddr,
    /// Its address in the other family, with dual stack.
    #[serde(default)]
    pub second_address: Option<IpAddr>,
    /// The index of its subnet.
    #[serde(default)]
    pub link: u8,
    /// The name of its network namespace; empty in loopback mode.
    pub netns: String,
    /// The command line of its main process.
    pub argv: Vec<String>,
    /// The environment of its main process. Secrets are passed in files instead.
    pub env: Vec<(String, String)>,
    /// Its own disk, mounted at power-on. Only in namespace mode.
    pub disk: Option<Disk>,
    /// Its desired state.
    pub desired: Desired,
    /// The number of requested boots. The supervisor boots the host when this exceeds `boot`.
    pub wanted_boot: u64,
    /// The last requested boot that the supervisor has handled.
    pub boot: u64,
    /// Whether its processes are paused with SIGSTOP.
    pub paused: bool,
    /// Its init process, whose exit kills everything on the host.
    pub init: Option<ProcessId>,
    /// Its main process: `tricorn server` or `tricorn agent`.
    pub main: Option<ProcessId>,
    /// The exit status of the main process, if it exited by itself.
    pub last_exit: Option<String>,
    /// The desired delay of packets to the host.
    #[serde(default)]
    pub delay: Delay,
    /// The delay that is in effect.
    #[serde(default)]
    pub delay_in_force: Delay,
}

impl HostRecord {
    /// A host on the first subnet that has never been powered on.
    pub fn new(name: &str, role: Role, address: impl Into<IpAddr>, netns: String, argv: Vec<String>, env: Vec<(String, String)>) -> Self {
        Self {
            name: name.to_owned(),
            role,
            address: address.into(),
            second_address: None,
            link: 0,
            netns,
            argv,
            env,
            disk: None,
            desired: Desired::Off,
            wanted_boot: 0,
            boot: 0,
            paused: false,
            init: None,
            main: None,
            last_exit: None,
            delay: Delay::default(),
            delay_in_force: Delay::default(),
        }
    }

    /// Its addresses, primary first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        layout::list((self.address, self.second_address))
    }

    /// One word for what the host is doing: running, paused, failed, starting or off.
    pub fn state(&self) -> &'static str {
        let main = self.main.is_some_and(|p| p.alive());
        match (self.desired, main, self.paused) {
            (_, true, true) => "paused",
            (_, true, false) => "running",
            (Desired::Off | Desired::Stopping, false, _) => "off",
            (Desired::On, false, _) if self.last_exit.is_some() => "failed",
            (Desired::On, false, _) => "starting",
        }
    }
}

/// The contents of the state file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterState {
    /// The format of this file.
    pub format: u32,
    /// The version of Tricorn that wrote it.
    pub version: String,
    /// The ID in the names of the cluster's namespaces and cgroups.
    pub id: String,
    /// How its hosts are isolated.
    pub mode: Mode,
    /// The first three octets of the hosts' first subnet, as `A.B.C.0`.
    pub subnet: Ipv4Addr,
    /// The shape of the hosts' network.
    #[serde(default)]
    pub layout: Layout,
    /// The local URL of the API.
    pub api: String,
    /// The process that supervises it.
    pub supervisor: Option<ProcessId>,
    /// Its hosts.
    pub hosts: Vec<HostRecord>,
    /// The links that are cut.
    pub cuts: Vec<Cut>,
}

impl ClusterState {
    /// The network of its hosts, unless they are on loopback.
    pub(crate) fn network(&self) -> Option<Network> {
        (self.mode == Mode::Namespaces).then(|| Network::new(&self.id, self.subnet, self.layout))
    }

    /// The host called `name`.
    pub fn host(&self, name: &str) -> Result<&HostRecord> {
        self.hosts.iter().find(|h| h.name == name).ok_or_else(|| self.no_host(name))
    }

    pub(crate) fn host_mut(&mut self, name: &str) -> Result<&mut HostRecord> {
        let missing = self.no_host(name);
        self.hosts.iter_mut().find(|h| h.name == name).ok_or(missing)
    }

    fn no_host(&self, name: &str) -> Error {
        let known = self.hosts.iter().map(|h| h.name.as_str()).collect::<Vec<_>>().join(", ");
        Error::NoHost { name: name.to_owned(), known }
    }

    /// The hosts that are servers.
    pub fn servers(&self) -> impl Iterator<Item = &HostRecord> {
        self.hosts.iter().filter(|h| h.role == Role::Server)
    }

    /// The hosts that are workers.
    pub fn workers(&self) -> impl Iterator<Item = &HostRecord> {
        self.hosts.iter().filter(|h| h.role == Role::Worker)
    }

    /// The hosts that run pods: the workers, and the servers that have a worker.
    pub fn nodes(&self) -> impl Iterator<Item = &HostRecord> {
        self.hosts.iter().filter(|h| h.role == Role::Worker || h.argv.iter().any(|argument| argument == "--worker"))
    }
}

/// The state file of a data directory. Writers take a lock; readers see whole files.
#[derive(Clone, Debug)]
pub struct StateFile {
    dir: PathBuf,
}

impl StateFile {
    /// The state file of the data directory `dir` (made absolute).
    pub fn new(dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir).map_err(|e| Error::io(format!("find {}", dir.display()), e))?;
        let dir = dir.canonicalize().unwrap_or(dir);
        Ok(Self { dir })
    }

    /// The data directory, absolute.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn path(&self) -> PathBuf {
        self.dir.join("cluster.json")
    }

    /// The cluster ID: the first eight hexadecimal digits of the SHA-256 of the directory's path.
    pub fn id(&self) -> String {
        use sha2::{Digest, Sha256};
        let digest = Sha256::digest(self.dir.as_os_str().as_encoded_bytes());
        digest.iter().take(4).map(|b| format!("{b:02x}")).collect()
    }

    /// Reads the state.
    pub fn read(&self) -> Result<ClusterState> {
        match std::fs::read(self.path()) {
            Ok(bytes) => self.parse(&bytes),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Err(Error::NoCluster { dir: self.dir.clone() }),
            Err(e) => Err(Error::io(format!("read {}", self.path().display()), e)),
        }
    }

    fn parse(&self, bytes: &[u8]) -> Result<ClusterState> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
            version: String,
        }
        let bad = |problem: String| Error::DataDir { dir: self.dir.clone(), problem };
        let header: Header = serde_json::from_slice(bytes).map_err(|e| bad(format!("cluster.json is not a Tricorn state file: {e}")))?;
        if header.format != FORMAT {
            return Err(bad(format!(
                "was created by Tricorn {} (format {}; this is {}, format {FORMAT}): use that version, or another --data-dir",
                header.version,
                header.format,
                env!("CARGO_PKG_VERSION")
            )));
        }
        serde_json::from_slice(bytes).map_err(|e| bad(format!("cluster.json cannot be read: {e}")))
    }

    /// Replaces the state.
    pub fn write(&self, state: &ClusterState) -> Result<()> {
        let _lock = self.lock()?;
        self.replace(state)
    }

    /// Changes the state under its lock, and returns the result of `change`.
    pub fn update<T>(&self, change: impl FnOnce(&mut ClusterState) -> Result<T>) -> Result<T> {
        let _lock = self.lock()?;
        let mut state = self.read()?;
        if state.id != self.id() {
            return Err(Error::DataDir { dir: self.dir.clone(), problem: "was copied or moved here: start it with `tricorn up`".into() });
        }
        let value = change(&mut state)?;
        self.replace(&state)?;
        Ok(value)
    }

    fn replace(&self, state: &ClusterState) -> Result<()> {
        let io = |e| Error::io(format!("write {}", self.path().display()), e);
        let text = serde_json::to_vec_pretty(state).map_err(|e| io(e.into()))?;
        let temporary = self.dir.join(".cluster.json.new");
        std::fs::write(&temporary, text).map_err(io)?;
        std::fs::rename(&temporary, self.path()).map_err(io)
    }

    /// Takes the lock for one change.
    fn lock(&self) -> Result<Flock<File>> {
        if !self.dir.is_dir() {
            return Err(Error::NoCluster { dir: self.dir.clone() });
        }
        let file = open_lock(&self.dir.join(".state.lock"))?;
        Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, e)| Error::io("lock the cluster's state", e.into()))
    }

    /// Takes the lock that the supervisor holds for its lifetime. A second supervisor gets [`Error::AlreadyRunning`].
    pub fn supervise(&self) -> Result<Flock<File>> {
        let path = self.dir.join(".lock");
        open_lock(&self.dir.join(MARKER_FILE))?;
        match Flock::lock(open_lock(&path)?, FlockArg::LockExclusiveNonblock) {
            Ok(mut lock) => {
                let write = lock
                    .set_len(0)
                    .and_then(|()| lock.seek(SeekFrom::Start(0)))
                    .and_then(|_| lock.write_all(std::process::id().to_string().as_bytes()));
                write.map_err(|e| Error::io(format!("write {}", path.display()), e))?;
                Ok(lock)
            }
            Err((mut file, _)) => {
                let mut text = String::new();
                let _ = file.read_to_string(&mut text);
                Err(Error::AlreadyRunning { dir: self.dir.clone(), pid: text.trim().parse().ok() })
            }
        }
    }

    /// The running supervisor, if any.
    pub fn supervisor(&self) -> Option<ProcessId> {
        self.own_state()?.supervisor.filter(ProcessId::alive)
    }

    /// The state, unless it was copied from another directory and so names that cluster's processes.
    pub(crate) fn own_state(&self) -> Option<ClusterState> {
        self.read().ok().filter(|state| state.id == self.id())
    }

    /// Whether the directory belongs to a cluster, or holds only what a start creates first. `down --purge` deletes no other directory.
    pub fn is_for_a_cluster(dir: &Path) -> bool {
        let has_only = |dir: &Path, names: &[&str]| {
            std::fs::read_dir(dir).into_iter().flatten().flatten().all(|entry| names.iter().any(|name| entry.file_name() == *name))
        };
        let is_new = has_only(dir, &["lost+found", ".state.lock", "logs"]) && has_only(&dir.join("logs"), &["up.log"]);
        is_new || [MARKER_FILE, "cluster.json"].iter().any(|ours| dir.join(ours).exists())
    }
}

fn open_lock(path: &Path) -> Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|e| Error::io(format!("open {}", path.display()), e))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_state_file_without_a_layout_describes_one_ipv4_subnet() {
        let text = r#"{"format":1,"version":"0.1.0","id":"00c0ffee","mode":"namespaces","subnet":"172.30.0.0","api":"https://127.0.0.1:6443",
            "supervisor":null,"cuts":[],"hosts":[{"name":"s1","role":"server","address":"172.30.0.11","netns":"tricorn-00c0ffee-s1","argv":[],
            "env":[],"disk":null,"desired":"off","wanted_boot":1,"boot":1,"paused":false,"init":null,"main":null,"last_exit":null}]}"#;
        let state = StateFile::new(Path::new("data")).unwrap().parse(text.as_bytes()).unwrap();
        assert_eq!(state.layout, Layout::default());
        assert_eq!((state.hosts[0].link, state.hosts[0].addresses()), (0, vec![IpAddr::from([172, 30, 0, 11])]));
    }

    #[test]
    fn a_directory_with_unrelated_files_is_not_a_cluster_directory() {
        for (files, is_for) in [
            ([].as_slice(), true),
            (&["logs/up.log"], true),
            (&[MARKER_FILE, "s1"], true),
            (&["cluster.json", "kubeconfig"], true),
            (&[".lock", "thesis"], false),
            (&["logs/up.log", "logs/diary"], false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join("logs")).unwrap();
            files.iter().for_each(|file| std::fs::write(dir.path().join(file), "").unwrap());
            assert_eq!(StateFile::is_for_a_cluster(dir.path()), is_for, "{files:?}");
        }
    }
}
