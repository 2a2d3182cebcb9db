//! The lock that gives one process exclusive use of a data directory.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};

/// An `flock` on the data directory. The kernel releases it when the process exits, even after a crash.
pub type DirLock = Flock<File>;

/// Creates `dir` if it is missing, and locks it.
pub fn acquire(dir: &Path) -> Result<DirLock> {
    std::fs::create_dir_all(dir).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => {
            anyhow::anyhow!(
                "create the data directory {}: permission denied: run as root, or choose another with --data-dir",
                dir.display()
            )
        }
        _ => anyhow::anyhow!("create the data directory {}: {error}", dir.display()),
    })?;
    let path = dir.join("lock");
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => {
            bail!(
                "the data directory {} is in use by another tricorn process: stop that one, or choose another with --data-dir",
                dir.display()
            )
        }
        Err((_, error)) => Err(error).with_context(|| format!("lock {}", path.display())),
    }
}

/// Like [`acquire`], but a new directory gets mode 0700, as in etcd. Security audits check for that.
pub fn acquire_private(dir: &Path) -> Result<DirLock> {
    let is_new = !dir.exists();
    let lock = acquire(dir)?;
    if is_new {
        std::fs::set_permissions(dir, PermissionsExt::from_mode(0o700)).with_context(|| format!("set the mode of {}", dir.display()))?;
    }
    Ok(lock)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_holder() {
        let dir = tempfile::tempdir().unwrap();
        let lock = acquire(dir.path()).unwrap();
        let refused = acquire(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("in use by another tricorn process"), "{refused}");
        drop(lock);
        acquire(dir.path()).unwrap();
    }
}
