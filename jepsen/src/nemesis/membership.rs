//! Membership changes. They run one at a time on a healthy cluster, so quorum is never lost.

use super::processes::wait_until_healthy;
use super::{Fault, Overlap, leader, random_members};
use crate::target::{ClusterOptions, Membership, System};
use crate::workload::RequiredApi;
use anyhow::{Context, Result};
use async_trait::async_trait;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::sync::Arc;

#[derive(Clone, Copy)]
enum Change {
    /// Adds a member, then removes the leader.
    Add,
    /// Removes a running member, which has to detect that. Its host then rejoins empty, as a new member.
    Remove,
    /// Destroys a member with its data, removes it, and adds a spare host, or the same host if there is no spare.
    Replace,
}

async fn leader_or_random(cluster: &dyn System, rng: &mut StdRng) -> String {
    if rng.random_bool(0.5) { leader(cluster, rng).await } else { random_members(cluster, rng, 1).remove(0) }
}

async fn remove_and_wipe(cluster: &dyn Membership, name: &str) -> Result<()> {
    cluster.remove(name).await?;
    cluster.wipe(name).await
}

#[async_trait]
impl Fault for Change {
    fn name(&self) -> &'static str {
        match self {
            Self::Add => "member-add",
            Self::Remove => "member-remove",
            Self::Replace => "member-replace",
        }
    }

    fn unsupported(&self, _group: &ClusterOptions, serves: RequiredApi) -> Option<String> {
        let hosts = serves == RequiredApi::Api && matches!(self, Self::Add);
        hosts.then(|| "all hosts are servers already".into())
    }

    fn overlap(&self) -> Overlap {
        Overlap::Exclusive
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let Some(members) = cluster.membership() else { return Ok(Value::Null) };
        wait_until_healthy(cluster).await?;
        let one = leader_or_random(cluster, rng).await;
        match self {
            Self::Add => {
                let new = members.spare().context("there is no spare host")?;
                members.join(&new).await?;
                Ok(json!({ "added": new }))
            }
            Self::Remove => {
                members.remove(&one).await?;
                Ok(json!({ "removed": one }))
            }
            Self::Replace => {
                let new = members.spare().unwrap_or_else(|| one.clone());
                members.wipe(&one).await?;
                members.remove(&one).await?;
                members.join(&new).await?;
                Ok(json!({ "lost": one, "added": new }))
            }
        }
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        let Some(members) = cluster.membership() else { return Ok(()) };
        match (self, members.spare()) {
            // Restore the original size. Removing the leader is the harder case.
            (Self::Add, None) => {
                wait_until_healthy(cluster).await?;
                let one = cluster.leader().await.or_else(|| cluster.names().into_iter().next()).context("the cluster has no member")?;
                remove_and_wipe(members, &one).await
            }
            (Self::Remove, Some(gone)) => members.join(&gone).await,
            _ => Ok(()),
        }
    }
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    vec![Arc::new(Change::Add), Arc::new(Change::Remove), Arc::new(Change::Replace)]
}
