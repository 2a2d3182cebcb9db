//! The Lease service.

use std::sync::Arc;

use futures::future::{FutureExt, ready};
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};
use tricorn_proto::etcdserverpb::lease_server::Lease;
use tricorn_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tricorn_store::{Error, Store};

use super::context::{ServiceContext, requires_leader, respond};
use crate::error::status_of;

/// The most concurrent renewals on one stream. A client renews all its leases on one stream, and each renewal may need a round trip to the
/// leader or a write.
const MAX_STREAM_RENEWALS: usize = 64;
/// The most concurrent renewals across all streams, beyond one for each stream.
pub(crate) const MAX_CONCURRENT_RENEWALS: usize = 1024;

type RenewalResult = Result<LeaseKeepAliveResponse, Status>;

async fn renew(store: Store, id: i64) -> RenewalResult {
    // Take the header first: a lease reported alive at a revision must not turn out to be revoked at that revision.
    let header = store.header();
    let renewed = store.lease_keep_alive(id).await.map_err(|error| status_of(&error))?;
    Ok(LeaseKeepAliveResponse { header: Some(header), ..renewed })
}

/// Starts a renewal and returns when the next may start: at once if a permit is free, otherwise when this one has finished.
async fn start_renewal(
    renewal: impl Future<Output = RenewalResult> + Send + 'static,
    permits: Arc<Semaphore>,
) -> impl Future<Output = RenewalResult> {
    let mut renewal = Box::pin(renewal);
    if let Some(renewed) = renewal.as_mut().now_or_never() {
        return ready(renewed).left_future();
    }
    let permit = permits.try_acquire_owned().ok();
    let has_permit = permit.is_some();
    // Run it in a task: a stream whose client does not read is not polled, and its renewals would hold their permits forever.
    let task = AbortOnDropHandle::new(tokio::spawn(async move { (renewal.await, drop(permit)).0 }));
    let renewed = task.map(|renewed| renewed.unwrap_or_else(|_| Err(status_of(&Error::Stopped))));
    if has_permit { renewed.right_future() } else { ready(renewed.await).left_future() }
}

#[tonic::async_trait]
impl Lease for ServiceContext {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        let store = self.admit(&request)?;
        respond(store.lease_grant(request.into_inner()).await)
    }

    async fn lease_revoke(&self, request: Request<LeaseRevokeRequest>) -> Result<Response<LeaseRevokeResponse>, Status> {
        let store = self.admit(&request)?;
        respond(store.lease_revoke(request.into_inner().id).await)
    }

    type LeaseKeepAliveStream = BoxStream<'static, RenewalResult>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let store = self.admit(&request)?;
        let (context, wants_leader) = (self.clone(), requires_leader(request.metadata()));
        let end = async move { Err(context.interrupted(wants_leader).await) };
        let permits = self.renewals.clone();
        let renewals =
            request.into_inner().and_then(move |renewal| start_renewal(renew(store.clone(), renewal.id), permits.clone()).map(Ok));
        // Responses keep the order of the requests.
        let renewals = renewals.try_buffered(MAX_STREAM_RENEWALS);
        // The stream ends after the first error, including a shutdown or a lost leader.
        let ended = futures::stream::once(end).map(Some);
        let renewals = renewals.map(Some).chain(futures::stream::once(async { None }));
        let merged = futures::stream::select(renewals, ended).scan(false, |over, item| {
            let stop = *over || item.is_none();
            *over = stop || matches!(item, Some(Err(_)));
            ready(if stop { None } else { item })
        });
        Ok(Response::new(merged.boxed()))
    }

    async fn lease_time_to_live(&self, request: Request<LeaseTimeToLiveRequest>) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let store = self.admit(&request)?;
        self.response_budgets.keys.read_one(|| store.lease_time_to_live(*request.get_ref())).await
    }

    async fn lease_leases(&self, request: Request<LeaseLeasesRequest>) -> Result<Response<LeaseLeasesResponse>, Status> {
        let store = self.admit(&request)?;
        self.response_budgets.keys.read_one(|| store.leases()).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn renewals_are_serialized_only_when_no_permit_is_free() {
        let permits = Arc::new(Semaphore::new(1));
        let slow = |id| {
            let (done, waiting) = oneshot::channel::<()>();
            (done, start_renewal(waiting.map(move |_| Ok(LeaseKeepAliveResponse { id, ..Default::default() })), permits.clone()).boxed())
        };
        let ((first_done, first), (second_done, mut second)) = (slow(1), slow(2));
        let first = first.now_or_never().unwrap();
        assert!(second.as_mut().now_or_never().is_none());
        drop((first_done, second_done));
        // The first renewal returns its permit without being polled.
        drop(permits.acquire().await);
        assert_eq!([first.await.unwrap().id, second.await.await.unwrap().id], [1, 2]);
    }
}
