//! Compares what `local-path` volumes hold with the capacity of their PersistentVolumes, which an expansion raises at any time.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use parking_lot::Mutex;
use tricorn_client::volumes::{capacity, claim_name};
use tricorn_meta::Quantity;

use crate::context::Context;
use crate::pod::spec;
use crate::volumes::{api, blocking, directory_usage};

/// A capacity is read again after this time, so that metrics follow an expansion.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// The capacity of a volume that no pod has used for this long is forgotten.
const RETENTION: Duration = Duration::from_mins(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The last capacity that was read of each PersistentVolume, by its name.
#[derive(Default)]
pub(super) struct Capacities(Mutex<HashMap<String, (Quantity, Instant)>>);

impl Capacities {
    pub(super) fn bytes(&self, volume: &str) -> Option<u64> {
        self.0.lock().get(volume).map(|(capacity, _)| bytes(*capacity))
    }

    fn recently_sufficed(&self, volume: &str, used_bytes: u64) -> bool {
        self.0.lock().get(volume).is_some_and(|(capacity, read)| used_bytes <= bytes(*capacity) && read.elapsed() < REFRESH_INTERVAL)
    }

    async fn read(&self, context: &Context, volume: &str) -> Option<Quantity> {
        let read = tokio::time::timeout(REQUEST_TIMEOUT, api::fetch::<PersistentVolume>(context, None, volume)).await.ok()?;
        let size = capacity(&read.inspect_err(|error| tracing::debug!(volume, error, "failed to read a volume's capacity")).ok()?);
        let mut all = self.0.lock();
        all.retain(|_, (_, read)| read.elapsed() < RETENTION);
        all.insert(volume.to_owned(), (size, Instant::now()));
        Some(size)
    }
}

fn bytes(size: Quantity) -> u64 {
    size.value().try_into().unwrap_or(0)
}

/// A volume that holds more than its capacity.
#[derive(Debug)]
pub struct OverCapacity {
    /// The name of its claim.
    pub claim: String,
    /// The disk space that it takes.
    pub used_bytes: u64,
    /// What it may take.
    pub capacity: Quantity,
}

/// The first `local-path` volume that the pod can write to and that exceeds its capacity. The time spent counting files is added to `cost`.
///
/// Only a capacity that was just read counts: while the API is unreachable, the volume may have been expanded.
pub async fn over_capacity(context: &Context, pod: &Pod, cost: &mut Duration) -> Option<OverCapacity> {
    let capacities = &context.volumes.local_path.capacities;
    for volume in pod.spec.as_ref()?.volumes.as_ref()? {
        let Some(bound) = context.volumes.claims.get(spec::uid(pod), &volume.name).filter(super::is_local_path) else { continue };
        let (path, started) = (bound.path, Instant::now());
        let measured = if bound.read_only { Ok((0, 0)) } else { blocking(move || directory_usage(&path)).await };
        *cost += started.elapsed();
        let Ok((used_bytes, _)) = measured else { continue };
        if !capacities.recently_sufficed(&bound.name, used_bytes)
            && let Some(capacity) = capacities.read(context, &bound.name).await.filter(|capacity| used_bytes > bytes(*capacity))
        {
            return Some(OverCapacity { claim: claim_name(pod, volume)?, used_bytes, capacity });
        }
    }
    None
}
