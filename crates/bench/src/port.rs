//! A port on loopback for a program that is yet to be started, or is started again and again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A port that the kernel gives to nobody else for as long as this lives.
///
/// One that was only found to be free may be the next connection's own end a moment later. This one stays bound, and is not listened on: whoever
/// binds it by its number with `SO_REUSEADDR`, as servers do, can listen there, and until then connections are refused (socket(7)).
#[derive(Debug)]
pub struct Port {
    address: SocketAddr,
    _held: TcpSocket,
}

impl Port {
    /// Takes one that is free.
    ///
    /// # Errors
    /// When there is none.
    pub fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self { address: socket.local_addr()?, _held: socket })
    }

    /// `127.0.0.1` and its number.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The same as a URL without TLS.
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
    fn it_is_given_to_nobody_who_takes_any_and_to_whoever_names_it() {
        let ports: Vec<Port> = (0..100).map(|_| Port::reserve().unwrap()).collect();
        // Were they free, some of these would have one of them.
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
