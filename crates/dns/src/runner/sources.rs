//! Keeps the resolver's extra hosts and upstream servers at what the ConfigMap and the host say.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::Name;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::runtime::watcher::{self, Event};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_client::{EventKind, Recorder};

use super::DnsConfig;
use crate::custom::Custom;
use crate::forward::Forwarder;
use crate::resolver::Resolver;

const NAMESPACE: &str = "kube-system";
const CONFIG_MAP: &str = "tricorn-dns";
/// How often the host's resolvers are read again.
const NAMESERVER_INTERVAL: Duration = Duration::from_secs(5);

type Data = BTreeMap<String, String>;

pub(super) struct Sources {
    config: DnsConfig,
    origin: Name,
    resolver: Arc<RwLock<Resolver>>,
    recorder: Recorder,
    /// The data of the last valid ConfigMap.
    data: Data,
    stub_domains: Vec<(Name, Vec<SocketAddr>)>,
    nameservers: Vec<SocketAddr>,
    /// What was last logged about the host's resolvers.
    problem: Option<String>,
}

impl Sources {
    /// Configures the resolver from the host's resolvers and the checkpoint.
    pub fn load(config: &DnsConfig, origin: Name, resolver: Arc<RwLock<Resolver>>, recorder: Recorder) -> Self {
        let (data, stub_domains, nameservers) = Default::default();
        let mut sources = Self { config: config.clone(), origin, resolver, recorder, data, stub_domains, nameservers, problem: None };
        sources.read_nameservers();
        let path = &config.checkpoint;
        if let Err(error) = read_checkpoint(path).map_err(|error| error.to_string()).and_then(|data| sources.set_data(data)) {
            tracing::warn!(path = %path.display(), error, "failed to read the saved DNS configuration; waiting for the ConfigMap");
        }
        sources
    }

    pub async fn follow(mut self, client: kube::Client) -> Infallible {
        let (sender, mut config_maps) = watch::channel(None);
        let selector = watcher::Config::default().fields(&format!("metadata.name={CONFIG_MAP}"));
        let mut listed = None;
        let watch =
            tricorn_client::reflect(
                Api::<ConfigMap>::namespaced(client, NAMESPACE),
                selector,
                CancellationToken::new(),
                |event| match event {
                    Event::Init => listed = None,
                    Event::InitApply(config_map) => listed = Some(config_map),
                    Event::InitDone => _ = sender.send_replace(listed.take()),
                    Event::Apply(config_map) => _ = sender.send_replace(Some(config_map)),
                    Event::Delete(_) => _ = sender.send_replace(None),
                },
            );
        let update = async {
            loop {
                tokio::select! {
                    Ok(()) = config_maps.changed() => {
                        let config_map = config_maps.borrow_and_update().clone();
                        self.set_config_map(&config_map.unwrap_or_default());
                    }
                    () = tokio::time::sleep(NAMESERVER_INTERVAL) => self.read_nameservers(),
                }
            }
        };
        tokio::join!(watch, update).1
    }

    fn set_config_map(&mut self, config_map: &ConfigMap) {
        let data = config_map.data.clone().unwrap_or_default();
        let result = match config_map.binary_data.iter().flatten().next() {
            Some((key, _)) => Err(format!("key {key} is not UTF-8 text: save the file as UTF-8")),
            None if data == self.data => return,
            None => self.set_data(data),
        };
        if let Err(error) = result {
            tracing::error!(error, "invalid ConfigMap {NAMESPACE}/{CONFIG_MAP}: keeping the last valid DNS configuration");
            self.recorder.event(config_map, EventKind::Warning, "InvalidConfiguration", format!("Keeping the last valid one: {error}"));
            return;
        }
        tracing::info!(stub_domains = self.stub_domains.len(), "loaded the DNS configuration from {NAMESPACE}/{CONFIG_MAP}");
        let path = &self.config.checkpoint;
        if let Err(error) = tricorn_pki::files::write_public(path, &serde_json::json!(self.data).to_string()) {
            tracing::warn!(path = %path.display(), %error, "failed to save the DNS configuration");
        }
    }

    fn set_data(&mut self, data: Data) -> Result<(), String> {
        let Custom { stub_domains, hosts } = Custom::parse(&data, &self.origin, self.config.address)?;
        self.resolver.write().hosts = hosts;
        self.data = data;
        if stub_domains != self.stub_domains {
            self.stub_domains = stub_domains;
            self.replace_forwarder();
        }
        Ok(())
    }

    /// While the file cannot be read, the servers that it last named are kept.
    fn read_nameservers(&mut self) {
        let problem = match (self.config.nameservers)() {
            Ok(mut nameservers) => {
                nameservers.retain(|server| *server != self.config.address);
                if nameservers != self.nameservers {
                    let servers = nameservers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
                    tracing::info!(servers, "forwarding DNS queries to the host's resolvers");
                    self.nameservers = nameservers;
                    self.replace_forwarder();
                }
                self.nameservers.is_empty().then(|| "none is listed, apart from the cluster DNS itself".to_owned())
            }
            Err(error) => Some(error.to_string()),
        };
        if problem.is_some() && problem != self.problem {
            tracing::warn!(error = problem, "failed to find the host's resolvers: name a file that lists them with --resolv-conf");
        }
        self.problem = problem;
    }

    fn replace_forwarder(&self) {
        match Forwarder::new(&self.stub_domains, &self.nameservers) {
            Ok(forwarder) => self.resolver.write().forwarder = Arc::new(forwarder),
            Err(error) => tracing::error!(%error, "failed to create the DNS forwarder: keeping the previous upstream servers"),
        }
    }
}

fn read_checkpoint(path: &Path) -> io::Result<Data> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Data::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}
