//! Hosts with nothing installed. Each has its own `/etc` and `/var/lib`, and small stand-ins for apt and systemd.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tricorn_e2e::{CommandOutput, TestCluster, binary, run, until};
use tricorn_testbed::{CLIENT, HostRecord, Hosts, HostsConfig, Layout, Mode, Role, exec_command, kill, remove_data, start};

/// As the guide's prompts name them.
pub const NAMES: [&str; 3] = ["first", "second", "third"];
const BOOT_DEADLINE: Duration = Duration::from_secs(30);
const LOG_LINES: usize = 60;

/// A host's main process. `$HOST` is its directory.
const BOOT: &str = r#"set -e
mkdir -p "$HOST/etc" "$HOST/work" "$HOST/lib" "$HOST/bin" "$HOST/enabled"
mount -t overlay -o "lowerdir=/etc,upperdir=$HOST/etc,workdir=$HOST/work" overlay /etc
[ -e "$HOST/booted" ] || rm -rf /etc/tricorn /etc/resolv.conf
touch "$HOST/booted"
cp /run/testbed-resolv.conf /etc/resolv.conf
mount --bind "$HOST/lib" /var/lib
for unit in $(ls "$HOST/enabled"); do systemctl start "$unit"; done
touch /run/booted
exec sleep infinity"#;

const APT_GET: &str = r#"#!/bin/sh
[ "$1" = install ] && ln -s "$PROGRAM" "$HOST/bin/tricorn"
"#;

/// It restarts nothing, so the cluster has to come back at the first attempt.
const SYSTEMCTL: &str = r#"#!/bin/sh
for unit; do :; done
case $1 in
  cat) cat "$UNITS/$unit" ;;
  is-active) [ -s "/run/$unit" ] && grep -qs '^State:.[^Z]' "/proc/$(cat "/run/$unit")/status" ;;
  enable) touch "$HOST/enabled/$unit" ;;
  start | restart)
    ! systemctl is-active "$unit" || exit
    setsid $(sed -n 's|^ExecStart=/usr/bin/||p' "$UNITS/$unit") </dev/null >>"$HOST/log" 2>&1 &
    echo $! >"/run/$unit" ;;
  *) echo "the stand-in has no systemctl $1" >&2; exit 1 ;;
esac
"#;

/// Three running hosts, which are removed when dropped.
pub struct EmptyHosts {
    hosts: Hosts,
    dir: HostsDir,
}

/// Dropped after the hosts, since they have mounts in it.
struct HostsDir(PathBuf);

impl Drop for HostsDir {
    fn drop(&mut self) {
        for name in NAMES.into_iter().filter(|_| std::thread::panicking()) {
            for file in [self.0.join("logs").join(name).join("server.log"), self.0.join(name).join("log")] {
                let log = std::fs::read_to_string(&file).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                eprintln!("--- the end of {}\n{}", file.display(), lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
            }
        }
        if let Err(error) = remove_data(&self.0) {
            eprintln!("failed to remove the test's directory: {error}");
        }
    }
}

impl HostsDir {
    /// The start of a command line for `host`, with the host's variables and none of the test's.
    fn env(&self, host: &str) -> Vec<String> {
        let (dir, path) = (self.0.display(), std::env::var("PATH").unwrap());
        vec![
            "env".to_owned(),
            "--ignore-environment".to_owned(),
            format!("PATH={dir}/{host}/bin:{dir}/bin:{path}:/usr/sbin:/sbin"),
            format!("HOST={dir}/{host}"),
            format!("HOME={dir}/{host}"),
            format!("PROGRAM={}", binary().display()),
            format!("UNITS={}/deploy/systemd", TestCluster::repository().display()),
        ]
    }
}

impl EmptyHosts {
    /// Creates and boots them. The client, a machine outside the cluster, has `helm`.
    pub async fn create(helm: &Path) -> Self {
        let dir = HostsDir(tempfile::Builder::new().prefix("tricorn-").tempdir_in("/tmp").unwrap().keep());
        let bin = dir.0.join("bin");
        std::fs::create_dir(&bin).unwrap();
        symlink(helm, bin.join("helm")).unwrap();
        for (name, script) in [("apt-get", APT_GET), ("systemctl", SYSTEMCTL)] {
            std::fs::write(bin.join(name), script).unwrap();
            std::fs::set_permissions(bin.join(name), Permissions::from_mode(0o755)).unwrap();
        }
        let config = HostsConfig { mode: Mode::Namespaces, subnet: [172, 30, 0, 0].into(), layout: Layout::default(), restart: false };
        let hosts = Hosts::create(&dir.0, config, |network| {
            let record = |(name, number)| {
                let argv = [dir.env(name), ["sh", "-c", BOOT].map(str::to_owned).into()].concat();
                HostRecord::new(name, Role::Server, network.address(number), network.netns(name), argv, Vec::new())
            };
            NAMES.into_iter().zip(11..).map(record).collect()
        });
        let hosts = Self { hosts: hosts.await.unwrap(), dir };
        for name in NAMES {
            hosts.boot(name).await;
        }
        hosts
    }

    /// Powers a host on. It starts the units that are enabled.
    pub async fn boot(&self, name: &str) {
        start(self.hosts.file(), name).await.unwrap();
        until(&format!("{name} has booted"), BOOT_DEADLINE, async || self.on(name, "true").await.result()).await;
    }

    /// Cuts a host's power.
    pub async fn kill(&self, name: &str) {
        kill(self.hosts.file(), name).await.unwrap();
    }

    /// Runs a shell command on a host, but never before its private mounts hide the machine's files.
    pub async fn on(&self, name: &str, line: &str) -> CommandOutput {
        // Hosts share the machine's cgroups, and the testbed removes those below this one.
        let cgroup = format!("/tricorn-{}/{name}", self.hosts.file().id());
        self.shell(name, &format!("[ -e /run/booted ] || exit 1; export TRICORN_CGROUP_ROOT={cgroup}; {line}")).await
    }

    /// Gives the client the kubeconfig of a server.
    pub async fn copy_kubeconfig(&self, server: &str) {
        let target = self.dir.0.join(CLIENT).join(".kube");
        std::fs::create_dir_all(&target).unwrap();
        self.on(server, &format!("cp /var/lib/tricorn/kubeconfig {}/config", target.display())).await.ok();
    }

    /// Runs a shell command on the client, in the repository.
    pub async fn on_client(&self, line: &str) -> CommandOutput {
        self.shell(CLIENT, &format!(r#"cd "$UNITS/../.." && {line}"#)).await
    }

    async fn shell(&self, host: &str, script: &str) -> CommandOutput {
        let argv = [self.dir.env(host), ["sh", "-c", script].map(str::to_owned).into()].concat();
        let command = exec_command(self.hosts.file(), host, &argv).unwrap();
        run(command.as_std().get_program(), &command.as_std().get_args().collect::<Vec<_>>(), &[]).await
    }
}
