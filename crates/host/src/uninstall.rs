//! Removes Tricorn from a host. Every step can be repeated, and the configuration goes last, so a removal that failed can be run again.

mod files;
mod network;
mod program;

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use tricorn_kubelet::KubeletConfig;
use tricorn_kubelet::runtime::teardown;

use self::files::Remover;
pub use self::program::remove as remove_program;
use crate::systemd::{self, Service};

/// What Tricorn creates in a data directory, but for volumes and backups. Only these are removed, since an operator may have chosen a
/// directory that holds other things too.
const DATA: &[&str] = &[
    "agent.json*",
    "apply",
    "damaged",
    "disowned",
    "dns.json*",
    "encryption-config.yaml",
    "existing-cluster",
    "images",
    "kubeconfig",
    "kubeconfig.tmp*",
    "manifests",
    "members.json*",
    "nospace",
    "peers",
    "pki",
    "raft",
    "raft.lost",
    "replaced-*",
    "restoring",
    "server.json*",
    "state-*",
    "state.coming",
    "state.current",
    "store.json*",
    "token",
];
const CONFIGURATION: &[&str] = &["config.yaml", "config.yaml.old", "registries.yaml", "token"];
/// The secrets without which the backups cannot be read.
const BACKUP_SECRETS: &str = "backup-secret*";
const LOGIND_DROP_IN: &str = "/etc/systemd/logind.conf.d/zz-tricorn.conf";
const CNI_RESULTS_DIR: &str = "/var/lib/cni/results";

/// Where an installation has its files, and what is to stay. All paths are absolute.
#[derive(Debug)]
pub struct Installation {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory of the configuration file.
    pub config_dir: PathBuf,
    /// The directory of the backups.
    pub backup_dir: PathBuf,
    /// The worker's settings. They are used only if the data directory shows that a worker has run.
    pub kubelet: KubeletConfig,
    /// Whether the local volumes go too.
    pub delete_volumes: bool,
    /// Whether the backups and their secret go too.
    pub delete_backups: bool,
}

impl Installation {
    /// Whether a worker has run here.
    pub fn has_worker(&self) -> bool {
        self.kubelet.root_dir.is_dir()
    }

    /// Removes the installation, and tells `say` of each step. Returns the files and directories that were kept.
    pub async fn remove(&self, say: &(impl Fn(&str) + Sync)) -> Result<Vec<PathBuf>> {
        if self.delete_backups && !self.backup_dir.starts_with(&self.data_dir) {
            bail!(
                "{} may hold other servers' backups too: leave out --delete-backups, and delete them yourself",
                self.backup_dir.display()
            );
        }
        for service in Service::ALL {
            if service.exists().await {
                service.control(&["disable", "--quiet", "--now"]).await?;
            }
        }
        let _lock = lock(&self.data_dir)?;
        say("stopped the services");
        if self.has_worker() {
            match teardown::remove_pods(&self.kubelet).await {
                Ok(count) => say(&format!("removed {count} pods")),
                Err(error) => say(&format!("killing the pods, since the runtime failed to remove them: {error}")),
            }
            teardown::kill_pods(&self.kubelet).await.context("end the pods")?;
            network::remove(&self.data_dir, &self.kubelet).await?;
            say("removed the pod network and its rules");
            self.remove_worker_files()?;
        }
        let kept = self.remove_files()?;
        remove_units().await?;
        say("removed the data and the configuration");
        Ok(kept)
    }

    fn remover(&self) -> Remover {
        let kept = [(&self.kubelet.local_storage_dir, self.delete_volumes), (&self.backup_dir, self.delete_backups)];
        Remover::keeping(kept.into_iter().filter(|(_, delete)| !delete).map(|(path, _)| path.as_path()))
    }

    fn remove_worker_files(&self) -> Result<()> {
        let (kubelet, remover) = (&self.kubelet, self.remover());
        let shared =
            ["device-plugins", "plugins/kubernetes.io", "plugins_registry", "pods", "pods-api"].map(|name| kubelet.kubelet_dir.join(name));
        let running = ["checkpoints", "containerd", "runc", "shims"].map(|name| kubelet.run_dir.join(name));
        for dir in shared.iter().chain(&running) {
            remover.unmount_and_remove(dir)?;
        }
        // What else a CSI driver has in `plugins` is the driver's, and may be volumes.
        files::remove_if_empty(&kubelet.kubelet_dir.join("plugins"));
        remover.remove_matching(&kubelet.pod_logs_dir, &["*_*_*"])?;
        for link in files::matching(&kubelet.container_logs_dir, &["*.log"])?.iter().filter(|link| link.is_symlink()) {
            remover.remove(link)?;
        }
        remover.remove_matching(Path::new(CNI_RESULTS_DIR), &["tricorn-*"])?;
        remover.remove(Path::new(LOGIND_DROP_IN))?;
        // Last, since it shows that there was a worker.
        remover.unmount_and_remove(&kubelet.root_dir)?;
        for dir in [&kubelet.kubelet_dir, &kubelet.run_dir, &kubelet.pod_logs_dir, &kubelet.container_logs_dir] {
            files::remove_if_empty(dir);
        }
        Ok(())
    }

