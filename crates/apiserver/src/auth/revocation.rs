//! Refuses revoked client certificates.
//!
//! A certificate is checked once for each connection, and again when the revocations change, so requests pay nothing. A connection is ended
//! by failing its stream, since an upgraded one (`exec`, port forwarding, a WebSocket watch) outlives its HTTP session.

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tricorn_pki::CertificateId;

pub(crate) const REVOKED: &str = "the client certificate has been revoked";

type Predicate = Box<dyn Fn(&CertificateId) -> bool + Send>;

/// The client certificates that the server refuses, and the open connections that have a certificate. By default none is revoked.
#[derive(Default)]
pub struct RevokedCertificates(Mutex<State>);

#[derive(Default)]
struct State {
    is_revoked: Option<Predicate>,
    connections: HashMap<u64, Arc<Connection>>,
    next_number: u64,
}

struct Connection {
    certificate: Arc<CertificateId>,
    is_closed: AtomicBool,
    reader: AtomicWaker,
}

impl RevokedCertificates {
    /// Refuses the certificates for which `is_revoked` holds, and closes their open connections.
    pub fn replace(&self, is_revoked: impl Fn(&CertificateId) -> bool + Send + 'static) {
        let mut state = self.0.lock();
        for connection in state.connections.values().filter(|connection| is_revoked(&connection.certificate)) {
            connection.is_closed.store(true, Ordering::SeqCst);
            connection.reader.wake();
        }
        state.is_revoked = Some(Box::new(is_revoked));
    }

    /// Tracks a new connection. Returns `None` if its certificate is already revoked.
    pub(crate) fn admit(self: &Arc<Self>, certificate: Arc<CertificateId>) -> Option<Admitted> {
        let mut state = self.0.lock();
        if state.is_revoked.as_ref().is_some_and(|is_revoked| is_revoked(&certificate)) {
            return None;
        }
        let connection = Arc::new(Connection { certificate, is_closed: AtomicBool::new(false), reader: AtomicWaker::new() });
        let number = state.next_number;
        state.next_number += 1;
        state.connections.insert(number, connection.clone());
        Some(Admitted { all: self.clone(), number, connection })
    }
}

/// A connection that is tracked until this is dropped.
pub(crate) struct Admitted {
    all: Arc<RevokedCertificates>,
    number: u64,
    connection: Arc<Connection>,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.all.0.lock().connections.remove(&self.number);
    }
}

/// A stream whose reads and writes fail once its client's certificate is revoked.
pub(crate) struct RevocableStream<S> {
    stream: S,
    admitted: Option<Admitted>,
}

impl<S: Unpin> RevocableStream<S> {
    pub fn new(stream: S, admitted: Option<Admitted>) -> Self {
        Self { stream, admitted }
    }

    fn open(&mut self) -> io::Result<Pin<&mut S>> {
        if self.admitted.as_ref().is_some_and(|admitted| admitted.connection.is_closed.load(Ordering::SeqCst)) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, REVOKED));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RevocableStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(admitted) = &self.admitted {
            admitted.connection.reader.register(context.waker());
        }
        self.open()?.poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RevocableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.open()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.open()?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open()?.poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::within;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn a_revocation_ends_only_the_streams_of_its_certificate() {
        let revoked = Arc::new(RevokedCertificates::default());
        let admit = |user: &str| revoked.admit(Arc::new(CertificateId { user: user.to_owned(), key: String::new(), issued: 0 }));
        let [(mut alice, _alices_end), (mut bob, _bobs_end)] = ["alice", "bob"].map(|user| {
            let (ours, theirs) = duplex(64);
            (RevocableStream::new(ours, admit(user)), theirs)
        });
        let (waiting_read, ()) = within(futures::future::join(alice.read_u8(), async { revoked.replace(|id| id.user == "alice") })).await;
        assert_eq!(waiting_read.unwrap_err().to_string(), REVOKED);
        assert!(alice.write_u8(1).await.is_err() && bob.write_u8(1).await.is_ok());
        assert!(admit("alice").is_none() && admit("bob").is_some());
        drop((alice, bob));
        assert!(revoked.0.lock().connections.is_empty());
    }
}
