//! Where containerd keeps the state that ends with a boot. It finds its running containers only there.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::config::KubeletConfig;
use crate::error::{Error, Result};
use crate::runtime::processes::Shim;
use crate::volumes::{remove_tree, set_mode};

/// Returns the state directory, which is in the run directory. Earlier releases had it in the data directory, and it stays there for as long
/// as pods use it.
pub fn prepare(config: &KubeletConfig, shims: &[Shim]) -> Result<PathBuf> {
    let (current, earlier) = (config.run_dir.join("containerd"), config.containerd_dir().join("state"));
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
}