    /// Removes the data and the configuration, and returns what is left.
    fn remove_files(&self) -> Result<Vec<PathBuf>> {
        let (remover, volumes) = (self.remover(), &self.kubelet.local_storage_dir);
        if self.delete_volumes {
            remover.remove_matching(volumes, &["pvc-*"])?;
        }
        if self.delete_backups {
            remover.remove_matching(&self.backup_dir, &["tricorn-*.backup", ".tricorn-partial-*"])?;
            remover.remove_matching(&self.data_dir, &[BACKUP_SECRETS])?;
        }
        // Without its lock file, this is not a data directory, or one that was already cleared.
        if self.data_dir.join("lock").exists() {
            remover.remove_matching(&self.data_dir, DATA)?;
            remover.remove(&self.data_dir.join("lock"))?;
        }
        remover.remove_matching(&self.config_dir, CONFIGURATION)?;

        [volumes, &self.backup_dir, &self.data_dir, &self.config_dir].into_iter().for_each(|dir| files::remove_if_empty(dir));
        let mut kept = [files::matching(&self.data_dir, &["*"])?, files::matching(&self.config_dir, &["*"])?].concat();
        kept.extend([volumes, &self.backup_dir].into_iter().filter(|dir| dir.exists()).cloned());
        kept.sort();
        kept.dedup();
        Ok(kept)
    }
}

/// Takes the lock of the data directory, if it has one.
fn lock(data_dir: &Path) -> Result<Option<File>> {
    let Some(file) = files::if_present(File::open(data_dir.join("lock"))).context("open the lock file")? else { return Ok(None) };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => bail!("a tricorn process that is not a service uses {}: stop it first", data_dir.display()),
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("lock {}", data_dir.display())),
    }
}

/// Removes the units that `tricorn install` has written, and the drop-ins and variables of both.
async fn remove_units() -> Result<()> {
    let remover = Remover::keeping([]);
    remover.remove(Path::new("/etc/default/tricorn"))?;
    for file in Service::ALL.map(Service::local_unit_file) {
        remover.remove(&file.with_extension("service.d"))?;
        remover.remove(&file)?;
    }
    if systemd::is_running() { systemd::systemctl(&["daemon-reload"]).await } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installation(root: &Path, files: &[&str]) -> Installation {
        for file in files.iter().map(|file| root.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        let data_dir = root.join("data");
        let mut kubelet = KubeletConfig::new("w1", [192, 0, 2, 1].into(), &data_dir.join("agent"));
        kubelet.local_storage_dir = data_dir.join("storage");
        let (config_dir, backup_dir) = (root.join("etc"), data_dir.join("backups"));
        Installation { data_dir, config_dir, backup_dir, kubelet, delete_volumes: false, delete_backups: false }
    }

    #[test]
    fn volumes_backups_and_unknown_files_stay_unless_asked() {
        let root = tempfile::tempdir().unwrap();
        let ours = ["data/lock", "data/pki/ca.key", "data/state-3/1.sst", "data/server.json", "etc/config.yaml", "etc/token"];
        let precious = ["data/backup-secret", "data/backups/tricorn-1.backup", "data/storage/pvc-1/table", "etc/keys.yaml"];
        let installation = installation(root.path(), &[&ours[..], &precious].concat());

        let kept = installation.remove_files().unwrap();
        assert_eq!(kept, ["data/backup-secret", "data/backups", "data/storage", "etc/keys.yaml"].map(|path| root.path().join(path)));
        assert!(precious.iter().all(|file| root.path().join(file).exists()));

        let kept = Installation { delete_volumes: true, delete_backups: true, ..installation }.remove_files().unwrap();
        assert_eq!(kept, [root.path().join("etc/keys.yaml")]);
        assert!(!root.path().join("data").exists());
    }

    #[test]
    fn a_directory_that_tricorn_never_used_is_left_alone() {
        let root = tempfile::tempdir().unwrap();
        let kept = installation(root.path(), &["data/images/holiday.jpg"]).remove_files().unwrap();
        assert_eq!(kept, [root.path().join("data/images")]);
    }

    #[test]
    fn a_running_process_stops_the_removal() {
        let dir = tempfile::tempdir().unwrap();
        let held = File::create(dir.path().join("lock")).unwrap();
        held.lock().unwrap();
        assert!(lock(dir.path()).unwrap_err().to_string().contains("stop it first"));
    }
}
