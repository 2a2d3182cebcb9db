//! One host: its namespaces, its init process and its main process.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tokio::process::{Child, Command};

use crate::error::{Error, Result};
use crate::network::gateway_of;
use crate::state::{HostRecord, Role};
use crate::system::command::{HOLD, spawn_holder};
use crate::system::disk::Disk;
use crate::system::process::{self, ProcessId};

/// Variables that a host's main process must not inherit from `tricorn up`, because they would change its identity.
const NOT_INHERITED: [&str; 14] = [
    "TRICORN_NAME",
    "TRICORN_DATA_DIR",
    "TRICORN_JOIN",
    "TRICORN_CLUSTER_INIT",
    "TRICORN_TOKEN",
    "TRICORN_TOKEN_FILE",
    "TRICORN_SERVER",
    "TRICORN_ADVERTISE_ADDRESS",
    "TRICORN_BIND_ADDRESS",
    "TRICORN_API_PORT",
    "TRICORN_IMAGES_DIR",
    "TRICORN_NODE_IP",
    "TRICORN_WORKER",
    "TRICORN_VIP",
];

/// The script of a host's init process. It sets up the host's own /proc, an empty /run (as after a boot), private directories for what CNI
/// and the kubelet keep outside their data directory, its hostname and its resolv.conf. [`HOLD`] follows it.
///
/// With systemd-resolved or NetworkManager, /etc/resolv.conf is a link into /run, whose target has to be created again.
const INIT_SCRIPT: &str = r#"set -e
mount --make-rshared /
mount -t proc proc /proc
mount -t tmpfs -o mode=755,size=256m tmpfs /run
mkdir -p /run/lock /run/netns
hostname "$1"
for place in /var/lib/cni /var/lib/kubelet /var/log/pods /var/log/containers; do
  mkdir -p "$2$place" "$place"
  mount --bind "$2$place" "$place"
