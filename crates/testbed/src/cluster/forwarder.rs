//! The local API port: a TCP load balancer on loopback that forwards each connection to a healthy server.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use super::access::ApiAccess;
use crate::error::{Error, Result};
use crate::network::dialer::Dialer;
use crate::network::in_netns;

const PORT: u16 = 6443;
/// How long a connection attempt runs alone before the next server is tried as well.
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(300);
/// Long enough for an overloaded machine and for several lost SYNs, because the client's connection is closed when all attempts have failed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_TIMEOUT: Duration = Duration::from_millis(750);
/// After this many failed checks in a row, a server's connections are closed so that clients move to a healthy one. If no server is
/// healthy, the machine is overloaded or there is no leader, and closing would not help.
const FAILURE_THRESHOLD: u32 = 2;
/// The same for a server that accepts connections but does not answer in time: about ten seconds. It is either paused or only busy.
const SLOW_THRESHOLD: u32 = 14;
const MAX_CONNECTIONS: usize = 4096;

/// The result of one health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Ready,
    /// Connected, but no response in time.
    Slow,
    /// Unreachable, or not ready by its own account.
    Failed,
}

#[derive(Debug)]
struct Backend {
    address: IpAddr,
    /// Failed checks since the last good one.
    failures: u32,
    /// Slow checks since the last good one.
    slow_checks: u32,
    /// Cancelled to close the server's connections, and then replaced.
    alive: CancellationToken,
}

impl Backend {
    fn new(address: IpAddr) -> Self {
        Self { address, failures: 0, slow_checks: 0, alive: CancellationToken::new() }
    }

    fn is_healthy(&self) -> bool {
        self.failures == 0 && self.slow_checks == 0
    }

    fn record(&mut self, health: Health) {
        match health {
            Health::Ready => (self.failures, self.slow_checks) = (0, 0),
            Health::Slow => self.slow_checks = self.slow_checks.saturating_add(1),
            Health::Failed => self.failures = self.failures.saturating_add(1),
        }
    }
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
    pub async fn start(port: u16, servers: Vec<IpAddr>, dialer: Dialer) -> Result<Self> {
        let wanted = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let listener =
            TcpListener::bind(wanted).await.map_err(|_| Error::PortTaken { address: wanted.to_string(), flag: "--api-port".to_owned() })?;
        let address = listener.local_addr().map_err(|e| Error::io("listen for the API", e))?;
        let backends = servers.into_iter().map(Backend::new).collect();
        let balancer = Arc::new(Balancer {
            dialer,
            access: Mutex::new(None),
            backends: Mutex::new(backends),
            next_index: std::sync::atomic::AtomicUsize::new(0),
        });
        let tasks = vec![tokio::spawn(accept(listener, balancer.clone())), tokio::spawn(check(balancer.clone()))];
        Ok(Self { address, balancer, tasks })
    }

    /// Listens on the same address in the network namespace mounted at `netns`.
    pub(crate) fn also_listen_in(&mut self, netns: PathBuf) -> Result<()> {
        let what = format!("listen for the API in {}", netns.display());
        let listener = in_netns(netns, || std::net::TcpListener::bind(self.address));
        let listener = listener.and_then(|listener| listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener)));
        self.tasks.push(tokio::spawn(accept(listener.map_err(|e| Error::io(what, e))?, self.balancer.clone())));
        Ok(())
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
    fn order(&self) -> Vec<(IpAddr, CancellationToken)> {
        let Ok(backends) = self.backends.lock() else { return Vec::new() };
        let next_index = self.next_index.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let count = backends.len().max(1);
        let mut order: Vec<&Backend> = backends.iter().cycle().skip(next_index % count).take(backends.len()).collect();
        order.sort_by_key(|b| (b.failures > 0, b.slow_checks > 0));
        order.into_iter().map(|b| (b.address, b.alive.clone())).collect()
    }

    fn record(&self, address: IpAddr, health: Health) {
        let Ok(mut backends) = self.backends.lock() else { return };
        if let Some(backend) = backends.iter_mut().find(|b| b.address == address) {
            backend.record(health);
        }
    }

    /// Connects to the first server that answers. A slow attempt goes on while later ones start.
    async fn connect(&self) -> Option<(TcpStream, CancellationToken)> {
        let (mut untried, mut attempts) = (self.order().into_iter(), FuturesUnordered::new());
        loop {
            let newest = untried.next().map(|(address, alive)| {
                attempts.push(async move { (address, alive, self.dialer.connect(SocketAddr::new(address, PORT), CONNECT_TIMEOUT).await) });
                address
            });
            match tokio::time::timeout(NEXT_ATTEMPT_DELAY, attempts.next()).await {
                Ok(Some((_, alive, Ok(server)))) => return Some((server, alive)),
                Ok(Some((address, _, Err(_)))) => self.record(address, Health::Failed),
                Ok(None) => return None,
                Err(_) => newest.into_iter().for_each(|address| self.record(address, Health::Slow)),
            }
        }
    }
}

