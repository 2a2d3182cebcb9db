//! A cluster on loopback of any program that takes etcd's flags.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use serde::Serialize;
use tricorn_proto::etcdserverpb::StatusRequest;
use tricorn_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::connect::Target;
use crate::link_proxy::LinkProxy;
use crate::port::ReservedPort;

/// How long the members may take to elect a leader, or to catch up.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// A way to make the members' network or disk slower.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Impairment {
    /// The round-trip time between members, in milliseconds. Clients are not delayed.
    RoundTripMs(u64),
    /// Milliseconds added to every fsync. This needs `strace`, because etcd makes system calls without libc.
    SyncMs(u64),
    /// The percentage of packets between members that are dropped. Clients lose none.
    LossPercent(u8),
}

/// A running cluster. Dropping it kills the members and leaves their data.
pub struct EtcdCluster {
    program: PathBuf,
    members: Vec<Member>,
    /// Kept reserved while a member is down.
    _ports: Vec<ReservedPort>,
    _proxies: Vec<LinkProxy>,
}

struct Member {
    endpoint: String,
    arguments: Vec<OsString>,
    process: Child,
}

impl EtcdCluster {
    /// Starts `count` members with their data under `dir`, and waits for a leader. `subcommand` goes before the flags; etcd itself has
    /// none.
    pub async fn start(program: &Path, subcommand: &[&str], dir: &Path, count: usize) -> Result<Self> {
        Self::start_with(program, subcommand, dir, count, None).await
    }

    /// Like [`Self::start`], with an impairment.
    pub async fn start_with(program: &Path, subcommand: &[&str], dir: &Path, count: usize, impairment: Option<Impairment>) -> Result<Self> {
        let (program, strace_args) = match impairment {
            Some(Impairment::SyncMs(ms)) => (Path::new("strace"), slow_fsync_args(program, ms)),
            _ => (program, Vec::new()),
        };
        let ports = (0..count * 2).map(|_| ReservedPort::reserve().context("find a free port")).collect::<Result<Vec<_>>>()?;
        let urls: Vec<String> = ports.iter().map(ReservedPort::url).collect();
        let (clients, peers) = urls.split_at(count);
        let proxies = ports[count..].iter().filter_map(|port| match impairment? {
            Impairment::RoundTripMs(ms) => Some(LinkProxy::to(port.address(), Duration::from_millis(ms))),
            Impairment::LossPercent(percent) => Some(LinkProxy::lossy(port.address(), percent)),
            Impairment::SyncMs(_) => None,
        });
        let proxies = proxies.collect::<Result<Vec<_>, _>>().context("start the proxies between members")?;
        let advertised = |n: usize| proxies.get(n).map_or_else(|| peers[n].clone(), |proxy| format!("http://{}", proxy.address()));
        let advertised: Vec<String> = (0..count).map(advertised).collect();
        let cluster = advertised.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect::<Vec<_>>().join(",");
        let mut started = Self { program: program.to_owned(), members: Vec::new(), _ports: ports, _proxies: proxies };
        for (n, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let mut arguments: Vec<OsString> = strace_args.iter().cloned().chain(subcommand.iter().map(OsString::from)).collect();
            let name = format!("m{n}");
            let flags = [
                ["--name", &name],
                ["--log-level", "error"],
                ["--listen-client-urls", client],
                ["--advertise-client-urls", client],
                ["--listen-peer-urls", peer],
                ["--initial-advertise-peer-urls", &advertised[n]],
                ["--initial-cluster", &cluster],
                ["--initial-cluster-state", "new"],
                ["--quota-backend-bytes", "8589934592"],
            ];
            arguments.extend(flags.iter().flatten().map(OsString::from));
            arguments.extend(["--data-dir".into(), dir.join(&name).into_os_string()]);
            let process = spawn(program, &arguments)?;
            started.members.push(Member { endpoint: client.clone(), arguments, process });
        }
        started.ready().await?;
        Ok(started)
    }

