//! `tricorn uninstall`.

use std::io::{IsTerminal, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result, ensure};
use tricorn_cluster::ServerFile;
use tricorn_host::doctor::find_program;
use tricorn_host::uninstall::{Installation, remove_program};
use tricorn_kubelet::KubeletConfig;
use tricorn_kubelet::runtime::external_endpoint;

use crate::commands::doctor::RuntimeFlags;
use crate::config_file::DEFAULT_PATH;
use crate::process::host::host_name;

/// Remove Tricorn from this host, but for its volumes and backups
///
/// It stops the services and all pods, and removes the pod network, images, logs, the store, keys, the configuration and the package.
/// It does not change the cluster: drain the node and remove the server from the cluster first.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  tricorn uninstall
  tricorn uninstall --yes --keep-program                    to install again
  tricorn uninstall --delete-volumes --delete-backups       leave nothing")]
pub struct Args {
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Also delete the volumes of the local-path StorageClass
    #[arg(long)]
    delete_volumes: bool,
    /// Also delete the backups on this host, and their secret
    #[arg(long)]
    delete_backups: bool,
    /// Keep the package, or the files of the tarball
    #[arg(long)]
    keep_program: bool,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    runtime: RuntimeFlags,
}

#[derive(clap::Args)]
#[command(next_help_heading = "As given to the server or agent, unless the configuration file has them")]
struct PathFlags {
    /// Node name [default: the host name]
    #[arg(long, env = "TRICORN_NAME", value_name = "NAME")]
    name: Option<String>,
    /// Data directory
    #[arg(long, env = "TRICORN_DATA_DIR", value_name = "DIR", default_value = "/var/lib/tricorn")]
    data_dir: PathBuf,
    /// Directory of the backups [default: backups in the data directory]
    #[arg(long, env = "TRICORN_BACKUP_DIR", value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Directory of the local volumes [default: storage in the data directory]
    #[arg(long, env = "TRICORN_LOCAL_STORAGE_DIR", value_name = "DIR")]
    local_storage_dir: Option<PathBuf>,
    /// Directory that is shared with CSI drivers and device plugins
    #[arg(long, env = "TRICORN_KUBELET_DIR", value_name = "DIR", default_value = "/var/lib/kubelet")]
    kubelet_dir: PathBuf,
    /// Directory of containerd's state
    #[arg(long, env = "TRICORN_RUN_DIR", value_name = "DIR", default_value = "/run/tricorn")]
    run_dir: PathBuf,
    /// Directory of pod logs
    #[arg(long, env = "TRICORN_POD_LOGS_DIR", value_name = "DIR", default_value = "/var/log/pods")]
    pod_logs_dir: PathBuf,
    /// Directory of the CNI configuration, if it is not the worker's own
    #[arg(long, env = "TRICORN_CNI_CONF_DIR", value_name = "DIR")]
    cni_conf_dir: Option<PathBuf>,
    /// Parent cgroup of the pods [default: /tricorn/NAME]
    #[arg(long, env = "TRICORN_CGROUP_ROOT", value_name = "CGROUP")]
    cgroup_root: Option<String>,
}

impl Args {
    /// Runs the command.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        super::require_root()?;
        let installation = self.installation()?;
        if !self.yes {
            confirm(&installation)?;
        }
        for path in Box::pin(installation.remove(&|step| eprintln!("{step}"))).await? {
            println!("kept {}", path.display());
        }
        let program = std::env::current_exe().context("find this program")?;
        if !self.keep_program && remove_program(&program).await? {
            eprintln!("removed the program");
        } else {
            println!("kept {}", program.display());
        }
        Ok(())
    }

    fn installation(&self) -> Result<Installation> {
        let (paths, runtime) = (&self.paths, &self.runtime);
        let data_dir = absolute(&paths.data_dir)?;
        let in_data_dir = |given: &Option<PathBuf>, default| absolute(given.clone().unwrap_or_else(|| data_dir.join(default)));
        let name = paths.name.as_deref().map_or_else(host_name, str::to_lowercase);
        let mut kubelet = KubeletConfig::new(&name, Ipv4Addr::LOCALHOST.into(), &data_dir.join("agent"));
        kubelet.local_storage_dir = in_data_dir(&paths.local_storage_dir, "storage")?;
        kubelet.kubelet_dir = absolute(&paths.kubelet_dir)?;
        kubelet.run_dir = absolute(&paths.run_dir)?;
        kubelet.pod_logs_dir = absolute(&paths.pod_logs_dir)?;
        kubelet.container_logs_dir = kubelet.pod_logs_dir.with_file_name("containers");
        kubelet.cgroup_parent = paths.cgroup_root.clone().unwrap_or(kubelet.cgroup_parent);
        kubelet.cni_conf_dir = absolute(paths.cni_conf_dir.clone().unwrap_or(kubelet.cni_conf_dir))?;
        kubelet.cni_bin_dir = absolute(&runtime.cni_bin_dir)?;
        kubelet.runtime_endpoint = external_endpoint(&kubelet.root_dir);
        [kubelet.containerd, kubelet.runc] = [&runtime.containerd, &runtime.runc].map(|name| find_program(name).unwrap_or(name.clone()));
        Ok(Installation {
            backup_dir: in_data_dir(&paths.backup_dir, "backups")?,
            config_dir: Path::new(DEFAULT_PATH).with_file_name(""),
            data_dir,
            kubelet,
            delete_volumes: self.delete_volumes,
            delete_backups: self.delete_backups,
        })
    }
}

fn confirm(installation: &Installation) -> Result<()> {
    let Installation { data_dir, backup_dir, kubelet, .. } = installation;
    eprintln!("This stops Tricorn and its pods on this host, and deletes its configuration and its data in {}.", data_dir.display());
    let fate = |delete| if delete { "are DELETED" } else { "are kept" };
    eprintln!("The volumes in {} {}.", kubelet.local_storage_dir.display(), fate(installation.delete_volumes));
    eprintln!("The backups in {} {}.", backup_dir.display(), fate(installation.delete_backups));
    if let Ok(Some(server)) = ServerFile::read(data_dir) {
        eprintln!("This host is a server. If its cluster goes on, first run `tricorn member remove {}`.", server.name());
    }
    ensure!(std::io::stdin().is_terminal(), "nothing was removed: confirm with --yes");
    eprint!("Continue? [y/N] ");
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "nothing was removed");
    Ok(())
}
