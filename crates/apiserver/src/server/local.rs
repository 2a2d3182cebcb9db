//! In-process access to the API, without a socket.

use super::chain::Caller;
use super::{ApiServer, Server, chain};
use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tower::Service;
use tricorn_meta::UserInfo;

/// What a request costs of the 128 operations after which tokio makes a task yield. The request runs on its caller's task, so a controller
/// that makes a hundred at once would otherwise hold its thread for a tenth of a second, while heartbeats and the scheduler wait.
const BUDGET_PER_REQUEST: usize = 48;

/// A `tower` service that makes requests as one user. They go through the same filter chain as network requests.
#[derive(Clone)]
pub struct LocalService {
    server: Arc<Server>,
    user: Arc<UserInfo>,
    fence: Option<u64>,
}

impl ApiServer {
    /// Returns a service that acts as `user`. With a `fence`, its writes commit only while that Raft term is current.
    pub fn local_service(&self, user: UserInfo, fence: Option<u64>) -> LocalService {
        LocalService { server: self.server.clone(), user: Arc::new(self.server.config.authorizers.in_process(user)), fence }
    }
}

impl<B> Service<Request<B>> for LocalService
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let caller = Caller::Local { user: self.user.clone(), fence: self.fence };
        let server = self.server.clone();
        Box::pin(async move {
            let response = chain::handle(server, request.map(Body::new), caller);
            charge_task().await;
            Ok(response.await)
        })
    }
}

/// Waits until the task has budget left, and then takes that of one request. Taking it must not wait, or the requests that a task makes
/// together would each get a share and then all run in the same poll.
async fn charge_task() {
    tokio::task::coop::consume_budget().await;
    for _ in 1..BUDGET_PER_REQUEST {
        if !tokio::task::coop::has_budget_remaining() {
            break;
        }
        tokio::task::coop::consume_budget().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::cell::Cell;

    #[tokio::test]
    async fn a_task_with_many_requests_yields_between_them() {
        let started = Cell::new(0);
        let start = async |_| {
            charge_task().await;
            started.set(started.get() + 1);
        };
        let mut all = std::pin::pin!(join_all((0..20).map(start)));
        let mut polls = 0;
        std::future::poll_fn(|context| {
            polls += 1;
            all.as_mut().poll(context)
        })
        .await;
        assert!(started.get() == 20 && polls >= 7, "{polls} polls");
    }
}
