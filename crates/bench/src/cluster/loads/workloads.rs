//! Loads whose pods are made by controllers. A pod's latency runs from the start of the load until it is seen ready, or gone.

use std::time::Instant;

use anyhow::{Result, ensure};
use http::Method;
use serde_json::{Value, json};

use crate::cluster::ClusterLoad;
use crate::cluster::client::{Request, STRATEGIC_PATCH};
use crate::cluster::manifests::Scope;
use crate::cluster::resource::{DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES, JOBS, NAMESPACES, PERSISTENT_VOLUMES, SERVICES, STATEFUL_SETS};
use crate::cluster::session::Session;

/// The pods of one Job that run at once.
const JOB_PARALLELISM: usize = 5;

pub(super) async fn deployments(session: &mut Session<'_>, name: &str) -> Result<()> {
    let scope = session.create_scope(name).await?;
    let row = session.begin(name).await?;
    let ready = deploy(session, &scope, session.args.deployments).await?;
    session.end_at(row, ready).await
}

pub(super) async fn rolling_update(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (count, scope) = (session.args.deployments, session.scope(&ClusterLoad::Deployments.name()));
    if !session.args.runs(ClusterLoad::Deployments) {
        session.create_namespace(&scope).await?;
        deploy(session, &scope, count).await?;
        session.wait_until_idle().await;
    }
    let row = session.begin(name).await?;
    let patch = json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": "registry.invalid/team/app-2:1"}]}}}});
    let update = async |number| {
        let url = DEPLOYMENTS.object(&scope.namespace, &app(number));
        session.client.call(&Request::json(Method::PATCH, url, STRATEGIC_PATCH, &patch)).await.map(drop)
    };
    session.for_each(count, update).await?;
    let pods = count * session.args.replicas;
    let ready = started(session, &scope, pods).await?;
    session.take_deleted(&scope, pods).await?;
    wait_until_rolled_out(session, &scope, count).await?;
    session.end_at(row, ready).await
}

pub(super) async fn jobs(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (count, completions, scope) = (session.args.jobs, session.args.replicas, session.create_scope(name).await?);
    let row = session.begin(name).await?;
    let create = async |number| {
        let mut template = scope.pod_template(&app(number));
        template["spec"]["restartPolicy"] = json!("Never");
        let spec = json!({"completions": completions, "parallelism": JOB_PARALLELISM, "template": template});
        session.client.create(JOBS, json!({"metadata": scope.metadata(&app(number)), "spec": spec})).await
    };
    session.for_each(count, create).await?;
    let ready = started(session, &scope, count * completions).await?;
    let is_complete = |job: &Value| usize::from(job["status"]["completionTime"].is_string() && job["status"]["succeeded"] == completions);
    session.wait_for_objects(JOBS, &scope, count, is_complete).await?;
    session.end_at(row, ready).await
}

pub(super) async fn daemon_set(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (count, scope) = (session.args.nodes, session.create_scope(name).await?);
    let row = session.begin(name).await?;
    session.client.create(DAEMON_SETS, scope.workload("agent", &json!({}))).await?;
    let ready = started(session, &scope, count).await?;
    session.wait_for_objects(DAEMON_SETS, &scope, count, |set| status_count(set, "numberReady")).await?;
    session.end_at(row, ready).await
}

