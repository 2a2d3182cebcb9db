//! Where containerd keeps the state that ends with a boot. It finds its running containers only there.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::config::KubeletConfig;
use crate::error::{Error, Result};
use crate::runtime::api::NAMESPACE;
use crate::runtime::processes::Shim;
use crate::volumes::{remove_tree, set_mode};

/// The directory of tasks, both in containerd's state and in its root. A task's link `work` leads from the first to the second.
const TASKS: &str = "io.containerd.runtime.v2.task";

/// Returns the state directory, which is in the run directory. Earlier releases had it in the data directory, and it stays there for as long
/// as pods use it.
pub fn prepare(config: &KubeletConfig, shims: &[Shim]) -> Result<PathBuf> {
    let (current, earlier) = (config.run_dir.join("containerd"), config.containerd_dir().join("state"));
    if let Some(other) = foreign_task(&current, &config.containerd_root()) {
        return Err(Error::Invalid(format!(
            "--run-dir {} holds the containers of an agent with another data directory ({}); give another one, or reboot to end them",
            config.run_dir.display(),
            other.display()
        )));
    }
    for directory in [&config.run_dir, &current] {
        std::fs::create_dir_all(directory).and_then(|()| set_mode(directory, 0o711)).map_err(Error::io("create", directory))?;
    }
    let is_used = |directory: &Path| directory.canonicalize().is_ok_and(|real| shims.iter().any(|shim| shim.bundle.starts_with(&real)));
    if is_used(&earlier) {
        tracing::info!(path = %earlier.display(), "containerd keeps its state in the data directory until the next reboot");
        return Ok(earlier);
    }
    // This refuses while anything is mounted there, such as a container whose shim has died. containerd cleans that up.
    if let Err(error) = remove_tree(&earlier).and_then(|()| remove_tree(&config.containerd_dir().join("runc"))) {
        tracing::warn!(path = %earlier.display(), %error, "failed to remove containerd's earlier state");
    }
    Ok(if earlier.exists() && !is_used(&current) { earlier } else { current })
}

/// The work directory of a task in `state` that belongs to a containerd with another root. A containerd that starts takes over
/// every task in its state directory, and cleans up those that it cannot load.
fn foreign_task(state: &Path, root: &Path) -> Option<PathBuf> {
    let bundles = std::fs::read_dir(state.join(TASKS).join(NAMESPACE)).ok()?;
    let mut work_dirs = bundles.flatten().filter_map(|bundle| bundle.path().join("work").canonicalize().ok());
    let own = root.join(TASKS).canonicalize().ok();
    work_dirs.find(|work| own.as_ref().is_none_or(|own| !work.starts_with(own)))
}

/// Whether every user may pass through to `directory`. In a user namespace, runc opens a container's root file system without privileges.
pub fn is_reachable_by_all(directory: &Path) -> bool {
    let is_open = |path: &Path| path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o001 != 0);
    directory.canonicalize().is_ok_and(|real| real.ancestors().all(is_open))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earlier_state_is_used_until_its_last_shim_is_gone() {
        let root = tempfile::tempdir().unwrap();
        let config = crate::testing::config(root.path());
        let [earlier, runc] = ["state", "runc"].map(|name| config.containerd_dir().join(name));
        for directory in [&earlier.join("task/a"), &runc] {
            std::fs::create_dir_all(directory).unwrap();
        }
        let shim = Shim { pid: 2, id: "a".into(), bundle: earlier.join("task/a").canonicalize().unwrap() };
        assert_eq!(prepare(&config, &[shim]).unwrap(), earlier);
        assert!(earlier.join("task/a").exists() && runc.exists());

        assert_eq!(prepare(&config, &[]).unwrap(), config.run_dir.join("containerd"));
        assert!(!earlier.exists() && !runc.exists());
    }

    #[test]
    fn a_run_directory_with_another_agents_containers_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let first = crate::testing::config(&root.path().join("first"));
        let second = KubeletConfig { run_dir: first.run_dir.clone(), ..crate::testing::config(&root.path().join("second")) };
        let [bundle, work] = [prepare(&first, &[]).unwrap(), first.containerd_root()].map(|it| it.join(TASKS).join(NAMESPACE).join("a"));
        for directory in [&bundle, &work] {
            std::fs::create_dir_all(directory).unwrap();
        }
        std::os::unix::fs::symlink(&work, bundle.join("work")).unwrap();

        prepare(&first, &[]).unwrap();
        assert!(prepare(&second, &[]).unwrap_err().to_string().contains("another data directory"));
    }
}
