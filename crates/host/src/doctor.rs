//! Checks whether a host can run a server or a worker. Each problem comes with its remedy.

mod disk;
mod kernel;
mod ports;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Serialize;

/// 2026-01-01. A clock before that was never set.
const EARLIEST_TIME: Duration = Duration::from_hours(490_896);
/// The CNI plugins of the built-in pod network.
const CNI_PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];
/// Searched after the `PATH`, which lacks some of them for users other than root.
const SYSTEM_PATH: [&str; 5] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin"];

/// What the host is to run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The data directory. It need not exist.
    pub data_dir: PathBuf,
    /// The server, if there is one.
    pub server: Option<Server>,
    /// The worker, if there is one.
    pub worker: Option<Worker>,
}

/// What a server needs.
#[derive(Clone, Debug)]
pub struct Server {
    /// The address to listen on, if not all.
    pub bind_address: Option<IpAddr>,
    /// Its TCP ports, each with the flag that changes it.
    pub ports: Vec<(u16, &'static str)>,
}

/// What a worker needs.
#[derive(Clone, Debug)]
pub struct Worker {
    /// The programs of its runtime, as names or paths.
    pub programs: Vec<PathBuf>,
    /// The socket of the runtime, if the worker starts none itself.
    pub runtime_endpoint: Option<PathBuf>,
    /// The directory of the built-in pod network's CNI plugins, unless that network is disabled.
    pub cni_bin_dir: Option<PathBuf>,
}

/// How a check ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// Nothing to do.
    Ok,
    /// Tricorn runs, but with a risk or without a feature.
    Warning,
    /// Tricorn would not work.
    Failed,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What was checked.
    pub check: String,
    /// How it ended.
    pub outcome: Outcome,
    /// What was found.
    pub detail: String,
    /// What to do, unless the outcome is [`Outcome::Ok`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl Finding {
    fn ok(check: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { check: check.into(), outcome: Outcome::Ok, detail: detail.into(), remedy: None }
    }

    fn warning(check: impl Into<String>, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { outcome: Outcome::Warning, remedy: Some(remedy.into()), ..Self::ok(check, detail) }
    }

    fn failed(check: impl Into<String>, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { outcome: Outcome::Failed, ..Self::warning(check, detail, remedy) }
    }
}

/// Runs the checks. It blocks for up to a few seconds, and leaves nothing behind but the kernel modules that a worker would load too.
pub fn examine(plan: &Plan) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(worker) = &plan.worker {
        findings.extend(kernel::examine(worker));
        findings.extend(programs(worker));
    }
    findings.extend(ports::examine(plan));
    findings.push(clock(SystemTime::now(), is_clock_synchronized()));
    findings.extend(disk::examine(plan));
    findings
}

fn programs(worker: &Worker) -> Vec<Finding> {
    let mut findings: Vec<Finding> = worker.programs.iter().map(|name| program(name)).collect();
    findings.push(program(Path::new("iptables")));
    if let Some(socket) = &worker.runtime_endpoint {
        findings.push(match std::os::unix::net::UnixStream::connect(socket) {
            Ok(_) => Finding::ok("runtime", socket.display().to_string()),
            Err(error) => {
                let remedy = "start the runtime, or correct --container-runtime-endpoint";
                Finding::failed("runtime", format!("{}: {error}", socket.display()), remedy)
            }
        });
    }
    if let Some(dir) = &worker.cni_bin_dir {
        let missing: Vec<&str> = CNI_PLUGINS.into_iter().filter(|plugin| !dir.join(plugin).is_file()).collect();
        findings.push(if missing.is_empty() {
            Finding::ok("CNI plugins", dir.display().to_string())
        } else {
            let remedy = "run `apt-get install containernetworking-plugins`, or name their directory with --cni-bin-dir";
            Finding::failed("CNI plugins", format!("{} lacks {}", dir.display(), missing.join(", ")), remedy)
        });
    }
    findings
}

fn program(wanted: &Path) -> Finding {
    let name = wanted.file_name().unwrap_or_default().to_string_lossy();
    match find_program(wanted) {
        Some(path) => Finding::ok(name, path.display().to_string()),
        None => {
            let remedy = format!("install it: on Debian or Ubuntu, run `apt-get install {name}`");
            Finding::failed(name, format!("{} was not found", wanted.display()), remedy)
        }
    }
}

/// The program at a path, or else the first of that name on the `PATH` or in the system's directories.
pub fn find_program(wanted: &Path) -> Option<PathBuf> {
    if wanted.components().count() > 1 {
        return wanted.is_file().then(|| wanted.to_owned());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(SYSTEM_PATH.map(PathBuf::from));
    dirs.filter(|dir| dir.is_absolute()).map(|dir| dir.join(wanted)).find(|path| path.is_file())
}

fn clock(now: SystemTime, is_synchronized: bool) -> Finding {
    let remedy = "run an NTP client, such as systemd-timesyncd or chrony: certificates and tokens depend on the time";
    if now < SystemTime::UNIX_EPOCH + EARLIEST_TIME {
        Finding::failed("clock", "it shows a time before 2026", remedy)
    } else if is_synchronized {
        Finding::ok("clock", "synchronized")
    } else {
        Finding::warning("clock", "not synchronized", remedy)
    }
}

fn is_clock_synchronized() -> bool {
    // SAFETY: all zeros are a valid `timex`, and with `modes` at zero the call only fills it in.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    state >= 0 && state != libc::TIME_ERROR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_was_never_set_fails_and_one_without_ntp_warns() {
        let today = SystemTime::UNIX_EPOCH + EARLIEST_TIME;
        let outcomes =
            [(SystemTime::UNIX_EPOCH, true), (today, false), (today, true)].map(|(now, is_synced)| clock(now, is_synced).outcome);
        assert_eq!(outcomes, [Outcome::Failed, Outcome::Warning, Outcome::Ok]);
    }

    #[test]
    fn missing_programs_plugins_and_runtimes_are_named() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("bridge"), "").unwrap();
        let worker = Worker {
            programs: vec!["sh".into(), dir.path().join("runc")],
            runtime_endpoint: Some(dir.path().join("crio.sock")),
            cni_bin_dir: Some(dir.path().into()),
        };
        let findings = programs(&worker);
        let find = |check: &str| findings.iter().find(|finding| finding.check == check).unwrap();
        assert_eq!(["sh", "runc", "runtime"].map(|check| find(check).outcome), [Outcome::Ok, Outcome::Failed, Outcome::Failed]);
        assert!(find("CNI plugins").detail.ends_with("lacks host-local, loopback, portmap"));
    }
}