pub(super) async fn stateful_sets(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (count, replicas, scope) = (session.args.stateful_sets, session.args.replicas, session.create_scope(name).await?);
    // No StorageClass has this name, so nothing is provisioned and only these claims match the volumes.
    let class = &scope.namespace;
    let create_volume = async |number| {
        let name = format!("{class}-{number}");
        let spec = json!({
            "storageClassName": class, "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": "Retain", "hostPath": {"path": format!("/nonexistent/{name}")},
        });
        session.client.create(PERSISTENT_VOLUMES, json!({"metadata": scope.cluster_metadata(&name), "spec": spec})).await
    };
    session.for_each(count * replicas, create_volume).await?;
    let volumes = PERSISTENT_VOLUMES.selection("", &scope.selector());
    let is_available = |volume: &Value| usize::from(volume["status"]["phase"] == "Available");
    session.wait_for("volumes available", count * replicas, async || session.sum(PERSISTENT_VOLUMES, &volumes, is_available).await).await?;
    session.wait_until_idle().await;
    let row = session.begin(name).await?;
    let claim = json!({
        "metadata": {"name": "cache"},
        "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let spec = json!({"replicas": replicas, "serviceName": "members", "podManagementPolicy": "Parallel", "volumeClaimTemplates": [claim]});
    let create = async |number| {
        let mut set = scope.workload(&app(number), &spec);
        set["spec"]["template"]["spec"]["volumes"] = json!([]);
        session.client.create(STATEFUL_SETS, set).await
    };
    session.for_each(count, create).await?;
    let ready = started(session, &scope, count * replicas).await?;
    session.wait_for_objects(STATEFUL_SETS, &scope, count * replicas, |set| status_count(set, "readyReplicas")).await?;
    session.end_at(row, ready).await
}

pub(super) async fn namespace_deletion(session: &mut Session<'_>, name: &str) -> Result<()> {
    let scope = session.create_scope(name).await?;
    let pods = deploy(session, &scope, session.args.deployments.div_ceil(10)).await?.len();
    session.wait_until_idle().await;
    let row = session.begin(name).await?;
    session.client.delete(NAMESPACES.object("", &scope.namespace)).await?;
    let gone = session.take_deleted(&scope, pods).await?;
    session.wait_until_gone("namespaces", &NAMESPACES.selection("", &scope.selector())).await?;
    for resource in [DEPLOYMENTS, SERVICES] {
        let left = session.client.list_metadata(&resource.selection("", &scope.selector())).await?.len();
        ensure!(left == 0, "the namespace is gone, but {left} of its {}s are left", resource.kind);
    }
    session.end_at(row, gone).await
}

/// The name of a workload.
pub(super) fn app(number: usize) -> String {
    format!("app-{number}")
}

/// Waits until `count` more pods have started, and returns when each did.
pub(super) async fn started(session: &Session<'_>, scope: &Scope, count: usize) -> Result<Vec<Instant>> {
    Ok(session.take_started(scope, count).await?.into_iter().map(|(_, time)| time).collect())
}

/// Creates Deployments with Services and waits until they are rolled out. Returns when each pod became ready.
async fn deploy(session: &Session<'_>, scope: &Scope, count: usize) -> Result<Vec<Instant>> {
    let replicas = session.args.replicas;
    let create = async |number| {
        session.client.create(SERVICES, scope.service(&app(number))).await?;
        session.client.create(DEPLOYMENTS, scope.workload(&app(number), &json!({"replicas": replicas}))).await
    };
    session.for_each(count, create).await?;
    let ready = started(session, scope, count * replicas).await?;
    wait_until_rolled_out(session, scope, count).await?;
    Ok(ready)
}

/// Waits until the Deployments have only current, available pods, and the Services have them as endpoints.
async fn wait_until_rolled_out(session: &Session<'_>, scope: &Scope, count: usize) -> Result<()> {
    let replicas = session.args.replicas;
    let is_rolled_out = |deployment: &Value| {
        let has_all = ["replicas", "updatedReplicas", "availableReplicas"].iter().all(|field| status_count(deployment, field) == replicas);
        usize::from(has_all && deployment["status"]["observedGeneration"] == deployment["metadata"]["generation"])
    };
    session.wait_for_objects(DEPLOYMENTS, scope, count, is_rolled_out).await?;
    let ready_endpoints = |slice: &Value| {
        slice["endpoints"].as_array().into_iter().flatten().filter(|endpoint| endpoint["conditions"]["ready"] == true).count()
    };
    session.wait_for_objects(ENDPOINT_SLICES, scope, count * replicas, ready_endpoints).await
}

fn status_count(object: &Value, field: &str) -> usize {
    object["status"][field].as_u64().and_then(|count| count.try_into().ok()).unwrap_or(0)
}