    /// The number of members.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// The index of the leader.
    pub async fn leader(&self) -> Result<usize> {
        for (n, channel) in self.target().connect(self.size()).await?.into_iter().enumerate() {
            let status = MaintenanceClient::new(channel).status(StatusRequest {}).await.context("get a member's status")?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(n);
            }
        }
        bail!("no member is the leader")
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, n: usize) -> Result<()> {
        let member = self.members.get_mut(n).with_context(|| format!("there is no member {n}"))?;
        member.process.kill().context("kill a member")?;
        member.process.wait().context("wait for a killed member")?;
        Ok(())
    }

    /// Pauses a member with SIGSTOP. Its connections stay open.
    pub fn pause(&self, n: usize) -> Result<()> {
        self.signal(n, Signal::SIGSTOP)
    }

    /// Resumes a paused member.
    pub fn resume(&self, n: usize) -> Result<()> {
        self.signal(n, Signal::SIGCONT)
    }

    fn signal(&self, n: usize, signal: Signal) -> Result<()> {
        let member = self.members.get(n).with_context(|| format!("there is no member {n}"))?;
        signal::kill(Pid::from_raw(member.process.id().try_into()?), signal).with_context(|| format!("send {signal} to a member"))
    }

    /// Restarts a member on its existing data, killing it first if it is running.
    pub fn restart(&mut self, n: usize) -> Result<()> {
        self.kill(n)?;
        let member = self.members.get_mut(n).with_context(|| format!("there is no member {n}"))?;
        member.process = spawn(&self.program, &member.arguments)?;
        Ok(())
    }

    /// All members except member `n`.
    pub fn without(&self, n: usize) -> Target {
        let left = self.members.iter().enumerate().filter(|(number, _)| *number != n).map(|(_, member)| member);
        let (endpoints, pids) = left.map(|member| (member.endpoint.clone(), member.process.id())).unzip();
        Target::plain(endpoints, pids)
    }

    /// The endpoint of member `n`, with the process IDs of all members.
    pub fn only(&self, n: usize) -> Target {
        let all = self.target();
        Target { endpoints: all.endpoints.get(n).cloned().into_iter().collect(), ..all }
    }

    /// The endpoints and process IDs of all members.
    pub fn target(&self) -> Target {
        let of = |member: &Member| (member.endpoint.clone(), member.process.id());
        let (endpoints, pids) = self.members.iter().map(of).unzip();
        Target::plain(endpoints, pids)
    }

    /// Waits until all members know the same leader.
    pub async fn ready(&mut self) -> Result<()> {
        let start = Instant::now();
        loop {
            if tokio::time::timeout(READY_TIMEOUT, self.agrees_on_leader()).await == Ok(true) {
                return Ok(());
            }
            for member in &mut self.members {
                if let Some(status) = member.process.try_wait().context("check whether a member has exited")? {
                    bail!("a member exited during startup: {status}");
                }
            }
            if start.elapsed() > READY_TIMEOUT {
                bail!("the members have no leader after {} s", READY_TIMEOUT.as_secs());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until member `n` has applied everything that any member had applied at the time of the call.
    pub async fn wait_until_caught_up(&self, n: usize) -> Result<()> {
        let applied = async |n| {
            let channel = self.only(n).connect(1).await?.pop().context("no connection")?;
            anyhow::Ok(MaintenanceClient::new(channel).status(StatusRequest {}).await?.into_inner().raft_applied_index)
        };
        let wait = async {
            let wanted = futures::future::try_join_all((0..self.size()).map(applied)).await?.into_iter().max().unwrap_or(0);
            while applied(n).await? < wanted {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        };
        tokio::time::timeout(READY_TIMEOUT, wait)
            .await
            .with_context(|| format!("member {n} has not caught up after {} s", READY_TIMEOUT.as_secs()))?
    }

    async fn agrees_on_leader(&self) -> bool {
        let Ok(channels) = self.target().connect(self.size()).await else { return false };
        let mut known = None;
        for channel in channels {
            let status = MaintenanceClient::new(channel).status(StatusRequest {}).await;
            let leader = status.map_or(0, |status| status.into_inner().leader);
            if leader == 0 || *known.get_or_insert(leader) != leader {
                return false;
            }
        }
        true
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.process.kill();
            let _ = member.process.wait();
        }
    }
}

/// The arguments of `strace`. With `--daemonize` the spawned process becomes `program`, so its PID is the member's. Other system calls are
/// not slowed.
fn slow_fsync_args(program: &Path, ms: u64) -> Vec<OsString> {
    let delay = format!("--inject=fsync,fdatasync:delay_exit={ms}ms");
    let flags = ["--daemonize", "--follow-forks", "--seccomp-bpf", "--trace=fsync,fdatasync", &delay];
    flags.map(OsString::from).into_iter().chain([program.into()]).collect()
}

fn spawn(program: &Path, arguments: &[OsString]) -> Result<Child> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().with_context(|| format!("start {}", program.display()))
}
