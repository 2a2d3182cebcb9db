//! Which custom kinds this server serves, and how far that has come.

use super::kind::{endpoints, stored_endpoint};
use super::lifecycle::{ESTABLISHED, definitions};
use super::names::{Judged, holds, judge};
use crate::endpoint::Endpoint;
use crate::server::Server;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tricorn_meta::{Reason, Status, StatusDetails};
use tricorn_registry::{Object, Predicate, Version};

/// A request waits so long for the definitions, and then goes by those that are known.
const PATIENCE: Duration = Duration::from_secs(2);

/// Says up to which revision objects are what some endpoints show them as: 0 until their definition has another spec, or is gone.
pub(crate) type Retirement = watch::Sender<i64>;

/// The definitions that are served.
#[derive(Default)]
pub(crate) struct Published {
    /// By name.
    served: Mutex<HashMap<String, Served>>,
    /// The endpoints are those of this revision; 0 until the definitions have been read.
    pub revision: watch::Sender<i64>,
}

struct Served {
    crd: Arc<Object>,
    endpoints: Vec<Arc<Endpoint>>,
    retirement: Retirement,
}

impl Published {
    /// Whether a kind that is not served can be said not to be there.
    pub(crate) fn is_ready(&self) -> bool {
        *self.revision.borrow() > 0
    }
}

impl Server {
    /// Waits for the endpoints to be as fresh as `version` says, as far as the store can tell. Refuses while no definition has been read: who is told
    /// that a kind is not there takes its objects for gone.
    pub(crate) async fn await_definitions(&self, version: Version) -> Result<(), Status> {
        let known = async {
            let revision = self.registry.revision(&definitions(), version).await.ok()?;
            self.published.revision.subscribe().wait_for(|at| *at >= revision).await.ok().map(drop)
        };
        if self.registry.store().leadership().borrow().leader.is_some() {
            let _maybe_behind = tokio::time::timeout(PATIENCE, known).await;
        }
        let why = "the request has been made before all known HTTP paths have been installed, please try again";
        let later = || Some(StatusDetails { retry_after_seconds: 1, ..StatusDetails::default() });
        if self.published.is_ready() { Ok(()) } else { Err(Status::custom(503, Reason::ServiceUnavailable, why, later())) }
    }
}

/// Keeps the endpoints in step with the definitions, until their watch breaks.
pub(super) async fn follow(server: &Server) -> Result<(), Status> {
    loop {
        let (all, revision, mut changes) = server.registry.watch_list(&definitions(), None, Version::Any, Predicate::all()).await?;
        publish(server, &judge(&all), revision);
        server.published.revision.send_replace(revision);
        while let Some(quiet) = Some(changes.next().await?).filter(|batch| batch.events.is_empty()) {
            server.published.revision.send_replace(quiet.revision);
        }
    }
}

/// Serves what the definitions of a revision define, as soon as nobody else can have their names. One that is on its way out is served until its
/// objects are gone. Those that have not changed keep their endpoints, with all that has been made of their schemas.
fn publish(server: &Server, judged: &[Judged<'_>], revision: i64) {
    let mut served = server.published.served.lock();
    let (mut before, mut custom, mut retired) = (std::mem::take(&mut *served), Vec::new(), Vec::new());
    for (crd, _) in judged.iter().filter(|(crd, judgement)| judgement.conflict.is_none() || holds(crd.value(), ESTABLISHED)) {
        let serve = |retirement| Served { crd: Arc::clone(crd), endpoints: endpoints(&crd.shared(), &retirement), retirement };
        let own = match before.remove(crd.name()) {
            Some(old) if old.crd.revision() == crd.revision() => old,
            Some(old) if old.crd.uid() == crd.uid() && old.crd.value()["spec"] == crd.value()["spec"] => serve(old.retirement),
            old => {
                retired.extend(old.map(|old| (old.retirement, crd.revision())));
                serve(Retirement::default())
            }
        };
        custom.extend(own.endpoints.iter().cloned());
        served.insert(crd.name().to_owned(), own);
    }
    server.endpoints.store(Arc::new(server.endpoints.load().with_custom(custom)));
    for gone in before.into_values() {
        stored_endpoint(server, &gone.crd).inspect(|endpoint| server.registry.forget(&endpoint.stored));
        retired.push((gone.retirement, revision));
    }
    // Last, so that who watches again finds the new ones.
    for (retirement, last) in retired {
        retirement.send_replace(last);
    }
}
