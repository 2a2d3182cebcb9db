//! The files of cgroup v1 and v2.

use std::fs;
use std::path::{Path, PathBuf};

use super::{CPU_PERIOD_MICROSECONDS, Limits, UNLIMITED, removal, weight};
use crate::error::{Error, Result};

const MOUNT: &str = "/sys/fs/cgroup";
/// The cgroup v1 controllers in which the kubelet creates its cgroups. The runtime creates them in the others.
const V1_CONTROLLERS: [&str; 7] = ["cpu", "cpuacct", "cpuset", "memory", "pids", "freezer", "hugetlb"];
const V2_CONTROLLERS: [&str; 4] = ["cpu", "memory", "pids", "hugetlb"];

/// The host's cgroup file systems: one for v2, or one for each controller of v1.
#[derive(Debug, Clone)]
pub(crate) struct Hierarchy {
    mount: PathBuf,
    /// Whether this is cgroup v2.
    pub(crate) is_unified: bool,
}

impl Hierarchy {
    pub(super) fn detect() -> Self {
        Self::at(Path::new(MOUNT))
    }

    pub(super) fn at(mount: &Path) -> Self {
        Self { mount: mount.to_path_buf(), is_unified: mount.join("cgroup.controllers").exists() }
    }

    /// The directory of a cgroup in each mounted hierarchy, whether it exists or not.
    pub(super) fn directories(&self, path: &str) -> impl Iterator<Item = PathBuf> {
        let mounts = if self.is_unified { vec![self.mount.clone()] } else { removal::subdirectories(&self.mount) };
        mounts.into_iter().map(move |mount| mount.join(path.trim_start_matches('/')))
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.directories(path).any(|directory| directory.exists())
    }

    pub(crate) fn has_controller(&self, controller: &str) -> bool {
        if self.is_unified { lists(&self.mount.join("cgroup.controllers"), controller) } else { self.mount.join(controller).is_dir() }
    }

    /// A control file, whose name starts with that of its controller.
    pub(crate) fn file(&self, path: &str, name: &str) -> PathBuf {
        let controller = if self.is_unified { "" } else { name.split('.').next().unwrap_or_default() };
        self.mount.join(controller).join(path.trim_start_matches('/')).join(name)
    }

    /// Creates a cgroup and its parents.
    pub(super) fn create(&self, path: &str) -> Result<()> {
        if self.is_unified {
            return create_each(&self.mount, path, |parent, _| {
                enable_controllers(parent);
                Ok(())
            });
        }
        for controller in V1_CONTROLLERS.into_iter().filter(|controller| self.has_controller(controller)) {
            let inherited: &[&str] = if controller == "cpuset" { &["cpuset.cpus", "cpuset.mems"] } else { &[] };
            let prepare = |parent: &Path, child: &Path| inherited.iter().try_for_each(|file| inherit(parent, child, file));
            create_each(&self.mount.join(controller), path, prepare)?;
        }
        Ok(())
    }

    pub(super) fn set_limits(&self, path: &str, limits: &Limits) -> Result<()> {
        let set = |name: &str, limit: Option<i64>, unlimited: &str| {
            let file = self.file(path, name);
            match limit {
                // A controller may be missing as long as it has nothing to enforce.
                Some(UNLIMITED) if file.exists() => write(&file, unlimited),
                Some(UNLIMITED) | None => Ok(()),
                Some(limit) if name == "cpu.max" => write(&file, &format!("{limit} {CPU_PERIOD_MICROSECONDS}")),
                Some(limit) => write(&file, &limit.to_string()),
            }
        };
        if self.is_unified {
            set("cpu.weight", limits.cpu_shares.map(|shares| weight(shares) as i64), "")?;
            set("cpu.max", limits.cpu_quota, "max")?;
            set("memory.max", limits.memory_bytes, "max")?;
        } else {
            set("cpu.shares", limits.cpu_shares.map(|shares| shares as i64), "")?;
            set("cpu.cfs_period_us", limits.cpu_quota.filter(|quota| *quota != UNLIMITED).map(|_| CPU_PERIOD_MICROSECONDS), "")?;
            set("cpu.cfs_quota_us", limits.cpu_quota, "-1")?;
            set("memory.limit_in_bytes", limits.memory_bytes, "-1")?;
        }
        set("pids.max", limits.pids, "max")?;
        let (suffix, unlimited) = if self.is_unified { ("max", "max") } else { ("limit_in_bytes", "-1") };
        limits.huge_pages.iter().try_for_each(|(size, bytes)| set(&format!("hugetlb.{size}.{suffix}"), Some(*bytes), unlimited))
    }

