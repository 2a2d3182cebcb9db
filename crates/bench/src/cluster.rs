//! `tricorn bench cluster`: loads on a whole control plane, with [simulated nodes](nodes).

mod args;
mod client;
mod control_plane;
mod loads;
mod manifests;
pub mod nodes;
mod report;
mod resource;
mod session;
mod tracker;
mod wire;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use tokio_util::sync::CancellationToken;

pub use self::args::{ClusterArgs, ClusterLoad};
use self::client::ApiClient;
use self::control_plane::ControlPlane;
pub use self::report::{ClusterResults, Row};
use self::session::Session;
use crate::ProgressFn;

const INTERRUPTED: &str = "interrupted before the benchmark finished";

/// What a run needs from the program that it is part of.
pub struct Environment<'a> {
    /// The Tricorn binary to start, unless the arguments name another.
    pub binary: &'a Path,
    /// A directory for the data and logs of the servers that are started.
    pub dir: &'a Path,
    /// Ends the run early. What it has created is still deleted.
    pub cancel: &'a CancellationToken,
    /// Gets the name of each step when it starts.
    pub progress: ProgressFn<'a>,
    /// Gets each row as a line of text when it is done.
    pub print: ProgressFn<'a>,
}

/// Runs the loads on the cluster of `--kubeconfig`. Without that, starts Tricorn and then upstream's control plane, and runs them on each.
pub async fn run(args: &ClusterArgs, environment: &Environment<'_>) -> Result<ClusterResults> {
    args.check()?;
    (environment.print)(report::HEADER);
    if let Some(kubeconfig) = &args.kubeconfig {
        let existing = ControlPlane::Existing { kubeconfig: kubeconfig.clone(), pids: args.pids.clone() };
        return Ok(ClusterResults { ours: measure(args, existing, environment).await?, upstream: None });
    }
    (environment.progress)("starting Tricorn");
    let binary = args.binary.as_deref().unwrap_or(environment.binary);
    let starting = Box::pin(ControlPlane::start_tricorn(binary, args.servers, environment.dir));
    let tricorn = environment.cancel.run_until_cancelled(starting).await.context(INTERRUPTED)??;
    let ours = measure(args, tricorn, environment).await?;
    let Some(programs) = &args.upstream else { return Ok(ClusterResults { ours, upstream: None }) };
    (environment.progress)("starting upstream's control plane");
    let starting = Box::pin(ControlPlane::start_upstream(programs, &args.etcd, args.servers, environment.dir));
    let upstream = environment.cancel.run_until_cancelled(starting).await.context(INTERRUPTED)??;
    Ok(ClusterResults { ours, upstream: Some(measure(args, upstream, environment).await?) })
}

/// Runs the loads, and then stops the control plane or cleans up in it.
async fn measure(args: &ClusterArgs, control_plane: ControlPlane, environment: &Environment<'_>) -> Result<Vec<Row>> {
    let pids = control_plane.pids();
    ensure!(pids.is_empty() || crate::process::usage(&pids).is_some(), "read the CPU time of the processes {pids:?}: one does not exist");
    let client = ApiClient::from_kubeconfigs(&control_plane.kubeconfigs()).await?;
    let mut session = Session::new(args, control_plane, client, environment);
    let measured = environment.cancel.run_until_cancelled(Box::pin(loads::run(&mut session))).await.context(INTERRUPTED).flatten();
    let measured = measured.with_context(|| session.control_plane.describe());
    if !matches!(session.control_plane, ControlPlane::Existing { .. }) {
        return measured.map(|()| session.rows);
    }
    (environment.progress)("deleting what the benchmark has created");
    let cleaned = Box::pin(loads::clean_up(&mut session)).await;
    let cleaned = cleaned.with_context(|| format!("clean up: delete what is left by the label {}", session.config.selector()));
    if let (Err(_), Err(error)) = (&measured, &cleaned) {
        (environment.print)(&format!("{error:#}"));
    }
    measured.and(cleaned).map(|()| session.rows)
}
