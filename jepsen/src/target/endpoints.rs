//! An existing cluster given with `--endpoints`. It gets requests but no faults.

use super::{Client, Failure, System};
use crate::kv::{Op, Range, Request, Result as Found, Txn};
use anyhow::{Context, Result, anyhow, bail};
use async_trait::async_trait;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;
use tricorn_testbed::{Dialer, StateFile};

/// The target's name in reports.
pub const ENDPOINTS: &str = "endpoints";
/// How long to wait for all members to be healthy.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// As both key and range end, selects every key.
const ALL: &str = "\0";

/// The members of an existing cluster.
pub struct Endpoints {
    names: Vec<String>,
    addresses: Vec<SocketAddr>,
    dialer: Dialer,
    /// An empty state file, since there are no hosts.
    file: StateFile,
}

/// Resolves an endpoint in etcdctl's syntax.
fn address(endpoint: &str) -> Result<SocketAddr> {
    if endpoint.starts_with("https://") {
        bail!("{endpoint} uses TLS, which this harness does not support");
    }
    let plain = endpoint.trim_start_matches("http://").trim_end_matches('/');
    let found = plain.to_socket_addrs().with_context(|| format!("find {endpoint}: endpoints are HOST:PORT"))?.next();
    found.with_context(|| format!("{endpoint} has no address"))
}

impl Endpoints {
    /// Connects to the members. The store must be empty, because the checkers assume that the workload's keys have no other writer.
    pub async fn reach(dir: &Path, endpoints: &[String]) -> Result<Self> {
        let addresses = endpoints.iter().map(|endpoint| address(endpoint)).collect::<Result<_>>()?;
        let cluster = Self { names: endpoints.to_vec(), addresses, dialer: Dialer::start(None)?, file: StateFile::new(dir)? };
        cluster.ready(READY_TIMEOUT).await?;
        let read = Request::Range(Range { key: ALL.into(), end: Some(ALL.into()), limit: 1, ..Default::default() });
        match cluster.first()?.execute(&read).await.map_err(|failure| anyhow!("failed to check that the store is empty: {failure}"))?.result
        {
            Found::Range(found) if found.count == 0 => Ok(cluster),
            Found::Range(found) => bail!("there are {} keys at {}: the store must be empty", found.count, endpoints.join(", ")),
            other => bail!("failed to check that the store is empty: unexpected response {}", crate::check::as_json(&other)),
        }
    }

    fn first(&self) -> Result<Client> {
        self.names.first().and_then(|name| self.member(name)).context("there are no endpoints")
    }
}

#[async_trait]
impl System for Endpoints {
    fn program(&self) -> &str {
        ENDPOINTS
    }

    fn names(&self) -> Vec<String> {
        self.names.clone()
    }

    fn hosts(&self) -> Vec<String> {
        Vec::new()
    }

    fn file(&self) -> &StateFile {
        &self.file
    }

    fn member(&self, name: &str) -> Option<Client> {
        let position = self.names.iter().position(|known| known == name)?;
        Some(Client::new(name, self.addresses[position], self.dialer.clone()))
    }

    async fn leader(&self) -> Option<String> {
        None
    }

    async fn check_health(&self, name: &str) -> Result<(), Failure> {
        match self.member(name) {
            Some(client) => client.healthy().await,
            None => Err(Failure::Definite(format!("there is no {name}"))),
        }
    }

    /// Deletes all keys, leaving the store empty as it was found.
    async fn down(&self) -> Result<()> {
        let delete = Op::Delete { key: ALL.into(), end: Some(ALL.into()) };
        let request = Request::Txn(Txn { then: vec![delete], ..Default::default() });
        self.first()?.execute(&request).await.map(drop).map_err(|failure| anyhow!("failed to delete the run's keys: {failure}"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn endpoints_are_parsed_as_by_etcdctl() {
        let here = SocketAddr::from(([127, 0, 0, 1], 2379));
        assert_eq!(address("127.0.0.1:2379").unwrap(), here);
        assert_eq!(address("http://127.0.0.1:2379/").unwrap(), here);
        assert!(address("https://127.0.0.1:2379").unwrap_err().to_string().contains("TLS"));
        assert!(address("127.0.0.1").is_err());
    }
}
