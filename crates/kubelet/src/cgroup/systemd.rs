//! Transient slices, through systemd's D-Bus interface (org.freedesktop.systemd1(5)).

use std::time::Duration;

use zbus::{Connection, DynamicType, Variant};

use super::{CPU_PERIOD_MICROSECONDS, Limits, UNLIMITED, weight};
use crate::error::{Error, Result};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const UNIT_EXISTS: &str = "org.freedesktop.systemd1.UnitExists";
const NO_SUCH_UNIT: &str = "org.freedesktop.systemd1.NoSuchUnit";
/// systemd stores a quota in whole percent of a CPU.
const QUOTA_STEP_MICROSECONDS: i64 = CPU_PERIOD_MICROSECONDS / 100;

type Properties = Vec<(&'static str, Variant<'static>)>;

/// A connection to systemd, which is made on first use and again after it has failed.
#[derive(Debug, Default)]
pub(super) struct Systemd {
    connection: tokio::sync::Mutex<Option<Connection>>,
}

impl Systemd {
    /// Starts the slice at `path`, and tells systemd its limits. It would otherwise reset them at its next reload.
    pub(super) async fn ensure_slice(&self, path: &str, limits: &Limits, is_unified: bool) -> Result<()> {
        let unit = unit_name(path);
        if self.call("StartTransientUnit", unit, &transient_unit(unit, limits, is_unified), UNIT_EXISTS).await? {
            return Ok(());
        }
        self.call("SetUnitProperties", unit, &(unit, true, properties(limits, is_unified)), "").await?;
        self.call("StartUnit", unit, &(unit, "replace"), "").await.map(drop)
    }

    /// Stops the slice at `path`, after which systemd forgets it.
    pub(super) async fn stop_slice(&self, path: &str) -> Result<()> {
        let unit = unit_name(path);
        self.call("StopUnit", unit, &(unit, "replace"), NO_SUCH_UNIT).await.map(drop)
    }

    /// Calls a method of systemd's manager. Returns false if it fails with the error that is named `tolerated`.
    async fn call(
        &self,
        method: &'static str,
        unit: &str,
        arguments: &(impl serde::Serialize + DynamicType + Sync),
        tolerated: &str,
    ) -> Result<bool> {
        let call = async {
            let (service, manager) = (Some("org.freedesktop.systemd1"), Some("org.freedesktop.systemd1.Manager"));
            self.connect().await?.call_method(service, "/org/freedesktop/systemd1", manager, method, arguments).await
        };
        let cause = match tokio::time::timeout(CALL_TIMEOUT, Box::pin(call)).await {
            Ok(Ok(_)) => return Ok(true),
            Ok(Err(zbus::Error::MethodError(name, ..))) if name.as_str() == tolerated => return Ok(false),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        self.connection.lock().await.take();
        Err(Error::Invalid(format!("systemd's {method} of {unit} on the system bus failed: {cause}")))
    }

    async fn connect(&self) -> zbus::Result<Connection> {
        let mut connection = self.connection.lock().await;
        match &*connection {
            Some(connection) => Ok(connection.clone()),
            None => Ok(connection.insert(Connection::system().await?).clone()),
        }
    }
}

/// Rounds a quota up as runc does for containers, whose quota must not exceed their pod's.
pub(super) fn round_quota(quota: i64) -> i64 {
    if quota == UNLIMITED { quota } else { (quota + QUOTA_STEP_MICROSECONDS - 1) / QUOTA_STEP_MICROSECONDS * QUOTA_STEP_MICROSECONDS }
}

fn unit_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The arguments of `StartTransientUnit`.
fn transient_unit<'a>(unit: &'a str, limits: &Limits, is_unified: bool) -> (&'a str, &'a str, Properties, Vec<(&'a str, Properties)>) {
    let mut all = properties(limits, is_unified);
    // With the default dependencies, systemd would stop the slice as soon as a shutdown begins.
    all.push(("DefaultDependencies", Variant::Bool(false)));
    (unit, "replace", all, Vec::new())
}

fn properties(limits: &Limits, is_unified: bool) -> Properties {
    let scaled = |limit: Option<i64>, factor: u64| limit.map(|limit| if limit == UNLIMITED { u64::MAX } else { limit as u64 * factor });
    let amounts = [
        if is_unified { ("CPUWeight", limits.cpu_shares.map(weight)) } else { ("CPUShares", limits.cpu_shares) },
        ("CPUQuotaPerSecUSec", scaled(limits.cpu_quota, 1_000_000 / CPU_PERIOD_MICROSECONDS as u64)),
        (if is_unified { "MemoryMax" } else { "MemoryLimit" }, scaled(limits.memory_bytes, 1)),
        ("TasksMax", scaled(limits.pids, 1)),
    ];
    let accounting = ["CPUAccounting", "MemoryAccounting", "TasksAccounting"].map(|name| (name, Variant::Bool(true)));
    amounts.into_iter().filter_map(|(name, amount)| Some((name, Variant::U64(amount?)))).chain(accounting).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_has_the_properties_and_the_signature_that_systemd_expects() {
        let limits =
            Limits { cpu_shares: Some(1024), cpu_quota: Some(round_quota(2500)), memory_bytes: Some(UNLIMITED), ..Limits::default() };
        let arguments = transient_unit(unit_name("/a.slice/a-b.slice"), &limits, true);
        assert_eq!(arguments.0, "a-b.slice");
        assert_eq!(arguments.signature().to_string(), "(ssa(sv)a(sa(sv)))");
        let expected = [("CPUWeight", 39), ("CPUQuotaPerSecUSec", 30_000), ("MemoryMax", u64::MAX)];
        assert_eq!(arguments.2[..3], expected.map(|(name, amount)| (name, Variant::U64(amount))));
        assert_eq!(properties(&limits, false)[0], ("CPUShares", Variant::U64(1024)));
    }
}
