//! Interfaces to the kernel: iptables, IP sets, conntrack, routes, sockets and sysctls.
//!
//! Every function acts on the network namespace of the thread that polls it.

mod command;
pub mod conntrack;
pub mod ipset;
pub mod iptables;
pub mod netlink;
mod nfnetlink;
pub mod sockets;
pub mod sysctl;
