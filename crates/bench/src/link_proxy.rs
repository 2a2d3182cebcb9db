//! A TCP proxy on loopback that adds latency or drops packets, without needing root.
//!
//! It uses threads, because tokio's timers can be two milliseconds late, which is the whole latency between two zones.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use socket2::{SockFilter, SockRef};

/// The size of one read.
const CHUNK_BYTES: usize = 64 << 10;
/// The most chunks in flight in one direction.
const MAX_CHUNKS_IN_FLIGHT: usize = 1024;

/// A proxy that delays all data, but not connection setup. Dropping it stops accepting; open connections last until one side closes.
#[derive(Debug)]
pub struct LinkProxy {
    address: SocketAddr,
    alive: Option<Arc<()>>,
}

impl LinkProxy {
    /// Proxies a free port to `target`, adding `round_trip`.
    ///
    /// # Errors
    /// If there is no free port.
    pub fn to(target: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        Self::between((Ipv4Addr::LOCALHOST, 0).into(), target, round_trip)
    }

    /// Like [`Self::to`], but listens on `listen`.
    ///
    /// # Errors
    /// If that address is in use.
    pub fn between(listen: SocketAddr, target: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        Self::open(listen, target, round_trip, 0)
    }

    /// Proxies a free port to `target` without delay, dropping `percent` of the packets from either side.
    ///
    /// # Errors
    /// If there is no free port.
    pub fn lossy(target: SocketAddr, percent: u8) -> io::Result<Self> {
        Self::open((Ipv4Addr::LOCALHOST, 0).into(), target, Duration::ZERO, percent)
    }

    fn open(listen: SocketAddr, target: SocketAddr, round_trip: Duration, lost_percent: u8) -> io::Result<Self> {
        let (listener, alive) = (TcpListener::bind(listen)?, Arc::new(()));
        let (address, owner) = (listener.local_addr()?, Arc::downgrade(&alive));
        thread::Builder::new().spawn(move || accept(&listener, &owner, target, round_trip / 2, lost_percent))?;
        Ok(Self { address, alive: Some(alive) })
    }

    /// The address that the proxy listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for LinkProxy {
    fn drop(&mut self) {
        self.alive = None;
        // Wakes the accept thread.
        let _ = TcpStream::connect(self.address);
    }
}

fn accept(listener: &TcpListener, owner: &Weak<()>, target: SocketAddr, delay: Duration, lost_percent: u8) {
    for client in listener.incoming().take_while(|_| owner.strong_count() > 0).flatten() {
        let _ = TcpStream::connect(target).and_then(|server| {
            if lost_percent > 0 {
                [&client, &server].into_iter().try_for_each(|socket| drop_packets(socket, lost_percent))?;
            }
            forward(client.try_clone()?, server.try_clone()?, delay)?;
            forward(server, client, delay)
        });
    }
}

/// Makes the kernel drop random packets for `socket` before TCP sees them, so that the sender must retransmit.
fn drop_packets(socket: &impl AsFd, percent: u8) -> io::Result<()> {
    // A classic BPF filter, which returns how many bytes to keep. The constants are from Linux's `bpf_common.h` and `filter.h`.
    const LOAD: u16 = 0x20;
    const RANDOM: u32 = 0xffff_f038;
    const SKIP_IF_AT_LEAST: u16 = 0x35;
    const KEEP: u16 = 0x06;
    SockRef::from(socket).attach_filter(&[
        SockFilter::new(LOAD, 0, 0, RANDOM),
        SockFilter::new(SKIP_IF_AT_LEAST, 1, 0, (u32::MAX / 100).saturating_mul(percent.into())),
        SockFilter::new(KEEP, 0, 0, 0),
        SockFilter::new(KEEP, 0, 0, u32::MAX),
    ])
}

#[allow(clippy::disallowed_methods)] // sleeps on a dedicated thread
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sent, in_flight) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_CHUNKS_IN_FLIGHT);
    thread::Builder::new().spawn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = from.read(&mut chunk)
            && sent.send((Instant::now() + delay, chunk[..count].to_vec())).is_ok()
        {}
    })?;
    thread::Builder::new().spawn(move || {
        let _ = in_flight.iter().try_for_each(|(due, chunk)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        // This also ends the other direction.
        let _ = to.shutdown(Shutdown::Both);
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::net::UdpSocket;

    /// UDP is not retransmitted. The bounds fail by chance less than once in a billion runs.
    #[test]
    fn about_the_given_share_of_packets_is_dropped() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        socket.connect(socket.local_addr().unwrap()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        drop_packets(&socket, 20).unwrap();
        (0..200).for_each(|_| assert_eq!(socket.send(&[0]).unwrap(), 1));
        // An empty datagram marks the end.
        drop_packets(&socket, 0).unwrap();
        socket.send(&[]).unwrap();
        let arrived = (0..=200).take_while(|_| socket.recv(&mut [0]).unwrap() > 0).count();
        assert!((120..192).contains(&arrived), "{arrived}");
    }

    /// Data sent before the proxy has attached its filter gets through, so the test sends until something is lost.
    #[test]
    fn packets_are_dropped_in_both_directions() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = LinkProxy::lossy(listener.local_addr().unwrap(), 100).unwrap();
        let client = TcpStream::connect(proxy.address()).unwrap();
        let (server, _) = listener.accept().unwrap();
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            from.set_nodelay(true).unwrap();
            to.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
            let is_lost =
                |_| from.write_all(&[0]).and_then(|()| to.read(&mut [0])).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            assert!((0..10_000).any(is_lost));
        }
    }
}
