//! Administrative operations under load: leadership transfer, defragmentation and snapshots.

use super::{Fault, leader, random_members};
use crate::target::{ClusterOptions, System};
use crate::workload::RequiredApi;
use anyhow::Result;
use async_trait::async_trait;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::sync::Arc;

/// Transfers leadership to another member.
struct Transfer;

#[async_trait]
impl Fault for Transfer {
    fn name(&self) -> &'static str {
        "move-leader"
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let Some(members) = cluster.membership() else { return Ok(Value::Null) };
        let from = leader(cluster, rng).await;
        let to = random_members(cluster, rng, cluster.names().len()).into_iter().find(|name| *name != from).unwrap_or_else(|| from.clone());
        let moved = members.transfer_leadership(&from, &to).await;
        Ok(json!({ "from": from, "to": to, "failed": moved.err().map(|failure| failure.to_string()) }))
    }

    async fn end(&self, _group: &dyn System) -> Result<()> {
        Ok(())
    }
}

/// Each member is defragmented while its snapshot is read.
struct Maintenance;

#[async_trait]
impl Fault for Maintenance {
    fn name(&self) -> &'static str {
        "housekeeping"
    }

    fn unsupported(&self, _group: &ClusterOptions, serves: RequiredApi) -> Option<String> {
        needs_etcd_api(serves)
    }

    async fn begin(&self, cluster: &dyn System, _rng: &mut StdRng) -> Result<Value> {
        let Some(store) = cluster.store() else { return Ok(Value::Null) };
        let mut done = serde_json::Map::new();
        for name in cluster.names() {
            let client = store.client(&name);
            let (snapshot, defragmented) = tokio::join!(client.snapshot_bytes(), client.execute(&crate::kv::Request::Defragment));
            let defragmented = defragmented.map_or_else(|failure| failure.to_string(), |_| "done".into());
            let snapshot = snapshot.map_or_else(|failure| json!(failure.to_string()), |bytes| json!(bytes));
            done.insert(name, json!({ "snapshot": snapshot, "defragment": defragmented }));
        }
        Ok(Value::Object(done))
    }

    async fn end(&self, _group: &dyn System) -> Result<()> {
        Ok(())
    }
}

pub(super) fn needs_etcd_api(serves: RequiredApi) -> Option<String> {
    (serves != RequiredApi::Store).then(|| "it needs the etcd API".into())
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    vec![Arc::new(Transfer), Arc::new(Maintenance)]
}
