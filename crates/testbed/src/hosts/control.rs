//! Starts and stops hosts and injects faults, from any process that can write the cluster's data directory.
//!
//! Kills, pauses and partitions act directly. Starts and delays are requested through the state file, because the supervisor must own their
//! processes and sockets.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tokio::process::Command;

use crate::error::{Error, Result};
use crate::hosts::host;
use crate::network::client::{self, CLIENT};
use crate::network::delay::Delay;
use crate::network::{Cut, Network};
use crate::state::{ClusterState, Desired, HostRecord, StateFile};
use crate::system::disk::Survives;
use crate::system::process::ProcessId;

const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of the cluster of `file`.
pub fn load(file: &StateFile) -> Result<ClusterState> {
    file.read()
}

/// Takes a host off the network and [kills its processes](kill_processes). Its peers get no answer and no reset, as after a power failure.
pub async fn kill(file: &StateFile, name: &str) -> Result<()> {
    // `update` refuses a copied state file, which names the links of another cluster.
    let network = file.update(|state| state.host(name).map(|_| state.network()))?;
    if let Some(network) = network {
        network.disconnect(name).await?;
    }
    kill_processes(file, name).await
}

/// Kills every process on a host and waits until they are gone. Their unsynced writes survive in the page cache. The host's kernel closes
/// their connections and refuses new ones.
pub async fn kill_processes(file: &StateFile, name: &str) -> Result<()> {
    let record = set_desired(file, name, Desired::Off)?;
    host::power_off(&record).await
}

/// Simulates a simultaneous power failure of hosts: kills them and discards the unsynced writes on their [own disks](HostRecord::disk).
pub async fn cut_power(file: &StateFile, names: &[String], survives: Survives) -> Result<()> {
    let state = file.read()?;
    let mut hosts = Vec::new();
    for name in names {
        let record = state.host(name)?;
        hosts.push((record, record.disk.as_ref().ok_or_else(|| wrong_state(record, "a power cut needs a host with its own disk"))?));
    }
    // Stop the hosts but do not kill them yet: that would unmount their disks, which flushes them.
    hosts.iter().for_each(|(record, _)| host::signal_all(record, Signal::SIGSTOP));
    for (record, disk) in hosts {
        if let Some(main) = record.main {
            main.wait_until_stopped(&format!("cut the power of {}", record.name), PAUSE_TIMEOUT).await?;
        }
        if let Some(init) = record.init.filter(ProcessId::alive) {
            disk.cut(init.pid, survives)?;
        }
        kill(file, &record.name).await?;
    }
    Ok(())
}

fn set_desired(file: &StateFile, name: &str, to: Desired) -> Result<HostRecord> {
    file.update(|state| {
        let host = state.host_mut(name)?;
        host.desired = to;
        host.paused = false;
        host.last_exit = None;
        Ok(host.clone())
    })
}

/// Stops a host gracefully: sends SIGTERM to its main process, waits up to `grace`, then kills its processes.
pub async fn stop(file: &StateFile, name: &str, grace: Duration) -> Result<()> {
    let record = set_desired(file, name, Desired::Stopping)?;
    if let Some(main) = record.main {
        host::resume(&record);
        main.signal(Signal::SIGTERM);
        if let Err(error) = main.wait_for_exit(&format!("stop {name}"), grace).await {
            tracing::warn!(host = name, %error, "the host did not stop in time; killing it");
        }
    }
    kill_processes(file, name).await
}

fn require_supervisor(file: &StateFile, name: &str) -> Result<()> {
    if file.supervisor().is_some() {
        return Ok(());
    }
    Err(Error::WrongState {
        host: name.to_owned(),
        state: "without a supervisor".to_owned(),
        next: format!("start the cluster first: tricorn up --data-dir {}", file.dir().display()),
    })
}

