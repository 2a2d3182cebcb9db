//! Starts the kubelet's components in order, and stops them in reverse order.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::Recorder;

use crate::config::KubeletConfig;
use crate::context::Context;
use crate::cri::Cri;
use crate::error::{Error, Result};
use crate::images::pull::ImagePuller;
use crate::network::NodeNetwork;
use crate::pod_manager::PodManager;
use crate::runtime::Runtime;
use crate::{eviction, images, logs, metrics, node, resources, runtime, server, shutdown, sources, stats, volumes};

/// How long the last events may take. An unreachable server must not block the shutdown.
const EVENT_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The node agent.
#[derive(Debug)]
pub struct Kubelet;

impl Kubelet {
    /// Runs a node until `stop` is cancelled: starts the container runtime, registers the Node, runs its pods, serves its port.
    ///
    /// Call it in the node's network namespace. Pods keep running after it returns.
    ///
    /// # Errors
    /// If the runtime does not start, or `registries.yaml`, the port or the certificates cannot be used. Later failures are logged and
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
        let client = metrics::measured_client(client);
        // The files below the pods' directories, Secrets and tokens included, are readable by whichever user a container runs as.
        for (path, mode) in [(&config.pods_dir(), 0o750), (&config.pod_logs_dir, 0o750), (&config.checkpoints_dir(), 0o700)] {
            std::fs::create_dir_all(path).map_err(Error::io("create", path))?;
            volumes::set_mode(path, mode).map_err(Error::io("set the permissions of", path))?;
        }
        let cri = Cri::new(&config.runtime_socket());
        let puller = ImagePuller::new(&config, cri.clone())?;
        config.host_resolver()?;
        let runtime = Runtime::start(&config, &cri).await?;

        // The recorder outlives `stop`, so that the pod workers' last events are written.
        let (recorder, recording) = Recorder::new(client.clone(), "kubelet", &config.node_name, CancellationToken::new());
        let recording = AbortOnDropHandle::new(tokio::spawn(recording));
        let context = Context::new(config, cri, runtime.info.clone(), puller, client, recorder, network);
        let result = async { Self::run_managers(Arc::new(context?), stop).await }.await;
        // The recorder ends once its last clone is dropped.
        let _ = tokio::time::timeout(EVENT_FLUSH_TIMEOUT, recording).await;
        runtime.stop().await;
        result
    }

    async fn run_managers(context: Arc<Context>, stop: CancellationToken) -> Result<()> {
        context.resources.start().await?;
        context.volumes.start().await?;
        let server = server::Server::bind(context.clone()).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(server.run(stop.clone()));
        tasks.spawn(supervised("pods API", &context, &stop, server::pods_api::run));
        tasks.spawn(supervised("node status", &context, &stop, node::run));
        tasks.spawn(supervised("node lease", &context, &stop, node::lease::run));
        tasks.spawn(supervised("sources", &context, &stop, sources::run));
        tasks.spawn(supervised("resource manager", &context, &stop, resources::run));
        tasks.spawn(supervised("volume manager", &context, &stop, volumes::run));
        tasks.spawn(supervised("runtime upkeep", &context, &stop, runtime::run));
        tasks.spawn(supervised("image garbage collection", &context, &stop, images::gc::run));
        tasks.spawn(supervised("log rotation", &context, &stop, logs::rotate));
        tasks.spawn(supervised("stats", &context, &stop, stats::run));
        tasks.spawn(supervised("eviction manager", &context, &stop, eviction::run));
        tasks.spawn(supervised("shutdown manager", &context, &stop, shutdown::run));
        PodManager::new(context, stop).run().await;
        while tasks.join_next().await.is_some() {}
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
