//! Starts the kubelet's components in order, and stops them in reverse order.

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
use crate::network::NodeNetwork;
use crate::object_cache::ObjectCache;
use crate::pod::admission::NodeFeatures;
use crate::pod_manager::{PodManager, Pods};
use crate::runtime::Containerd;
use crate::{cgroup, images, logs, node, server};

/// The node agent.
#[derive(Debug)]
pub struct Kubelet;

impl Kubelet {
    /// Runs a node until `stop` is cancelled: starts containerd, registers the Node, runs its pods, serves its port.
    ///
    /// Call it in the node's network namespace. Pods keep running after it returns, unless
    /// [`KubeletConfig::stop_pods_on_shutdown`] is set.
    ///
    /// # Errors
    /// If containerd does not start, or `registries.yaml`, the port or the certificates cannot be used. Later failures are logged and
    /// retried.
    pub fn run(
        config: KubeletConfig,
        client: kube::Client,
        network: Arc<dyn NodeNetwork>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, Result<()>> {
        Box::pin(Self::work(config, client, network, stop))
    }

    async fn work(config: KubeletConfig, client: kube::Client, network: Arc<dyn NodeNetwork>, stop: CancellationToken) -> Result<()> {
        for path in [&config.pods_dir(), &config.pod_logs_dir] {
            std::fs::create_dir_all(path).map_err(Error::io("create", path))?;
            // The files below, Secrets and tokens included, are readable by whichever user a container runs as.
            crate::volumes::set_mode(path, 0o750).map_err(Error::io("set the permissions of", path))?;
        }
        cgroup::ensure(&config.cgroup_root(), cgroup::Limits::default())?;
        for class in ["burstable", "besteffort"] {
            let limits = cgroup::Limits { cpu_shares: (class == "besteffort").then_some(2), ..Default::default() };
            cgroup::ensure(&format!("{}/{class}", config.cgroup_root()), limits)?;
        }
        let cri = Cri::new(&config.containerd_socket());
        let puller = ImagePuller::new(&config, cri.clone())?;
        config.host_resolver()?;
        crate::cni::remove_corrupt_results();
        let containerd = Containerd::start(&config, &cri).await?;
        let result = Self::with_runtime(config.clone(), client, network, cri, puller, stop).await;
        containerd.stop().await;
        if config.stop_pods_on_shutdown {
            let clean = tokio::task::spawn_blocking(move || crate::runtime::cleanup(&config)).await;
            if let Err(error) = clean {
                tracing::warn!(%error, "failed to clean up the node's processes, mounts and cgroups");
            }
        }
        result
    }

    async fn with_runtime(
        config: KubeletConfig,
        client: kube::Client,
        network: Arc<dyn NodeNetwork>,
        cri: Cri,
        puller: Arc<ImagePuller>,
        stop: CancellationToken,
    ) -> Result<()> {
        let socket = config.containerd_socket();
        images::durable::drop_unsynced(&socket).await?;
        images::import_pause(&socket).await?;
        import_archives(&socket, &config.images_dir).await;
        let machine = Machine::detect(&config);
        let (services, mut writer) = reflector::store::<Service>();
        // The recorder outlives `stop`, so that the pod workers' last events are written.
        let (recorder, recording) = Recorder::new(client.clone(), "kubelet", &config.node_name, CancellationToken::new());
        let recording = AbortOnDropHandle::new(tokio::spawn(recording));
        let (listed, services_synced) = tokio::sync::watch::channel(false);
        let context = Arc::new(Context {
            objects: ObjectCache::new(client.clone()),
            volumes: crate::volumes::VolumeManager::new(&config, client.clone())?,
            features: NodeFeatures::detect(&config.allowed_unsafe_sysctls),
            config,
            cri,
            images: puller,
            client: client.clone(),
            recorder,
            services,
            services_synced,
            pod_cidr: tokio::sync::watch::Sender::default(),
            network,
            machine,
        });
        let pods = Pods::default();
        let server = server::Server::bind(context.clone(), pods.clone()).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(server.run(stop.clone()));
        tasks.spawn(supervised("node status", &context, &stop, node::run));
        tasks.spawn(supervised("node lease", &context, &stop, node::lease::run));
        tasks.spawn(supervised("log rotation", &context, &stop, logs::rotate));
        tasks.spawn(supervised("image layer sync", &context, &stop, images::durable::keep_synced));
        let store_service = move |event| {
            writer.apply_watcher_event(&event);
            if matches!(event, watcher::Event::InitDone) {
                listed.send_replace(true);
            }
        };
        tasks.spawn(tricorn_client::reflect(kube::Api::<Service>::all(client), watcher::Config::default(), stop.clone(), store_service));
        PodManager::new(context.clone(), pods, stop).run().await;
        while tasks.join_next().await.is_some() {}
        drop(context);
        // The recorder ends once its last clone is dropped. An unreachable server must not block the shutdown.
        let _ = tokio::time::timeout(std::time::Duration::from_secs(2), recording).await;
        Ok(())
    }
}

/// Runs `work`, and restarts it after a panic.
fn supervised<F: Future<Output = ()>>(
    what: &'static str,
    context: &Arc<Context>,
    stop: &CancellationToken,
    work: fn(Arc<Context>, CancellationToken) -> F,
) -> impl Future<Output = ()> + use<F> {
    let (context, stop) = (context.clone(), stop.clone());
    tricorn_client::restart_on_panic(what, stop.clone(), move || work(context.clone(), stop.clone()))
}

/// Imports every image archive in a directory. An archive that fails is logged and skipped.
async fn import_archives(socket: &Path, directory: &Path) {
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
            Ok(images) => tracing::info!(archive = name, images = images.join(","), "imported an image archive"),
            Err(error) => tracing::warn!(archive = name, %error, "failed to import an image archive"),
        }
    }
}
