//! `--worker`: runs an agent in the server's process. Neither waits for the other, so pods are looked after without a quorum.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_cluster::join::{OwnServer, keep_role_labels, share_data_dir};
use tricorn_net::Backoff;

use super::Running;
use super::manifests::admin_client;
use crate::agent;
use crate::process::{allocator, lock};

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The back-off is reset once the worker has run this long.
const STABLE_RUN_TIME: Duration = Duration::from_mins(1);
/// How long a server that shuts down still serves its worker, which writes its last events.
const WORKER_STOP_GRACE: Duration = Duration::from_secs(1);

/// The settings of a server's worker.
#[derive(Clone)]
pub struct Config {
    agent: agent::Config,
    /// Carries a client from the server, once that serves, to the worker.
    own_server: watch::Sender<Option<kube::Client>>,
}

impl Config {
    /// A worker with these settings.
    pub fn new(agent: agent::Config) -> Self {
        Self { agent, own_server: watch::Sender::default() }
    }
}

/// Locks the data directory and runs the server, with its worker if it has one, until `stop` is cancelled or the server fails.
pub async fn run_with_server(config: super::Config, stop: CancellationToken) -> Result<()> {
    let _lock = lock::acquire(&config.join.data_dir)?;
    share_data_dir(&config.join, config.worker.is_some())?;
    let Some(Config { agent, own_server }) = config.worker.clone() else { return Box::pin(super::run(config, stop)).await };
    allocator::allow_huge_pages_in_children();
    let stop_server = CancellationToken::new();
    let server = async {
        let served = Box::pin(super::run(config, stop_server.clone())).await;
        stop.cancel();
        served
    };
    let worker = async {
        // A thread of its own, because the server blocks this one while it opens the store.
        let (own_server, stop_worker) = (own_server.subscribe(), stop.clone());
        let mut task = tokio::task::spawn_blocking(move || Handle::current().block_on(supervise(agent, own_server, stop_worker)));
        let grace = async {
            stop.cancelled().await;
            tokio::time::sleep(WORKER_STOP_GRACE).await;
        };
        let ended = tokio::select! {
            ended = &mut task => Some(ended),
            () = grace => None,
        };
        stop_server.cancel();
        match ended {
            Some(ended) => ended,
            None => task.await,
        }
    };
    // The server goes first, so that the worker finds the API's port open.
    let (served, worked) = tokio::join!(biased; server, worker);
    served.and(worked.context("run the worker"))
}

/// Restarts a worker that fails. Exiting instead would let one bad file, on every host, take the control plane down.
async fn supervise(config: agent::Config, own_server: OwnServer, stop: CancellationToken) {
    let mut failures = 0;
    while !stop.is_cancelled() {
        let started = Instant::now();
        let Err(error) = Box::pin(agent::run(&config, Some(&own_server), &stop)).await else { return };
        if started.elapsed() > STABLE_RUN_TIME {
            failures = 0;
        }
        let delay = RESTART_BACKOFF.delay(failures);
        tracing::error!(error = format!("{error:#}"), retry_seconds = delay.as_secs(), "this server's worker failed; retrying");
        stop.run_until_cancelled(tokio::time::sleep(delay)).await;
        failures = failures.saturating_add(1);
    }
}

/// What a serving server does for its worker until `stop` is cancelled: lets it join, and labels its Node.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let Some(worker) = &server.config.worker else { return Ok(()) };
    let admin = admin_client(server.api, "tricorn:server", stop).await;
    worker.own_server.send_replace(Some(admin.clone()));
    keep_role_labels(admin, &worker.agent.join.name, stop).await;
    worker.own_server.send_replace(None);
    Ok(())
}
