//! Keeps the volumes of a running pod current, in a task of its own.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;
use tricorn_net::Backoff;

use super::Worker;
use super::handle::Shared;
use crate::context::Context;
use crate::pod::plan::Plan;
use crate::pod::{spec, start};

/// How often the volumes are refreshed without a request, which renews their tokens.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(2), REFRESH_INTERVAL);

impl Worker {
    /// Runs the refresher from the pod's first container to its last, and tells it if the pod's own fields have changed.
    pub(super) fn sync_refresher(&mut self, plan: &Plan, inputs_changed: bool) {
        if inputs_changed {
            self.shared.refresh.notify_one();
        }
        let has_volumes = self.pod.spec.as_ref().and_then(|spec| spec.volumes.as_ref()).is_some_and(|volumes| !volumes.is_empty());
        if plan.finished || self.sync_state.removed_from_api {
            self.refresher = None;
        } else if has_volumes && self.refresher.is_none() && self.observed.containers.iter().any(|instance| instance.running()) {
            // The volumes of a pod that an earlier kubelet started may be stale.
            let first = if self.has_launched { REFRESH_INTERVAL } else { Duration::ZERO };
            self.refresher = Some(AbortOnDropHandle::new(tokio::spawn(refresh(self.context.clone(), self.shared.clone(), first))));
        }
    }
}

async fn refresh(context: Arc<Context>, shared: Arc<Shared>, mut delay: Duration) {
    let mut failures = 0_u32;
    loop {
        let _ = tokio::time::timeout(delay, shared.refresh.notified()).await;
        let _volumes = shared.volume_lock.lock().await;
        let Some(latest) = shared.snapshot() else { return };
        // A terminating pod may run for hours and still needs its credentials. Its ConfigMaps and Secrets may already be deleted.
        let credentials_only =
            latest.pod.metadata.deletion_timestamp.is_some().then(|| Box::new(crate::volumes::with_credentials_only(&latest.pod)));
        let pod = credentials_only.as_deref().unwrap_or(&latest.pod);
        (delay, failures) = match Box::pin(start::set_up_volumes(&context, pod, latest.observed.addresses())).await {
            Ok(_) => (REFRESH_INTERVAL, 0),
            Err(failed) => {
                if failures == 0 && credentials_only.is_none() {
                    tracing::warn!(pod = spec::display(pod), error = failed.message, "failed to refresh a pod's volumes; retrying");
                }
                (RETRY_DELAYS.delay(failures), failures.saturating_add(1))
            }
        };
    }
}
