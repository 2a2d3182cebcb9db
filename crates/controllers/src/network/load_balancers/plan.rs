//! Decides what every LoadBalancer Service gets.
//!
//! What one Service gives up goes to another only in a later plan, when the status shows that it is free. So the writes of a plan may
//! fail or happen in any order.

use tricorn_client::load_balancers::Assignment;

use super::node_addresses::{self, Host};
use super::pool::Pool;
use super::pool_addresses::{self, Taken};
use super::request::{MODE, Mode, Request};
use super::{POOL_NAME, POOL_NAMESPACE};

/// Everything but the Services that are planned.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// `None` without the ConfigMap.
    pub(super) pool: Option<Result<Pool, String>>,
    /// Ordered by name.
    pub(super) hosts: Vec<Host>,
    pub(super) taken: Taken,
    /// Assignments that were written but may not be in the cache yet. Their ports are not free; their addresses are in `taken`.
    pub(super) unconfirmed: Vec<Request>,
}

/// The reason and message of a Warning event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// What one Service gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) assignment: Assignment,
    /// Why it gets less than it asks for.
    pub(super) problem: Option<Problem>,
}

impl Outcome {
    pub(super) fn pending(problem: Problem) -> Self {
        let assignment = Assignment::Pending { reason: problem.reason.to_owned(), message: problem.message.clone() };
        Self { assignment, problem: Some(problem) }
    }
}

/// Returns an outcome for each of `requests`, which are ordered oldest first.
pub(super) fn plan(requests: &[Request], cluster: &Cluster) -> Vec<Outcome> {
    let mut ports = node_addresses::Allocator::new(&cluster.hosts, requests.iter().chain(&cluster.unconfirmed));
    let mut addresses = pool_addresses::Allocator::new(&cluster.taken, requests);
    let plan_one = |request: &Request| match (source(request, cluster), &request.current) {
        (Ok(None), _) => ports.assign(request),
        (Ok(Some(pool)), _) => addresses.assign(request, pool),
        // A mistake in the settings takes no Service offline.
        (Err(problem), Some(Assignment::Nodes { .. })) => {
            let outcome = ports.assign(request);
            Outcome { problem: Some(problem), ..outcome }
        }
        (Err(problem), Some(current @ Assignment::Pool(_))) => Outcome { assignment: current.clone(), problem: Some(problem) },
        (Err(problem), _) => Outcome::pending(problem),
    };
    requests.iter().map(plan_one).collect()
}

/// The pool that the Service's addresses come from, or `None` for the nodes' addresses.
fn source<'a>(request: &Request, cluster: &'a Cluster) -> Result<Option<&'a Pool>, Problem> {
    let options = request.options.as_ref().map_err(|message| Problem { reason: "InvalidRequest", message: message.clone() })?;
    match (options.mode, &cluster.pool) {
        (Some(Mode::Nodes), _) | (None, None) => Ok(None),
        (_, Some(Ok(pool))) => Ok(Some(pool)),
        (_, Some(Err(error))) => Err(invalid_pool(error)),
        (Some(Mode::Pool), None) => {
            let message = format!("the annotation {MODE} asks for a pool; create the ConfigMap {POOL_NAMESPACE}/{POOL_NAME}");
            Err(Problem { reason: "NoPool", message })
        }
    }
}

pub(super) fn invalid_pool(error: &str) -> Problem {
    Problem { reason: "InvalidPool", message: format!("the ConfigMap {POOL_NAMESPACE}/{POOL_NAME} is invalid: {error}") }
}
