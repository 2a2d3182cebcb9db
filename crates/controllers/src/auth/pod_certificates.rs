//! Deletes old PodCertificateRequests. A kubelet that still waits for one makes a new request.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use kube::ResourceExt;
use tricorn_client::{Clock, Deletion, Informer, Key, Next, Objects, RequestError};

use crate::framework::{Builder, Context, ControllerError};

/// How long a request is kept after its creation, whatever its status.
const RETENTION: Duration = Duration::from_mins(15);

struct Controller {
    requests: Informer<PodCertificateRequest>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run_cleaner(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "podcertificaterequestcleaner");
    let this = Controller { requests: builder.watches(), objects: context.objects(), clock: context.clock.clone() };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(request) = self.requests.get(&key).filter(|request| request.metadata.deletion_timestamp.is_none()) else {
            return Ok(Next::Done);
        };
        let Some(end) = request.creation_timestamp().and_then(|created| created.0.checked_add(RETENTION).ok()) else {
            return Ok(Next::Done);
        };
        let left = self.clock.until(end);
        if !left.is_zero() {
            return Ok(Next::After(left));
        }
        let deletion = Deletion { uid: request.uid(), ..Deletion::default() };
        self.objects.delete::<PodCertificateRequest>(key.namespace(), &key.name, &deletion).await.map(|()| Next::Done)
    }
}
