//! Tells the cluster about the node's drivers: the CSINode, and the Node's topology labels and node ID annotation.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::ResourceExt;
use serde_json::json;
use tricorn_client::{Deletion, Objects, RequestError};
use tricorn_net::Backoff;
use tricorn_proto::csi::NodeGetInfoResponse;

use super::registry::{Drivers, Registered};
use crate::context::Context;
use crate::volumes::api;

/// A JSON object with the node's ID for each driver. Older attachers read it instead of the CSINode.
const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// How long a change that somebody else makes to these fields may last.
const RESYNC_INTERVAL: Duration = Duration::from_mins(5);

/// Syncs whenever a driver comes or goes, and when the Node is created again.
pub async fn run(context: &Context) {
    let (mut drivers, mut nodes) = (context.volumes.csi.registry.subscribe(), context.node.subscribe());
    let (objects, mut failures) = (api::objects(context), 0_u32);
    loop {
        let uid = nodes.borrow_and_update().as_ref().and_then(|node| node.uid());
        let current = drivers.borrow_and_update().clone();
        let synced = if uid.is_some() { sync(&objects, &context.config.node_name, &current).await } else { Ok(()) };
        failures = if synced.is_ok() { 0 } else { failures.saturating_add(1) };
        // The first failure is usually a conflict, and the client logs an outage.
        if let Err(error) = &synced
            && failures == 3
            && !tricorn_client::is_unavailable(&error.source)
        {
            tracing::warn!(%error, "failed to report the node's CSI drivers; retrying");
        }
        let replaced = async { drop(nodes.wait_for(|node| node.as_ref().and_then(|node| node.uid()) != uid).await) };
        tokio::select! {
            _ = drivers.changed() => {}
            () = replaced => {}
            () = tokio::time::sleep(if failures == 0 { RESYNC_INTERVAL } else { RETRY_BACKOFF.delay(failures) }) => {}
        }
    }
}

async fn sync(objects: &Objects, name: &str, drivers: &Drivers) -> Result<(), RequestError> {
    let Some(mut node) = objects.get::<Node>(None, name).await? else { return Ok(()) };
    let mut existing = objects.get::<CSINode>(None, name).await?;
    // The garbage collector is about to delete the CSINode of an earlier Node.
    if let Some(stale) = existing.take_if(|it| !it.owner_references().iter().any(|owner| Some(&owner.uid) == node.metadata.uid.as_ref())) {
        objects.delete::<CSINode>(None, name, &Deletion::of_uid(stale.uid().unwrap_or_default())).await?;
    }
    let mut entries = BTreeMap::new();
    if !drivers.is_complete() {
        // A restarted kubelet has not heard from all of its drivers yet.
        entries.extend(existing.iter().flat_map(|it| &it.spec.drivers).map(|entry| (entry.name.clone(), entry.clone())));
    }
    for registered in &drivers.registered {
        // A provisioner expects a label for each topology key of an entry.
        match add_labels(objects, &mut node, &registered.info).await? {
            Ok(()) => drop(entries.insert(registered.driver.name.clone(), entry(registered))),
            Err(error) => {
                tracing::warn!(driver = registered.driver.name, error, "failed to label the Node with the topology of a CSI driver")
            }
        }
    }
    let ids: BTreeMap<&str, &str> = entries.values().map(|entry| (entry.name.as_str(), entry.node_id.as_str())).collect();
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    if node.annotations().get(NODE_ID_ANNOTATION) != ids.as_ref() {
        objects.merge::<Node>(None, name, json!({"metadata": {"annotations": {NODE_ID_ANNOTATION: ids}}})).await?;
    }
    write(objects, &node, existing, entries.into_values().collect()).await
}

/// The inner error is a refusal of these labels, which must not keep the other drivers from being reported.
async fn add_labels(objects: &Objects, node: &mut Node, info: &NodeGetInfoResponse) -> Result<Result<(), String>, RequestError> {
    let labels = match missing_labels(info, node.labels()) {
        Ok(labels) if !labels.is_empty() => labels,
        other => return Ok(other.map(drop)),
    };
    match objects.merge(None, &node.name_any(), json!({"metadata": {"labels": labels}})).await {
        Ok(labelled) => *node = labelled,
        Err(error) if error.is_invalid() || error.is_forbidden() => return Ok(Err(error.to_string())),
        Err(error) => return Err(error),
    }
    Ok(Ok(()))
}

/// The labels of a driver's topology that the Node lacks. Fails if it has one with another value.
pub fn missing_labels(info: &NodeGetInfoResponse, labels: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, String> {
    let mut missing = BTreeMap::new();
    for (key, value) in info.accessible_topology.iter().flat_map(|topology| &topology.segments) {
        match labels.get(key) {
            None => drop(missing.insert(key.clone(), value.clone())),
            Some(existing) if existing == value => {}
            Some(existing) => {
                return Err(format!(
                    "detected topology value collision: the driver reports {key}={value}, but the Node has {key}={existing}"
                ));
            }
        }
    }
    Ok(missing)
}

fn entry(Registered { driver, info, .. }: &Registered) -> CSINodeDriver {
    let mut keys: Vec<String> = info.accessible_topology.iter().flat_map(|topology| topology.segments.keys().cloned()).collect();
    keys.sort();
    let count = (info.max_volumes_per_node > 0).then(|| i32::try_from(info.max_volumes_per_node).unwrap_or(i32::MAX));
    CSINodeDriver {
        name: driver.name.clone(),
        node_id: info.node_id.clone(),
        topology_keys: (!keys.is_empty()).then_some(keys),
        allocatable: count.map(|count| VolumeNodeResources { count: Some(count) }),
    }
}

async fn write(objects: &Objects, node: &Node, existing: Option<CSINode>, drivers: Vec<CSINodeDriver>) -> Result<(), RequestError> {
    let Some(mut csi_node) = existing else {
        let (name, uid) = (node.name_any(), node.uid().unwrap_or_default());
        let owner = OwnerReference { api_version: "v1".into(), kind: "Node".into(), name: name.clone(), uid, ..Default::default() };
        let metadata = ObjectMeta { name: Some(name), owner_references: Some(vec![owner]), ..Default::default() };
        return objects.create(&CSINode { metadata, spec: CSINodeSpec { drivers }, status: None }).await.map(drop);
    };
    // Only `allocatable` can be updated. For any other change the entry has to be removed first.
    let is_changed = |old: &mut CSINodeDriver| {
        drivers.iter().any(|new| new.name == old.name && (new.node_id != old.node_id || new.topology_keys != old.topology_keys))
    };
    if csi_node.spec.drivers.extract_if(.., is_changed).count() > 0 {
        csi_node = objects.update(&csi_node).await?;
    }
    if csi_node.spec.drivers != drivers {
        csi_node.spec.drivers = drivers;
        objects.update(&csi_node).await?;
    }
    Ok(())
}
