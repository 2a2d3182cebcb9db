//! The subcommands, one file each.

pub mod agent;
pub mod bench;
pub mod certs;
pub mod completion;
pub mod down;
pub mod etcd;
pub mod etcd_flags;
mod etcd_tls;
pub mod history;
pub mod host;
pub mod image;
pub mod kubeconfig;
pub mod member;
pub mod quota;
pub mod restore;
pub mod server;
pub mod snapshot;
pub mod status;
pub mod storage;
pub mod table;
pub mod token;
pub mod up;
pub mod version;

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::Context;

/// The address that this machine would be reached at: the one that packets to elsewhere leave from. None are sent. An error names `flag`: with a wrong
/// address a member would run, and never be found.
fn own_address(flag: &str) -> anyhow::Result<IpAddr> {
    let route = || -> std::io::Result<IpAddr> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        // An address for documentation: nobody is there, and nothing is sent.
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
        Ok(socket.local_addr()?.ip())
    };
    route().with_context(|| {
        format!("this machine has no default route that tells its address: start again when its network is up, or give {flag}")
    })
}

/// The machine's name, as nodes and servers are called by default.
fn own_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_lowercase()
}
