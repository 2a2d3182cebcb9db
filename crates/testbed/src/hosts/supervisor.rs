//! The supervisor owns the hosts' processes. It reconciles them with the state file and records their exits there.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use tricorn_net::Backoff;

use crate::error::Result;
use crate::hosts::host::{self, Host};
use crate::network::Network;
use crate::network::delay::{Delay, PacketDelayer};
use crate::state::{Desired, HostRecord, StateFile};

const RECONCILE_INTERVAL: Duration = Duration::from_millis(50);
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The back-off is reset after a main process has run this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// A running host and the restart state of its main process.
struct RunningHost {
    host: Host,
    started: Instant,
    /// Exits since the back-off was last reset.
    failures: u32,
    retry_at: Option<Instant>,
}

pub(crate) struct Supervisor {
    file: StateFile,
    /// Whether to restart a main process that exits by itself.
    restart: bool,
    hosts: HashMap<String, RunningHost>,
    delayers: HashMap<String, PacketDelayer>,
}

impl Supervisor {
    pub(crate) fn new(file: StateFile, restart: bool) -> Self {
        Self { file, restart, hosts: HashMap::new(), delayers: HashMap::new() }
    }

    /// Reconciles the hosts until `stop` is cancelled, then kills them all.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(RECONCILE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = ticks.tick() => {}
            }
            if let Err(error) = self.reconcile().await {
                tracing::warn!(%error, "failed to reconcile the hosts");
            }
        }
        for (name, running) in self.hosts.drain() {
            if let Err(error) = running.host.power_off().await {
                tracing::warn!(host = %name, %error, "failed to power off a host");
            }
        }
    }

    async fn reconcile(&mut self) -> Result<()> {
        for record in self.file.read()?.hosts {
            let name = record.name.clone();
            self.reconcile_delay(&record)?;
            if let Err(error) = self.reconcile_host(&record).await {
                tracing::warn!(host = %name, %error, "failed to reconcile a host");
                let failed = error.to_string();
                self.update_record(&name, |host| {
                    host.boot = record.wanted_boot;
                    host.last_exit = Some(failed);
                })?;
            }
        }
        Ok(())
    }

    async fn reconcile_host(&mut self, record: &HostRecord) -> Result<()> {
        if record.desired != Desired::On {
            let is_ending = record.desired == Desired::Stopping && record.main.is_some_and(|main| main.alive());
            return if is_ending { Ok(()) } else { self.power_off(record).await };
        }
        if record.wanted_boot > record.boot {
            return self.boot(record).await;
        }
        let Some(running) = self.hosts.get_mut(&record.name) else { return Ok(()) };
        if running.host.has_init_exited() {
            self.power_off(record).await?;
            return self.update_record(&record.name, |host| host.last_exit = Some("the host's init process exited".to_owned()));
        }
        if let Some(status) = running.host.poll_main_exit() {
            if running.started.elapsed() > BACKOFF_RESET_AFTER {
                running.failures = 0;
            }
            running.retry_at = self.restart.then(|| Instant::now() + RESTART_BACKOFF.delay(running.failures));
            running.failures = running.failures.saturating_add(1);
            tracing::warn!(host = %record.name, %status, will_restart = self.restart, "a host's main process exited");
            host::log_exit(&host::log_file(self.file.dir(), record), &status);
            return self.update_record(&record.name, |host| host.last_exit = Some(status));
        }
        if running.retry_at.is_some_and(|at| at <= Instant::now()) {
            running.retry_at = None;
            return self.start_main(record).await;
        }
        Ok(())
    }

    /// Applies the desired packet delay. A delay that fails is reset in the state file, so it is not retried until it is requested again.
    fn reconcile_delay(&mut self, record: &HostRecord) -> Result<()> {
        let name = &record.name;
        self.delayers.retain(|_, link| link.is_running());
        if record.delay == record.delay_in_force && record.delay.is_none() != self.delayers.contains_key(name) {
            return Ok(());
        }
        let mut in_force = record.delay;
        match self.delayers.get(name) {
            _ if record.delay.is_none() => drop(self.delayers.remove(name)),
            Some(link) => link.set(record.delay),
            None => match PacketDelayer::start(Network::netns_path(&record.netns), record.delay) {
                Ok(link) => drop(self.delayers.insert(name.clone(), link)),
                Err(error) => {
                    tracing::warn!(host = %name, %error, "failed to delay packets to a host");
                    in_force = Delay::default();
                }
            },
        }
        self.update_record(name, |host| {
            // A delay that was requested meanwhile is handled in the next pass.
            if host.delay == record.delay {
                host.delay = in_force;
            }
            host.delay_in_force = in_force;
        })
    }

    /// Kills a host, after logging its main process's exit status: a graceful stop may have ended in an error.
    async fn power_off(&mut self, record: &HostRecord) -> Result<()> {
        let Some(mut running) = self.hosts.remove(&record.name) else { return Ok(()) };
        if let Some(status) = running.host.wait_main_exit().await {
            host::log_exit(&host::log_file(self.file.dir(), record), &status);
        }
        running.host.power_off().await
    }

    async fn boot(&mut self, record: &HostRecord) -> Result<()> {
        self.power_off(record).await?;
        if let Some(network) = self.file.read()?.network() {
            network.reconnect(record).await?;
        }
        let private = self.file.dir().join(&record.name).join("host");
        let host = Host::power_on(record, &private).await?;
        let running = RunningHost { host, started: Instant::now(), failures: 0, retry_at: None };
        self.hosts.insert(record.name.clone(), running);
        self.start_main(record).await
    }

    async fn start_main(&mut self, record: &HostRecord) -> Result<()> {
        let Some(running) = self.hosts.get_mut(&record.name) else { return Ok(()) };
        let log = host::log_file(self.file.dir(), record);
        let init = running.host.init();
        running.started = Instant::now();
        let main = running.host.start_main(&record.argv, &record.env, &log).await?;
        self.update_record(&record.name, |host| {
            host.boot = record.wanted_boot;
            host.init = init;
            host.main = Some(main);
            host.last_exit = None;
            host.paused = false;
        })
    }

    fn update_record(&self, name: &str, change: impl FnOnce(&mut HostRecord)) -> Result<()> {
        self.file.update(|state| {
            change(state.host_mut(name)?);
            Ok(())
        })
    }
}
