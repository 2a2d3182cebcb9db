//! Members over gRPC, with mutual TLS when it is configured.

mod client;
mod door;
mod line;
mod server;
mod socket;
mod spare;

pub(crate) use client::GrpcTransport;
pub(crate) use server::{member, serve, taking_over};
pub(crate) use spare::Spares;

use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tonic::metadata::{Ascii, MetadataValue};

/// Largest message taken: a batch of log entries, or one large entry.
pub(crate) const MESSAGE_BYTES: usize = 64 << 20;
/// Largest answer taken: that to a whole group of commands.
const ANSWER_BYTES: usize = crate::state::ANSWERS_BYTES + MESSAGE_BYTES;
/// A connection that does not answer for this long is given up.
pub(crate) const SILENCE: Duration = Duration::from_secs(3);
/// Each frame of HTTP/2 is a system call, and with its own 16 KiB a group of writes would take several.
const FRAME_BYTES: u32 = 128 << 10;
/// What one system call takes from a secured connection, at most.
const READ_BYTES: usize = 64 << 10;
pub(crate) const STREAM_WINDOW: u32 = 4 << 20;
pub(crate) const CONNECTION_WINDOW: u32 = 16 << 20;
/// Goes with every request: the id of the cluster that the asking member is of, as etcd's members tell it.
pub(crate) const CLUSTER: &str = "x-etcd-cluster-id";
/// Goes with every request whose sender knows it: the id of the member that it is for.
pub(crate) const TO: &str = "x-raft-to";

/// A connection, secured or not.
trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// A socket for TLS to read from, which by itself takes 4 KiB with each system call.
fn buffered(stream: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(READ_BYTES, stream)
}

fn written(id: u64) -> Option<MetadataValue<Ascii>> {
    format!("{id:x}").parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{Lane, MemoryDisk, PeerListen, Store, StoreConfig, Transport};
    use std::sync::Arc;

    /// A group of one, and where others would reach it.
    pub(super) async fn member() -> (Store, String) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut config = StoreConfig::new("a", MemoryDisk::default());
        config.peer_urls = vec![url.clone()];
        config.peer_listen = PeerListen::Listener(listener);
        (Store::start(config).await.unwrap(), url)
    }

    #[tokio::test]
    async fn calls_come_from_the_address_that_is_given() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (url, source) = (format!("http://{}", listener.local_addr().unwrap()), [127, 0, 0, 7].into());
        let link = GrpcTransport::new(None, Some(source)).link(None, &[url], Lane::Control);
        tokio::select! {
            accepted = listener.accept() => assert_eq!(accepted.unwrap().1.ip(), source),
            answer = link.group(SILENCE * 10) => panic!("{answer:?}"),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn where_somebody_else_answers_the_next_address_is_tried() {
        let ((store, url), (other, elsewhere)) = (member().await, member().await);
        let transport = GrpcTransport::new(None, None);
        transport.belongs_to(store.cluster_id());
        let link = transport.link(Some(store.member_id()), &[elsewhere, url], Lane::Control);
        let together = futures::future::join_all([(); 2].map(|()| link.time_left(7, SILENCE))).await;
        assert!(together.into_iter().all(|answer| answer.is_err_and(|refused| refused.unsent)));
        assert!(link.time_left(7, SILENCE).await.is_ok());
        store.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_answers_its_own_cluster_and_for_nobody_else() {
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
            transport.belongs_to(cluster);
            let answer = transport.link(to, std::slice::from_ref(&url), Lane::Control).time_left(7, SILENCE).await;
            assert_eq!(answer.err().map(|error| error.reason).as_deref(), expected);
        }
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn where_no_connection_comes_about_the_next_address_is_tried() {
        let (store, url) = member().await;
        // It takes connections, and no handshake ever ends.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        #[expect(deprecated, reason = "it has no post-quantum key exchange: decision 50")]
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_root_certificates(rustls::RootCertStore::empty());
        let transport = GrpcTransport::new(Some(&Arc::new(tls.with_no_client_auth())), None);
        let link = transport.link(None, &[format!("https://{}", silent.local_addr().unwrap()), url], Lane::Control);
        assert!(link.group(SILENCE * 10).await.is_err_and(|failed| failed.unsent));
        assert!(link.group(SILENCE * 10).await.is_ok());
        store.shutdown().await.unwrap();
    }
}
