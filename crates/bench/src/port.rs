//! Reserves a loopback port for a program that starts later, or restarts.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A port that the kernel assigns to no other socket while this value lives.
///
/// A port that was merely found free may become some connection's source port a moment later. This one stays bound without listening. A
/// server that binds it with `SO_REUSEADDR` can listen on it, and until then connections are refused (socket(7)).
#[derive(Debug)]
pub struct ReservedPort {
    address: SocketAddr,
    _held: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// If there is none.
    pub fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self { address: socket.local_addr()?, _held: socket })
    }

    /// The address on `127.0.0.1`.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address as an `http://` URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_reserved_port_is_never_assigned_but_can_be_bound_explicitly() {
        let ports: Vec<ReservedPort> = (0..100).map(|_| ReservedPort::reserve().unwrap()).collect();
        // If the ports were free, some of these listeners would get one.
        for _ in 0..2000 {
            let any = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
            assert!(ports.iter().all(|port| port.address() != any), "{any}");
        }
        let address = ports[0].address();
        assert_eq!(TcpStream::connect(address).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        let _listener = TcpListener::bind(address).unwrap();
        TcpStream::connect(address).unwrap();
    }
}
