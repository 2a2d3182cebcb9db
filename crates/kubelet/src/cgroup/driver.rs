//! The choice of the cgroup driver, and the paths that each driver uses.

use std::path::Path;

use super::{Hierarchy, removal};
use crate::config::KubeletConfig;
use crate::error::{Error, Result};

/// Exists on a host that was booted with systemd (sd_booted(3)).
const SYSTEMD_DIRECTORY: &str = "/run/systemd/system";
const SYSTEM_BUS_SOCKET: &str = "/run/dbus/system_bus_socket";

/// Who creates cgroups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Driver {
    /// The kubelet and runc write to the cgroup file system.
    #[default]
    Cgroupfs,
    /// They ask systemd for slices and scopes.
    Systemd,
}

impl Driver {
    /// The driver for the agent's own containerd.
    pub fn choose(config: &KubeletConfig) -> Result<Self> {
        let (hierarchy, root) = (Hierarchy::detect(), config.cgroup_root());
        let has_systemd = [SYSTEMD_DIRECTORY, SYSTEM_BUS_SOCKET].iter().all(|path| Path::new(path).exists());
        Self::decide(config.resources.cgroup_driver, has_systemd, |driver| removal::has_processes(&hierarchy, &driver.path(&root)))
    }

    fn decide(configured: Option<Self>, has_systemd: bool, has_pods: impl Fn(Self) -> bool) -> Result<Self> {
        let (wanted, other) = match (configured, has_systemd) {
            (Some(Self::Systemd), false) => {
                let needs = format!("a host that runs systemd, and its system bus at {SYSTEM_BUS_SOCKET}");
                return Err(Error::Invalid(format!("--cgroup-driver=systemd needs {needs}: install D-Bus, or use cgroupfs")));
            }
            (Some(Self::Systemd) | None, true) => (Self::Systemd, Self::Cgroupfs),
            (Some(Self::Cgroupfs), _) | (None, false) => (Self::Cgroupfs, Self::Systemd),
        };
        // A pod's cgroup cannot move, and runc cannot start a container in a sandbox of the other driver.
        if has_pods(other) {
            tracing::info!(driver = %other, next = %wanted, "keeping the cgroup driver of the running pods until the agent starts without any");
            return Ok(other);
        }
        Ok(wanted)
    }

    /// The path of a group, such as `/tricorn/w1`, below a hierarchy's mount point. With systemd it is `/tricorn.slice/tricorn-w1.slice`.
    pub fn path(self, group: &str) -> String {
        let names: Vec<String> = group.split('/').filter(|name| !name.is_empty()).map(|name| self.escape(name)).collect();
        match self {
            Self::Cgroupfs => format!("/{}", names.join("/")),
            Self::Systemd => (1..=names.len()).map(|depth| format!("/{}.slice", names[..depth].join("-"))).collect(),
        }
    }

    /// One component of a group as it appears in the path. In the name of a slice, a dash separates the components.
    pub(crate) fn escape(self, name: &str) -> String {
        match self {
            Self::Cgroupfs => name.to_owned(),
            Self::Systemd => name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.', "_"),
        }
    }

    /// The last component of the group that has this directory below `parent_path`.
    pub(super) fn child_name(self, parent_path: &str, directory: &str) -> Option<String> {
        match self {
            Self::Cgroupfs => Some(directory.to_owned()),
            Self::Systemd => {
                let parent = parent_path.rsplit('/').next()?.strip_suffix(".slice")?;
                Some(directory.strip_prefix(parent)?.strip_prefix('-')?.strip_suffix(".slice")?.to_owned())
            }
        }
    }
}

impl std::fmt::Display for Driver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Cgroupfs => "cgroupfs",
            Self::Systemd => "systemd",
        })
    }
}

impl std::str::FromStr for Driver {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let driver = [Self::Cgroupfs, Self::Systemd].into_iter().find(|driver| driver.to_string() == text);
        driver.ok_or_else(|| format!("unknown cgroup driver {text:?}: use cgroupfs or systemd"))
    }
}

#[cfg(test)]
mod tests {
    use super::Driver::{self, Cgroupfs, Systemd};

    #[test]
    fn systemd_is_used_where_it_runs_unless_pods_run_under_the_other_driver() {
        for (configured, has_systemd, running, expected) in [
            (None, false, None, Some(Cgroupfs)),
            (None, true, None, Some(Systemd)),
            (None, true, Some(Cgroupfs), Some(Cgroupfs)),
            (Some(Cgroupfs), true, None, Some(Cgroupfs)),
            (Some(Cgroupfs), true, Some(Systemd), Some(Systemd)),
            (Some(Systemd), false, None, None),
        ] {
            let chosen = Driver::decide(configured, has_systemd, |driver| Some(driver) == running);
            assert_eq!(chosen.ok(), expected, "{configured:?} {has_systemd} {running:?}");
        }
        assert_eq!(["systemd", "none"].map(|text| text.parse().ok()), [Some(Systemd), None]);
    }

    #[test]
    fn a_slice_is_named_after_its_ancestors() {
        assert_eq!(Cgroupfs.path("/a/w-1/pod1-2"), "/a/w-1/pod1-2");
        assert_eq!(Systemd.path("/a/w-1/pod1-2"), "/a.slice/a-w_1.slice/a-w_1-pod1_2.slice");
        let parent = Systemd.path("/a/w-1");
        assert_eq!(Systemd.child_name(&parent, "a-w_1-pod1_2.slice"), Some(Systemd.escape("pod1-2")));
        assert_eq!(Systemd.child_name(&parent, "other.scope"), None);
    }
}
