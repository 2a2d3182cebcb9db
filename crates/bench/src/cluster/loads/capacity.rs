//! The load that fills the cluster: it creates pods through Deployments, checks them, may kill the leader, and deletes them.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use prost::Message;
use serde_json::json;
use tricorn_meta::Quantity;

use super::workloads::{app, started};
use crate::cluster::control_plane::ControlPlane;
use crate::cluster::manifests::{GROUP_LABEL, Scope};
use crate::cluster::nodes::NodesConfig;
use crate::cluster::resource::{DEPLOYMENTS, PODS, REPLICA_SETS};
use crate::cluster::session::Session;
use crate::cluster::wire::Pod;
use crate::measure::Tally;

/// The most pods in one namespace, which is upstream's tested limit.
const PODS_PER_NAMESPACE: usize = 3_000;
/// How long a new leader's writes are counted after its controllers have acted.
const FAILOVER_OBSERVATION: Duration = Duration::from_secs(10);

pub(super) async fn run(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (pods, replicas, scope) = (session.args.pods, session.args.replicas, session.scope(name));
    let (deployments, per_namespace) = (pods.div_ceil(replicas), (PODS_PER_NAMESPACE / replicas).max(1));
    let scope_of = |deployment: usize| Scope { namespace: format!("{}-{}", scope.namespace, deployment / per_namespace), ..scope.clone() };
    for first in (0..deployments).step_by(per_namespace) {
        session.create_namespace(&scope_of(first)).await?;
    }

    let row = session.begin("capacity-create").await?;
    let create = async |number: usize| {
        let spec = json!({"replicas": replicas.min(pods - number * replicas)});
        session.client.create(DEPLOYMENTS, scope_of(number).workload(&app(number), &spec)).await
    };
    session.for_each(deployments, create).await?;
    let ready = started(session, &scope, pods).await?;
    session.end_at(row, ready).await?;

    let (baseline, run) = session.begin("capacity-list").await?;
    let census = check_pods(session, &scope).await?;
    session.record(baseline, run.end_counted(census.listed).await).await?;

    if session.args.failover && matches!(session.control_plane, ControlPlane::Tricorn(_)) {
        let (namespace, name) = census.pods.iter().next().context("there is no pod")?;
        fail_over(session, &scope, PODS.object(namespace, name)).await.context("fail over")?;
    }
    drop(census);

    let row = session.begin("capacity-delete").await?;
    let delete = async |number| session.client.delete(DEPLOYMENTS.object(&scope_of(number).namespace, &app(number))).await;
    session.for_each(deployments, delete).await?;
    let gone = session.take_deleted(&scope, pods).await?;
    for resource in [PODS, REPLICA_SETS, DEPLOYMENTS] {
        session.wait_until_gone(&format!("{}s", resource.kind), &resource.selection("", &scope.selector())).await?;
    }
    session.end_at(row, gone).await
}

/// Kills the leader and deletes a pod. The row's latency runs from the kill until the pod's replacement is ready, and its writes are all
/// those until [`FAILOVER_OBSERVATION`] later. The killed server is then restarted.
async fn fail_over(session: &mut Session<'_>, scope: &Scope, pod: String) -> Result<()> {
    let (baseline, _) = session.begin("capacity-failover").await?;
    let ControlPlane::Tricorn(servers) = &mut session.control_plane else { return Ok(()) };
    let leader = servers.leader().await?;
    let killed = Instant::now();
    servers.kill(leader).await?;
    // Only the servers that are left can be measured.
    let run = session.begin_run();
    session.client.delete(pod).await?;
    let mut tally = Tally::default();
    started(session, scope, 1).await?.into_iter().for_each(|ready| tally.success(ready - killed));
    let measured = run.end("", tally).await;
    session.take_deleted(scope, 1).await?;
    tokio::time::sleep(FAILOVER_OBSERVATION).await;
    session.record(baseline, measured).await?;
    if let ControlPlane::Tricorn(servers) = &mut session.control_plane {
        servers.restart(leader).await?;
    }
    check_pods(session, scope).await?;
    session.wait_until_idle().await;
    Ok(())
}

/// Lists the pods of all loads in pages. Those of this load must all be there once and be ready, and none may have been replaced.
async fn check_pods(session: &Session<'_>, scope: &Scope) -> Result<Census> {
    let mut census = Census::default();
    let selection = PODS.selection("", &session.config.selector());
    session.client.list(&selection, |raw| census.add(Pod::decode(raw)?, &scope.group, &session.config)).await?;
    ensure!(census.pods.len() == session.args.pods, "{} pods were asked for, but {} are listed", session.args.pods, census.pods.len());
    let deleted = session.pods(scope, |pods| pods.deleted.len());
    ensure!(deleted == 0, "{deleted} pods were deleted, but not by the benchmark");
    Ok(census)
}

#[derive(Default)]
struct Census {
    /// The number of pods of all loads.
    listed: usize,
    /// The namespace and name of each pod of this load.
    pods: HashSet<(String, String)>,
    /// The number of pods and their millicores, by node.
    used: HashMap<usize, (u32, i64)>,
}

impl Census {
    fn add(&mut self, pod: Pod, group: &str, nodes: &NodesConfig) -> Result<()> {
        self.listed += 1;
        let (name, node_name) = (&pod.metadata.name, &pod.spec.node_name);
        let node = nodes.node_number(node_name).with_context(|| format!("the pod {name} is not on a simulated node"))?;
        if !pod.has_finished() {
            let requests = pod.spec.containers.iter().filter_map(|container| container.resources.requests.get("cpu"));
            let (count, millicores) = self.used.entry(node).or_default();
            *count += 1;
            for request in requests {
                *millicores += Quantity::from_json(&json!(request.text)).context("a CPU request is invalid")?.milli_value();
            }
            let fits = *count <= nodes.max_pods && *millicores <= i64::from(nodes.cpus) * 1000;
            ensure!(fits, "the node {node_name} is over capacity, with {count} pods that request {millicores}m of CPU");
        }
        if pod.metadata.labels.get(GROUP_LABEL).is_some_and(|label| label == group) {
            ensure!(pod.is_ready(), "the pod {name} is not ready");
            ensure!(self.pods.insert((pod.metadata.namespace, name.clone())), "the pod {name} is listed twice");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::wire::test_pod;

    /// The first problem in a list of ready pods, each given by its name, node and CPU request.
    fn problem(pods: &[[&str; 3]]) -> String {
        let (mut census, nodes) = (Census::default(), NodesConfig { max_pods: 2, ..NodesConfig::new("n", 2) });
        let checked = pods.iter().try_for_each(|[name, node, cpu]| {
            let pod = test_pod(json!({
                "metadata": {"name": name, "labels": {GROUP_LABEL: "g"}},
                "spec": {"nodeName": node, "containers": [{"resources": {"requests": {"cpu": cpu}}}]},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]},
            }));
            census.add(pod, "g", &nodes)
        });
        checked.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn the_census_finds_repeated_and_misplaced_pods() {
        assert_eq!(problem(&[["a", "n-0", "16"], ["b", "n-0", "16"], ["c", "n-1", "32"]]), "");
        assert!(problem(&[["a", "n-0", "1"], ["a", "n-1", "1"]]).contains("listed twice"));
        assert!(problem(&[["a", "n-0", "16"], ["b", "n-0", "16001m"]]).contains("over capacity"));
        assert!(problem(&[["a", "n-0", "1"], ["b", "n-0", "1"], ["c", "n-0", "1"]]).contains("over capacity"));
        assert!(problem(&[["a", "", "1"]]).contains("not on a simulated node"));
    }
}
