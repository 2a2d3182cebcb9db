//! Starts all parts in order, and ends them in the opposite one.

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Service;
use kube::runtime::{reflector, watcher};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::Recorder;

use crate::config::KubeletConfig;
use crate::context::{Context, Machine};
use crate::cri::Cri;
use crate::error::{Error, Result};
use crate::images::pull::ImagePuller;
use crate::manager::{Manager, Pods};
use crate::objects::ApiObjects;
use crate::pod::admission::NodeFeatures;
use crate::runtime::Containerd;
use crate::{cgroup, images, logs, node, server};

/// The node agent.
#[derive(Debug)]
pub struct Kubelet;

impl Kubelet {
    /// Runs a node until `stop` is cancelled: starts containerd, registers the Node, runs its pods, serves its port.
    ///
    /// To be called in the network namespace that the node is to have. Pods outlive it unless
    /// [`KubeletConfig::stop_pods_on_shutdown`] is set.
    ///
    /// # Errors
    /// When containerd does not come up, or `registries.yaml`, the port or the certificates cannot be used. What fails later is logged
    /// and tried again.
    pub fn run(config: KubeletConfig, client: kube::Client, stop: CancellationToken) -> BoxFuture<'static, Result<()>> {
        Box::pin(Self::work(config, client, stop))
    }

    async fn work(config: KubeletConfig, client: kube::Client, stop: CancellationToken) -> Result<()> {
        for path in [&config.pods_dir(), &config.pod_logs_dir] {
            std::fs::create_dir_all(path).map_err(Error::io("create", path))?;
            // What is in there is open to whichever user a container runs as: Secrets and tokens too.
            crate::volumes::set_mode(path, 0o750).map_err(Error::io("close to other users", path))?;
        }
        cgroup::ensure(&config.cgroup_root(), cgroup::Limits::default())?;
        for class in ["burstable", "besteffort"] {
            let limits = cgroup::Limits { cpu_shares: (class == "besteffort").then_some(2), ..Default::default() };
            cgroup::ensure(&format!("{}/{class}", config.cgroup_root()), limits)?;
        }
        let cri = Cri::new(&config.containerd_socket());
        let puller = ImagePuller::new(&config, cri.clone())?;
        config.host_resolver()?;
        crate::cni::drop_torn_results();
        let containerd = Containerd::start(&config, &cri).await?;
        let result = Self::with_runtime(config.clone(), client, cri, puller, stop).await;
        containerd.stop().await;
        if config.stop_pods_on_shutdown {
            let clean = tokio::task::spawn_blocking(move || crate::runtime::cleanup(&config)).await;
            if let Err(error) = clean {
                tracing::warn!(%error, "clean up after the node");
            }
        }
        result
    }

    async fn with_runtime(
        config: KubeletConfig,
        client: kube::Client,
        cri: Cri,
        puller: Arc<ImagePuller>,
        stop: CancellationToken,
    ) -> Result<()> {
        let socket = config.containerd_socket();
        images::durable::drop_unsynced(&socket).await?;
        images::import_pause(&socket).await?;
        preload(&socket, &config.images_dir).await;
        let machine = Machine::probe(&config);
        let (services, mut writer) = reflector::store::<Service>();
        // It does not end with `stop`: what the pods' workers say last is written, too.
        let (recorder, recording) = Recorder::new(client.clone(), "kubelet", &config.node_name, CancellationToken::new());
        let recording = AbortOnDropHandle::new(tokio::spawn(recording));
        let (listed, services_listed) = tokio::sync::watch::channel(false);
        let context = Arc::new(Context {
            objects: ApiObjects::new(client.clone()),
            volumes: crate::volumes::VolumeManager::new(&config, client.clone())?,
            features: NodeFeatures::detect(&config.allowed_unsafe_sysctls),
            config,
            cri,
            images: puller,
            client: client.clone(),
            recorder,
            services,
            services_listed,
            pod_range: tokio::sync::watch::Sender::default(),
            machine,
        });
        let pods = Pods::default();
        let server = server::Server::bind(context.clone(), pods.clone()).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(server.run(stop.clone()));
        tasks.spawn(lasting("the node's status", &context, &stop, node::run));
        tasks.spawn(lasting("the node's lease", &context, &stop, node::lease::run));
        tasks.spawn(lasting("rotating logs", &context, &stop, logs::rotate));
        tasks.spawn(lasting("syncing images", &context, &stop, images::durable::keep_synced));
        let keep = move |event| {
            writer.apply_watcher_event(&event);
            if matches!(event, watcher::Event::InitDone) {
                listed.send_replace(true);
            }
        };
        tasks.spawn(tricorn_client::follow(kube::Api::<Service>::all(client), watcher::Config::default(), stop.clone(), keep));
        Manager::new(context.clone(), pods, stop).run().await;
        while tasks.join_next().await.is_some() {}
        drop(context);
        // The recorder ends when its last holder has; a server that is away must not keep the node from ending.
        let _ = tokio::time::timeout(std::time::Duration::from_secs(2), recording).await;
        Ok(())
    }
}

/// `work`, begun again if it panics.
fn lasting<F: Future<Output = ()>>(
    what: &'static str,
    context: &Arc<Context>,
    stop: &CancellationToken,
    work: fn(Arc<Context>, CancellationToken) -> F,
) -> impl Future<Output = ()> + use<F> {
    let (context, stop) = (context.clone(), stop.clone());
    tricorn_client::persist(what, stop.clone(), move || work(context.clone(), stop.clone()))
}

/// Imports every archive of a directory. One that cannot be imported is logged and left out.
async fn preload(socket: &Path, directory: &Path) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    paths.sort();
    for path in paths {
        let name = path.display().to_string();
        let imported = match std::fs::File::open(&path) {
            Ok(file) => images::import(socket, &name, file).await,
            Err(source) => Err(Error::io("open", &path)(source)),
        };
        match imported {
            Ok(images) => tracing::info!(archive = name, ?images, "imported"),
            Err(error) => tracing::warn!(archive = name, %error, "import"),
        }
    }
}
