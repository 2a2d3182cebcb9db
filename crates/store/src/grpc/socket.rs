//! What the kernel is told of a connection between members, at both of its ends.

use nix::sys::socket::setsockopt;
use nix::{getsockopt_impl, setsockopt_impl, sockopt_impl};
use tokio::net::TcpStream;

/// Of Linux 6.15 and later (`include/uapi/linux/tcp.h`); the crate `libc` does not have it yet.
const TCP_RTO_MIN_US: libc::c_int = 45;
/// Microseconds beyond the round trip after which a packet counts as lost, at least. The kernel takes no less than two of its ticks: the second
/// number is for those that tick a hundred times a second.
const OVERDUE_US: [usize; 2] = [5_000, 20_000];

sockopt_impl!(Overdue, Both, libc::IPPROTO_TCP, TCP_RTO_MIN_US, usize);

/// Has what is written leave at once, and again soon if it is lost. A member mostly waits for an answer before it says more, so no later packet
/// shows the loss, and by itself Linux waits 200 ms (`docs/decisions/0047-what-is-lost-is-sent-again-soon.md`). Without either it is only slower.
pub(super) fn hasten(stream: &TcpStream) {
    let _or_slower = stream.set_nodelay(true);
    let _or_older = OVERDUE_US.iter().any(|micros| setsockopt(stream, Overdue, micros).is_ok());
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::print_stderr)]
    use super::super::tests::member;
    use super::super::{GrpcTransport, SILENCE};
    use super::*;
    use crate::{Lane, Transport};
    use nix::sys::socket::{SockaddrIn, getpeername, getsockname, getsockopt};
    use std::os::fd::BorrowedFd;

    #[tokio::test]
    async fn neither_end_of_a_connection_waits_long_for_what_is_lost() {
        if getsockopt(&tokio::net::TcpSocket::new_v4().unwrap(), Overdue).is_err() {
            return eprintln!("skipped: this kernel is older than 6.15, and has no TCP_RTO_MIN_US");
        }
        let (store, url) = member().await;
        let link = GrpcTransport::new(None, None).link(None, std::slice::from_ref(&url), Lane::Control);
        link.group(SILENCE * 10).await.unwrap();
        let is_an_end = |fd: &i32| match (getsockname::<SockaddrIn>(*fd), getpeername::<SockaddrIn>(*fd)) {
            (Ok(here), Ok(there)) => [here, there].iter().any(|end| url == format!("http://{end}")),
            _ => false,
        };
        let open = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fd.ok()?.file_name().to_str()?.parse().ok());
        // SAFETY: they are those of this test's link, which stays open until its end.
        let overdue = |fd| getsockopt(&unsafe { BorrowedFd::borrow_raw(fd) }, Overdue).unwrap();
        assert_eq!(open.filter(is_an_end).map(|fd| overdue(fd) <= OVERDUE_US[1]).collect::<Vec<_>>(), [true; 2]);
        store.shutdown().await.unwrap();
    }
}