done
echo "nameserver $3" > /run/testbed-resolv.conf
chmod 644 /run/testbed-resolv.conf
resolv=$(readlink -m /etc/resolv.conf)
case $resolv in /run/*) mkdir -p "${resolv%/*}"; touch "$resolv" ;; esac
[ ! -e "$resolv" ] || mount --bind /run/testbed-resolv.conf "$resolv""#;

/// The prefix of the line in a host's log that records the exit status of its main process.
pub const EXIT_LOG_PREFIX: &str = "testbed: the main process has ended";

const BOOT_TIMEOUT: Duration = Duration::from_secs(20);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A running host that this process owns. Dropping it kills the host.
#[derive(Debug)]
pub struct Host {
    name: String,
    namespaces: bool,
    init: Option<(Child, ProcessId)>,
    main: Option<(Child, ProcessId)>,
}

impl Host {
    /// Powers on the host of `record`, in the network namespace `record.netns` or, if that is empty, as plain processes. `private` is the
    /// directory for the host's private mounts.
    pub async fn power_on(record: &HostRecord, private: &Path) -> Result<Self> {
        let mut host = Self { name: record.name.clone(), namespaces: !record.netns.is_empty(), init: None, main: None };
        if host.namespaces {
            host.init = Some(start_init(record, private).await?);
        }
        Ok(host)
    }

    /// The init process, if the host has namespaces.
    pub fn init(&self) -> Option<ProcessId> {
        self.init.as_ref().map(|(_, id)| *id)
    }

    /// The main process, until its exit has been noticed.
    pub fn main(&self) -> Option<ProcessId> {
        self.main.as_ref().map(|(_, id)| *id)
    }

    /// A command that runs `argv` on the host. `None` if the host has no namespaces.
    pub fn command(&self, argv: &[String]) -> Option<Command> {
        self.init().map(|init| enter(init, argv))
    }

    /// Starts the main process, its output appended to `log`.
    pub async fn start_main(&mut self, argv: &[String], env: &[(String, String)], log: &Path) -> Result<ProcessId> {
        let what = || format!("start {} on {}", argv.get(1).map_or("nothing", String::as_str), self.name);
        let file = open_log(log)?;
        let errors = file.try_clone().map_err(|e| Error::io(what(), e))?;
        let mut command = match self.init() {
            Some(init) => enter(init, argv),
            None => {
                // Without a PID namespace, only the parent-death signal kills the process when the supervisor dies.
                let mut command = Command::new("setpriv");
                command.args(["--pdeathsig", "KILL", "--"]).args(argv);
                command
            }
        };
        command.stdin(Stdio::null()).stdout(file).stderr(errors).process_group(0).kill_on_drop(true);
        for name in NOT_INHERITED {
            command.env_remove(name);
        }
        // The machine's /etc/tricorn/config.yaml may be that of an installed server.
        command.env("TRICORN_CONFIG", std::env::var_os("TRICORN_CONFIG").unwrap_or_else(|| "/dev/null".into()));
        command.envs(env.iter().map(|(k, v)| (k, v)));
        let mut child = command.spawn().map_err(|e| Error::io(what(), e))?;
        let outer = child.id().map_or(0, |id| id as i32);
        let started = Instant::now();
        let id = loop {
            // nsenter waits outside the namespace; the main process is its child.
            let found = if self.namespaces { process::child_of(outer) } else { ProcessId::of(outer) };
            if let Some(id) = found {
                break id;
            }
            if let Ok(Some(status)) = child.try_wait() {
                return Err(exited_error(&self.name, &status.to_string(), log));
            }
            if started.elapsed() > BOOT_TIMEOUT {
                return Err(Error::Timeout { what: what(), after: BOOT_TIMEOUT, hint_text: String::new() });
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        self.main = Some((child, id));
        Ok(id)
    }

    /// The main process's exit status, if it has exited since the last call.
    pub fn poll_main_exit(&mut self) -> Option<String> {
        let (child, id) = self.main.as_mut()?;
        if !id.alive() {
            wake(child);
        }
        let status = child.try_wait().ok()??.to_string();
        self.main = None;
        Some(status)
    }

    /// Like [`Host::poll_main_exit`], but waits for nsenter to pass the status on. For callers that will not poll again.
    pub(crate) async fn wait_main_exit(&mut self) -> Option<String> {
        let (child, id) = self.main.as_mut()?;
        if !id.alive() {
            reap(child, EXIT_STATUS_TIMEOUT).await;
        }
        self.poll_main_exit()
    }

    /// Whether the init process has exited. Always false without namespaces.
    pub fn has_init_exited(&mut self) -> bool {
        self.init.as_mut().is_some_and(|(child, id)| child.try_wait().is_ok_and(|s| s.is_some()) || !id.alive())
    }

    /// Kills the host and reaps its processes.
    pub async fn power_off(mut self) -> Result<()> {
        let what = format!("power off {}", self.name);
        [self.init(), self.main()].into_iter().flatten().for_each(|root| root.signal(Signal::SIGKILL));
        // Reap the main process first: the init of a PID namespace cannot exit until all others have been reaped.
        if let Some((mut child, _)) = self.main.take() {
            reap(&mut child, EXIT_TIMEOUT).await;
        }
        if let Some((mut child, id)) = self.init.take() {
            let _ = tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await;
            id.wait_for_exit(&what, EXIT_TIMEOUT).await?;
        }
        Ok(())
    }
}

/// Resumes nsenter, which stops itself when its child is stopped and then would not notice the child's exit.
fn wake(nsenter: &Child) {
    if let Some(id) = nsenter.id().and_then(|pid| ProcessId::of(pid as i32)) {
        id.signal(Signal::SIGCONT);
    }
}

/// Reaps the nsenter of a killed process. It is resumed repeatedly, because it may be just about to stop itself.
async fn reap(nsenter: &mut Child, timeout: Duration) {
    let started = Instant::now();
    while started.elapsed() < timeout && tokio::time::timeout(Duration::from_millis(10), nsenter.wait()).await.is_err() {
        wake(nsenter);
    }
}

/// The log of a host's main process.
pub(crate) fn log_file(dir: &Path, host: &HostRecord) -> PathBuf {
    let name = match host.role {
        Role::Server => "server.log",
        Role::Worker => "agent.log",
    };
    dir.join("logs").join(&host.name).join(name)
}

fn open_log(log: &Path) -> Result<std::fs::File> {
    OpenOptions::new().create(true).append(true).mode(0o640).open(log).map_err(|e| Error::io(format!("open {}", log.display()), e))
}

/// Appends the main process's exit status to the host's log, because a process killed by a signal logs nothing itself.
pub(crate) fn log_exit(log: &Path, status: &str) {
    use std::io::Write;
    let note = |mut file: std::fs::File| {
        writeln!(file, "{EXIT_LOG_PREFIX}: {status}").map_err(|e| Error::io(format!("write {}", log.display()), e))
    };
    if let Err(error) = open_log(log).and_then(note) {
        tracing::warn!(%error, "failed to write the exit status to the host's log");
    }
}

async fn start_init(record: &HostRecord, private: &Path) -> Result<(Child, ProcessId)> {
    let what = format!("power on {}", record.name);
    let net = format!("--net=/run/netns/{}", record.netns);
    let mut command = Command::new("nsenter");
    command.args([&net, "unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--"]);
    command.args(record.disk.iter().flat_map(Disk::mount_args));
    command.args(["/bin/sh", "-c", &format!("{INIT_SCRIPT}\n{HOLD}"), "init", &record.name]).arg(private);
    command.arg(gateway_of(record.address).to_string());
    let child = spawn_holder(&what, &mut command, BOOT_TIMEOUT).await?;
    let init = child.id().and_then(|id| process::child_of(id as i32));
    Ok((child, init.ok_or_else(|| Error::io(what, std::io::Error::other("its init process exited")))?))
}

/// A command that runs `argv` inside the host of `init`.
pub(crate) fn enter(init: ProcessId, argv: &[String]) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &init.pid.to_string(), "--mount", "--uts", "--net", "--pid", "--"]).args(argv);
    command
}

/// All processes of a host.
pub(crate) fn processes(record: &HostRecord) -> Vec<ProcessId> {
    let mut found = Vec::new();
    for root in [record.init, record.main].into_iter().flatten().filter(ProcessId::alive) {
        found.extend(process::tree(root));
    }
    found
}

/// Kills a host that another process owns. Killing its init kills all its processes.
pub(crate) async fn power_off(record: &HostRecord) -> Result<()> {
    let what = format!("power off {}", record.name);
    for root in [record.init, record.main].into_iter().flatten() {
        root.signal(Signal::SIGKILL);
    }
    for root in [record.init, record.main].into_iter().flatten() {
        root.wait_for_exit(&what, EXIT_TIMEOUT).await?;
    }
    Ok(())
}

/// Resumes a paused host, and the nsenter that stopped along with its main process.
pub(crate) fn resume(record: &HostRecord) {
    if let (Some(_), Some(main)) = (record.init, record.main.filter(ProcessId::alive))
        && let Some(outer) = process::parent_of(main)
    {
        outer.signal(Signal::SIGCONT);
    }
    signal_all(record, Signal::SIGCONT);
}

/// Sends `signal` to every process of a host, repeating until no new ones appear.
pub(crate) fn signal_all(record: &HostRecord, signal: Signal) {
    let mut seen = Vec::new();
    for _ in 0..10 {
        let fresh: Vec<_> = processes(record).into_iter().filter(|p| !seen.contains(p)).collect();
        if fresh.is_empty() {
            return;
        }
        for process in &fresh {
            process.signal(signal);
        }
        seen.extend(fresh);
    }
}

/// The error for a host whose main process has exited, with the last lines of its log.
pub(crate) fn exited_error(host: &str, status: &str, log: &Path) -> Error {
    let tail = tail(log);
    Error::HostEnded { host: host.to_owned(), status: status.to_owned(), log: PathBuf::from(log), tail }
}

fn tail(log: &Path) -> String {
    let text = std::fs::read(log).map(|b| String::from_utf8_lossy(&b).into_owned()).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines.iter().skip(lines.len().saturating_sub(12)).map(|l| format!("  {l}")).collect::<Vec<_>>().join("\n")
}
