//! A cluster of members that take etcd's flags, each on its own host, plus one spare host for membership changes.

use super::client::Client;
use super::{Builds, ENDPOINTS, Failure, Membership, System};
use crate::shim::Shim;
use anyhow::{Context, Result};
use async_trait::async_trait;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tricorn_testbed::{Disk, HostRecord, Hosts, HostsConfig, Layout, Mode, Role, StateFile};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const TOKEN: &str = "jepsen";
/// How long to wait for all members to be healthy.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// What the members run.
#[derive(Debug, Clone)]
pub struct Program {
    /// What reports call it.
    pub name: String,
    /// The command that etcd's flags follow.
    pub command: Vec<String>,
    /// The endpoints of an existing cluster, which has no command.
    pub endpoints: Vec<String>,
    /// Whether the program calls libc, so that a [`Shim`] works on it. etcd does not.
    pub shimmed: bool,
}

impl Program {
    /// `tricorn etcd`.
    pub fn tricorn(binary: &Path) -> Self {
        let command = vec![binary.display().to_string(), "etcd".into()];
        Self { name: "tricorn".into(), command, endpoints: Vec::new(), shimmed: true }
    }

    /// etcd itself.
    pub fn etcd(binary: &Path) -> Self {
        Self { name: "etcd".into(), command: vec![binary.display().to_string()], endpoints: Vec::new(), shimmed: false }
    }

    /// An existing cluster that serves the etcd API.
    pub fn running(endpoints: &[String]) -> Self {
        Self { name: ENDPOINTS.into(), command: Vec::new(), endpoints: endpoints.to_vec(), shimmed: false }
    }
}

/// The configuration of a cluster.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// What the members run.
    pub program: Program,
    /// The number of members.
    pub members: u8,
    /// Their network, A.B.C.0 with 24 bits.
    pub subnet: Ipv4Addr,
    /// Further flags.
    pub flags: Vec<String>,
    /// Another build of the program, to upgrade members to.
    pub upgrade_to: Option<PathBuf>,
    /// Whether each member keeps its data on its own disk image, which power failures need.
    pub own_disks: bool,
}

impl ClusterOptions {
    /// The builds between which members are upgraded, if there are two.
    pub fn builds(&self) -> Result<Option<Builds>> {
        let first = self.program.command.first().map(Path::new);
        first.zip(self.upgrade_to.as_deref()).map(|(first, second)| Builds::new(first, second)).transpose()
    }
}

/// A running cluster, which is stopped when dropped.
pub struct EtcdCluster {
    pub(super) hosts: Hosts,
    options: ClusterOptions,
    builds: Option<Builds>,
    dir: PathBuf,
    /// The current members.
    pub(super) members: RwLock<Vec<String>>,
    addresses: BTreeMap<String, Ipv4Addr>,
    shims: BTreeMap<String, Shim>,
}

impl EtcdCluster {
    /// Creates the hosts in `dir`, starts all members and waits until they are healthy.
    pub async fn start(dir: &Path, options: ClusterOptions) -> Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let dir = dir.canonicalize().with_context(|| format!("find {}", dir.display()))?;
        let builds = options.builds()?;
        // The last host is the spare.
        let mut names: Vec<String> = (1..=options.members + 1).map(|number| format!("n{number}")).collect();
        let mut shims = BTreeMap::new();
        if options.program.shimmed {
            for name in &names {
                shims.insert(name.clone(), Shim::prepare(&dir.join(name), &data(&dir, name))?);
            }
        }
        let ground = HostsConfig { mode: Mode::Namespaces, subnet: options.subnet, layout: Layout::default(), restart: false };
        let mut addresses = BTreeMap::new();
        let hosts = Hosts::create(&dir, ground, |network| {
            addresses = names.iter().zip(11..).map(|(name, last)| (name.clone(), network.address(last))).collect();
            let record = |(name, address): (&String, &Ipv4Addr)| {
                let environment = shims.get(name).map(Shim::environment).unwrap_or_default();
                let argv = argv(&options, &dir, name, &addresses, (&names[..names.len() - 1], "new"));
                let disk = options.own_disks.then(|| Disk::at(data(&dir, name)));
                HostRecord { disk, ..HostRecord::new(name, Role::Server, *address, network.netns(name), argv, environment) }
            };
            addresses.iter().map(record).collect()
        });
        let hosts = hosts.await.context("create the hosts")?;
        names.pop();
        let cluster = Self { hosts, options, builds, dir, members: RwLock::new(names), addresses, shims };
        for name in cluster.names() {
            tricorn_testbed::start(cluster.file(), &name).await.with_context(|| format!("start {name}"))?;
        }
        cluster.ready(READY_TIMEOUT).await?;
        Ok(cluster)
    }

    /// A client of one member.
    pub fn client(&self, name: &str) -> Client {
        let address = SocketAddr::from((self.addresses[name], CLIENT_PORT));
        Client::new(name, address, self.hosts.dialer().clone())
    }

    /// Where a member's data is.
    pub fn data(&self, name: &str) -> PathBuf {
        data(&self.dir, name)
    }

    /// Where other members reach this one.
    pub(super) fn peer_url(&self, name: &str) -> String {
        url(&self.addresses, name, PEER_PORT)
    }

    /// The command line of a joining member, with the build that the cluster runs now.
    pub(super) fn joining(&self, name: &str) -> Result<Vec<String>> {
        let mut members = self.names();
        let state = self.file().read()?;
        let there = members.first().and_then(|one| state.host(one).ok()?.argv.first().cloned());
        members.push(name.to_owned());
        let mut argv = argv(&self.options, &self.dir, name, &self.addresses, (&members, "existing"));
        argv.iter_mut().zip(there).for_each(|(program, there)| *program = there);
        Ok(argv)
    }
}

