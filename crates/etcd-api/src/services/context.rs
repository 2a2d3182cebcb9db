//! The state that all services share, and the checks that every request passes.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use tricorn_proto::etcdserverpb::{RangeRequest, SnapshotRequest, StatusRequest};
use tricorn_store::{Credential, Result, Store};

use super::lease::MAX_CONCURRENT_RENEWALS;
use crate::authn::TokenMode;
use crate::budget::MemoryBudget;
use crate::budget::ResponseBudgets;
use crate::config::EtcdApiConfig;
use crate::error::status_of;

/// The metadata keys that may hold a token: etcd's own, and its JSON gateway's.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];
/// Marks requests forwarded by a gateway, whose certificate is the gateway's and not the client's.
const GATEWAY_KEY: &str = "grpcgateway-accept";

/// Request extension with the common name of the client's certificate.
#[derive(Clone)]
pub(crate) struct ClientName(pub Arc<str>);

/// The shared state of the gRPC services, each of which is implemented on this type.
#[derive(Clone)]
pub(crate) struct ServiceContext {
    /// The store with the server's own rights. Client requests use the handle from [`ServiceContext::admit`].
    pub store: Store,
    pub tokens: TokenMode,
    pub config: Arc<EtcdApiConfig>,
    pub response_budgets: Arc<ResponseBudgets>,
    /// The memory of watches, and of lock and election waiters.
    pub watch_budget: MemoryBudget,
    /// Permits for lease renewals that run concurrently with others on their stream.
    pub renewals: Arc<Semaphore>,
    /// Cancelled at shutdown, which ends every stream.
    pub stop: CancellationToken,
    /// Cleanup that outlives a dropped call.
    pub background: TaskTracker,
    /// Caches that this member is not a permanent learner, which cannot change back.
    pub is_full_member: Arc<AtomicBool>,
}

impl ServiceContext {
    pub fn new(store: Store, config: Arc<EtcdApiConfig>, stop: CancellationToken) -> Self {
        let (response_budgets, watch_budget) =
            (Arc::new(ResponseBudgets::new(config.response_budget_bytes)), MemoryBudget::new(config.watch_budget_bytes));
        let (tokens, renewals) = (config.tokens.clone(), Arc::new(Semaphore::new(MAX_CONCURRENT_RENEWALS)));
        Self {
            store,
            tokens,
            config,
            response_budgets,
            watch_budget,
            renewals,
            stop,
            background: TaskTracker::new(),
            is_full_member: Arc::default(),
        }
    }

    /// Runs [`ServiceContext::check_available`] and returns the store with the rights of the request's client.
    pub fn admit<T: 'static>(&self, request: &Request<T>) -> Result<Store, Status> {
        self.check_available(request)?;
        Ok(self.store.for_client(self.credential(request)))
    }

    /// Rejects a request if this member has no data yet, if it is a permanent learner and learners do not serve the request, or if the
    /// request requires a leader and there is none. A stalled member counts as having no leader.
    pub fn check_available<T: 'static>(&self, request: &Request<T>) -> Result<(), Status> {
        if !self.is_full_member.load(Ordering::Relaxed) && !(request.get_ref() as &dyn Any).is::<StatusRequest>() {
            match self.store.stays_learner() {
                Some(true) if is_for_learners(request.get_ref()) => {}
                Some(true) => return Err(not_for_learners(request.metadata())),
                Some(false) => self.is_full_member.store(true, Ordering::Relaxed),
                // It would respond from an empty state, without keys, members or users.
                None => return Err(Status::unavailable("etcdserver: this member has not received the cluster's data yet")),
            }
        }
        if requires_leader(request.metadata()) && !self.store.leadership().borrow().is_receiving_updates() {
            return Err(no_leader());
        }
        Ok(())
    }

    /// Resolves when the server must end a wait or a stream, with the status to end it with.
    pub async fn interrupted(&self, wants_leader: bool) -> Status {
        tokio::select! {
            () = self.stop.cancelled() => Status::unavailable("etcdserver: server stopped"),
            () = self.store.leader_lost(self.config.no_leader_grace), if wants_leader => no_leader(),
        }
    }

    /// The client's credential. A token takes precedence over a certificate.
    fn credential<T>(&self, request: &Request<T>) -> Credential {
        let metadata = request.metadata();
        if let Some(token) = TOKEN_KEYS.iter().find_map(|name| metadata.get(*name)) {
            // Issued tokens are ASCII, so anything else is treated as an invalid token.
            let token = token.to_str().unwrap_or_default();
            return self.tokens.read(token.strip_prefix("Bearer ").unwrap_or(token));
        }
        let certified = request.extensions().get::<ClientName>().filter(|_| metadata.get(GATEWAY_KEY).is_none());
        certified.map_or(Credential::Anonymous, |ClientName(name)| Credential::Name(name.to_string()))
    }
}

/// Whether a learner serves this request. Besides `Status`, etcd's learners serve only serializable ranges and snapshots.
fn is_for_learners(message: &dyn Any) -> bool {
    let is_serializable = message.downcast_ref::<RangeRequest>().is_some_and(|range| range.serializable);
    is_serializable || message.is::<SnapshotRequest>()
}

/// Whether the client asked to fail fast when there is no leader.
pub(crate) fn requires_leader(metadata: &MetadataMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value == "true")
}

/// etcd's client fails over to another member only if this error has the code that it had in the client's own release.
fn not_for_learners(metadata: &MetadataMap) -> Status {
    let is_old = metadata.get("client-api-version").is_some_and(|version| version == "3.4" || version == "3.5");
    Status::new(if is_old { Code::Unavailable } else { Code::FailedPrecondition }, "etcdserver: rpc not supported for learner")
}

fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// Converts a store result to a gRPC result.
pub(crate) fn respond<T>(result: Result<T>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| status_of(&error))
}