/// Closes the connections of failed servers, provided that some server is healthy.
fn close_failed(backends: &mut [Backend]) {
    if !backends.iter().any(Backend::is_healthy) {
        return;
    }
    for backend in backends.iter_mut().filter(|b| b.failures >= FAILURE_THRESHOLD || b.slow_checks >= SLOW_THRESHOLD) {
        backend.alive.cancel();
        backend.alive = CancellationToken::new();
    }
}

async fn forward(mut client: TcpStream, balancer: Arc<Balancer>) {
    let Some((mut server, alive)) = balancer.connect().await else {
        return tracing::warn!("closed an API connection: no server can be reached");
    };
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    alive.run_until_cancelled(tokio::io::copy_bidirectional(&mut client, &mut server)).await;
}

async fn check(balancer: Arc<Balancer>) {
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut ready: HashMap<IpAddr, bool> = HashMap::new();
    loop {
        ticks.tick().await;
        let addresses: Vec<IpAddr> = balancer.backends.lock().map(|b| b.iter().map(|b| b.address).collect()).unwrap_or_default();
        let access = balancer.access.lock().ok().and_then(|a| a.clone());
        let checks = addresses.into_iter().map(|address| {
            let (balancer, access) = (balancer.clone(), access.clone());
            async move { (address, probe(&balancer, access.as_ref(), address).await) }
        });
        for (address, health) in futures::future::join_all(checks).await {
            balancer.record(address, health);
            let healthy = health == Health::Ready;
            if ready.insert(address, healthy) != Some(healthy) {
                tracing::info!(server = %address, healthy, "API server health changed");
            }
        }
        if let Ok(mut backends) = balancer.backends.lock() {
            close_failed(&mut backends);
        }
    }
}

async fn probe(balancer: &Balancer, access: Option<&ApiAccess>, address: IpAddr) -> Health {
    let Ok(stream) = balancer.dialer.connect(SocketAddr::new(address, PORT), CHECK_TIMEOUT).await else { return Health::Failed };
    let Some(access) = access else { return Health::Ready };
    match tokio::time::timeout(CHECK_TIMEOUT, access.exchange(stream, address, "/readyz")).await {
        Ok(Ok((200, _))) => Health::Ready,
        Ok(_) => Health::Failed,
        Err(_) => Health::Slow,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_closed_only_if_another_server_is_healthy() {
        let cases = [([0, 0, 2], [false, false, true]), ([0, 1, 1], [false; 3]), ([2, 3, 2], [false; 3]), ([2, 0, 5], [true, false, true])];
        for (failures, expected) in cases {
            let mut backends = failures.map(|failures| Backend { failures, ..Backend::new(Ipv4Addr::LOCALHOST.into()) });
            let alive = backends.each_ref().map(|backend| backend.alive.clone());
            close_failed(&mut backends);
            assert_eq!(alive.map(|alive| alive.is_cancelled()), expected, "{failures:?}");
            assert!(backends.iter().all(|backend| !backend.alive.is_cancelled()), "a new connection is not cut");
        }
    }

    #[test]
    fn a_busy_server_keeps_its_connections_until_it_has_been_silent_for_long() {
        let mut backends = [(); 2].map(|()| Backend::new(Ipv4Addr::LOCALHOST.into()));
        let alive = backends[0].alive.clone();
        for _ in 0..SLOW_THRESHOLD {
            assert!(!alive.is_cancelled());
            backends[0].record(Health::Slow);
            close_failed(&mut backends);
        }
        assert!(alive.is_cancelled());
    }
}
