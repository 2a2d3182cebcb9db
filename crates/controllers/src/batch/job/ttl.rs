//! The TTL-after-finished controller: deletes a finished Job once its `ttlSecondsAfterFinished` has passed.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use kube::api::PropagationPolicy;
use tricorn_client::{Clock, Deletion, Informer, Key, Next, Objects, RequestError};

use super::plan::finished;
use crate::framework::{Builder, Context, ControllerError};

struct Controller {
    objects: Objects,
    clock: Clock,
    jobs: Informer<Job>,
}

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "ttl_jobs_to_delete");
    let this = Arc::new(Controller { objects: context.objects(), clock: context.clock.clone(), jobs: builder.watches() });
    builder.reconcile(this, reconcile).await
}

/// When the Job expires; `None` if it is not finished or has no TTL.
fn expiry(job: &Job) -> Option<Timestamp> {
    let seconds = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let end = finished(job)??;
    end.checked_add(SignedDuration::from_secs(i64::from(seconds))).ok()
}

async fn reconcile(this: Arc<Controller>, key: Key) -> Result<Next, RequestError> {
    let Some(job) = this.jobs.get(&key).filter(|job| job.metadata.deletion_timestamp.is_none()) else { return Ok(Next::Done) };
    let Some(at) = expiry(&job) else { return Ok(Next::Done) };
    let left = this.clock.until(at);
    if !left.is_zero() {
        return Ok(Next::After(left));
    }
    let mut deletion = Deletion::of_uid(job.uid().unwrap_or_default()).propagation(PropagationPolicy::Foreground);
    deletion.resource_version = job.resource_version();
    this.objects.delete::<Job>(key.namespace(), &key.name, &deletion).await.map(|()| Next::Done)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn only_finished_jobs_with_a_ttl_expire() {
        let job = |spec: serde_json::Value, conditions: serde_json::Value| -> Job {
            serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": {"conditions": conditions}})).unwrap()
        };
        let done = json!([{"type": "Complete", "status": "True", "lastTransitionTime": "1970-01-01T00:01:40Z"}]);
        let ttl = json!({"ttlSecondsAfterFinished": 20, "template": {}});
        assert_eq!(expiry(&job(ttl.clone(), done.clone())), Some(Timestamp::from_second(120).unwrap()));
        assert_eq!(expiry(&job(ttl, json!([]))), None);
        assert_eq!(expiry(&job(json!({"template": {}}), done)), None);
    }
}
