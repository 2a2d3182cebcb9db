//! A way to a port on loopback that takes time, as the way to another site does. It needs nothing of the kernel, and no root.
//!
//! Threads carry the bytes: a runtime's timers are up to two milliseconds late, which is as far as zones are apart.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// Bytes of one read, and how many of those may be on their way in one direction.
const PIECE_BYTES: usize = 64 << 10;
const PIECES: usize = 1024;

/// Passes connections on, with all that they carry late. Nothing is lost, and to connect takes no time. When it is dropped it takes no more of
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
        let (listener, alive) = (TcpListener::bind(beginning)?, Arc::new(()));
        let (address, wanted) = (listener.local_addr()?, Arc::downgrade(&alive));
        thread::Builder::new().spawn(move || accept(&listener, &wanted, end, round_trip / 2))?;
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

fn accept(listener: &TcpListener, wanted: &Weak<()>, end: SocketAddr, delay: Duration) {
    for near in listener.incoming().take_while(|_| wanted.strong_count() > 0).flatten() {
        let _or_closed = TcpStream::connect(end).and_then(|far| {
            carry(near.try_clone()?, far.try_clone()?, delay)?;
            carry(far, near, delay)
        });
    }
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
