//! systemd-logind's inhibitor locks, through D-Bus.

use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use zbus::proxy::{CacheProperties, SignalStream};
use zbus::{Connection, Proxy};

/// The last drop-in by name wins, and Ubuntu has one that starts with `unattended-upgrades`.
pub(super) const DROP_IN: &str = "/etc/systemd/logind.conf.d/zz-tricorn.conf";
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// logind reloads its configuration in the background.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);
const RELOAD_POLLS: usize = 20;

pub(super) struct Logind {
    manager: Proxy<'static>,
    signals: SignalStream<'static>,
}

impl Logind {
    pub async fn connect(bus: zbus::connection::Builder<'_>) -> zbus::Result<Self> {
        let connection = bus.method_timeout(CALL_TIMEOUT).build().await?;
        let manager = manager(&connection, "login1").await?;
        Ok(Self { signals: manager.receive_signal("PrepareForShutdown").await?, manager })
    }

    /// Delays shutdowns until the result is dropped.
    pub async fn inhibit(&self) -> zbus::Result<zbus::OwnedFd> {
        self.manager.call("Inhibit", &("shutdown", "tricorn", "Stopping the node's pods", "delay")).await
    }

    /// Whether a shutdown has begun.
    pub async fn is_preparing(&self) -> zbus::Result<bool> {
        self.manager.get_property("PreparingForShutdown").await
    }

    /// Waits until a shutdown begins (`true`) or is cancelled (`false`).
    pub async fn wait_for_preparing(&mut self, wanted: bool) -> zbus::Result<()> {
        while let Some(signal) = self.signals.next().await {
            if signal.body().deserialize::<bool>()? == wanted {
                return Ok(());
            }
        }
        Err(zbus::Error::Failure("the connection to D-Bus was closed".into()))
    }

    /// Raises the time for which logind waits for inhibitors to `wanted`, if it is less. Returns that time.
    pub async fn raise_max_delay(&self, wanted: Duration, drop_in: &Path) -> zbus::Result<Duration> {
        if self.max_delay().await? < wanted
            && let Err(error) = self.configure(wanted, drop_in).await
        {
            tracing::warn!(path = %drop_in.display(), %error, "failed to raise logind's InhibitDelayMaxSec; pods get less time at a shutdown");
        }
        self.max_delay().await
    }

    async fn max_delay(&self) -> zbus::Result<Duration> {
        self.manager.get_property("InhibitDelayMaxUSec").await.map(Duration::from_micros)
    }

    async fn configure(&self, wanted: Duration, drop_in: &Path) -> zbus::Result<()> {
        let seconds = wanted.as_secs_f64().ceil();
        std::fs::create_dir_all(drop_in.parent().unwrap_or(drop_in))?;
        std::fs::write(drop_in, format!("# Written by tricorn for --shutdown-grace-period.\n[Login]\nInhibitDelayMaxSec={seconds}\n"))?;
        let systemd = manager(self.manager.connection(), "systemd1").await?;
        systemd.call_method("KillUnit", &("systemd-logind.service", "main", libc::SIGHUP)).await?;
        for _ in 0..RELOAD_POLLS {
            if self.max_delay().await? >= wanted {
                return Ok(());
            }
            tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
        }
        Err(zbus::Error::Failure("logind has not applied the file, which another drop-in may override".into()))
    }
}

/// The `Manager` interface of one of systemd's services. Its properties do not announce changes, so they are not cached.
async fn manager(connection: &Connection, service: &str) -> zbus::Result<Proxy<'static>> {
    zbus::proxy::Builder::new(connection)
        .destination(format!("org.freedesktop.{service}"))
        .path(format!("/org/freedesktop/{service}"))
        .interface(format!("org.freedesktop.{service}.Manager"))
        .cache_properties(CacheProperties::No)
        .build()
        .await
}
