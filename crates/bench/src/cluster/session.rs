//! One run on one control plane: what all loads use to send requests, wait and measure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tricorn_schema::protobuf;

use super::client::{ApiClient, Request, STRATEGIC_PATCH};
use super::control_plane::ControlPlane;
use super::manifests::Scope;
use super::nodes::{NodesConfig, SimulatedNodes};
use super::resource::{NAMESPACES, PODS, Resource};
use super::tracker::{Group, Tracker};
use super::wire::{self, Object};
use super::{ClusterArgs, Environment, Row};
use crate::Measurement;
use crate::measure::{Run, Tally};
use crate::process::wait_until_idle_above;

/// The shortest pause between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A check that lists objects is followed by a pause this many times as long, so that it adds little to the load.
const POLL_PAUSE_FACTOR: u32 = 5;
/// The group of the namespace that is written to in order to read the store's revision.
pub(super) const MARKER_GROUP: &str = "marker";

pub(super) struct Session<'a> {
    pub args: &'a ClusterArgs,
    pub control_plane: ControlPlane,
    pub client: ApiClient,
    pub config: NodesConfig,
    pub nodes: Option<SimulatedNodes>,
    pub tracker: Arc<Mutex<Tracker>>,
    /// The share of a core that the control plane uses for heartbeats alone.
    pub background_cpu_share: f64,
    pub rows: Vec<Row>,
    environment: &'a Environment<'a>,
}

/// The counters at the start of a row.
pub(super) struct Baseline {
    name: String,
    pub time: Instant,
    writes: u64,
    retries: u64,
}

impl<'a> Session<'a> {
    pub fn new(args: &'a ClusterArgs, control_plane: ControlPlane, client: ApiClient, environment: &'a Environment<'a>) -> Self {
        let config = NodesConfig { dedicated: true, ..NodesConfig::new(&format!("bench-{:08x}", rand::random::<u32>()), args.nodes) };
        let (nodes, tracker, rows) = (None, Arc::default(), Vec::new());
        Self { args, control_plane, client, config, nodes, tracker, background_cpu_share: 0.0, rows, environment }
    }

    pub fn scope(&self, group: &str) -> Scope {
        Scope::new(&self.config.name, group)
    }

    /// Creates the namespace of a group, and waits until pods can be created in it.
    pub async fn create_scope(&self, group: &str) -> Result<Scope> {
        let scope = self.scope(group);
        self.create_namespace(&scope).await?;
        Ok(scope)
    }

    pub async fn create_namespace(&self, scope: &Scope) -> Result<()> {
        self.client.create(NAMESPACES, json!({"metadata": scope.cluster_metadata(&scope.namespace)})).await?;
        self.wait_until_accepted(Request::create(PODS, scope.pod("probe", 0, &json!({})))?).await
    }

