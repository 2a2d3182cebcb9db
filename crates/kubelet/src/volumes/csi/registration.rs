//! Finds CSI and DRA drivers by their sockets in `plugins_registry`, and registers them. This needs no API server.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSIDriver;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, ResourceExt};
use nix::sys::inotify::AddWatchFlags;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::retry_watch;
use tricorn_net::Backoff;
use tricorn_proto::csi::NodeGetInfoResponse;
use tricorn_proto::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus, registration_client::RegistrationClient};

use super::driver::{Driver, QUERY_TIMEOUT, call};
use super::layout::create_directory;
use super::registry::Registered;
use crate::context::Context;
use crate::resources::claims;
use crate::volumes::if_present;
use crate::volumes::inotify::DirectoryWatcher;

/// A socket exists a moment before its server listens, so the first retry is quick.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_mins(2));
/// The failed attempts after which a warning is logged.
const ATTEMPTS_BEFORE_WARNING: usize = 5;
/// How often the directory is listed if it cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest node ID that a CSINode takes.
const MAX_NODE_ID_BYTES: usize = 256;

/// Tells a socket from an earlier one at the same path: the inode, which may be reused, and the time of the last change.
type Identity = (u64, i64, i64);

/// A plugin that the kubelet has accepted.
enum Accepted {
    Csi(Registered),
    Dra(claims::Plugin),
}

