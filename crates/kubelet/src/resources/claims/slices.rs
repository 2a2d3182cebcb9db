//! Deletes the node's ResourceSlices of a driver that is gone, so that no pod is scheduled onto devices that nobody can prepare.

use std::time::Duration;

use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::Api;
use kube::api::{DeleteParams, ListParams};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tricorn_net::Backoff;

use super::plugins::Plugins;
use crate::context::Context;

/// How long a driver may be away, as for its own upgrade, and keep its slices.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));

async fn in_time<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, String> {
    timeout(REQUEST_TIMEOUT, request).await.map_err(|_| "timed out".to_owned())?.map_err(|error| error.to_string())
}

/// Runs until it is dropped.
pub(super) async fn delete_abandoned(context: &Context, plugins: &Plugins) {
    let api = Api::<ResourceSlice>::all(context.client.clone());
    let of_node = format!("spec.nodeName={}", context.config.node_name);
    // A driver may have left while the kubelet was not running.
    let params = ListParams::default().fields(&of_node);
    for delay in RETRY_BACKOFF.delays() {
        match in_time(api.list(&params)).await {
            Ok(slices) => {
                slices.items.iter().for_each(|slice| plugins.change(&slice.spec.driver, |_| {}));
                break;
            }
            Err(error) => tracing::debug!(error, "failed to list the node's ResourceSlices; retrying"),
        }
        sleep(delay).await;
    }
    let (mut drivers, mut failures) = (plugins.subscribe(), 0);
    loop {
        let longest = drivers.borrow_and_update().absent.iter().map(|(driver, since)| (*since, driver.clone())).min();
        let Some((since, driver)) = longest else {
            let _ = drivers.changed().await;
            continue;
        };
        if Instant::now() < since + GRACE_PERIOD {
            let _ = timeout_at(since + GRACE_PERIOD, drivers.changed()).await;
            continue;
        }
        let params = ListParams::default().fields(&format!("{of_node},spec.driver={driver}"));
        match in_time(api.delete_collection(&DeleteParams::default(), &params)).await.map(drop) {
            Ok(()) => {
                tracing::info!(driver, "deleted the ResourceSlices of a DRA driver that is gone");
                plugins.forget(&driver, since);
                failures = 0;
            }
            Err(error) => {
                if failures == 0 {
                    tracing::warn!(driver, error, "failed to delete the ResourceSlices of a DRA driver that is gone; retrying");
                }
                sleep(RETRY_BACKOFF.delay(failures)).await;
                failures = u32::saturating_add(failures, 1);
            }
        }
    }
}
