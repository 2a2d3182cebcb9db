//! A way to a port on loopback that takes time, as the way to another site does, or loses packets. It needs no root.
//!
//! Threads carry the bytes: a runtime's timers are up to two milliseconds late, which is as far as zones are apart.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use socket2::{SockFilter, SockRef};

/// Bytes of one read, and how many of those may be on their way in one direction.
const PIECE_BYTES: usize = 64 << 10;
const PIECES: usize = 1024;

/// Passes connections on, with all that they carry late. To connect takes no time. When it is dropped it takes no more of
/// them; each lasts until one of its ends is closed.
#[derive(Debug)]
pub struct Detour {
    address: SocketAddr,
    alive: Option<Arc<()>>,
}

impl Detour {
    /// Leads to `end`. There and back takes `round_trip`.
    ///
    /// # Errors
    /// When there is no free port.
    pub fn to(end: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        Self::between((Ipv4Addr::LOCALHOST, 0).into(), end, round_trip)
    }

    /// The same from a `beginning` of the caller's.
    ///
    /// # Errors
    /// When that is taken.
    pub fn between(beginning: SocketAddr, end: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        Self::open(beginning, end, round_trip, 0)
    }

    /// Leads to `end` at once, but so many of a hundred packets that are sent into it, from either side, never arrive.
    ///
    /// # Errors
    /// When there is no free port.
    pub fn lossy(end: SocketAddr, percent: u8) -> io::Result<Self> {
        Self::open((Ipv4Addr::LOCALHOST, 0).into(), end, Duration::ZERO, percent)
    }

    fn open(beginning: SocketAddr, end: SocketAddr, round_trip: Duration, lost_percent: u8) -> io::Result<Self> {
        let (listener, alive) = (TcpListener::bind(beginning)?, Arc::new(()));
        let (address, wanted) = (listener.local_addr()?, Arc::downgrade(&alive));
        thread::Builder::new().spawn(move || accept(&listener, &wanted, end, round_trip / 2, lost_percent))?;
        Ok(Self { address, alive: Some(alive) })
    }

    /// Where it begins.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Detour {
    fn drop(&mut self) {
        self.alive = None;
        let _woken = TcpStream::connect(self.address);
    }
}

fn accept(listener: &TcpListener, wanted: &Weak<()>, end: SocketAddr, delay: Duration, lost_percent: u8) {
    for near in listener.incoming().take_while(|_| wanted.strong_count() > 0).flatten() {
        let _or_closed = TcpStream::connect(end).and_then(|far| {
            if lost_percent > 0 {
                [&near, &far].into_iter().try_for_each(|socket| lose(socket, lost_percent))?;
            }
            carry(near.try_clone()?, far.try_clone()?, delay)?;
            carry(far, near, delay)
        });
    }
}

/// Has the kernel drop packets for `socket` by chance, before TCP sees them: the sender must find that out, and send them again.
fn lose(socket: &impl AsFd, percent: u8) -> io::Result<()> {
    // A filter as tcpdump makes them; the numbers are those of Linux's `bpf_common.h` and `filter.h`. It says how many bytes to keep.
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

#[allow(clippy::disallowed_methods)] // to wait is what its thread is for
fn carry(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sent, on_the_way) = mpsc::sync_channel::<(Instant, Vec<u8>)>(PIECES);
    thread::Builder::new().spawn(move || {
        let mut piece = vec![0; PIECE_BYTES];
        while let Ok(count @ 1..) = from.read(&mut piece)
            && sent.send((Instant::now() + delay, piece[..count].to_vec())).is_ok()
        {}
    })?;
    thread::Builder::new().spawn(move || {
        let _or_broken = on_the_way.iter().try_for_each(|(due, piece)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&piece)
        });
        // That ends the other direction too.
        let _or_gone = to.shutdown(Shutdown::Both);
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::net::UdpSocket;

    /// Nobody sends a datagram again. Chance leaves these bounds less than once in a billion.
    #[test]
    fn about_as_many_packets_are_lost_as_is_said() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        socket.connect(socket.local_addr().unwrap()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        lose(&socket, 20).unwrap();
        (0..200).for_each(|_| assert_eq!(socket.send(&[0]).unwrap(), 1));
        // An empty one says that no more come.
        lose(&socket, 0).unwrap();
        socket.send(&[]).unwrap();
        let arrived = (0..=200).take_while(|_| socket.recv(&mut [0]).unwrap() > 0).count();
        assert!((120..192).contains(&arrived), "{arrived}");
    }

    /// What is sent before the detour has taken the connection is not lost: so it is tried until something is.
    #[test]
    fn what_is_lost_on_a_detour_does_not_arrive_in_either_direction() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let detour = Detour::lossy(listener.local_addr().unwrap(), 100).unwrap();
        let near = TcpStream::connect(detour.address()).unwrap();
        let (far, _) = listener.accept().unwrap();
        for (mut from, mut to) in [(&near, &far), (&far, &near)] {
            from.set_nodelay(true).unwrap();
            to.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
            let is_lost =
                |_| from.write_all(&[0]).and_then(|()| to.read(&mut [0])).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            assert!((0..10_000).any(is_lost));
        }
    }
}
