//! Membership changes as an operator makes them: through etcd's Cluster service, or the API behind `tricorn member` and `tricorn token`.

use super::client::{REQUEST_TIMEOUT, failure};
use super::{ApiCluster, Client, EtcdCluster, Failure, System, within};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Method, Request};
use parking_lot::RwLock;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::cluster_client::ClusterClient;

/// The timeout for a membership change or a member's start. It allows for elections in between.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A cluster whose membership can be changed.
#[async_trait]
pub trait Membership: Send + Sync {
    /// A host that is not a member, if there is one.
    fn spare(&self) -> Option<String>;

    /// Removes a member, which may be dead or still running.
    async fn remove(&self, name: &str) -> Result<()>;

    /// Kills a host and deletes its data.
    async fn wipe(&self, name: &str) -> Result<()>;

    /// Wipes a host, adds it as a member and waits until it is healthy. A removed member may still be running on it.
    async fn join(&self, name: &str) -> Result<()>;

    /// Transfers leadership.
    async fn transfer_leadership(&self, from: &str, to: &str) -> Result<(), Failure>;
}

/// The first host that is not a member.
fn spare(cluster: &dyn System) -> Option<String> {
    let members = cluster.names();
    cluster.hosts().into_iter().find(|host| !members.contains(host))
}

async fn wipe(cluster: &dyn System, name: &str, data: &Path) -> Result<()> {
    cluster.kill(&[name.to_owned()]).await?;
    match std::fs::remove_dir_all(data) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error).with_context(|| format!("remove {}", data.display())),
        _ => Ok(()),
    }
}

