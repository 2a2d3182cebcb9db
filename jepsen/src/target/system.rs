//! The interface to the system under test, shared by all kinds of cluster.

use super::{ApiCluster, Builds, Client, EtcdCluster, Failure, Membership};
use crate::shim::Shim;
use anyhow::{Result, bail};
use async_trait::async_trait;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tricorn_testbed::{Cut, StateFile};

/// How long a graceful shutdown may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between health checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A cluster under test.
#[async_trait]
pub trait System: Send + Sync {
    /// What reports call it.
    fn program(&self) -> &str;

    /// The names of the current members, sorted.
    fn names(&self) -> Vec<String>;

    /// The names of all hosts, including spares.
    fn hosts(&self) -> Vec<String> {
        self.names()
    }

    /// The hosts' state, for the functions of the testbed.
    fn file(&self) -> &StateFile;

    /// The log of a member.
    fn log(&self, name: &str) -> PathBuf {
        self.file().dir().join("logs").join(name).join("server.log")
    }

    /// A member's disk and clock shim, if it has one.
    fn shim(&self, _name: &str) -> Option<&Shim> {
        None
    }

    /// The builds between which members are upgraded, if there are two.
    fn builds(&self) -> Option<&Builds> {
        None
    }

    /// The leader according to most reachable members.
    async fn leader(&self) -> Option<String>;

    /// Sends a linearizable read to a member.
    async fn check_health(&self, name: &str) -> Result<(), Failure>;

    /// Waits until every member is healthy. Fails at once if one exits.
    async fn ready(&self, within: Duration) -> Result<()> {
        let deadline = Instant::now() + within;
        for name in self.names() {
            while let Err(failure) = self.check_health(&name).await {
                if self.hosts().contains(&name)
                    && let Some(exit) = self.file().read()?.host(&name)?.last_exit.clone()
                {
                    bail!("{name} exited ({exit}): see {}", self.log(&name).display());
                }
                if Instant::now() > deadline {
                    bail!("{name} is still unhealthy after {within:?} ({failure}): see {}", self.log(&name).display());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// A client of one member, if members speak etcd's API.
    fn member(&self, _name: &str) -> Option<Client> {
        None
    }

    /// This cluster, if it serves the etcd API on testbed hosts.
    fn store(&self) -> Option<&EtcdCluster> {
        None
    }

    /// This cluster's membership, if it runs on testbed hosts.
    fn membership(&self) -> Option<&dyn Membership> {
        None
    }

    /// This cluster, if it serves the Kubernetes API.
    fn api(&self) -> Option<&ApiCluster> {
        None
    }

    /// Stops every member gracefully. The hosts are removed on drop.
    async fn down(&self) -> Result<()> {
        let hosts = self.hosts();
        let stops = hosts.iter().map(|name| tricorn_testbed::stop(self.file(), name, SHUTDOWN_TIMEOUT));
        futures::future::try_join_all(stops).await?;
        Ok(())
    }

    /// Kills members with SIGKILL.
    async fn kill(&self, names: &[String]) -> Result<()> {
        for name in names {
            tricorn_testbed::kill_processes(self.file(), name).await?;
        }
        Ok(())
    }

    /// Starts members that are off.
    async fn restart(&self, names: &[String]) -> Result<()> {
        for name in names {
            tricorn_testbed::start(self.file(), name).await?;
        }
        Ok(())
    }

    /// Replaces the set of cut links.
    async fn partition(&self, cuts: Vec<Cut>) -> Result<()> {
        Ok(tricorn_testbed::partition(self.file(), cuts).await?)
    }
}
