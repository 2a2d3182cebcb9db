//! Starts and supervises the node's own containerd.

mod configuration;
mod handlers;
mod log;
mod state;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::process::{Child, Command};
use tokio_util::sync::{CancellationToken, DropGuard};
use tricorn_net::Backoff;
use tricorn_proto::cri;

use self::configuration::Settings;
use super::info::{RuntimeInfo, Version, host_has_selinux};
use super::{READY_TIMEOUT, processes, wait_until_ready};
use crate::cgroup::Driver;
use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::error::{Error, Result};

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// The back-off is reset once containerd has run this long.
const STABLE_RUN_TIME: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The snapshotter for image layers.
pub const SNAPSHOTTER: &str = "overlayfs";
/// The longest path that fits in a Unix socket address.
const SOCKET_PATH_LIMIT_BYTES: usize = 107;
const OLDEST_VERSION: Version = Version(1, 6);

/// A running containerd. Dropping it cancels the supervisor, which stops the process.
#[derive(Debug)]
pub struct Containerd {
    stop: DropGuard,
    supervisor: tokio::task::JoinHandle<()>,
}

impl Containerd {
    /// Writes the configuration, starts the process and waits until it serves CRI.
    pub async fn start(config: &KubeletConfig, driver: Driver, cri: &Cri) -> Result<(Self, RuntimeInfo)> {
        let socket = config.containerd_socket();
        if socket.as_os_str().len() + ".ttrpc".len() > SOCKET_PATH_LIMIT_BYTES {
            return Err(Error::Invalid(format!(
                "containerd socket {}: the path is too long, choose a shorter data directory",
                socket.display()
            )));
        }
        for path in [&config.containerd_dir(), &config.cni_conf_dir] {
            std::fs::create_dir_all(path).map_err(Error::io("create", path))?;
        }
        processes::kill_stale_containerd(config).await;
        let state_dir = state::prepare(config, &processes::shims(config))?;
        let is_state_reachable = state::is_reachable_by_all(&state_dir);
        let log_file = config.containerd_dir().join("containerd.log");
        let log = log::start(&log_file).map_err(Error::io("open", &log_file))?;
        let launcher = Launcher { config: config.clone(), driver, state_dir, log };
        let (child, stop) = (launcher.spawn().await?, CancellationToken::new());
        let running = Self { supervisor: tokio::spawn(supervise(launcher, child, stop.clone())), stop: stop.drop_guard() };

        let version = wait_until_ready(cri).await.map_err(|error| {
            Error::Invalid(format!("containerd was not ready within {} s (see {}): {error}", READY_TIMEOUT.as_secs(), log_file.display()))
        })?;
        let status = cri.status("containerd", cri::StatusRequest { verbose: true }).await?;
        let mut info = RuntimeInfo::new(version, &status, driver, host_has_selinux());
        for features in info.handlers.iter_mut().flat_map(|handlers| handlers.values_mut()) {
            features.user_namespaces &= is_state_reachable;
        }
        Ok((running, info))
    }

    /// Stops containerd and waits for it to exit. Containers keep running under their shims.
    pub async fn stop(self) {
        drop(self.stop);
        let _ = self.supervisor.await;
    }
}

/// The file that containerd is started with.
pub fn configuration_file(config: &KubeletConfig) -> PathBuf {
    config.containerd_dir().join("config.toml")
}

struct Launcher {
    config: KubeletConfig,
    driver: Driver,
    state_dir: PathBuf,
    log: std::io::PipeWriter,
}

