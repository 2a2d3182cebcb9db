//! A cluster on loopback of anything that takes etcd's flags.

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
use crate::detour::Detour;
use crate::port::Port;

/// How long the members may take to agree on a leader.
const READY: Duration = Duration::from_secs(30);

/// What makes members slower than loopback and the machine's disk would.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Handicap {
    /// They take so many milliseconds to reach each other and back. Clients are near to all.
    RoundTripMs(u64),
    /// Each of their syncs takes so many milliseconds more. It needs `strace`: etcd does not call the kernel through a library.
    SyncMs(u64),
    /// So many of a hundred packets that they send each other are lost. None of the clients' is.
    LossPercent(u8),
}

/// Members of a cluster, ended when dropped. Their data stays in the directory they were given.
pub struct EtcdCluster {
    program: PathBuf,
    members: Vec<Member>,
    /// They stay theirs while a member is off.
    _ports: Vec<Port>,
    _detours: Vec<Detour>,
}

struct Member {
    endpoint: String,
    arguments: Vec<OsString>,
    process: Child,
}

impl EtcdCluster {
    /// Starts `count` members that keep their data under `dir`, and waits until they have a leader. `verb` comes before etcd's flags:
    /// nothing for etcd itself.
    pub async fn start(program: &Path, verb: &[&str], dir: &Path, count: usize) -> Result<Self> {
        Self::start_with(program, verb, dir, count, None).await
    }

    /// The same with members that have a handicap.
    pub async fn start_with(program: &Path, verb: &[&str], dir: &Path, count: usize, handicap: Option<Handicap>) -> Result<Self> {
        let (program, before_verb) = match handicap {
            Some(Handicap::SyncMs(ms)) => (Path::new("strace"), delaying_syncs(program, ms)),
            _ => (program, Vec::new()),
        };
        let ports = (0..count * 2).map(|_| Port::reserve().context("find a free port")).collect::<Result<Vec<_>>>()?;
        let urls: Vec<String> = ports.iter().map(Port::url).collect();
        let (clients, peers) = urls.split_at(count);
        let detours = ports[count..].iter().filter_map(|port| match handicap? {
            Handicap::RoundTripMs(ms) => Some(Detour::to(port.address(), Duration::from_millis(ms))),
            Handicap::LossPercent(percent) => Some(Detour::lossy(port.address(), percent)),
            Handicap::SyncMs(_) => None,
        });
        let detours = detours.collect::<Result<Vec<_>, _>>().context("make the ways between members")?;
        let advertised = |n: usize| detours.get(n).map_or_else(|| peers[n].clone(), |detour| format!("http://{}", detour.address()));
        let advertised: Vec<String> = (0..count).map(advertised).collect();
        let cluster = advertised.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect::<Vec<_>>().join(",");
        let mut started = Self { program: program.to_owned(), members: Vec::new(), _ports: ports, _detours: detours };
        for (n, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let mut arguments: Vec<OsString> = before_verb.iter().cloned().chain(verb.iter().map(OsString::from)).collect();
            let name = format!("m{n}");
            let words = [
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
            arguments.extend(words.iter().flatten().map(OsString::from));
            arguments.extend(["--data-dir".into(), dir.join(&name).into_os_string()]);
            let process = spawn(program, &arguments)?;
            started.members.push(Member { endpoint: client.clone(), arguments, process });
        }
        started.ready().await?;
        Ok(started)
    }

    /// How many members it has.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// The number of the member that leads.
    pub async fn leader(&self) -> Result<usize> {
        for (n, channel) in self.target().connect(self.size()).await?.into_iter().enumerate() {
            let status = MaintenanceClient::new(channel).status(StatusRequest {}).await.context("ask a member who leads")?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(n);
            }
        }
        bail!("no member leads")
    }

    /// Ends a member at once, as a crash would.
    pub fn kill(&mut self, n: usize) -> Result<()> {
        let member = self.members.get_mut(n).with_context(|| format!("there is no member {n}"))?;
        member.process.kill().context("kill a member")?;
        member.process.wait().context("wait for a killed member")?;
        Ok(())
    }

    /// Has a member stand still, with its connections open.
    pub fn freeze(&self, n: usize) -> Result<()> {
        self.signal(n, Signal::SIGSTOP)
    }

    /// Lets it go on.
    pub fn thaw(&self, n: usize) -> Result<()> {
        self.signal(n, Signal::SIGCONT)
    }

    fn signal(&self, n: usize, signal: Signal) -> Result<()> {
        let member = self.members.get(n).with_context(|| format!("there is no member {n}"))?;
        signal::kill(Pid::from_raw(member.process.id().try_into()?), signal).with_context(|| format!("send a member {signal}"))
    }

    /// Starts a member anew, on what it has. If it is still there it is killed first.
    pub fn restart(&mut self, n: usize) -> Result<()> {
        self.kill(n)?;
        let member = self.members.get_mut(n).with_context(|| format!("there is no member {n}"))?;
        member.process = spawn(&self.program, &member.arguments)?;
        Ok(())
    }

    /// The members but one.
    pub fn without(&self, n: usize) -> Target {
        let left = self.members.iter().enumerate().filter(|(number, _)| *number != n).map(|(_, member)| member);
        let (endpoints, pids) = left.map(|member| (member.endpoint.clone(), member.process.id())).unzip();
        Target::plain(endpoints, pids)
    }

    /// One member's address, with the processes of all.
    pub fn only(&self, n: usize) -> Target {
        let all = self.target();
        Target { endpoints: all.endpoints.get(n).cloned().into_iter().collect(), ..all }
    }

    /// Where it is, and which processes it is.
    pub fn target(&self) -> Target {
        let of = |member: &Member| (member.endpoint.clone(), member.process.id());
        let (endpoints, pids) = self.members.iter().map(of).unzip();
        Target::plain(endpoints, pids)
    }

    /// Waits until all members know the same leader.
    pub async fn ready(&mut self) -> Result<()> {
        let begun = Instant::now();
        loop {
            if tokio::time::timeout(READY, self.led()).await == Ok(true) {
                return Ok(());
            }
            for member in &mut self.members {
                if let Some(status) = member.process.try_wait().context("look after the members")? {
                    bail!("a member ended while starting: {status}");
                }
            }
            if begun.elapsed() > READY {
                bail!("the members have no leader after {READY:?}");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until a member has applied all that any had when it is called. One may know its leader long before.
    pub async fn caught_up(&self, n: usize) -> Result<()> {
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
        tokio::time::timeout(READY, wait).await.with_context(|| format!("member {n} has not caught up after {READY:?}"))?
    }

    async fn led(&self) -> bool {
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

/// Arguments of `strace`. The process that is started becomes `program`, so signals and counters are the member's; no other call stops it.
fn delaying_syncs(program: &Path, ms: u64) -> Vec<OsString> {
    let delay = format!("--inject=fsync,fdatasync:delay_exit={ms}ms");
    let flags = ["--daemonize", "--follow-forks", "--seccomp-bpf", "--trace=fsync,fdatasync", &delay];
    flags.map(OsString::from).into_iter().chain([program.into()]).collect()
}

fn spawn(program: &Path, arguments: &[OsString]) -> Result<Child> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().with_context(|| format!("start {}", program.display()))
}
