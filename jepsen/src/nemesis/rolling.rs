//! Rolling restarts and rolling upgrades, with a graceful shutdown of each member.

use super::{Fault, Overlap, random_members};
use crate::target::{Program, System};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use rand::rngs::StdRng;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a graceful shutdown may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a healthy cluster before the next member stops.
const READY_TIMEOUT: Duration = Duration::from_secs(45);

/// Stops a member gracefully, and returns how many seconds that took.
async fn stop_gracefully(cluster: &dyn System, name: &str) -> Result<f64> {
    // Like an operator, wait for a healthy cluster first.
    cluster.ready(READY_TIMEOUT).await?;
    let asked = Instant::now();
    tricorn_testbed::stop(cluster.file(), name, SHUTDOWN_TIMEOUT).await?;
    if asked.elapsed() >= SHUTDOWN_TIMEOUT {
        bail!("{name} did not shut down within {SHUTDOWN_TIMEOUT:?}: see {}", cluster.log(name).display());
    }
    Ok(asked.elapsed().as_secs_f64())
}

struct Restart;

#[async_trait]
impl Fault for Restart {
    fn name(&self) -> &'static str {
        "rolling-restart"
    }

    fn overlap(&self) -> Overlap {
        Overlap::Exclusive
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let mut seconds = Map::new();
        for name in random_members(cluster, rng, cluster.names().len()) {
            seconds.insert(name.clone(), json!(stop_gracefully(cluster, &name).await?));
            cluster.restart(std::slice::from_ref(&name)).await?;
        }
        Ok(json!({ "seconds-to-end": seconds }))
    }

    async fn end(&self, _group: &dyn System) -> Result<()> {
        Ok(())
    }
}

/// The name of the fault that needs another build.
pub const UPGRADE: &str = "rolling-upgrade";

/// Copies the tested binary, for runs without a second build. That tests the upgrade procedure but not compatibility.
pub fn copy_of_build(program: &Program, dir: &Path) -> Result<PathBuf> {
    let build = program.command.first().map(Path::new).context("there is no binary to copy")?;
    let copy = dir.join("another-build");
    std::fs::copy(build, &copy).with_context(|| format!("copy {} to {}", build.display(), copy.display()))?;
    Ok(copy)
}

/// Upgrades all members to the other build. The next time it downgrades them, if the first build can still read their data.
struct Upgrade;

/// The binary that a host starts.
fn build(cluster: &dyn System, name: &str) -> Result<PathBuf> {
    let state = cluster.file().read()?;
    state.host(name)?.argv.first().map(PathBuf::from).with_context(|| format!("{name} has no command"))
}

/// Changes the binary that a host starts.
fn change_build(cluster: &dyn System, name: &str, build: &Path) -> Result<()> {
    cluster.file().update(|state| {
        let argv = state.hosts.iter_mut().filter(|host| host.name == name).filter_map(|host| host.argv.first_mut());
        argv.for_each(|program| *program = build.display().to_string());
        Ok(())
    })?;
    Ok(())
}

/// Starts a member and waits until it is healthy. Returns false if it exits, which is how a build rejects data that it cannot read.
async fn starts_healthy(cluster: &dyn System, name: &str) -> Result<bool> {
    let has_ended = || Ok::<_, anyhow::Error>(cluster.file().read()?.host(name)?.last_exit.is_some());
    let started = Instant::now();
    // The testbed reports an immediate exit as a failed start.
    if let Err(error) = cluster.restart(&[name.to_owned()]).await {
        return if has_ended()? { Ok(false) } else { Err(error) };
    }
    while let Err(failure) = cluster.check_health(name).await {
        if has_ended()? {
            return Ok(false);
        }
        if started.elapsed() > READY_TIMEOUT {
            bail!("{name} is unhealthy {READY_TIMEOUT:?} after changing its build ({failure}): see {}", cluster.log(name).display());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(true)
}

#[async_trait]
impl Fault for Upgrade {
    fn name(&self) -> &'static str {
        UPGRADE
    }

    fn overlap(&self) -> Overlap {
        Overlap::Exclusive
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let Some(builds) = cluster.builds() else { return Ok(Value::Null) };
        let names = random_members(cluster, rng, cluster.names().len());
        let running = names.iter().map(|name| build(cluster, name)).collect::<Result<Vec<_>>>()?;
        let to = builds.next(&running).to_owned();
        let mut seconds = Map::new();
        for (name, before) in names.iter().zip(&running) {
            seconds.insert(name.clone(), json!(stop_gracefully(cluster, name).await?));
            change_build(cluster, name, &to)?;
            if starts_healthy(cluster, name).await? {
                continue;
            }
            if to != builds.first {
                bail!("{name} exited when started with {}: see {}", to.display(), cluster.log(name).display());
            }
            // The old build rejected the data without changing it. This member and the remaining ones stay on the new build.
            builds.disable_downgrade();
            change_build(cluster, name, before)?;
            cluster.restart(std::slice::from_ref(name)).await?;
            return Ok(json!({ "to": to, "seconds-to-end": seconds, "refused-by": name }));
        }
        Ok(json!({ "to": to, "seconds-to-end": seconds }))
    }

    async fn end(&self, _group: &dyn System) -> Result<()> {
        Ok(())
    }
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    vec![Arc::new(Restart), Arc::new(Upgrade)]
}
