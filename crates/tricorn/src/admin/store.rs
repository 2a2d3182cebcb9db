//! What an administrator can ask of a store, be it that of servers or one that runs alone.

use anyhow::{Result, anyhow, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::Method;
use tokio_util::compat::FuturesAsyncReadCompatExt;
use tokio_util::io::ReaderStream;

use super::etcd::Endpoints;
use super::{Admin, Cluster};
use crate::protocol::{MemberInfo, QuotaInfo};

/// Which store is meant.
#[derive(clap::Args)]
pub struct Place {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Place {
    /// The way to it: by its endpoints if there are any, else through the Kubernetes API.
    pub async fn admin(&self) -> Result<Box<dyn StoreAdmin>> {
        if self.endpoints.are_named() {
            return Ok(Box::new(self.endpoints.admin().await?));
        }
        self.endpoints.check_unused()?;
        self.cluster.path().map_err(|none| anyhow!("{none}; members of `tricorn etcd` are named with --endpoints"))?;
        Ok(Box::new(self.cluster.admin().await?))
    }
}

/// A member is given by its name, or its id in hexadecimal.
#[async_trait]
pub trait StoreAdmin {
    /// All members, learners too.
    async fn members(&self) -> Result<Vec<MemberInfo>>;
    /// Adds a member that is still to be started; all that there are then.
    async fn add(&self, name: &str, peer_urls: &[String], learner: bool) -> Result<Vec<MemberInfo>>;
    /// Tells the group where a member is from now on.
    async fn update(&self, member: &str, peer_urls: &[String]) -> Result<()>;
    /// Lets a learner vote.
    async fn promote(&self, member: &str) -> Result<()>;
    /// Takes a member out of the group for good.
    async fn remove(&self, member: &str) -> Result<()>;
    /// Returns once the member leads.
    async fn move_leader(&self, member: &str) -> Result<()>;
    /// The quota, after it has been set to `bytes` if there are any.
    async fn quota(&self, bytes: Option<u64>) -> Result<QuotaInfo>;
    /// A backup, in either form that `tricorn snapshot restore` reads.
    async fn snapshot(&self) -> Result<BoxStream<'_, Result<Bytes>>>;
}

#[async_trait]
impl StoreAdmin for Admin {
    async fn members(&self) -> Result<Vec<MemberInfo>> {
        self.get("/members").await
    }

    async fn add(&self, name: &str, _: &[String], _: bool) -> Result<Vec<MemberInfo>> {
        bail!(
            "a server adds itself: on its machine run `tricorn server --name {name} --join https://HOST:6443 --token-file FILE`, with a token of `tricorn token create --role server`"
        );
    }

    async fn update(&self, member: &str, peer_urls: &[String]) -> Result<()> {
        self.send(Method::PUT, &format!("/members/{member}/peer-urls"), serde_json::to_vec(peer_urls)?).await.map(drop)
    }

    async fn promote(&self, member: &str) -> Result<()> {
        self.act(Method::POST, &format!("/members/{member}/promote")).await
    }

    async fn remove(&self, member: &str) -> Result<()> {
        self.act(Method::DELETE, &format!("/members/{member}")).await
    }

    async fn move_leader(&self, member: &str) -> Result<()> {
        self.act(Method::POST, &format!("/members/{member}/lead")).await
    }

    async fn quota(&self, bytes: Option<u64>) -> Result<QuotaInfo> {
        if let Some(bytes) = bytes {
            self.act(Method::PUT, &format!("/quota/{bytes}")).await?;
        }
        self.get("/quota").await
    }

    async fn snapshot(&self) -> Result<BoxStream<'_, Result<Bytes>>> {
        Ok(ReaderStream::with_capacity(self.stream("/snapshot").await?.compat(), 256 << 10).err_into().boxed())
    }
}
