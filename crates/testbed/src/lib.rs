//! Hosts in network namespaces, and local clusters on them. `tricorn up` and the end-to-end tests share this crate.
//!
//! A host is a network namespace with an address on a private bridge. While it is on, it also has its own PID, mount and UTS namespaces, so
//! killing its init process kills everything on it.
//!
//! The crate starts the `tricorn` binary that it is given and observes it from outside. It must not depend on the crates of servers or
//! workers.

mod cluster;
mod error;
mod hosts;
mod network;
mod progress;
mod state;
mod system;

pub use cluster::{
    ApiAccess, BareHost, Cluster, ClusterConfig, Forwarder, HostStatus, Status, build_images, build_program_image, busybox_path, is_root,
    preflight, status,
};
pub use error::{Error, Result};
pub use hosts::clean::clean;
pub use hosts::control::{
    cut, cut_power, delay, drop_packets, exec_command, heal, kill, kill_processes, load, partition, pause, restart, resume, start, stop,
};
pub use hosts::host::{EXIT_LOG_PREFIX, Host};
pub use hosts::{Hosts, HostsConfig};
pub use network::client::CLIENT;
pub use network::delay::Delay;
pub use network::dialer::Dialer;
pub use network::layout::{IpFamilies, Layout};
pub use network::{Cut, Network};
pub use progress::{Progress, Silent};
pub use state::{ClusterState, Desired, HostRecord, Mode, Role, StateFile};
pub use system::disk::{Disk, OpenDisk, Survives};
pub use system::process::ProcessId;
pub use system::remove::remove_data;
