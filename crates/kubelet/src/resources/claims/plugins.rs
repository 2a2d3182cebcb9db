//! The plugins of DRA drivers: which are registered and reachable, and the calls to them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::ResourceHealth;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::Instant;
use tricorn_net::Backoff;
use tricorn_proto::dra::v1::{self as api, dra_plugin_client::DraPluginClient};
use tricorn_proto::dra::v1beta1::dra_plugin_client::DraPluginClient as BetaClient;
use tricorn_proto::plugin_registration::PluginInfo;

use super::health::{self, Reports};
use super::records::Device;
use crate::context::Context;
use crate::resources::wake;
use crate::volumes::call_plugin;

/// The type with which a DRA driver registers.
pub(crate) const PLUGIN_TYPE: &str = "DRAPlugin";
const SERVICE: &str = "v1.DRAPlugin";
const BETA_SERVICE: &str = "v1beta1.DRAPlugin";
/// As upstream, so drivers are written for it.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// How long an operation waits for its driver, which registers a moment after the kubelet or the driver has started.
const REGISTRATION_WAIT: Duration = Duration::from_secs(2);
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// A connection that lasted this long resets the back-off.
const STABLE_CONNECTION: Duration = Duration::from_secs(10);

/// One instance of a driver. During a rolling update, a driver has two.
#[derive(Debug)]
pub(crate) struct Plugin {
    driver: String,
    endpoint: PathBuf,
    is_beta: bool,
    health_service: Option<health::Service>,
    is_connected: AtomicBool,
    reports: Reports,
}

impl Plugin {
    /// The plugin behind a registration socket, or why it is refused.
    pub fn new(info: &PluginInfo, socket: &Path) -> Result<Self, String> {
        let offers = |service: &str| info.supported_versions.iter().any(|own| own == service);
        if info.name.len() > 63 || !tricorn_meta::names::dns1123_subdomain(&info.name.to_lowercase()).is_empty() {
            return Err(format!("{:?} is not a valid name of a DRA driver", info.name));
        }
        if !offers(SERVICE) && !offers(BETA_SERVICE) {
            return Err(format!(
                "the driver supports the services {:?}, and the kubelet needs {SERVICE} or {BETA_SERVICE}",
                info.supported_versions
            ));
        }
        Ok(Self {
            driver: info.name.clone(),
            endpoint: if info.endpoint.is_empty() { socket.to_owned() } else { info.endpoint.trim_start_matches("unix://").into() },
            is_beta: !offers(SERVICE),
            health_service: health::Service::choose(offers),
            is_connected: AtomicBool::new(false),
            reports: Reports::default(),
        })
    }

    /// Keeps the plugin registered until the future is dropped, and follows its connection and the health of its devices.
    pub async fn serve(self, context: &Context) {
        let (claims, plugin) = (&context.resources.claims, Arc::new(self));
        tracing::info!(driver = plugin.driver, "registered a DRA driver");
        claims.plugins.change(&plugin.driver, |registered| registered.push(plugin.clone()));
        let registration = Registration { context, plugin: &plugin };
        let health = async {
            if let Some(service) = plugin.health_service {
                plugin.reports.follow(service, &plugin.endpoint, || registration.wake_pods()).await;
            }
        };
        tokio::join!(plugin.follow_connection(&claims.plugins), health);
    }

    /// A driver that is killed leaves its sockets behind, and only the end of a connection tells that it is gone.
    async fn follow_connection(&self, plugins: &Plugins) {
        let set_connected = |is_connected| plugins.change(&self.driver, |_| self.is_connected.store(is_connected, Ordering::Relaxed));
        let mut failures = 0;
        loop {
            let began = Instant::now();
            // A gRPC server does not stop while it waits for a connection's handshake, so a bare socket will not do.
            if let Ok(stream) = UnixStream::connect(&self.endpoint).await
                && let Ok((_sender, connection)) =
                    hyper::client::conn::http2::handshake::<_, _, Empty<Bytes>>(TokioExecutor::new(), TokioIo::new(stream)).await
            {
                set_connected(true);
                let _ = connection.await;
                set_connected(false);
            }
            failures = if began.elapsed() >= STABLE_CONNECTION { 0 } else { u32::saturating_add(failures, 1) };
            tokio::time::sleep(RECONNECT_BACKOFF.delay(failures)).await;
        }
    }

    fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    pub(super) async fn prepare(&self, claim: api::Claim) -> Result<Vec<api::Device>, String> {
        let (is_beta, request) = (self.is_beta, api::NodePrepareResourcesRequest { claims: vec![claim.clone()] });
        let call = call_plugin(&self.endpoint, CALL_TIMEOUT, request, move |channel, request| async move {
            if is_beta {
                BetaClient::new(channel).node_prepare_resources(request).await
            } else {
                DraPluginClient::new(channel).node_prepare_resources(request).await
            }
        });
        let mut response = Box::pin(call).await.map_err(|error| format!("NodePrepareResources: {error}"))?;
        match response.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(result.devices),
            Some(result) => Err(format!("NodePrepareResources failed for ResourceClaim {}: {}", claim.name, result.error)),
            None => Err(format!("NodePrepareResources skipped ResourceClaim {}", claim.name)),
        }
    }

    pub(super) async fn unprepare(&self, claim: api::Claim) -> Result<(), String> {
        let (is_beta, request) = (self.is_beta, api::NodeUnprepareResourcesRequest { claims: vec![claim.clone()] });
        let call = call_plugin(&self.endpoint, CALL_TIMEOUT, request, move |channel, request| async move {
            if is_beta {
                BetaClient::new(channel).node_unprepare_resources(request).await
            } else {
                DraPluginClient::new(channel).node_unprepare_resources(request).await
            }
        });
        let response = Box::pin(call).await.map_err(|error| format!("NodeUnprepareResources: {error}"))?;
        match response.claims.get(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(()),
            Some(result) => Err(format!("NodeUnprepareResources failed for ResourceClaim {}: {}", claim.name, result.error)),
            None => Err(format!("NodeUnprepareResources skipped ResourceClaim {}", claim.name)),
        }
    }
}

/// Unregisters a plugin when it is dropped.
struct Registration<'a> {
    context: &'a Context,
    plugin: &'a Arc<Plugin>,
}

impl Registration<'_> {
    /// Makes the pods with devices of this driver update their status.
    fn wake_pods(&self) {
        wake(self.context, &self.context.resources.claims.records.pods(|record| record.allocation.contains_key(&self.plugin.driver)));
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let plugins = &self.context.resources.claims.plugins;
        plugins.change(&self.plugin.driver, |registered| registered.retain(|other| !Arc::ptr_eq(other, self.plugin)));
        self.wake_pods();
    }
}

/// The contents of [`Plugins`].
#[derive(Debug, Default)]
pub(super) struct Drivers {
    /// Oldest first.
    registered: Vec<Arc<Plugin>>,
    /// Since when each driver that may have ResourceSlices has had no connected plugin.
    pub(super) absent: BTreeMap<String, Instant>,
}

impl Drivers {
    /// The driver's newest connected plugin, or else its newest.
    fn find(&self, driver: &str) -> Option<&Arc<Plugin>> {
        self.registered.iter().filter(|plugin| plugin.driver == driver).max_by_key(|plugin| plugin.is_connected())
    }
}

/// The registered plugins, with notice of changes.
#[derive(Debug, Default)]
pub(super) struct Plugins(watch::Sender<Drivers>);

impl Plugins {
    pub(super) fn subscribe(&self) -> watch::Receiver<Drivers> {
        self.0.subscribe()
    }

    /// Changes the plugins of a driver, and notes whether it is absent now.
    pub(super) fn change(&self, driver: &str, change: impl FnOnce(&mut Vec<Arc<Plugin>>)) {
        self.0.send_modify(|drivers| {
            change(&mut drivers.registered);
            if drivers.find(driver).is_some_and(|plugin| plugin.is_connected()) {
                drivers.absent.remove(driver);
            } else {
                drivers.absent.entry(driver.to_owned()).or_insert_with(Instant::now);
            }
        });
    }

    /// Forgets the absence that began at `since`, once the driver has no ResourceSlices left.
    pub(super) fn forget(&self, driver: &str, since: Instant) {
        self.0.send_modify(|drivers| drivers.absent.retain(|name, began| name != driver || *began != since));
    }

    /// A plugin of a driver that is registered, or is about to be.
    pub(super) async fn wait_for(&self, driver: &str) -> Result<Arc<Plugin>, String> {
        let mut drivers = self.subscribe();
        let registered = async { drivers.wait_for(|drivers| drivers.find(driver).is_some()).await.ok()?.find(driver).cloned() };
        let found = tokio::time::timeout(REGISTRATION_WAIT, registered).await.ok().flatten();
        found.ok_or_else(|| format!("DRA driver {driver} is not registered"))
    }

    /// The health of a device, by the newest plugin that reports on it.
    pub(super) fn health(&self, device: &Device) -> ResourceHealth {
        let drivers = self.0.borrow();
        let mut plugins = drivers.registered.iter().rev().filter(|plugin| plugin.driver == device.driver);
        let (health, message) =
            plugins.find_map(|plugin| plugin.reports.get(&device.pool, &device.name)).unwrap_or((health::UNKNOWN, None));
        let resource_id = device.cdi_ids.first().cloned().unwrap_or_else(|| format!("{}/{}/{}", device.driver, device.pool, device.name));
        ResourceHealth { resource_id, health: Some(health.to_owned()), message }
    }
}
