//! The health that a plugin reports for its devices. A report that is not repeated in time expires, and all end with their stream.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tricorn_proto::dra_health::v1::{self as api, HealthStatus, dra_resource_health_client::DraResourceHealthClient};
use tricorn_proto::dra_health::v1alpha1::dra_resource_health_client::DraResourceHealthClient as AlphaClient;

pub(super) const UNKNOWN: &str = "Unknown";
/// How long a report holds if the driver does not say.
const DEFAULT_VALIDITY: Duration = Duration::from_secs(30);
const MAX_VALIDITY: Duration = Duration::from_hours(365 * 24);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The longest message that a pod's status takes.
const MESSAGE_MAX_BYTES: usize = 1024;

/// The version of the health service.
#[derive(Debug, Clone, Copy)]
pub(super) enum Service {
    V1,
    V1Alpha1,
}

impl Service {
    /// The newest that the plugin `offers`.
    pub(super) fn choose(offers: impl Fn(&str) -> bool) -> Option<Self> {
        let known = [("v1.DRAResourceHealth", Self::V1), ("v1alpha1.DRAResourceHealth", Self::V1Alpha1)];
        known.into_iter().find(|(name, _)| offers(name)).map(|(_, service)| service)
    }
}

/// A device's health in the API's words, and the driver's message.
type Health = (&'static str, Option<String>);

/// The reports and when they expire, by pool and device.
#[derive(Debug, Default)]
pub(super) struct Reports(Mutex<HashMap<(String, String), (Health, Instant)>>);

fn shortened(mut message: String) -> Option<String> {
    if message.len() > MESSAGE_MAX_BYTES {
        message.truncate(message.floor_char_boundary(MESSAGE_MAX_BYTES - "...".len()));
        message.push_str("...");
    }
    Some(message).filter(|message| !message.is_empty())
}

impl Reports {
    pub(super) fn get(&self, pool: &str, device: &str) -> Option<Health> {
        self.0.lock().get(&(pool.to_owned(), device.to_owned())).map(|(health, _)| health.clone())
    }

    /// Adds reports and drops the expired ones. Returns whether a device's health or message has changed.
    fn update(&self, devices: Vec<api::DeviceHealth>, now: Instant) -> bool {
        let (mut reports, mut is_changed) = (self.0.lock(), false);
        for device in devices {
            let name = match device.health() {
                HealthStatus::Healthy => "Healthy",
                HealthStatus::Unhealthy => "Unhealthy",
                HealthStatus::Unknown => UNKNOWN,
            };
            let seconds = u64::try_from(device.health_check_timeout_seconds).ok().filter(|seconds| *seconds > 0);
            let expires = now + seconds.map_or(DEFAULT_VALIDITY, Duration::from_secs).min(MAX_VALIDITY);
            let (id, health) = (device.device.unwrap_or_default(), (name, shortened(device.message)));
            is_changed |= reports.insert((id.pool_name, id.device_name), (health.clone(), expires)).is_none_or(|(old, _)| old != health);
        }
        reports.extract_if(|_, (_, expires)| *expires <= now).count() > 0 || is_changed
    }

    /// Keeps the reports current, and calls `changed` after each change. It returns only if the plugin turns out to lack the service.
    pub(super) async fn follow(&self, service: Service, socket: &Path, changed: impl Fn() + Sync) {
        loop {
            let ended = self.read_stream(service, socket, &changed).await;
            if self.0.lock().drain().count() > 0 {
                changed();
            }
            match ended {
                Err(status) if status.code() == Code::Unimplemented => return,
                ended => tracing::debug!(socket = %socket.display(), ?ended, "the health stream of a DRA driver ended; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn read_stream(&self, service: Service, socket: &Path, changed: &(impl Fn() + Sync)) -> Result<(), Status> {
        let unavailable = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(unavailable)?;
        let (channel, request) = (endpoint.connect().await.map_err(unavailable)?, api::NodeWatchResourcesRequest {});
        let response = match service {
            Service::V1 => DraResourceHealthClient::new(channel).node_watch_resources(request).await,
            Service::V1Alpha1 => AlphaClient::new(channel).node_watch_resources(request).await,
        };
        let mut stream = response?.into_inner();
        loop {
            let expiry = self.0.lock().values().map(|(_, expires)| *expires).min();
            let devices = match tokio::time::timeout_at(expiry.unwrap_or_else(|| Instant::now() + MAX_VALIDITY), stream.message()).await {
                Ok(Ok(Some(response))) => response.devices,
                Ok(ended) => return ended.map(drop),
                Err(_) => Vec::new(),
            };
            if self.update(devices, Instant::now()) {
                changed();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_holds_until_its_timeout() {
        let report = |seconds| api::DeviceHealth {
            device: Some(api::DeviceIdentifier { pool_name: "p".into(), device_name: "d".into() }),
            health: HealthStatus::Unhealthy.into(),
            health_check_timeout_seconds: seconds,
            message: "é".repeat(600),
            ..Default::default()
        };
        let (reports, start) = (Reports::default(), Instant::now());
        assert!(reports.update(vec![report(i64::MAX)], start));
        assert!(!reports.update(vec![report(-1)], start));
        assert!(!reports.update(Vec::new(), start + DEFAULT_VALIDITY / 2));
        assert_eq!(reports.get("p", "d"), Some(("Unhealthy", Some("é".repeat(510) + "..."))));
        assert!(reports.update(Vec::new(), start + DEFAULT_VALIDITY));
        assert_eq!(reports.get("p", "d"), None);
    }
}