    /// A cgroup's CPU quota and memory limit. One that does not exist restricts nothing.
    pub(super) fn quota_and_memory(&self, path: &str) -> (i64, i64) {
        let limit = |v1: &str, v2: &str| {
            let text = fs::read_to_string(self.file(path, if self.is_unified { v2 } else { v1 })).unwrap_or_default();
            text.split_whitespace().next().and_then(|word| word.parse::<i64>().ok()).filter(|limit| *limit >= 0).unwrap_or(UNLIMITED)
        };
        (limit("cpu.cfs_quota_us", "cpu.max"), limit("memory.limit_in_bytes", "memory.max"))
    }
}

fn write(file: &Path, value: &str) -> Result<()> {
    fs::write(file, value).map_err(Error::io("write", file))
}

fn lists(file: &Path, word: &str) -> bool {
    fs::read_to_string(file).is_ok_and(|text| text.split_whitespace().any(|listed| listed == word))
}

/// Creates each directory of `path`, and then calls `prepare` with its parent and itself.
fn create_each(mount: &Path, path: &str, prepare: impl Fn(&Path, &Path) -> Result<()>) -> Result<()> {
    let mut parent = mount.to_path_buf();
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let child = parent.join(name);
        fs::create_dir_all(&child).map_err(Error::io("create cgroup", &child))?;
        prepare(&parent, &child)?;
        parent = child;
    }
    Ok(())
}

/// Lets the children of a v2 cgroup use the controllers.
fn enable_controllers(parent: &Path) {
    let file = parent.join("cgroup.subtree_control");
    for controller in V2_CONTROLLERS.into_iter().filter(|controller| !lists(&file, controller)) {
        // A controller that is not delegated to this cgroup is an error only once a limit needs it.
        let _ = fs::write(&file, format!("+{controller}"));
    }
}

/// A v1 cpuset with empty `cpus` or `mems` accepts no process, so it gets the value of its parent.
fn inherit(parent: &Path, child: &Path, name: &str) -> Result<()> {
    let read = |file: PathBuf| fs::read_to_string(&file).map_err(Error::io("read", &file));
    if read(child.join(name))?.trim().is_empty() { write(&child.join(name), read(parent.join(name))?.trim()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_written_in_the_formats_of_cgroup_v2() {
        let mount = tempfile::tempdir().unwrap();
        fs::write(mount.path().join("cgroup.controllers"), "cpu memory pids hugetlb\n").unwrap();
        let hierarchy = Hierarchy::at(mount.path());
        assert!(hierarchy.has_controller("hugetlb") && !hierarchy.has_controller("io"));
        let huge_pages = vec![("2MB".into(), 4 << 20)];
        let limits = Limits { cpu_shares: Some(1024), cpu_quota: Some(50_000), memory_bytes: Some(4096), pids: Some(9), huge_pages };
        hierarchy.create("/node/pod").unwrap();
        hierarchy.set_limits("/node/pod", &limits).unwrap();
        let read = |name: &str| fs::read_to_string(mount.path().join("node/pod").join(name)).unwrap();
        let written = ["cpu.weight", "cpu.max", "memory.max", "pids.max", "hugetlb.2MB.max"].map(read);
        assert_eq!(written, ["39", "50000 100000", "4096", "9", "4194304"]);
        assert_eq!(hierarchy.quota_and_memory("/node/pod"), (50_000, 4096));

        hierarchy.set_limits("/node/pod", &Limits { cpu_quota: Some(UNLIMITED), ..Limits::default() }).unwrap();
        assert_eq!(read("cpu.max"), "max");
        assert_eq!(hierarchy.quota_and_memory("/node/pod"), (UNLIMITED, 4096));
    }
}
