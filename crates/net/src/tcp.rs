//! Accepting TCP connections, and socket options.

use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::sys::socket::{getsockopt, setsockopt};
use nix::{getsockopt_impl, setsockopt_impl, sockopt_impl};
use tokio::net::{TcpListener, TcpStream};

/// The pause after a failed `accept`, which would otherwise spin while the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Added in Linux 6.15 (`include/uapi/linux/tcp.h`); the `libc` crate does not define it yet.
const TCP_RTO_MIN_US: libc::c_int = 45;
/// Minimum retransmission timeouts to try, in microseconds. The kernel refuses less than two ticks, so `HZ=100` needs the second.
const RTO_MIN_MICROS: [usize; 2] = [5_000, 20_000];

sockopt_impl!(RtoMin, Both, libc::IPPROTO_TCP, TCP_RTO_MIN_US, usize);

/// Returns the next connection. A failed `accept` is logged and retried. Cancel-safe.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(connection) => return connection,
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
