//! Where clients come in: at a port, or at a Unix socket.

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

/// A place to listen at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// Port 0 takes a free one.
    Tcp(SocketAddr),
    /// The file is there while it is listened at. Who may connect follows from the umask, as with etcd.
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

/// A connection of either sort.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {
    /// Whether the client has hung up, also behind bytes that nobody has read.
    fn is_left(&self) -> bool;
}

impl Socket for TcpStream {
    fn is_left(&self) -> bool {
        has_ended(self.ready(Interest::READABLE))
    }
}

impl Socket for UnixStream {
    fn is_left(&self) -> bool {
        has_ended(self.ready(Interest::READABLE))
    }
}

impl Socket for Box<dyn Socket> {
    fn is_left(&self) -> bool {
        (**self).is_left()
    }
}

impl<S: Socket> Socket for Box<TlsStream<S>> {
    fn is_left(&self) -> bool {
        self.get_ref().0.is_left()
    }
}

fn has_ended(ready: impl Future<Output = io::Result<Ready>>) -> bool {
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
                if is_abandoned(path).await {
                    fs::remove_file(path)?;
                }
                Ok(Self::Unix(UnixListener::bind(path)?, path.clone()))
            }
        }
    }

    /// With the port that it has taken, if it has one.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        if let Self::Tcp(listener) = self { listener.local_addr().ok() } else { None }
    }

    /// The next connection, and where it comes from: of a Unix socket only the path is known.
    pub async fn accept(&self) -> io::Result<(Box<dyn Socket>, Address)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, from) = listener.accept().await?;
                // Small answers must not wait for more to come.
                let _best_effort = stream.set_nodelay(true);
                // HTTP/1.1 has no pings, and a watch may have nothing to send for ever to a client that has gone without a word.
                let _best_effort = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(30)));
                Ok((Box::new(stream), Address::Tcp(from)))
            }
            Self::Unix(listener, path) => Ok((Box::new(listener.accept().await?.0), Address::Unix(path.clone()))),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            let _else_the_next_start_does = fs::remove_file(path);
        }
    }
}

/// Whether a process that was killed has left its socket there. Any other file is somebody else's.
async fn is_abandoned(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
        && UnixStream::connect(path).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_file_makes_way_but_a_socket_that_nobody_listens_at() {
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
