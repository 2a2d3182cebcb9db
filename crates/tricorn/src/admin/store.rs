//! Store administration, with one interface for a cluster of servers and for a standalone store.

use anyhow::{Result, anyhow, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::Method;
use tokio_util::compat::FuturesAsyncReadCompatExt;
use tokio_util::io::ReaderStream;

use super::etcd::Endpoints;
use super::{AdminClient, KubeconfigArgs};
use tricorn_cluster::protocol::{MemberInfo, QuotaInfo};

/// The flags that select a store.
#[derive(clap::Args)]
pub struct StoreTarget {
    #[command(flatten)]
    cluster: KubeconfigArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl StoreTarget {
    /// The kubeconfig's flag, unless `--endpoints` is given.
    pub fn cluster(&self) -> Option<&KubeconfigArgs> {
        (!self.endpoints.is_set()).then_some(&self.cluster)
    }

    /// Connects through the etcd API if `--endpoints` is given, and otherwise through the Kubernetes API.
    pub async fn admin(&self) -> Result<Box<dyn StoreAdmin>> {
        let Some(cluster) = self.cluster() else { return Ok(Box::new(self.endpoints.admin().await?)) };
        self.endpoints.check_unused()?;
        cluster.path().map_err(|error| anyhow!("{error}; for `tricorn etcd`, use --endpoints"))?;
        Ok(Box::new(cluster.admin().await?))
    }
}

/// Operations on a store. A `member` argument is a name or a hexadecimal id.
#[async_trait]
pub trait StoreAdmin {
    /// All members, including learners.
    async fn members(&self) -> Result<Vec<MemberInfo>>;
    /// Adds a member that has not started yet, and returns the new member list.
    async fn add(&self, name: &str, peer_urls: &[String], learner: bool) -> Result<Vec<MemberInfo>>;
    /// Changes a member's peer URLs.
    async fn update(&self, member: &str, peer_urls: &[String]) -> Result<()>;
    /// Promotes a learner to a voter.
    async fn promote(&self, member: &str) -> Result<()>;
    /// Removes a member permanently.
    async fn remove(&self, member: &str) -> Result<()>;
    /// Transfers leadership, and returns once `member` is the leader.
    async fn move_leader(&self, member: &str) -> Result<()>;
    /// Sets the quota if `bytes` is given, and returns the current one.
    async fn quota(&self, bytes: Option<u64>) -> Result<QuotaInfo>;
    /// Streams a snapshot, in Tricorn's format or etcd's.
    async fn snapshot(&self) -> Result<BoxStream<'_, Result<Bytes>>>;
}

#[async_trait]
impl StoreAdmin for AdminClient {
    async fn members(&self) -> Result<Vec<MemberInfo>> {
        self.get("/members").await
    }

    async fn add(&self, name: &str, _: &[String], _: bool) -> Result<Vec<MemberInfo>> {
        bail!(
            "servers add themselves: on the new machine run `tricorn server --name {name} --join https://HOST:6443 --token-file FILE` \
             with a token from `tricorn token create --role server`"
        );
    }

    async fn update(&self, member: &str, peer_urls: &[String]) -> Result<()> {
        self.send(Method::PUT, &format!("/members/{member}/peer-urls"), serde_json::to_vec(peer_urls)?).await.map(drop)
    }

    async fn promote(&self, member: &str) -> Result<()> {
        self.send_empty(Method::POST, &format!("/members/{member}/promote")).await
    }

    async fn remove(&self, member: &str) -> Result<()> {
        self.send_empty(Method::DELETE, &format!("/members/{member}")).await
    }

    async fn move_leader(&self, member: &str) -> Result<()> {
        self.send_empty(Method::POST, &format!("/members/{member}/lead")).await
    }

    async fn quota(&self, bytes: Option<u64>) -> Result<QuotaInfo> {
        if let Some(bytes) = bytes {
            self.send_empty(Method::PUT, &format!("/quota/{bytes}")).await?;
        }
        self.get("/quota").await
    }

    async fn snapshot(&self) -> Result<BoxStream<'_, Result<Bytes>>> {
        Ok(ReaderStream::with_capacity(self.stream("/snapshot").await?.compat(), 256 << 10).err_into().boxed())
    }
}
