//! Evicts pods whose `local-path` volume holds more than its capacity. The data stays.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tricorn_meta::Quantity;

use super::storage_limits::{self, INTERVAL, LOCAL_PATH};
use crate::context::Context;
use crate::pod::{resources, spec};
use crate::stats;
use crate::volumes::{OverCapacity, over_capacity};

/// After a round, the pause is this many times as long as the round took, so that volumes with many files cost 1% of a core.
const PAUSE_PER_COST: u32 = 100;
const MAX_PAUSE: Duration = Duration::from_mins(2);

/// Runs forever.
pub(super) async fn enforce(context: Arc<Context>) {
    let (mut evicted, mut pause) = (HashSet::<String>::new(), INTERVAL);
    loop {
        tokio::time::sleep(pause).await;
        evicted.retain(|uid| context.pods.lock().contains_key(uid));
        let mut cost = Duration::ZERO;
        for worker in stats::active_workers(&context) {
            let pod = worker.pod();
            if resources::is_critical(&pod) || evicted.contains(spec::uid(&pod)) {
                continue;
            }
            if let Some(volume) = over_capacity(&context, &pod, &mut cost).await {
                storage_limits::evict(&context, &worker, LOCAL_PATH, message(&pod, &volume));
                evicted.insert(spec::uid(&pod).to_owned());
            }
        }
        pause = (cost * PAUSE_PER_COST).clamp(INTERVAL, MAX_PAUSE);
    }
}

fn message(pod: &Pod, volume: &OverCapacity) -> String {
    let OverCapacity { claim, used_bytes, capacity } = volume;
    let mebibytes = |count: u64| Quantity::from_bytes(i64::try_from(count.saturating_mul(1 << 20)).unwrap_or(i64::MAX));
    let used = used_bytes.div_ceil(1 << 20);
    let patch = serde_json::json!({"spec": {"resources": {"requests": {"storage": mebibytes(used.saturating_mul(2).next_power_of_two()).to_string()}}}});
    format!(
        "The local-path volume of PersistentVolumeClaim \"{claim}\" uses {}, which exceeds its capacity \"{capacity}\". Its data is kept. \
         Expand the claim: kubectl -n {} patch pvc {claim} -p '{patch}'",
        mebibytes(used),
        spec::namespace(pod),
    )
}
