//! The DNS server of one node: feeds the resolver from the informers, and listens while no Service has its address.

mod sources;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::Name;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_client::{Change, Informers, Kind, Recorder};

use crate::address::{add_address, remove_address};
use crate::custom::{Hosts, parse_name};
use crate::forward::Forwarder;
use crate::resolver::Resolver;
use crate::server::{Server, Sockets};
use crate::zone::Zone;
use sources::Sources;

/// How often the address is put back, in case a network manager removed it, and how often a failed start is repeated.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Reads the addresses of the host's resolvers. It is called again every few seconds.
pub type Nameservers = Arc<dyn Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync>;

/// The settings of one node's DNS server.
#[derive(Clone)]
pub struct DnsConfig {
    /// Where it listens. An address that is not a loopback address is added to the loopback link.
    pub address: SocketAddr,
    /// The cluster domain, such as `cluster.local`.
    pub domain: String,
    /// The pod and Service ranges. Their reverse names are never forwarded.
    pub cluster_ranges: Vec<IpNet>,
    /// The source addresses that get answers.
    pub clients: Vec<IpNet>,
    /// Where names outside the cluster are forwarded.
    pub nameservers: Nameservers,
    /// The file that keeps the last valid ConfigMap across restarts.
    pub checkpoint: PathBuf,
    /// The most TCP connections, and the most forwarded queries in flight.
    pub capacity: usize,
}

/// Why the DNS server could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster domain cannot be used.
    #[error("invalid cluster domain: {0}")]
    Domain(String),
    /// The forwarder could not be created.
    #[error("failed to create the DNS forwarder: {0}")]
    Forwarder(#[from] hickory_resolver::net::NetError),
    /// The server's thread or runtime could not be started.
    #[error("failed to start the DNS server's thread: {0}")]
    Thread(#[from] io::Error),
}

/// Checks that `domain` can be a cluster domain.
pub fn check_domain(domain: &str) -> Result<(), Error> {
    empty_zone(domain, IpAddr::from([0; 4]), Vec::new()).map(drop)
}

fn empty_zone(domain: &str, address: IpAddr, ranges: Vec<IpNet>) -> Result<(Name, Zone), Error> {
    let origin = parse_name(domain).map_err(Error::Domain)?;
    if origin.is_root() {
        return Err(Error::Domain("it must not be the root".into()));
    }
    let zone = Zone::new(origin.clone(), address, ranges).map_err(|error| Error::Domain(format!("{domain}: {error}")))?;
    Ok((origin, zone))
}

/// Runs the DNS server until `shutdown`. `client` reads the ConfigMap, and `recorder` reports its mistakes.
///
/// The address stays on the node afterwards, so that queries fail at once during a restart and do not leave the node.
pub async fn run(
    config: DnsConfig,
    informers: Informers,
    client: kube::Client,
    recorder: Recorder,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let (origin, zone) = empty_zone(&config.domain, config.address.ip(), config.cluster_ranges.clone())?;
    let resolver = Arc::new(RwLock::new(Resolver { zone, hosts: Hosts::default(), forwarder: Arc::new(Forwarder::new(&[], &[])?) }));
    let sources = Sources::load(&config, origin, resolver.clone(), recorder);
    let (owner, owners) = watch::channel(None);
    let server = Server::new(resolver.clone(), config.clients.clone(), config.capacity);
    let stop = shutdown.child_token();
    let _stop_on_drop = stop.clone().drop_guard();
    // Queries have a thread of their own: compiling the proxy's rules or decoding a long list would delay them on a shared one.
    let listener = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listen = || async {
            stop.run_until_cancelled(listen(config.address, &server, owners.clone())).await;
        };
        runtime.block_on(tricorn_client::restart_on_panic("the DNS server", stop.clone(), listen));
        Ok(())
    });
    tokio::select! {
        ended = listener => ended.map_err(io::Error::from)?,
        never = follow_cluster(&informers, &resolver, config.address.ip(), owner) => match never {},
        never = sources.follow(client) => match never {},
    }
}

/// Keeps the zone current, and `owner` at the Service that has the DNS address.
async fn follow_cluster(
    informers: &Informers,
    resolver: &Arc<RwLock<Resolver>>,
    address: IpAddr,
    owner: watch::Sender<Option<Arc<str>>>,
) -> Infallible {
    let (services, slices) = (informers.of::<Service>(), informers.of::<EndpointSlice>());
    let (for_services, for_slices) = (resolver.clone(), resolver.clone());
    let _services = services.subscribe(move |change| {
        let zone = &mut for_services.write().zone;
        apply(zone, change, Zone::set_service);
        let now = zone.service_at(address);
        owner.send_if_modified(|known| std::mem::replace(known, now) != *known);
    });
    let _slices = slices.subscribe(move |change| apply(&mut for_slices.write().zone, change, Zone::set_slice));
    tokio::join!(services.synced(), slices.synced());
    resolver.write().zone.set_synced();
    std::future::pending().await
}

fn apply<K: Kind>(zone: &mut Zone, change: &Change<K>, set: fn(&mut Zone, &Arc<K>, bool)) {
    // An update may move a slice to another Service.
    if let Some(old) = change.old() {
        set(zone, old, false);
    }
    set(zone, change.latest(), !matches!(change, Change::Deleted(_)));
}

/// Serves at `address` whenever no Service has it.
async fn listen(address: SocketAddr, server: &Arc<Server>, mut owners: watch::Receiver<Option<Arc<str>>>) -> Infallible {
    loop {
        let owner = owners.borrow_and_update().clone();
        let work = async {
            if let Some(service) = owner {
                tracing::warn!(%service, %address, "a Service has the cluster DNS address: the built-in DNS server is off while it exists");
                release(address.ip()).await;
                std::future::pending::<()>().await;
            }
            serve(address, server).await
        };
        tokio::select! {
            never = work => match never {},
            Ok(()) = owners.changed() => {}
        }
    }
}

async fn serve(address: SocketAddr, server: &Arc<Server>) -> Infallible {
    let sockets = loop {
        match Sockets::bind(address) {
            Ok(sockets) => break sockets,
            Err(error) => tracing::error!(
                %address, %error,
                "failed to listen for DNS queries: if another DNS server listens on all addresses, restrict it to its own; retrying"
            ),
        }
        // Otherwise that other server would answer for cluster names.
        release(address.ip()).await;
        tokio::time::sleep(ADDRESS_INTERVAL).await;
    };
    tracing::info!(%address, "serving cluster DNS");
    let keep_address = async {
        loop {
            if !address.ip().is_loopback()
                && let Err(error) = add_address(address.ip()).await
            {
                tracing::error!(%address, %error, "failed to add the cluster DNS address to the loopback link; retrying");
            }
            tokio::time::sleep(ADDRESS_INTERVAL).await;
        }
    };
    tokio::select! {
        never = server.serve(sockets) => never,
        never = keep_address => never,
    }
}

/// Takes the cluster DNS address off this node, for another DNS server to have it.
pub async fn release(address: IpAddr) {
    if !address.is_loopback()
        && let Err(error) = remove_address(address).await
    {
        tracing::warn!(%address, %error, "failed to remove the cluster DNS address from the loopback link");
    }
}