    /// Waits until every server accepts a dry run of `request`: each learns of service accounts, classes and CRDs with a delay.
    pub async fn wait_until_accepted(&self, request: Request) -> Result<()> {
        let (request, start) = (request.dry_run(), Instant::now());
        for server in self.client.each_server() {
            loop {
                let response = server.send(&request).await?;
                if !matches!(response.status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) || start.elapsed() > self.stall_timeout() {
                    response.success(&request)?;
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Runs `count` operations, `--clients` at a time, and returns when each began and ended.
    pub async fn for_each(&self, count: usize, operation: impl AsyncFn(usize) -> Result<()>) -> Result<Vec<(Instant, Instant)>> {
        let timed = async |number| {
            let start = Instant::now();
            operation(number).await.map(|()| (number, (start, Instant::now())))
        };
        let mut spans: Vec<_> = stream::iter(0..count).map(timed).buffer_unordered(self.args.clients).try_collect().await?;
        spans.sort_unstable_by_key(|(number, _)| *number);
        Ok(spans.into_iter().map(|(_, span)| span).collect())
    }

    /// Waits until `count` returns at least `target`. Fails if it reaches no new maximum for `--stall-timeout`, or the nodes have an error.
    pub async fn wait_for(&self, what: &str, target: usize, count: impl AsyncFn() -> Result<usize>) -> Result<()> {
        let (mut best, mut since) = (0, Instant::now());
        loop {
            let start = Instant::now();
            let reached = count().await.with_context(|| format!("count {what}"))?;
            if reached >= target {
                return Ok(());
            }
            if reached > best {
                (best, since) = (reached, Instant::now());
            }
            self.check_nodes()?;
            ensure!(since.elapsed() < self.stall_timeout(), "{reached} of {target} {what}, and no more for {:?}", self.stall_timeout());
            tokio::time::sleep(POLL_INTERVAL.max(start.elapsed() * POLL_PAUSE_FACTOR)).await;
        }
    }

    /// Waits until the sum of `count` over the scope's objects reaches `target`.
    pub async fn wait_for_objects(&self, resource: Resource, scope: &Scope, target: usize, count: impl Fn(&Value) -> usize) -> Result<()> {
        let selection = resource.selection(&scope.namespace, &scope.selector());
        self.wait_for(&format!("done in the {}s", resource.kind), target, async || self.sum(resource, &selection, &count).await).await
    }

    /// Lists a selection and sums `count` over its objects.
    pub async fn sum(&self, resource: Resource, selection: &str, count: impl Fn(&Value) -> usize) -> Result<usize> {
        let mut sum = 0;
        let add = |raw: bytes::Bytes| {
            sum += count(&protobuf::decode(&protobuf::wrap_in_envelope(resource.api_version, resource.kind, &raw))?);
            Ok(())
        };
        self.client.list(selection, add).await?;
        Ok(sum)
    }

    /// Waits until a selection is empty.
    pub async fn wait_until_gone(&self, what: &str, selection: &str) -> Result<()> {
        let left = async || anyhow::Ok(self.client.list_metadata(selection).await?.len());
        let total = left().await?;
        self.wait_for(&format!("{what} gone"), total, async || Ok(total.saturating_sub(left().await?))).await
    }

    /// Reads what the pod watch has seen of a scope's pods.
    pub fn pods<T>(&self, scope: &Scope, read: impl FnOnce(&mut Group) -> T) -> T {
        read(self.tracker.lock().group(&scope.group))
    }

    /// Waits until `count` more pods of the scope have started, and returns their names and start times.
    pub async fn take_started(&self, scope: &Scope, count: usize) -> Result<Vec<(Box<str>, Instant)>> {
        self.wait_for("pods started", count, async || Ok(self.pods(scope, |pods| pods.started.len()))).await?;
        Ok(self.pods(scope, |pods| std::mem::take(&mut pods.started)))
    }

    /// Waits until `count` more pods of the scope are gone, and returns when each went.
    pub async fn take_deleted(&self, scope: &Scope, count: usize) -> Result<Vec<Instant>> {
        self.wait_for("pods deleted", count, async || Ok(self.pods(scope, |pods| pods.deleted.len()))).await?;
        Ok(self.pods(scope, |pods| std::mem::take(&mut pods.deleted)))
    }

    /// Waits until the work that prepared a row is over, so that it is not counted.
    pub async fn wait_until_idle(&self) {
        wait_until_idle_above(&self.control_plane.pids(), self.background_cpu_share).await;
    }

    /// Begins a row.
    pub async fn begin(&self, name: &str) -> Result<(Baseline, Run)> {
        (self.environment.progress)(&format!("{}: {name}", self.control_plane.side()));
        let (writes, retries) = (self.store_writes().await?, self.client.retries());
        Ok((Baseline { name: name.to_owned(), time: Instant::now(), writes, retries }, self.begin_run()))
    }

    pub fn begin_run(&self) -> Run {
        Run::begin(&self.control_plane.pids()).with_background(self.background_cpu_share)
    }

    /// Ends a row whose operations took these times.
    pub async fn end(&mut self, (baseline, run): (Baseline, Run), latencies: impl IntoIterator<Item = Duration>) -> Result<()> {
        let mut tally = Tally::default();
        latencies.into_iter().for_each(|latency| tally.success(latency));
        self.record(baseline, run.end("", tally).await).await
    }

    /// Ends a row whose operations all count from its beginning, and ended at these times.
    pub async fn end_at(&mut self, row: (Baseline, Run), ends: impl IntoIterator<Item = Instant>) -> Result<()> {
        let start = row.0.time;
        self.end(row, ends.into_iter().map(|end| end - start)).await
    }

    /// Stores and prints a row.
    pub async fn record(&mut self, baseline: Baseline, measured: Measurement) -> Result<()> {
        if let Some(error) = &measured.first_error {
            bail!("{}: {error}", baseline.name);
        }
        self.check_nodes()?;
        // One write is the reading of the revision.
        let store_writes = self.store_writes().await?.saturating_sub(baseline.writes + 1);
        let measured = Measurement { workload: baseline.name, latencies: Vec::new(), ..measured };
        let row = Row { measured, store_writes, retries: self.client.retries() - baseline.retries };
        (self.environment.print)(&row.to_line(self.control_plane.side()));
        self.rows.push(row);
        Ok(())
    }

    /// The store's revision, less the nodes' heartbeats. A read could be answered from a cache with an older one, so this writes.
    async fn store_writes(&self) -> Result<u64> {
        let patch = json!({"metadata": {"annotations": {"tricorn-bench-marker": rand::random::<u64>().to_string()}}});
        let request = Request::json(Method::PATCH, NAMESPACES.object("", &self.scope(MARKER_GROUP).namespace), STRATEGIC_PATCH, &patch);
        let version = wire::decode::<Object>(&self.client.call(&request).await?)?.metadata.resource_version;
        let revision: u64 = version.parse().with_context(|| format!("the resourceVersion {version} is not a number"))?;
        Ok(revision.saturating_sub(self.nodes.as_ref().map_or(0, SimulatedNodes::heartbeat_writes)))
    }

    fn check_nodes(&self) -> Result<()> {
        match self.nodes.as_ref().and_then(SimulatedNodes::first_error) {
            Some(error) => bail!("a simulated node failed: {error}"),
            None => Ok(()),
        }
    }

    fn stall_timeout(&self) -> Duration {
        Duration::from_secs(self.args.stall_timeout)
    }
}

/// The durations of [`Session::for_each`]'s operations.
pub(super) fn durations(spans: Vec<(Instant, Instant)>) -> impl Iterator<Item = Duration> {
    spans.into_iter().map(|(start, end)| end - start)
}
