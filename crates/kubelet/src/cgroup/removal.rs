//! Removes cgroups, and ends the processes that are left in them.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::Hierarchy;

/// Removes the cgroup at this path and its descendants, except for those that still have processes.
#[cfg(test)]
pub(crate) fn remove(path: &str) {
    remove_everywhere(&Hierarchy::detect(), path, |_| {});
}

/// Kills what keeps a cgroup from being removed. Returns whether it is gone; killed processes need a moment to leave it.
pub(super) fn kill_and_remove(hierarchy: &Hierarchy, path: &str) -> bool {
    remove_everywhere(hierarchy, path, |directory| {
        // `cgroup.kill` is not used, because it also reaches processes outside this PID namespace.
        for pid in visible_pids(&read_processes(directory)) {
            let _ = kill(pid, Signal::SIGKILL);
        }
        // With cgroup v1, a frozen process dies only when it is thawed.
        let freezer = directory.join("freezer.state");
        if freezer.exists() {
            let _ = fs::write(freezer, "THAWED");
        }
    })
}

fn remove_everywhere(hierarchy: &Hierarchy, path: &str, when_busy: fn(&Path)) -> bool {
    // The root has all of the host's cgroups below it.
    if path.trim_matches('/').is_empty() {
        return false;
    }
    hierarchy.directories(path).filter(|directory| !remove_tree(directory, when_busy)).count() == 0
}

fn remove_tree(directory: &Path, when_busy: fn(&Path)) -> bool {
    // A cgroup is removed by `rmdir` alone. Its files cannot be unlinked.
    let try_remove = || fs::remove_dir(directory).err().is_none_or(|error| error.kind() == ErrorKind::NotFound);
    if try_remove() {
        return true;
    }
    when_busy(directory);
    for child in subdirectories(directory) {
        remove_tree(&child, when_busy);
    }
    try_remove()
}

/// Whether any process runs in a cgroup or below it.
pub(super) fn has_processes(hierarchy: &Hierarchy, path: &str) -> bool {
    fn is_populated(directory: &Path) -> bool {
        !read_processes(directory).is_empty() || subdirectories(directory).iter().any(|child| is_populated(child))
    }
    hierarchy.directories(path).any(|directory| is_populated(&directory))
}

/// The directories in a directory, without links to them.
pub(super) fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

fn read_processes(directory: &Path) -> String {
    fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default()
}

/// Cgroup v2 lists a process of another PID namespace as 0, which `kill` would take for the agent's own process group.
fn visible_pids(processes: &str) -> impl Iterator<Item = Pid> {
    let pids = processes.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 1).map(Pid::from_raw);
    pids.filter(|pid| *pid != Pid::this())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_of_another_namespace_and_the_agent_are_never_signalled() {
        let other = Pid::this().as_raw() + 1;
        let pids: Vec<Pid> = visible_pids(&format!("0\n-1\n1\n{}\n{other}\n", Pid::this())).collect();
        assert_eq!(pids, [Pid::from_raw(other)]);
    }

    #[test]
    fn the_root_of_a_hierarchy_is_never_removed() {
        let mount = tempfile::tempdir().unwrap();
        let other = mount.path().join("cpu/other");
        fs::create_dir_all(&other).unwrap();
        assert!(!kill_and_remove(&Hierarchy::at(mount.path()), "/"));
        assert!(other.exists());
    }
}