#[async_trait]
impl System for EtcdCluster {
    fn program(&self) -> &str {
        &self.options.program.name
    }

    fn names(&self) -> Vec<String> {
        self.members.read().clone()
    }

    fn hosts(&self) -> Vec<String> {
        self.addresses.keys().cloned().collect()
    }

    fn file(&self) -> &StateFile {
        self.hosts.file()
    }

    fn shim(&self, name: &str) -> Option<&Shim> {
        self.shims.get(name)
    }

    fn builds(&self) -> Option<&Builds> {
        self.builds.as_ref()
    }

    fn member(&self, name: &str) -> Option<Client> {
        Some(self.client(name))
    }

    fn store(&self) -> Option<&EtcdCluster> {
        Some(self)
    }

    fn membership(&self) -> Option<&dyn Membership> {
        Some(self)
    }

    async fn leader(&self) -> Option<String> {
        let mut reports: BTreeMap<u64, (usize, Option<String>)> = BTreeMap::new();
        for name in self.names() {
            let Ok(status) = self.client(&name).status().await else { continue };
            let id = status.header.as_ref().map_or(0, |header| header.member_id);
            reports.entry(status.leader).or_default().0 += 1;
            if id == status.leader {
                reports.entry(id).or_default().1 = Some(name.clone());
            }
        }
        reports.into_values().filter(|(_, name)| name.is_some()).max_by_key(|(votes, _)| *votes).and_then(|(_, name)| name)
    }

    async fn check_health(&self, name: &str) -> Result<(), Failure> {
        self.client(name).healthy().await
    }
}

fn url(addresses: &BTreeMap<String, Ipv4Addr>, name: &str, port: u16) -> String {
    format!("http://{}:{port}", addresses[name])
}

fn data(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).join("data")
}

/// The command line of a member. `state` is `new` or `existing`.
fn argv(
    options: &ClusterOptions,
    dir: &Path,
    name: &str,
    addresses: &BTreeMap<String, Ipv4Addr>,
    (members, state): (&[String], &str),
) -> Vec<String> {
    let (client, peer) = (url(addresses, name, CLIENT_PORT), url(addresses, name, PEER_PORT));
    let cluster: Vec<String> = members.iter().map(|name| format!("{name}={}", url(addresses, name, PEER_PORT))).collect();
    let flag = |name: &str, value: &str| format!("--{name}={value}");
    let mut argv = options.program.command.clone();
    argv.extend([
        flag("name", name),
        flag("data-dir", &data(dir, name).display().to_string()),
        flag("listen-client-urls", &client),
        flag("advertise-client-urls", &client),
        flag("listen-peer-urls", &peer),
        flag("initial-advertise-peer-urls", &peer),
        flag("initial-cluster", &cluster.join(",")),
        flag("initial-cluster-state", state),
        flag("initial-cluster-token", TOKEN),
    ]);
    argv.extend(options.flags.iter().cloned());
    argv
}