impl Launcher {
    /// Generates the configuration each time, since a package upgrade may have replaced the program.
    async fn spawn(&self) -> Result<Child> {
        let Self { config, driver, state_dir, log } = self;
        let program = std::path::absolute(&config.containerd).map_err(Error::io("resolve", &config.containerd))?;
        let runc = std::path::absolute(&config.runc).map_err(Error::io("resolve", &config.runc))?;
        let search_path = handlers::search_path(&program, &runc, &std::env::var_os("PATH").unwrap_or_default());
        let settings = Settings {
            version: installed_version(&program).await?,
            driver: *driver,
            state_dir,
            handlers: handlers::find(&runc, &search_path),
            has_selinux: host_has_selinux(),
            may_lower_oom_score: may_lower_oom_score(),
        };
        let file = configuration_file(config);
        let text = settings.to_toml(config).map_err(|error| Error::Invalid(format!("generate {}: {error}", file.display())))?;
        // Not rewritten without need, so that containerd restarts on a full disk.
        if !std::fs::read_to_string(&file).is_ok_and(|written| written == text) {
            std::fs::write(&file, text).map_err(Error::io("write", &file))?;
        }

        let start = || {
            let mut command = Command::new(&program);
            command.arg("--config").arg(&file).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
            command.env("PATH", std::env::join_paths(&search_path).map_err(std::io::Error::other)?);
            // containerd and runc would report to systemd in the agent's name.
            command.env_remove("NOTIFY_SOCKET");
            // A process group of its own, so that a terminal's Ctrl-C reaches the agent alone.
            command.process_group(0).kill_on_drop(true).spawn()
        };
        start().map_err(Error::io("start", &program))
    }
}

async fn supervise(launcher: Launcher, mut child: Child, stop: CancellationToken) {
    let mut restarts = 0_u32;
    loop {
        let started = Instant::now();
        let Some(exit) = stop.run_until_cancelled(child.wait()).await else { return terminate(child).await };
        let status = exit.map_or_else(|error| error.to_string(), |status| status.to_string());
        tracing::warn!(status, "containerd exited; restarting it");
        if started.elapsed() > STABLE_RUN_TIME {
            restarts = 0;
        }
        child = loop {
            let restart = async {
                tokio::time::sleep(RESTART_BACKOFF.delay(restarts)).await;
                launcher.spawn().await
            };
            let Some(spawned) = stop.run_until_cancelled(restart).await else { return };
            restarts = restarts.saturating_add(1);
            match spawned {
                Ok(next) => break next,
                Err(error) => tracing::error!(%error, "failed to restart containerd; retrying"),
            }
        };
    }
}

async fn terminate(mut child: Child) {
    if let Some(pid) = child.id() {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid as i32), nix::sys::signal::Signal::SIGTERM);
    }
    if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

async fn installed_version(program: &Path) -> Result<Version> {
    let output = tokio::time::timeout(READY_TIMEOUT, Command::new(program).arg("--version").kill_on_drop(true).output()).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(Error::io("get the version of", program))?;
    supported_version(String::from_utf8_lossy(&output.stdout).trim()).map_err(|cause| {
        Error::Invalid(format!("{}: {cause}; install containerd 1.6 or later, or name it with --containerd", program.display()))
    })
}

/// Reads `containerd PACKAGE VERSION REVISION`.
fn supported_version(line: &str) -> Result<Version, String> {
    match line.split_whitespace().nth(2).and_then(Version::parse) {
        Some(version) if version >= OLDEST_VERSION => Ok(version),
        Some(Version(major, minor)) => Err(format!("version {major}.{minor} is too old")),
        None => Err(format!("there is no version in {line:?}")),
    }
}

/// Whether this process may lower an out-of-memory score: CAP_SYS_RESOURCE, number 24.
fn may_lower_oom_score() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 << 24 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_read_from_every_distributions_build() {
        assert_eq!(supported_version("containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1"), Ok(Version(1, 6)));
        assert_eq!(supported_version("containerd containerd.io v2.1.4 75cb2b7"), Ok(Version(2, 1)));
        assert_eq!(supported_version("containerd github.com/containerd/containerd/v2 2.3.9+unknown"), Ok(Version(2, 3)));
        assert_eq!(supported_version("containerd containerd.io 1.4.13 9cc6152"), Err("version 1.4 is too old".into()));
        assert!(supported_version("").is_err());
    }
}
