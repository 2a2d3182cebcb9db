//! The local API port: a TCP load balancer on loopback that forwards each connection to a healthy server.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use super::access::ApiAccess;
use crate::error::{Error, Result};
use crate::network::dialer::Dialer;

const PORT: u16 = 6443;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_TIMEOUT: Duration = Duration::from_millis(750);
/// After this many failed checks in a row, a server's connections are closed so that clients move to a healthy one. If no server is
/// healthy, the machine is overloaded or there is no leader, and closing would not help.
const FAILURE_THRESHOLD: u32 = 2;
const MAX_CONNECTIONS: usize = 4096;

#[derive(Debug)]
struct Backend {
    address: Ipv4Addr,
    failures: u32,
    /// Cancelled to close the server's connections, and then replaced.
    alive: CancellationToken,
}

#[derive(Debug)]
struct Balancer {
    dialer: Dialer,
    access: Mutex<Option<ApiAccess>>,
    backends: Mutex<Vec<Backend>>,
    next_index: std::sync::atomic::AtomicUsize,
}

/// Forwards a loopback port to the servers until it is dropped.
#[derive(Debug)]
pub struct Forwarder {
    address: SocketAddr,
    balancer: Arc<Balancer>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Forwarder {
    /// Listens on 127.0.0.1:`port` (0: any) and forwards to port 6443 of `servers`, dialled through `dialer`.
    pub async fn start(port: u16, servers: Vec<Ipv4Addr>, dialer: Dialer) -> Result<Self> {
        let wanted = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let listener =
            TcpListener::bind(wanted).await.map_err(|_| Error::PortTaken { address: wanted.to_string(), flag: "--api-port".to_owned() })?;
        let address = listener.local_addr().map_err(|e| Error::io("listen for the API", e))?;
        let backends = servers.into_iter().map(|address| Backend { address, failures: 0, alive: CancellationToken::new() }).collect();
        let balancer = Arc::new(Balancer {
            dialer,
            access: Mutex::new(None),
            backends: Mutex::new(backends),
            next_index: std::sync::atomic::AtomicUsize::new(0),
        });
        let tasks = vec![tokio::spawn(accept(listener, balancer.clone())), tokio::spawn(check(balancer.clone()))];
        Ok(Self { address, balancer, tasks })
    }

    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Switches the health check from a TCP connect to `/readyz`.
    pub fn check_with(&self, access: ApiAccess) {
        if let Ok(mut slot) = self.balancer.access.lock() {
            *slot = Some(access);
        }
    }
}

async fn accept(listener: TcpListener, balancer: Arc<Balancer>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let (client, _) = tricorn_net::accept(&listener).await;
        if connections.len() < MAX_CONNECTIONS {
            connections.spawn(forward(client, balancer.clone()));
        } else {
            tracing::warn!(limit = MAX_CONNECTIONS, "refused an API connection: too many are open");
        }
    }
}

impl Balancer {
    /// The servers in the order to try them: the healthy ones round-robin, then the rest.
    fn order(&self) -> Vec<(Ipv4Addr, CancellationToken)> {
        let Ok(backends) = self.backends.lock() else { return Vec::new() };
        let next_index = self.next_index.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let count = backends.len().max(1);
        let mut order: Vec<&Backend> = backends.iter().cycle().skip(next_index % count).take(backends.len()).collect();
        order.sort_by_key(|b| b.failures > 0);
        order.into_iter().map(|b| (b.address, b.alive.clone())).collect()
    }

    fn record(&self, address: Ipv4Addr, healthy: bool) {
        let Ok(mut backends) = self.backends.lock() else { return };
        if let Some(backend) = backends.iter_mut().find(|b| b.address == address) {
            backend.failures = if healthy { 0 } else { backend.failures.saturating_add(1) };
        }
    }
}

/// Closes the connections of failed servers, provided that some server is healthy.
fn close_failed(backends: &mut [Backend]) {
    if backends.iter().all(|b| b.failures > 0) {
        return;
    }
    for backend in backends.iter_mut().filter(|b| b.failures >= FAILURE_THRESHOLD) {
        backend.alive.cancel();
        backend.alive = CancellationToken::new();
    }
}

async fn forward(mut client: TcpStream, balancer: Arc<Balancer>) {
    for (address, alive) in balancer.order() {
        match balancer.dialer.connect(SocketAddr::from((address, PORT)), CONNECT_TIMEOUT).await {
            Ok(mut server) => {
                let _ = client.set_nodelay(true);
                let _ = server.set_nodelay(true);
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                    () = alive.cancelled() => {}
                }
                return;
            }
            Err(_) => balancer.record(address, false),
        }
    }
}

async fn check(balancer: Arc<Balancer>) {
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut ready: HashMap<Ipv4Addr, bool> = HashMap::new();
    loop {
        ticks.tick().await;
        let addresses: Vec<Ipv4Addr> = balancer.backends.lock().map(|b| b.iter().map(|b| b.address).collect()).unwrap_or_default();
        let access = balancer.access.lock().ok().and_then(|a| a.clone());
        let checks = addresses.into_iter().map(|address| {
            let (balancer, access) = (balancer.clone(), access.clone());
            async move { (address, probe(&balancer, access.as_ref(), address).await) }
        });
        for (address, healthy) in futures::future::join_all(checks).await {
            balancer.record(address, healthy);
            if ready.insert(address, healthy) != Some(healthy) {
                tracing::info!(server = %address, healthy, "API server health changed");
            }
        }
        if let Ok(mut backends) = balancer.backends.lock() {
            close_failed(&mut backends);
        }
    }
}

async fn probe(balancer: &Balancer, access: Option<&ApiAccess>, address: Ipv4Addr) -> bool {
    match access {
        Some(access) => matches!(access.get(address.into(), "/readyz", CHECK_TIMEOUT).await, Ok((200, _))),
        None => balancer.dialer.connect(SocketAddr::from((address, PORT)), CONNECT_TIMEOUT).await.is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_closed_only_if_another_server_is_healthy() {
        let cases = [([0, 0, 2], [false, false, true]), ([0, 1, 1], [false; 3]), ([2, 3, 2], [false; 3]), ([2, 0, 5], [true, false, true])];
        for (failures, expected) in cases {
            let mut backends = failures.map(|failures| Backend { address: Ipv4Addr::LOCALHOST, failures, alive: CancellationToken::new() });
            let alive = backends.each_ref().map(|backend| backend.alive.clone());
            close_failed(&mut backends);
            assert_eq!(alive.map(|alive| alive.is_cancelled()), expected, "{failures:?}");
            assert!(backends.iter().all(|backend| !backend.alive.is_cancelled()), "a new connection is not cut");
        }
    }
}
