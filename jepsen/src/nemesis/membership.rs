//! Members that come, go, and are lost with their data. One at a time, while all others are well: the group keeps its quorum.

use super::processes::well;
use super::{Company, Fault, leader, some};
use crate::target::{GroupOptions, Membership, System};
use crate::workload::Needs;
use anyhow::{Context, Result};
use async_trait::async_trait;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::sync::Arc;

#[derive(Clone, Copy)]
enum Change {
    /// One more comes; then one goes, perhaps the leader.
    Add,
    /// One is removed while it runs, and has to find that out; then it comes back, empty, as another member.
    Remove,
    /// One is lost with its data; it is removed, and another host takes its place, or its own one if there is no other.
    Replace,
}

async fn anyone(group: &dyn System, rng: &mut StdRng) -> String {
    if rng.random_bool(0.5) { leader(group, rng).await } else { some(group, rng, 1).remove(0) }
}

async fn removed(group: &dyn Membership, name: &str) -> Result<()> {
    group.remove(name).await?;
    group.forget(name).await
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

    fn unfit(&self, _group: &GroupOptions, serves: Needs) -> Option<String> {
        let hosts = serves == Needs::Api && matches!(self, Self::Add);
        hosts.then(|| "all hosts are servers already".into())
    }

    fn company(&self) -> Company {
        Company::Alone
    }

    async fn begin(&self, group: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let Some(members) = group.membership() else { return Ok(Value::Null) };
        well(group).await?;
        let one = anyone(group, rng).await;
        match self {
            Self::Add => {
                let new = members.spare().context("a host that is nobody's")?;
                members.join(&new).await?;
                Ok(json!({ "added": new }))
            }
            Self::Remove => {
                members.remove(&one).await?;
                Ok(json!({ "removed": one }))
            }
            Self::Replace => {
                let new = members.spare().unwrap_or_else(|| one.clone());
                members.forget(&one).await?;
                members.remove(&one).await?;
                members.join(&new).await?;
                Ok(json!({ "lost": one, "added": new }))
            }
        }
    }

    async fn end(&self, group: &dyn System) -> Result<()> {
        let Some(members) = group.membership() else { return Ok(()) };
        match (self, members.spare()) {
            // As many as there were; nobody is drawn here, so the leader goes, which is the harder case.
            (Self::Add, None) => {
                well(group).await?;
                let one = group.leader().await.or_else(|| group.names().into_iter().next()).context("a member")?;
                removed(members, &one).await
            }
            (Self::Remove, Some(gone)) => members.join(&gone).await,
            _ => Ok(()),
        }
    }
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    vec![Arc::new(Change::Add), Arc::new(Change::Remove), Arc::new(Change::Replace)]
}
