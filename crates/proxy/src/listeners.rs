//! The sockets that Services need on the node: health check node ports, and node ports on loopback.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::load_balancers::{Port, Protocol};
use tricorn_meta::IpFamily;

use crate::claims::Name;
use crate::config::FamilyConfig;
use crate::health::{self, Health};
use crate::relay::Relay;

const LISTEN_BACKLOG: u32 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Listener {
    /// A health check node port.
    HealthCheck(u16),
    /// A TCP or UDP node port on loopback.
    Relay(Port),
}

/// The Service of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) service: Name,
    /// What a health check reports.
    pub(crate) local_endpoints: usize,
}

struct Entry {
    target: Arc<Mutex<Target>>,
    task: Option<AbortOnDropHandle<()>>,
}

/// The listeners of one IP family. Dropping this closes them.
pub(crate) struct Listeners {
    family: IpFamily,
    node_address: Option<IpAddr>,
    health: Health,
    relay: Relay,
    entries: BTreeMap<Listener, Entry>,
    failed: BTreeSet<Listener>,
}

impl Listeners {
    pub(crate) fn new(config: &FamilyConfig, health: Health) -> Self {
        let FamilyConfig { family, node_address, .. } = *config;
        Self { family, node_address, health, relay: Relay::new(), entries: BTreeMap::new(), failed: BTreeSet::new() }
    }

    /// Opens, updates and closes listeners.
    pub(crate) async fn update(&mut self, changes: BTreeMap<Listener, Option<Target>>) {
        for (listener, _) in changes.iter().filter(|(_, target)| target.is_none()) {
            self.failed.remove(listener);
            if let Some(task) = self.entries.remove(listener).and_then(|entry| entry.task) {
                // Its port may be needed for another kind of listener below.
                task.abort();
                let _ = task.await;
            }
        }
        for (listener, target) in changes.into_iter().filter_map(|(listener, target)| Some((listener, target?))) {
            if let Some(entry) = self.entries.get(&listener) {
                *entry.target.lock() = target;
                continue;
            }
            let service = target.service.clone();
            self.entries.insert(listener, Entry { target: Arc::new(Mutex::new(target)), task: None });
            if let Err(error) = self.open(listener) {
                let (Listener::HealthCheck(port) | Listener::Relay(Port { number: port, .. })) = listener;
                tracing::warn!(service = &*service, family = %self.family, port, %error, "failed to listen on a node port; retrying");
                self.failed.insert(listener);
            }
        }
    }

    /// Tries again to open the listeners whose ports were in use.
    pub(crate) fn retry(&mut self) {
        self.failed = std::mem::take(&mut self.failed).into_iter().filter(|listener| self.open(*listener).is_err()).collect();
    }

    fn open(&mut self, listener: Listener) -> io::Result<()> {
        let Some(entry) = self.entries.get_mut(&listener) else { return Ok(()) };
        let (any, loopback): (IpAddr, IpAddr) = match self.family {
            IpFamily::V4 => (Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::LOCALHOST.into()),
            IpFamily::V6 => (Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::LOCALHOST.into()),
        };
        let task = match listener {
            Listener::HealthCheck(port) => {
                let (health, target) = (self.health.clone(), entry.target.clone());
                // Every path has the same response, as in kube-proxy.
                let router = Router::new().fallback(move || {
                    let Target { service, local_endpoints } = target.lock().clone();
                    std::future::ready(health.service_response(&service, local_endpoints))
                });
                tokio::spawn(health::serve(listen(SocketAddr::new(any, port))?, router))
            }
            Listener::Relay(Port { protocol, number }) => {
                let Some(node_address) = self.node_address else { return Ok(()) };
                let (from, to, relay) = (SocketAddr::new(loopback, number), SocketAddr::new(node_address, number), self.relay.clone());
                if protocol == Protocol::Tcp {
                    tokio::spawn(relay.tcp(listen(from)?, to))
                } else {
                    let socket = std::net::UdpSocket::bind(from)?;
                    socket.set_nonblocking(true)?;
                    tokio::spawn(relay.udp(UdpSocket::from_std(socket)?, to))
                }
            }
        };
        entry.task = Some(AbortOnDropHandle::new(task));
        Ok(())
    }
}

/// Listens for one family only, since the other has its own endpoints.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}
