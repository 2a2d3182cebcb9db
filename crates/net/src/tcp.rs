//! Listening for and accepting TCP connections, and socket options.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::sys::socket::{getsockopt, setsockopt, sockopt};
use nix::{getsockopt_impl, setsockopt_impl, sockopt_impl};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The pause after a failed `accept`, which would otherwise spin while the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How many connections may wait to be accepted. The kernel lowers it to `net.core.somaxconn`.
const LISTEN_BACKLOG: u32 = 4096;
/// Added in Linux 6.15 (`include/uapi/linux/tcp.h`); the `libc` crate does not define it yet.
const TCP_RTO_MIN_US: libc::c_int = 45;
/// Minimum retransmission timeouts to try, in microseconds. The kernel refuses less than two ticks, so `HZ=100` needs the second.
const RTO_MIN_MICROS: [usize; 2] = [5_000, 20_000];

sockopt_impl!(RtoMin, Both, libc::IPPROTO_TCP, TCP_RTO_MIN_US, usize);

/// Listens on every address of this host: of both families, or of IPv4 alone where the kernel has no IPv6. Needs a Tokio runtime.
///
/// The kernel reports IPv4 addresses of such a listener as IPv4-mapped IPv6. [`accept`] undoes that for the peer's address.
pub fn listen_on_all(port: u16) -> io::Result<TcpListener> {
    let (socket, address) = match TcpSocket::new_v6() {
        Ok(socket) => {
            // The default depends on `net.ipv6.bindv6only`.
            setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
            (socket, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
        }
        Err(_) => (TcpSocket::new_v4()?, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Returns the next connection and its peer's address, which is IPv4 for an IPv4 peer. A failed `accept` is logged and retried. Cancel-safe.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok((stream, mut peer)) => {
                peer.set_ip(peer.ip().to_canonical());
                return (stream, peer);
            }
            Err(error) => {
                let address = listener.local_addr().ok().map(tracing::field::display);
                tracing::warn!(address, %error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Turns off Nagle's algorithm and lowers the minimum retransmission timeout from Linux's 200 ms.
///
/// In request-response traffic no later packet reveals a loss, so the timeout is the whole cost of a lost packet. Failures are ignored:
/// older kernels lack the option, and the connection is only slower without it.
pub fn set_low_latency(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = RTO_MIN_MICROS.iter().any(|micros| setsockopt(stream, RtoMin, micros).is_ok());
}

/// The minimum retransmission timeout of a socket, or `None` on a kernel before 6.15.
pub fn min_retransmit_timeout(socket: &impl AsFd) -> Option<Duration> {
    getsockopt(socket, RtoMin).ok().map(|micros| Duration::from_micros(micros as u64))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::IpAddr;

    use super::*;

    #[tokio::test]
    async fn one_listener_serves_both_families_and_reports_peers_in_their_own() {
        let listener = listen_on_all(0).unwrap();
        let port = listener.local_addr().unwrap().port();
        for address in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            if std::net::UdpSocket::bind((address, 0)).is_err() {
                eprintln!("skipped: this machine has no address {address}");
                continue;
            }
            let client = TcpStream::connect((address, port)).await.unwrap();
            assert_eq!(accept(&listener).await.1, client.local_addr().unwrap());
        }
    }
}
