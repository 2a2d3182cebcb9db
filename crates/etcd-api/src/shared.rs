//! What all services of the door have in common.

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

use crate::config::EtcdApiConfig;
use crate::error::status_of;
use crate::lease::RENEWALS;
use crate::leaving::Exits;
use crate::room::Room;
use crate::tokens::TokenMode;

/// Metadata in which a token is shown: etcd's own, and that of its JSON gateway.
const TOKENS: [&str; 2] = ["token", "authorization"];
/// Metadata of requests that a gateway passes on: the certificate is the gateway's, not the client's.
const GATEWAY: &str = "grpcgateway-accept";

/// The name in the certificate of a connection's client, put into its requests.
#[derive(Clone)]
pub(crate) struct ClientName(pub Arc<str>);

/// The store, the settings, the token that ends every stream, and the work that a call may leave behind when it is dropped.
#[derive(Clone)]
pub(crate) struct Shared {
    /// The store as the cluster itself uses it. What a client asks for goes to what [`Shared::admit`] gives.
    pub store: Store,
    pub tokens: TokenMode,
    pub config: Arc<EtcdApiConfig>,
    pub exits: Arc<Exits>,
    /// Of watches, and of those who wait for a lock or an election.
    pub waiting: Room,
    /// Places for renewals of leases that others on their streams do not wait for.
    pub renewals: Arc<Semaphore>,
    pub stop: CancellationToken,
    pub background: TaskTracker,
    /// This member is known not to stay a learner. That does not change any more, and need not be looked up for each request.
    pub is_full: Arc<AtomicBool>,
}

impl Shared {
    pub fn new(store: Store, config: Arc<EtcdApiConfig>, stop: CancellationToken) -> Self {
        let (exits, waiting) = (Arc::new(Exits::new(config.max_leaving_bytes)), Room::new(config.max_waiting_bytes));
        let (tokens, renewals) = (config.tokens.clone(), Arc::new(Semaphore::new(RENEWALS)));
        Self { store, tokens, config, exits, waiting, renewals, stop, background: TaskTracker::new(), is_full: Arc::default() }
    }

    /// The store as the client of this request may use it. Refuses what [`Shared::screen`] does.
    pub fn admit<T: 'static>(&self, request: &Request<T>) -> Result<Store, Status> {
        self.screen(request)?;
        Ok(self.store.for_client(self.credential(request)))
    }

    /// Refuses a request when this member is new and has nothing yet, one that a learner may not answer when it stays one, and one that wants a leader when there is none,
    /// or when this member is stalled, which comes to the same for a client.
    pub fn screen<T: 'static>(&self, request: &Request<T>) -> Result<(), Status> {
        if !self.is_full.load(Ordering::Relaxed) && !(request.get_ref() as &dyn Any).is::<StatusRequest>() {
            match self.store.stays_learner() {
                Some(true) if is_for_learners(request.get_ref()) => {}
                Some(true) => return Err(not_for_learners(request.metadata())),
                Some(false) => self.is_full.store(true, Ordering::Relaxed),
                // It would answer from nothing: no key, no member and no user.
                None => return Err(Status::unavailable("etcdserver: this member has not been sent its group's data yet")),
            }
        }
        if requires_leader(request.metadata()) && !self.store.leadership().borrow().is_in_touch() {
            return Err(no_leader());
        }
        Ok(())
    }

    /// Returns when a wait or a stream has to end though its client would go on, with what to say then.
    pub async fn cut_short(&self, wants_leader: bool) -> Status {
        tokio::select! {
            () = self.stop.cancelled() => Status::unavailable("etcdserver: server stopped"),
            () = self.store.leader_lost(self.config.no_leader_grace), if wants_leader => no_leader(),
        }
    }

    /// How a client has said who it is. A token counts for more than a certificate.
    fn credential<T>(&self, request: &Request<T>) -> Credential {
        let metadata = request.metadata();
        if let Some(token) = TOKENS.iter().find_map(|name| metadata.get(*name)) {
            // What is not text is no token that anybody was given.
            let token = token.to_str().unwrap_or_default();
            return self.tokens.read(token.strip_prefix("Bearer ").unwrap_or(token));
        }
        let certified = request.extensions().get::<ClientName>().filter(|_| metadata.get(GATEWAY).is_none());
        certified.map_or(Credential::Nobody, |ClientName(name)| Credential::Name(name.to_string()))
    }
}

/// Whether a learner answers this, as etcd's do beside how they are: what it has, which may be old.
fn is_for_learners(message: &dyn Any) -> bool {
    let may_be_old = message.downcast_ref::<RangeRequest>().is_some_and(|range| range.serializable);
    may_be_old || message.is::<SnapshotRequest>()
}

/// Whether the client has asked to be told when there is no leader.
pub(crate) fn requires_leader(metadata: &MetadataMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value == "true")
}

/// etcd's client tries another member only if this has the code that it had in the client's own release.
fn not_for_learners(metadata: &MetadataMap) -> Status {
    let is_old = metadata.get("client-api-version").is_some_and(|version| version == "3.4" || version == "3.5");
    Status::new(if is_old { Code::Unavailable } else { Code::FailedPrecondition }, "etcdserver: rpc not supported for learner")
}

fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// A store's answer as gRPC's.
pub(crate) fn answer<T>(result: Result<T>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| status_of(&error))
}