/// Powers a host on and waits until its main process runs.
pub async fn start(file: &StateFile, name: &str) -> Result<()> {
    require_supervisor(file, name)?;
    let wanted = file.update(|state| {
        let host = state.host_mut(name)?;
        if host.desired == Desired::On && host.main.is_some_and(|p| p.alive()) {
            return Ok(host.wanted_boot);
        }
        host.desired = Desired::On;
        host.last_exit = None;
        host.wanted_boot += 1;
        Ok(host.wanted_boot)
    })?;
    let started = Instant::now();
    loop {
        let state = file.read()?;
        let host = state.host(name)?;
        if host.boot >= wanted {
            return match &host.last_exit {
                Some(status) => Err(host::exited_error(name, status, &host::log_file(file.dir(), host))),
                None => Ok(()),
            };
        }
        if started.elapsed() > SUPERVISOR_TIMEOUT {
            let hint_text = "the supervisor did not start it: see logs/up.log".to_owned();
            return Err(Error::Timeout { what: format!("start {name}"), after: SUPERVISOR_TIMEOUT, hint_text });
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Stops a host gracefully and starts it again.
pub async fn restart(file: &StateFile, name: &str, grace: Duration) -> Result<()> {
    stop(file, name, grace).await?;
    start(file, name).await
}

/// Pauses every process of a host with SIGSTOP. The kernel still accepts connections for it.
pub fn pause(file: &StateFile, name: &str) -> Result<()> {
    let record = file.update(|state| {
        let host = state.host_mut(name)?;
        if !host.main.is_some_and(|p| p.alive()) {
            return Err(wrong_state(host, "only a running host can be paused"));
        }
        host.paused = true;
        Ok(host.clone())
    })?;
    host::signal_all(&record, Signal::SIGSTOP);
    Ok(())
}

/// Resumes a paused host.
pub fn resume(file: &StateFile, name: &str) -> Result<()> {
    let record = file.update(|state| {
        let host = state.host_mut(name)?;
        host.paused = false;
        Ok(host.clone())
    })?;
    host::resume(&record);
    Ok(())
}

fn wrong_state(host: &HostRecord, next: &str) -> Error {
    Error::WrongState { host: host.name.clone(), state: host.state().to_owned(), next: next.to_owned() }
}

fn network(state: &ClusterState) -> Result<Network> {
    let unsupported = || Error::Unsupported("servers on loopback have no network of their own: run `tricorn up` as root".to_owned());
    state.network().ok_or_else(unsupported)
}

/// Silently drops all packets between `name` and `peer`, or between `name` and everyone.
pub async fn cut(file: &StateFile, name: &str, peer: Option<&str>) -> Result<()> {
    let state = file.update(|state| {
        network(state)?;
        state.host(name)?;
        if let Some(peer) = peer {
            state.host(peer)?;
        }
        let cut = Cut { host: name.to_owned(), peer: peer.map(str::to_owned), one_way: false };
        if !state.cuts.contains(&cut) {
            state.cuts.push(cut);
        }
        Ok(state.clone())
    })?;
    network(&state)?.apply_cuts(&state.cuts, &state.hosts).await
}

/// Replaces all cuts with `cuts`, atomically.
pub async fn partition(file: &StateFile, cuts: Vec<Cut>) -> Result<()> {
    let state = file.update(|state| {
        network(state)?;
        for cut in &cuts {
            state.host(&cut.host)?;
            cut.peer.as_deref().map_or(Ok(()), |peer| state.host(peer).map(drop))?;
        }
        state.cuts = cuts;
        Ok(state.clone())
    })?;
    network(&state)?.apply_cuts(&state.cuts, &state.hosts).await
}

/// Drops a random `percent` of the packets to a host. 0 turns that off.
pub async fn drop_packets(file: &StateFile, name: &str, percent: u8) -> Result<()> {
    let state = file.read()?;
    state.host(name)?;
    network(&state)?.set_packet_loss(name, percent).await
}

/// Removes the cuts and delays of one host (only the cuts towards `peer`, if given), or of all hosts if `name` is `None`.
pub async fn heal(file: &StateFile, name: Option<&str>, peer: Option<&str>) -> Result<()> {
    let mut delayed = Vec::new();
    let state = file.update(|state| {
        network(state)?;
        if let Some(name) = name {
            state.host(name)?;
        }
        state.cuts.retain(|c| name.is_some_and(|name| !c.healed_by(name, peer)));
        for host in state.hosts.iter_mut().filter(|h| peer.is_none() && name.is_none_or(|n| n == h.name)) {
            if !std::mem::take(&mut host.delay).is_none() {
                delayed.push(host.name.clone());
            }
        }
        Ok(state.clone())
    })?;
    let network = network(&state)?;
    network.apply_cuts(&state.cuts, &state.hosts).await?;
    for host in delayed {
        network.set_queueing(&host, false).await?;
    }
    Ok(())
}

/// Delays each packet to a host, and waits until the delay is in effect. A zero delay turns that off.
pub async fn delay(file: &StateFile, name: &str, delay: Delay) -> Result<()> {
    let state = file.read()?;
    let network = network(&state)?;
    state.host(name)?;
    if !delay.is_none() {
        require_supervisor(file, name)?;
        network.set_queueing(name, true).await?;
    }
    file.update(|state| {
        state.host_mut(name)?.delay = delay;
        Ok(())
    })?;
    if delay.is_none() {
        // No need to wait for the supervisor: without the rule, no packet enters the queue.
        return network.set_queueing(name, false).await;
    }
    let started = Instant::now();
    loop {
        let state = file.read()?;
        let host = state.host(name)?;
        if host.delay_in_force == delay {
            return Ok(());
        }
        if host.delay != delay || started.elapsed() > SUPERVISOR_TIMEOUT {
            let hint_text = "the supervisor failed, or another command changed the delay: see logs/up.log".to_owned();
            return Err(Error::Timeout { what: format!("delay packets to {name}"), after: started.elapsed(), hint_text });
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A command that runs `argv` on a host or on the [`CLIENT`], with this process' standard streams unless they are redirected.
pub fn exec_command(file: &StateFile, name: &str, argv: &[String]) -> Result<Command> {
    let state = file.read()?;
    let Some((program, args)) = argv.split_first() else {
        return Err(Error::Unsupported("no command was given: tricorn host exec NAME -- COMMAND".to_owned()));
    };
    if name == CLIENT {
        return client::command(&network(&state)?, file.dir(), argv);
    }
    let record = state.host(name)?;
    match record.init.filter(|p| p.alive()) {
        Some(init) => Ok(host::enter(init, argv)),
        None if record.netns.is_empty() => {
            let mut command = Command::new(program);
            command.args(args);
            Ok(command)
        }
        None => Err(wrong_state(record, &format!("start it first: tricorn host start {name}"))),
    }
}
