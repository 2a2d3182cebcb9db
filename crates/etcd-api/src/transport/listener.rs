//! Listeners on TCP ports and Unix sockets.

use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use futures::FutureExt;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, Ready};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_rustls::server::TlsStream;

/// An address to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// Port 0 picks a free port.
    Tcp(SocketAddr),
    /// The socket file exists while the listener does. The umask decides who may connect, as in etcd.
    Unix(PathBuf),
}

impl Address {
    pub(crate) fn path(&self) -> Option<&Path> {
        if let Self::Unix(path) = self { Some(path) } else { None }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(out),
            Self::Unix(path) => path.display().fmt(out),
        }
    }
}

/// A TCP or Unix connection, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {
    /// Whether the client has closed its side, even if unread data is pending.
    fn is_closed(&self) -> bool;
}

impl Socket for TcpStream {
    fn is_closed(&self) -> bool {
        is_read_closed(self.ready(Interest::READABLE))
    }
}

impl Socket for UnixStream {
    fn is_closed(&self) -> bool {
        is_read_closed(self.ready(Interest::READABLE))
    }
}

impl Socket for Box<dyn Socket> {
    fn is_closed(&self) -> bool {
        (**self).is_closed()
    }
}

impl<S: Socket> Socket for Box<TlsStream<S>> {
    fn is_closed(&self) -> bool {
        self.get_ref().0.is_closed()
    }
}

fn is_read_closed(ready: impl Future<Output = io::Result<Ready>>) -> bool {
    matches!(ready.now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
}

pub(crate) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener, PathBuf),
}

impl Listener {
    pub async fn bind(address: &Address) -> io::Result<Self> {
        match address {
            Address::Tcp(address) => TcpListener::bind(address).await.map(Self::Tcp),
            Address::Unix(path) => {
                if is_stale_socket(path).await {
                    fs::remove_file(path)?;
                }
                Ok(Self::Unix(UnixListener::bind(path)?, path.clone()))
            }
        }
    }

    /// The bound address of a TCP listener.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        if let Self::Tcp(listener) = self { listener.local_addr().ok() } else { None }
    }

    /// Accepts a connection and returns its peer address. For a Unix socket that is the listener's own path.
    pub async fn accept(&self) -> io::Result<(Box<dyn Socket>, Address)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, from) = listener.accept().await?;
                // Disable Nagle's algorithm, which would delay small responses.
                let _ = stream.set_nodelay(true);
                // HTTP/1.1 has no pings, so only TCP keepalive detects that the client of an idle watch has vanished.
                let _ = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(30)));
                Ok((Box::new(stream), Address::Tcp(from)))
            }
            Self::Unix(listener, path) => Ok((Box::new(listener.accept().await?.0), Address::Unix(path.clone()))),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            // If this fails, the next start removes the stale socket.
            let _ = fs::remove_file(path);
        }
    }
}

/// Whether `path` is a socket that a killed process left behind. No other file is ever removed.
async fn is_stale_socket(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
        && UnixStream::connect(path).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.sock");
        let bind = async || Listener::bind(&Address::Unix(path.clone())).await;
        drop(UnixListener::bind(&path).unwrap());
        let first = bind().await.unwrap();
        assert!(bind().await.is_err() && path.exists());
        drop(first);
        fs::write(&path, "kept").unwrap();
        assert!(bind().await.is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "kept");
    }
}
