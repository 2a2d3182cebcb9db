//! Removes files without crossing into a mount, or into a directory that is to stay.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use tricorn_kubelet::{remove_tree, unmount_below};

/// Removes trees, but none that holds one of the directories to keep.
pub(super) struct Remover {
    /// Without symbolic links.
    kept: Vec<PathBuf>,
}

impl Remover {
    pub(super) fn keeping<'a>(dirs: impl IntoIterator<Item = &'a Path>) -> Self {
        Self { kept: dirs.into_iter().filter_map(|dir| dir.canonicalize().ok()).collect() }
    }

    /// Removes a file or a tree. It fails if anything is mounted there.
    pub(super) fn remove(&self, path: &Path) -> Result<()> {
        self.check(path)?;
        remove_tree(path).with_context(|| format!("remove {}", path.display()))
    }

    pub(super) fn remove_matching(&self, dir: &Path, patterns: &[&str]) -> Result<()> {
        matching(dir, patterns)?.iter().try_for_each(|path| self.remove(path))
    }

    /// Detaches the mounts below `dir` without touching their content, and removes the rest. If `dir` is itself a mount point, such as a
    /// disk for images, it stays, empty.
    pub(super) fn unmount_and_remove(&self, dir: &Path) -> Result<()> {
        self.check(dir)?;
        unmount_below(dir)?;
        self.remove_matching(dir, &["*"])?;
        remove_if_empty(dir);
        Ok(())
    }

    fn check(&self, path: &Path) -> Result<()> {
        if let Ok(real) = path.canonicalize()
            && let Some(kept) = self.kept.iter().find(|kept| kept.starts_with(&real))
        {
            bail!("{} is to be kept, but is in {}, which is to be removed: move it, and run this again", kept.display(), path.display());
        }
        Ok(())
    }
}

/// The entries of `dir` whose names match one of `patterns`, in which `*` stands for any text.
pub(super) fn matching(dir: &Path, patterns: &[&str]) -> Result<Vec<PathBuf>> {
    let list = || if_present(std::fs::read_dir(dir))?.into_iter().flatten().collect::<io::Result<Vec<_>>>();
    let entries = list().with_context(|| format!("list {}", dir.display()))?.into_iter();
    let is_wanted = |name: &str| patterns.iter().any(|pattern| matches(pattern, name));
    Ok(entries.filter(|entry| is_wanted(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect())
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == name };
    name.strip_prefix(prefix).is_some_and(|name| (0..=name.len()).filter_map(|at| name.get(at..)).any(|rest| matches(pattern, rest)))
}

pub(super) fn remove_if_empty(dir: &Path) {
    // The kernel refuses a directory that has entries or is a mount point.
    let _ = std::fs::remove_dir(dir);
}

pub(super) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_text() {
        assert_eq!(["a_b_c", "é_ü_", "a_b", "syslog"].map(|name| matches("*_*_*", name)), [true, true, false, false]);
        assert_eq!(["raft", "raft.md"].map(|name| matches("raft", name)), [true, false]);
        assert_eq!(["a.log", "a.log.1"].map(|name| matches("*.log", name)), [true, false]);
    }

    #[test]
    fn a_tree_with_a_kept_directory_is_refused_also_through_a_link() {
        let root = tempfile::tempdir().unwrap();
        let (agent, link) = (root.path().join("agent"), root.path().join("storage"));
        std::fs::create_dir_all(agent.join("volumes")).unwrap();
        std::os::unix::fs::symlink(agent.join("volumes"), &link).unwrap();

        let refused = Remover::keeping([link.as_path()]).unmount_and_remove(&agent).unwrap_err();
        assert!(refused.to_string().contains("is to be kept"), "{refused}");
        assert!(link.exists());
    }
}
