//! The peer protocol over gRPC, with mutual TLS if it is configured.

mod client;
mod listener;
mod pipeline;
mod reverse;
mod server;

pub(crate) use client::GrpcTransport;
pub(crate) use pipeline::MAX_PIPELINED;
pub(crate) use reverse::ReverseConnections;
pub(crate) use server::{PeerFilter, Services, serve, takeover_services};

use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tonic::metadata::{Ascii, MetadataValue};

/// The largest request: a batch of log entries, or one large entry.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The largest response: that to a whole batch of commands.
pub(crate) const MAX_RESPONSE_BYTES: usize = crate::types::MAX_RESPONSES_BYTES + MAX_MESSAGE_BYTES;
/// A connection that does not respond for this long is closed.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Each HTTP/2 frame is a system call, and with the default of 16 KiB a batch of writes would take several.
const FRAME_BYTES: u32 = 128 << 10;
/// The most bytes that one system call reads from a TLS connection.
const READ_BYTES: usize = 64 << 10;
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Request header with the sender's cluster id, as in etcd.
pub(crate) const CLUSTER_HEADER: &str = "x-etcd-cluster-id";
/// Request header with the target's member id, if the sender knows it.
pub(crate) const TO_HEADER: &str = "x-raft-to";

/// A connection, with or without TLS.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Buffers a socket for rustls, which by itself reads 4 KiB with each system call.
fn buffered(stream: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(READ_BYTES, stream)
}

fn id_header(id: u64) -> Option<MetadataValue<Ascii>> {
    format!("{id:x}").parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{Lane, MemoryDisk, PeerListen, Store, StoreConfig, Transport};
    use std::sync::Arc;

    /// A single-member cluster, and its peer URL.
    pub(super) async fn member() -> (Store, String) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut config = StoreConfig::new("a", MemoryDisk::default());
        config.peer_urls = vec![url.clone()];
        config.peer_listen = PeerListen::Listener(listener);
        (Store::start(config).await.unwrap(), url)
    }

    #[tokio::test]
    async fn connections_use_the_configured_source_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (url, source) = (format!("http://{}", listener.local_addr().unwrap()), [127, 0, 0, 7].into());
        let link = GrpcTransport::new(None, Some(source)).link(None, &[url], Lane::Control);
        tokio::select! {
            accepted = listener.accept() => assert_eq!(accepted.unwrap().1.ip(), source),
            answer = link.group(SILENCE_TIMEOUT * 10) => panic!("{answer:?}"),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_next_url_is_tried_when_another_member_responds() {
        let ((store, url), (other, elsewhere)) = (member().await, member().await);
        let transport = GrpcTransport::new(None, None);
        transport.set_cluster_id(store.cluster_id());
        let link = transport.link(Some(store.member_id()), &[elsewhere, url], Lane::Control);
        let together = futures::future::join_all([(); 2].map(|()| link.time_left(7, SILENCE_TIMEOUT))).await;
        assert!(together.into_iter().all(|response| response.is_err_and(|refused| refused.unsent)));
        assert!(link.time_left(7, SILENCE_TIMEOUT).await.is_ok());
        store.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_rejects_requests_for_another_cluster_or_member() {
        let (store, url) = member().await;
        let (cluster, me) = (store.cluster_id(), store.member_id());
        let refused = "etcdserver: member ID mismatch";
        for (cluster, to, expected) in [
            (cluster, Some(me), None),
            (cluster, None, None),
            (cluster, Some(me ^ 1), Some(refused)),
            (cluster ^ 1, Some(me), Some("etcdserver: cluster ID mismatch")),
        ] {
            let transport = GrpcTransport::new(None, None);
            transport.set_cluster_id(cluster);
            let response = transport.link(to, std::slice::from_ref(&url), Lane::Control).time_left(7, SILENCE_TIMEOUT).await;
            assert_eq!(response.err().map(|error| error.reason).as_deref(), expected);
        }
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_next_url_is_tried_when_connecting_fails() {
        let (store, url) = member().await;
        // It accepts connections but never completes a handshake.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        #[expect(deprecated, reason = "ring has no post-quantum key exchange, which this test does not need")]
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_root_certificates(rustls::RootCertStore::empty());
        let transport = GrpcTransport::new(Some(&Arc::new(tls.with_no_client_auth())), None);
        let link = transport.link(None, &[format!("https://{}", silent.local_addr().unwrap()), url], Lane::Control);
        assert!(link.group(SILENCE_TIMEOUT * 10).await.is_err_and(|failed| failed.unsent));
        assert!(link.group(SILENCE_TIMEOUT * 10).await.is_ok());
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    #[allow(clippy::print_stderr)]
    async fn both_ends_of_a_connection_have_a_short_retransmission_timeout() {
        use nix::sys::socket::{SockaddrIn, getpeername, getsockname};
        use std::os::fd::BorrowedFd;
        use tricorn_net::min_retransmit_timeout;
        if min_retransmit_timeout(&tokio::net::TcpSocket::new_v4().unwrap()).is_none() {
            return eprintln!("skipped: this kernel is older than 6.15, and has no TCP_RTO_MIN_US");
        }
        let (store, url) = member().await;
        let link = GrpcTransport::new(None, None).link(None, std::slice::from_ref(&url), Lane::Control);
        link.group(SILENCE_TIMEOUT * 10).await.unwrap();
        let is_an_end = |fd: &i32| match (getsockname::<SockaddrIn>(*fd), getpeername::<SockaddrIn>(*fd)) {
            (Ok(here), Ok(there)) => [here, there].iter().any(|end| url == format!("http://{end}")),
            _ => false,
        };
        let open = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fd.ok()?.file_name().to_str()?.parse().ok());
        // SAFETY: they are those of this test's link, which stays open until its end.
        let timeout = |fd| min_retransmit_timeout(&unsafe { BorrowedFd::borrow_raw(fd) }).unwrap();
        assert_eq!(open.filter(is_an_end).map(|fd| timeout(fd) <= Duration::from_millis(20)).collect::<Vec<_>>(), [true; 2]);
        store.shutdown().await.unwrap();
    }
}
