//! Linux plumbing that knows nothing of hosts or clusters: commands, processes, cgroups, disk images and safe deletion.

pub(crate) mod cgroup;
pub(crate) mod command;
pub(crate) mod disk;
pub(crate) mod process;
pub(crate) mod remove;
