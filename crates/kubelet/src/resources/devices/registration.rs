//! The socket at which device plugins register, and the watch of each plugin's devices.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::{AbortHandle, abortable};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tricorn_client::pod_resources::is_extended;
use tricorn_proto::device_plugin::registration_server::{Registration, RegistrationServer};
use tricorn_proto::device_plugin::{Empty, RegisterRequest};

use super::headers;
use super::plugin::Plugin;
use crate::context::Context;
use crate::server::socket;

pub(super) const SOCKET_NAME: &str = "kubelet.sock";
const API_VERSION: &str = "v1beta1";
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_CONNECTIONS: usize = 64;
const RELAY_BUFFER_BYTES: usize = 16 << 10;

/// Serves device plugins, and never returns.
pub(in crate::resources) async fn serve(context: &Context) {
    let directory = context.config.kubelet_dir.join("device-plugins");
    let listener = socket::listen(&directory, SOCKET_NAME).await;
    let (registered, plugins) = mpsc::channel(1);
    let (accepted, connections) = mpsc::channel(1);
    let service = RegistrationServer::new(Registrar { directory, registered });
    let server = tonic::transport::Server::builder().serve_with_incoming(service, ReceiverStream::new(connections));
    let _ = tokio::join!(server, accept(listener, accepted), watch_plugins(context, plugins));
}

async fn accept(listener: UnixListener, accepted: mpsc::Sender<Result<tokio::io::DuplexStream, Infallible>>) {
    let mut relays = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = relays.join_next() => {}
            connection = listener.accept(), if relays.len() < MAX_CONNECTIONS => match connection {
                Ok((plugin, _)) => {
                    let (relay, server) = tokio::io::duplex(RELAY_BUFFER_BYTES);
                    relays.spawn(headers::relay(plugin, relay));
                    let _ = accepted.send(Ok(server)).await;
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

struct Registrar {
    directory: PathBuf,
    registered: mpsc::Sender<Plugin>,
}

impl Registrar {
    async fn connect(&self, request: RegisterRequest) -> Result<Plugin, String> {
        let RegisterRequest { version, endpoint, resource_name, .. } = request;
        if version != API_VERSION {
            return Err(format!("requested API version {version:?} is not supported by kubelet. Supported version is {API_VERSION:?}"));
        }
        if !is_extended(&resource_name) || !tricorn_meta::names::qualified_name(&resource_name).is_empty() {
            return Err(format!("the ResourceName {resource_name:?} is invalid"));
        }
        if Path::new(&endpoint).file_name().is_none_or(|name| name != endpoint.as_str()) || endpoint == SOCKET_NAME {
            return Err(format!("the endpoint {endpoint:?} must be the name of the plugin's socket in {}", self.directory.display()));
        }
        Plugin::connect(resource_name, &self.directory.join(endpoint)).await
    }
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn register(&self, request: Request<RegisterRequest>) -> tonic::Result<Response<Empty>> {
        let connected = self.connect(request.into_inner()).await;
        let plugin = connected.inspect_err(|error| tracing::warn!(error, "refused a device plugin")).map_err(Status::invalid_argument)?;
        self.registered.send(plugin).await.map_err(|_| Status::unavailable("the kubelet is stopping"))?;
        Ok(Response::new(Empty {}))
    }
}

/// A plugin replaces an earlier one of the same resource.
async fn watch_plugins(context: &Context, mut registered: mpsc::Receiver<Plugin>) {
    let mut watches = FuturesUnordered::new();
    let mut current: HashMap<String, AbortHandle> = HashMap::new();
    loop {
        tokio::select! {
            Some(_) = watches.next() => {}
            plugin = registered.recv() => {
                let Some(plugin) = plugin else { return };
                let resource = plugin.resource.clone();
                tracing::info!(resource, "registered a device plugin");
                let (watch, handle) = abortable(watch_devices(context, plugin));
                if let Some(replaced) = current.insert(resource.clone(), handle) {
                    replaced.abort();
                    context.resources.devices.disconnect(&resource, Instant::now());
                }
                watches.push(watch);
            }
        }
    }
}

async fn watch_devices(context: &Context, plugin: Plugin) {
    let devices = &context.resources.devices;
    let watch = async {
        let mut lists = plugin.list_and_watch().await?;
        while let Some(list) = lists.message().await? {
            let health = list.devices.into_iter().map(|device| (device.id, device.health == "Healthy")).collect();
            devices.update(&plugin, health, Instant::now());
            announce(context);
        }
        Ok::<_, Status>(())
    };
    let ended = watch.await;
    tracing::info!(resource = plugin.resource, error = ended.as_ref().err().map(Status::message), "a device plugin has disconnected");
    devices.disconnect(&plugin.resource, Instant::now());
    announce(context);
}

/// Tells the Node's status, the pods that wait for devices and those that hold some.
fn announce(context: &Context) {
    context.node_status_changed.notify_one();
    context.resources.changed.send_replace(());
    crate::resources::wake(context, &context.resources.devices.holders());
}
