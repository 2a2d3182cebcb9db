//! Helpers for unit tests: in-memory members, and the kernel's I/O counters.
#![allow(clippy::unwrap_used)]

use crate::{Bootstrap, CorruptionChecks, InitialMember, MemoryDisk, PeerListen, Store, StoreConfig};
use tokio::net::TcpSocket;

/// One of the calling thread's I/O counters (proc_pid_io(5)).
pub fn thread_io_counter(name: &str) -> usize {
    let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap().parse().unwrap()
}

/// A single-member cluster.
pub async fn single_member() -> Store {
    Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap()
}

/// A new cluster of three members, with their disks.
pub async fn group(checks: CorruptionChecks) -> Vec<(Store, MemoryDisk, InitialMember)> {
    // Bound but not listening yet, so a connection is refused at once.
    let sockets = [(); 3].map(|()| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    });
    let url = |socket: &TcpSocket| format!("http://{}", socket.local_addr().unwrap());
    let named = |socket: &TcpSocket| InitialMember { name: url(socket), peer_urls: vec![url(socket)] };
    let members: Vec<InitialMember> = sockets.iter().map(named).collect();
    let mut group = Vec::new();
    for (socket, member) in sockets.into_iter().zip(&members) {
        let disk = MemoryDisk::default();
        let mut config = StoreConfig::new(member.name.clone(), disk.clone());
        config.peer_urls.clone_from(&member.peer_urls);
        config.bootstrap = Bootstrap::Group { members: members.clone(), token: "test".into() };
        config.peer_listen = PeerListen::Listener(socket.listen(128).unwrap().into_std().unwrap());
        config.corruption_checks = checks;
        group.push((Store::start(config).await.unwrap(), disk, member.clone()));
    }
    group
}