/// Starts a joining host and waits until it is healthy.
async fn begin(cluster: &dyn System, members: &RwLock<Vec<String>>, name: &str) -> Result<()> {
    tricorn_testbed::start(cluster.file(), name).await.with_context(|| format!("start {name}"))?;
    members.write().push(name.to_owned());
    members.write().sort();
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    while let Err(failure) = cluster.check_health(name).await {
        let exit = cluster.file().read()?.host(name)?.last_exit.clone();
        if exit.is_some() || Instant::now() > deadline {
            bail!(
                "{name} joined but is unhealthy ({failure}, {}): see {}",
                exit.as_deref().unwrap_or("still running"),
                cluster.log(name).display()
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Tries the members in turn until one reports success. `Ok(None)` means that the change was just submitted, and is retried without a
/// pause.
async fn retry_on_members<'a, T, F>(cluster: &dyn System, what: &str, execute: F) -> Result<T>
where
    F: Fn(String) -> BoxFuture<'a, Result<Option<T>, Failure>> + Send + Sync,
{
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let mut last = Failure::Definite("no member was tried".into());
    for target in cluster.names().iter().cycle() {
        if Instant::now() > deadline {
            break;
        }
        match execute(target.clone()).await {
            Ok(Some(done)) => return Ok(done),
            Ok(None) => continue,
            Err(failure) => last = failure,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    bail!("failed to {what} within {CHANGE_TIMEOUT:?}: {last}")
}

impl Client {
    /// A linearizable member list.
    pub async fn member_list(&self) -> Result<Vec<pb::Member>, Failure> {
        let channel = self.channel().await?;
        let target =
            self.within(REQUEST_TIMEOUT, ClusterClient::new(channel).member_list(pb::MemberListRequest { linearizable: true })).await;
        target.map(|reply| reply.members).map_err(|status| failure(&status))
    }

    async fn member_add(&self, peer_url: String) -> Result<(), Failure> {
        let channel = self.channel().await?;
        let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner: false };
        self.within(REQUEST_TIMEOUT * 2, ClusterClient::new(channel).member_add(request)).await.map(drop).map_err(|status| failure(&status))
    }

    async fn member_remove(&self, id: u64) -> Result<(), Failure> {
        let channel = self.channel().await?;
        let request = pb::MemberRemoveRequest { id };
        self.within(REQUEST_TIMEOUT * 2, ClusterClient::new(channel).member_remove(request))
            .await
            .map(drop)
            .map_err(|status| failure(&status))
    }
}

/// A membership change.
#[derive(Debug, Clone, Copy)]
enum Change {
    Add,
    Remove,
}

impl Change {
    fn verb(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Remove => "remove",
        }
    }

    /// Returns whether the change is already applied, and submits it if not.
    async fn step(self, client: &Client, peer_url: &str) -> Result<bool, Failure> {
        let members = client.member_list().await?;
        let there = members.iter().find(|member| member.peer_ur_ls.iter().any(|url| url == peer_url));
        match (self, there) {
            (Self::Add, Some(_)) | (Self::Remove, None) => Ok(true),
            (Self::Add, None) => client.member_add(peer_url.to_owned()).await.map(|()| false),
            (Self::Remove, Some(member)) => client.member_remove(member.id).await.map(|()| false),
        }
    }
}

impl EtcdCluster {
    async fn change(&self, change: Change, name: &str) -> Result<()> {
        let url = &self.peer_url(name);
        let step = |target: String| async move { Ok(change.step(&self.client(&target), url).await?.then_some(())) }.boxed();
        retry_on_members(self, &format!("{} {name}", change.verb()), step).await
    }
}

#[async_trait]
impl Membership for EtcdCluster {
    fn spare(&self) -> Option<String> {
        spare(self)
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.members.write().retain(|member| member != name);
        self.change(Change::Remove, name).await
    }

    async fn wipe(&self, name: &str) -> Result<()> {
        wipe(self, name, &self.data(name)).await
    }

    async fn join(&self, name: &str) -> Result<()> {
        self.wipe(name).await?;
        self.change(Change::Add, name).await?;
        let argv = self.joining(name)?;
        self.file().update(|state| {
            state.hosts.iter_mut().filter(|host| host.name == name).for_each(|host| host.argv.clone_from(&argv));
            Ok(())
        })?;
        begin(self, &self.members, name).await?;
        // Until it is a voter, one more failure could lose quorum. Check the cluster's view, not the new member's own.
        let url = self.peer_url(name);
        let votes = |target: String| {
            let url = url.clone();
            async move {
                let members = self.client(&target).member_list().await?;
                let voter = members.iter().any(|member| !member.is_learner && member.peer_ur_ls.contains(&url));
                if voter { Ok(Some(())) } else { Err(Failure::Definite(format!("{url} is not a voter yet"))) }
            }
            .boxed()
        };
        retry_on_members(self, &format!("promote {name}"), votes).await
    }

    async fn transfer_leadership(&self, from: &str, to: &str) -> Result<(), Failure> {
        let id = self.client(to).status().await?.header.map_or(0, |header| header.member_id);
        self.client(from).move_leader(id).await
    }
}

impl ApiCluster {
    /// Sends a request to a server's `/tricorn/v1` API.
    async fn execute(&self, server: &str, method: Method, path: &str, body: &Value) -> Result<String, Failure> {
        let unsent = |error: &dyn std::fmt::Display| Failure::Definite(error.to_string());
        let client = self.connect(server).await.map_err(|error| unsent(&error))?;
        let request = Request::builder().method(method).uri(format!("/tricorn/v1{path}")).header("content-type", "application/json");
        let request = request.body(body.to_string().into_bytes()).map_err(|error| unsent(&error))?;
        within(client.request_text(request)).await
    }

    /// Returns `Some` if the member is already gone. Otherwise requests its removal, which the next call confirms.
    async fn removed(&self, target: String, name: &str) -> Result<Option<()>, Failure> {
        let listed = self.execute(&target, Method::GET, "/members", &Value::Null).await?;
        let members: Vec<Value> = serde_json::from_str(&listed).map_err(|error| Failure::Definite(error.to_string()))?;
        if members.iter().all(|member| member["name"] != name) {
            return Ok(Some(()));
        }
        self.execute(&target, Method::DELETE, &format!("/members/{name}"), &Value::Null).await.map(|_| None)
    }
}

#[async_trait]
impl Membership for ApiCluster {
    fn spare(&self) -> Option<String> {
        spare(self)
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.members.write().retain(|member| member != name);
        retry_on_members(self, &format!("remove {name}"), |target| self.removed(target, name).boxed()).await
    }

    async fn wipe(&self, name: &str) -> Result<()> {
        wipe(self, name, &self.data(name)).await
    }

    async fn join(&self, name: &str) -> Result<()> {
        self.wipe(name).await?;
        let spec = &json!({ "role": "server", "description": "a server that comes back", "ttl_seconds": 600 });
        let execute = |target: String| async move { self.execute(&target, Method::POST, "/tokens", spec).await.map(Some) }.boxed();
        let made = retry_on_members(self, "create a token", execute).await?;
        let made: Value = serde_json::from_str(&made).context("read a token")?;
        self.joining(name, made["token"].as_str().context("the response has no token")?)?;
        begin(self, &self.members, name).await
    }

    async fn transfer_leadership(&self, from: &str, to: &str) -> Result<(), Failure> {
        self.execute(from, Method::POST, &format!("/members/{to}/lead"), &Value::Null).await.map(drop)
    }
}
