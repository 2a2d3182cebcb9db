//! Relays node ports from loopback to the node's address, where the rules apply.
//!
//! DNAT from loopback would need `route_localnet`, which exposes the host's loopback services to its neighbours, and has no IPv6 form.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

/// The limit for all ports together, once for TCP and once for UDP. Further connections are closed, and further flows dropped.
const MAX_CONNECTIONS: usize = 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_DATAGRAM_BYTES: usize = 65_535;
const MAX_QUEUED_DATAGRAMS: usize = 64;

#[derive(Clone)]
pub(crate) struct Relay {
    connections: Arc<Semaphore>,
    flows: Arc<Semaphore>,
}

impl Relay {
    pub(crate) fn new() -> Self {
        Self { connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)), flows: Arc::new(Semaphore::new(MAX_CONNECTIONS)) }
    }

    /// Relays each connection to `target`, and never returns.
    pub(crate) async fn tcp(self, listener: TcpListener, target: SocketAddr) {
        let mut connections = JoinSet::new();
        loop {
            let (client, _) = tricorn_net::accept(&listener).await;
            while connections.try_join_next().is_some() {}
            let Ok(permit) = self.connections.clone().try_acquire_owned() else { continue };
            connections.spawn(async move {
                if let Err(error) = relay_connection(client, target).await {
                    tracing::debug!(%target, %error, "failed to relay a connection from loopback");
                }
                drop(permit);
            });
        }
    }

    /// Relays each client's datagrams to `target` from a socket of their own, and never returns.
    pub(crate) async fn udp(self, socket: UdpSocket, target: SocketAddr) {
        let (socket, mut datagram) = (Arc::new(socket), Vec::with_capacity(MAX_DATAGRAM_BYTES));
        let (mut queues, mut flows) = (HashMap::<SocketAddr, mpsc::Sender<Vec<u8>>>::new(), JoinSet::new());
        loop {
            datagram.clear();
            let Ok((_, client)) = socket.recv_buf_from(&mut datagram).await else { continue };
            while let Some(ended) = flows.try_join_next() {
                if let Ok(client) = ended
                    && queues.get(&client).is_some_and(mpsc::Sender::is_closed)
                {
                    queues.remove(&client);
                }
            }
            if queues.get(&client).is_none_or(mpsc::Sender::is_closed) {
                let Ok(permit) = self.flows.clone().try_acquire_owned() else { continue };
                let (socket, (queue, queued)) = (socket.clone(), mpsc::channel(MAX_QUEUED_DATAGRAMS));
                queues.insert(client, queue);
                flows.spawn(async move {
                    if let Err(error) = relay_flow(&socket, client, queued, target).await {
                        tracing::debug!(%target, %error, "failed to relay a UDP flow from loopback");
                    }
                    drop(permit);
                    client
                });
            }
            if let Some(queue) = queues.get(&client) {
                let _ = queue.try_send(datagram.clone());
            }
        }
    }
}

async fn relay_connection(mut client: TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut server = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await??;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}

async fn relay_flow(loopback: &UdpSocket, client: SocketAddr, mut queued: mpsc::Receiver<Vec<u8>>, target: SocketAddr) -> io::Result<()> {
    let any = if target.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
    let (server, mut reply) = (UdpSocket::bind((any, 0)).await?, Vec::with_capacity(MAX_DATAGRAM_BYTES));
    server.connect(target).await?;
    loop {
        reply.clear();
        tokio::select! {
            Some(datagram) = queued.recv() => server.send(&datagram).await?,
            received = server.recv_buf(&mut reply) => loopback.send_to(&reply[..received?], client).await?,
            () = tokio::time::sleep(UDP_IDLE_TIMEOUT) => return Ok(()),
        };
    }
}
