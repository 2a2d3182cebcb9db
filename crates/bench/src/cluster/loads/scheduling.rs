//! Loads that create pods directly. A pod's latency runs from its create request until it is seen ready.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::client::Request;
use crate::cluster::manifests::Scope;
use crate::cluster::nodes::NUMBER_LABEL;
use crate::cluster::resource::{PODS, PRIORITY_CLASSES};
use crate::cluster::session::Session;

/// The `app` label of the measured pods.
const APP: &str = "web";

pub(super) async fn plain(session: &mut Session<'_>, name: &str) -> Result<()> {
    measure(session, name, session.args.pods, &json!({})).await
}

pub(super) async fn anti_affinity(session: &mut Session<'_>, name: &str) -> Result<()> {
    let term = json!({"labelSelector": {"matchLabels": {"app": APP}}, "topologyKey": "kubernetes.io/hostname"});
    let spec = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
    measure(session, name, session.args.anti_affinity_pods.min(session.args.nodes), &spec).await
}

pub(super) async fn zone_spread(session: &mut Session<'_>, name: &str) -> Result<()> {
    let constraint = json!({
        "maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": APP}},
    });
    measure(session, name, session.args.spread_pods, &json!({"topologySpreadConstraints": [constraint]})).await
}

/// Fills some nodes with one large pod each, and then creates as many large pods for the same nodes. The victims have a negative priority
/// and the others the default, so that no pod of a real workload can be preempted.
pub(super) async fn preemption(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (count, scope) = (session.args.preemptions.min(session.args.nodes), session.create_scope(name).await?);
    let class = &scope.namespace;
    session.client.create(PRIORITY_CLASSES, json!({"metadata": scope.cluster_metadata(class), "value": -1_000_000_000})).await?;
    let mut containers = scope.pod_template(APP)["spec"]["containers"].take();
    containers[0]["resources"]["requests"]["cpu"] = json!((session.config.cpus / 2 + 1).to_string());
    let first_nodes = json!({"matchExpressions": [{"key": NUMBER_LABEL, "operator": "Lt", "values": [count.to_string()]}]});
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [first_nodes]}}});
    let large = json!({"containers": containers, "affinity": affinity});
    let mut victim = large.clone();
    victim["priorityClassName"] = json!(class);
    session.wait_until_accepted(Request::create(PODS, scope.pod("victim", 0, &victim))?).await?;
    start_pods(session, &scope, "victim", count, &victim).await.context("start the victims")?;
    session.wait_until_idle().await;
    let row = session.begin(name).await?;
    let latencies = start_pods(session, &scope, APP, count, &large).await?;
    session.take_deleted(&scope, count).await?;
    session.end(row, latencies).await
}

async fn measure(session: &mut Session<'_>, name: &str, count: usize, spec: &Value) -> Result<()> {
    let scope = session.create_scope(name).await?;
    let row = session.begin(name).await?;
    let latencies = start_pods(session, &scope, APP, count, spec).await?;
    session.end(row, latencies).await
}

/// Creates pods and waits until they are ready. Returns how long each took.
async fn start_pods(session: &Session<'_>, scope: &Scope, app: &str, count: usize, spec: &Value) -> Result<Vec<Duration>> {
    let requests = session.for_each(count, async |number| session.client.create(PODS, scope.pod(app, number, spec)).await).await?;
    let latency = |(name, ready): (Box<str>, std::time::Instant)| {
        let request = name.rsplit_once('-').and_then(|(_, number)| requests.get(number.parse::<usize>().ok()?));
        Ok(ready - request.with_context(|| format!("the pod {name} was not created by the benchmark"))?.0)
    };
    session.take_started(scope, count).await?.into_iter().map(latency).collect()
}