/// Keeps the registry equal to the directory.
pub async fn run(context: &Arc<Context>) {
    let (csi, directory) = (&context.volumes.csi, context.volumes.csi.layout.registry());
    let watcher =
        DirectoryWatcher::new().inspect_err(|error| tracing::warn!(%error, "failed to start inotify; polling for CSI drivers")).ok();
    let events = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE | AddWatchFlags::IN_DELETE_SELF;
    let mut tasks: BTreeMap<PathBuf, (Identity, AbortOnDropHandle<()>)> = BTreeMap::new();
    let (mut is_first, mut warned) = (true, false);
    loop {
        let mut is_watched = watcher.is_some();
        let listed = list_sockets(&directory, |directory| is_watched &= watcher.as_ref().is_some_and(|it| it.add(directory, events)));
        match &listed {
            Ok(sockets) => {
                if std::mem::take(&mut is_first) {
                    csi.registry.reset(sockets.keys().cloned().collect());
                }
                let gone: Vec<_> = tasks.extract_if(.., |path, (identity, _)| sockets.get(path) != Some(identity)).collect();
                for (socket, (_, task)) in gone {
                    task.abort();
                    // Only a task that has ended cannot register its driver again.
                    let _ = task.await;
                    csi.registry.set(&socket, None);
                    tracing::info!(socket = %socket.display(), "a plugin's registration socket is gone");
                }
                for (socket, identity) in sockets {
                    let start = || (*identity, AbortOnDropHandle::new(tokio::spawn(serve(context.clone(), socket.clone()))));
                    tasks.entry(socket.clone()).or_insert_with(start);
                }
            }
            Err(error) if !warned => tracing::warn!(path = %directory.display(), %error, "failed to list the sockets of CSI drivers"),
            Err(_) => {}
        }
        warned = listed.is_err();
        match watcher.as_ref().filter(|_| is_watched && listed.is_ok()) {
            Some(watcher) => watcher.changed().await,
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// The sockets below `root`, except for hidden names. `watch` is called for each directory before it is read.
fn list_sockets(root: &Path, mut watch: impl FnMut(&Path)) -> io::Result<BTreeMap<PathBuf, Identity>> {
    create_directory(root)?;
    let (mut sockets, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(directory) = pending.pop() {
        watch(&directory);
        for entry in if_present(std::fs::read_dir(&directory))?.into_iter().flatten() {
            let entry = entry?;
            match if_present(entry.metadata())?.filter(|_| !entry.file_name().as_encoded_bytes().starts_with(b".")) {
                Some(found) if found.is_dir() => pending.push(entry.path()),
                Some(found) if found.file_type().is_socket() => {
                    sockets.insert(entry.path(), (found.ino(), found.mtime(), found.mtime_nsec()));
                }
                _ => {}
            }
        }
    }
    Ok(sockets)
}

/// Registers the driver behind a socket, and then follows it until the socket is gone.
async fn serve(context: Arc<Context>, socket: PathBuf) {
    for (attempt, delay) in RETRY_BACKOFF.delays().enumerate() {
        match register(&context, &socket).await {
            Ok(Accepted::Csi(registered)) => return serve_csi(&context, registered).await,
            Ok(Accepted::Dra(plugin)) => {
                context.volumes.csi.registry.set(&socket, None);
                return plugin.serve(&context).await;
            }
            Err(error) if attempt == ATTEMPTS_BEFORE_WARNING => {
                tracing::warn!(socket = %socket.display(), error, "failed to register a plugin; retrying");
            }
            Err(error) => tracing::debug!(socket = %socket.display(), error, "failed to register a plugin; retrying"),
        }
        context.volumes.csi.registry.set(&socket, None);
        tokio::time::sleep(delay).await;
    }
}

async fn register(context: &Context, socket: &Path) -> Result<Accepted, String> {
    let plugin =
        call(socket, QUERY_TIMEOUT, InfoRequest {}, |channel, request| async { RegistrationClient::new(channel).get_info(request).await });
    let plugin = plugin.await.map_err(|error| format!("GetInfo failed: {error}"))?;
    let accepted = match plugin.r#type.as_str() {
        "CSIPlugin" => accept(context, socket, plugin).await.map(Accepted::Csi),
        claims::PLUGIN_TYPE => claims::Plugin::new(&plugin, socket).map(Accepted::Dra),
        other => Err(format!("plugins of type {other:?} are not supported, only CSIPlugin and DRAPlugin")),
    };
    let status = RegistrationStatus { plugin_registered: accepted.is_ok(), error: accepted.as_ref().err().cloned().unwrap_or_default() };
    let notified = call(socket, QUERY_TIMEOUT, status, |channel, request| async {
        RegistrationClient::new(channel).notify_registration_status(request).await
    });
    let notified = notified.await;
    // The registrar exits when it is refused, so the reason for that comes first.
    let accepted = accepted.inspect_err(|error| tracing::info!(socket = %socket.display(), error, "refused a plugin"))?;
    notified.map_err(|error| format!("NotifyRegistrationStatus failed: {error}"))?;
    Ok(accepted)
}

async fn serve_csi(context: &Context, registered: Registered) {
    let (csi, socket, driver) = (&context.volumes.csi, registered.socket.clone(), registered.driver.clone());
    csi.registry.set(&socket, Some(registered));
    csi.records.forget_failures(&driver.name);
    csi.released.notify_one();
    tracing::info!(driver = driver.name, "registered a CSI driver");
    update_limit_periodically(context, &driver).await;
}

async fn accept(context: &Context, socket: &Path, plugin: PluginInfo) -> Result<Registered, String> {
    check_plugin(&plugin)?;
    let endpoint = if plugin.endpoint.is_empty() { socket.to_owned() } else { plugin.endpoint.trim_start_matches("unix://").into() };
    let driver = Arc::new(Driver::new(plugin.name, endpoint));
    let info = driver.node_get_info(Default::default()).await.map_err(|error| format!("NodeGetInfo failed: {error}"))?;
    check_node_info(&info, context.node.borrow().as_deref())?;
    Ok(Registered { socket: socket.to_owned(), driver, info })
}

fn check_plugin(plugin: &PluginInfo) -> Result<(), String> {
    if plugin.name.len() > 63 || !tricorn_meta::names::dns1123_subdomain(&plugin.name.to_lowercase()).is_empty() {
        return Err(format!("{:?} is not a valid name of a CSI driver", plugin.name));
    }
    if !plugin.supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
        return Err(format!("the driver supports the CSI versions {:?}, and the kubelet needs 1.x", plugin.supported_versions));
    }
    Ok(())
}

fn check_node_info(info: &NodeGetInfoResponse, node: Option<&Node>) -> Result<(), String> {
    if !(1..=MAX_NODE_ID_BYTES).contains(&info.node_id.len()) {
        return Err(format!("the driver's node ID must have 1 to {MAX_NODE_ID_BYTES} bytes"));
    }
    node.map_or(Ok(()), |node| super::node_info::missing_labels(info, node.labels()).map(drop))
}

/// The period can be set or changed at any time, so the CSIDriver is watched.
async fn update_limit_periodically(context: &Context, driver: &Arc<Driver>) {
    let by_name = watcher::Config::default().fields(&format!("metadata.name={}", driver.name));
    let mut events = retry_watch("csidrivers", watcher(Api::<CSIDriver>::all(context.client.clone()), by_name).boxed());
    let (mut period, mut updated) = (None::<Duration>, Instant::now());
    loop {
        tokio::select! {
            event = events.next() => match event {
                Some(Event::Apply(found) | Event::InitApply(found)) => {
                    period = found.spec.node_allocatable_update_period_seconds.map(|seconds| Duration::from_secs(seconds.unsigned_abs()));
                }
                Some(Event::Init | Event::Delete(_)) => period = None,
                Some(Event::InitDone) => {}
                None => return,
            },
            () = tokio::time::sleep(period.unwrap_or_default().saturating_sub(updated.elapsed())), if period.is_some() => {
                updated = Instant::now();
                context.volumes.csi.registry.update_limit(driver).await;
            }
        }
    }
}
