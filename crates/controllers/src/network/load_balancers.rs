//! The load balancer controller: writes the addresses of LoadBalancer Services into their status.
//!
//! Services compete for ports and addresses, so all are planned together. Their status is the only record of who has what: a new leader
//! needs no other state, and a deleted Service frees everything without a finalizer.

mod caches;
mod node_addresses;
mod plan;
mod pool;
mod pool_addresses;
mod request;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use tricorn_client::load_balancers::{Assignment, condition};
use tricorn_client::{Clock, EventKind, Key, Next, Objects, Recorder, RequestError};

use self::caches::Caches;
use self::plan::{Outcome, Problem};
use crate::framework::{Builder, Context, ControllerError, pacer};

const POOL_NAMESPACE: &str = "kube-system";
const POOL_NAME: &str = "tricorn-load-balancer";
/// The only key of the queue.
const ALL: &str = "all";
/// The least time between two plans, for each node, since a plan looks at all of them.
const DELAY_PER_NODE: Duration = Duration::from_micros(100);
const CONCURRENT_WRITES: usize = 8;
/// How long a Service stays pending after another program has removed its addresses. MetalLB does that whenever it has no address to
/// give, and the two controllers must not overwrite each other without a pause.
const CLEARED_DELAY: Duration = Duration::from_secs(30);
const REASON_CLEARED: &str = "StatusCleared";

/// A status that was sent, until the cache shows a later version of its Service than the one that it was based on.
#[derive(Clone)]
struct Write {
    service: Arc<Service>,
    /// If false, the write may or may not have happened, and is repeated.
    is_answered: bool,
}

#[derive(Default)]
struct Memory {
    writes: HashMap<Key, Write>,
    /// The last problem that was reported for each object, by its UID.
    problems: HashMap<String, Problem>,
}

struct Controller {
    is_enabled: bool,
    caches: Caches,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
    memory: Mutex<Memory>,
}

/// Runs the controller until shutdown. With `--disable load-balancer` it only removes the addresses that it gave out earlier.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "load_balancer").workers(1);
    let this = Arc::new(Controller {
        is_enabled: context.config.load_balancer,
        caches: Caches::watch(&context, &mut builder),
        objects: context.objects(),
        recorder: context.recorder.clone(),
        clock: context.clock.clone(),
        memory: Mutex::default(),
    });
    let (queue, nodes) = (builder.queue(), builder.reads::<Node>());
    let reconcile = move |this: Arc<Controller>, _| {
        queue.hold(ALL, pacer::times(DELAY_PER_NODE, nodes.len()));
        this.reconcile()
    };
    builder.reconcile(this, reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>) -> Result<Next, RequestError> {
        let next = self.plan();
        let unanswered = self.memory.lock().writes.values().filter(|write| !write.is_answered).cloned().collect::<Vec<_>>();
        let writes: Vec<_> = unanswered.into_iter().map(|write| self.write(write.service)).collect();
        let results: Vec<_> = stream::iter(writes).buffer_unordered(CONCURRENT_WRITES).collect().await;
        results.into_iter().collect::<Result<(), _>>().map(|()| next)
    }

    /// Adds the writes that are needed to the memory, and reports problems.
    fn plan(&self) -> Next {
        let (services, mut memory) = (self.caches.services(), self.memory.lock());
        let (mut writes, mut planned, mut requests, mut delays) = (HashMap::new(), Vec::new(), Vec::new(), Vec::new());
        let (mut unconfirmed, mut problems) = (Vec::new(), HashMap::new());
        for service in &services {
            let (key, request) = (Key::of(service.as_ref()), self.caches.request(service).filter(|_| self.is_enabled));
            if let Some(write) = memory.writes.get(&key).filter(|write| write.service.resource_version() == service.resource_version()) {
                // Until the outcome is in the cache, the Service has both what it had and what it was given.
                unconfirmed.extend([service.clone(), write.service.clone()]);
                problems.extend(service.uid().and_then(|uid| Some((uid.clone(), memory.problems.get(&uid)?.clone()))));
                writes.insert(key, write.clone());
                continue;
            }
            match (request, condition(service)) {
                (None, None) => {}
                (None, Some(_)) => writes.extend([changed(service, Assignment::remove)]),
                (Some(request), Some(condition)) if request.current.is_none() && condition.status == "True" => {
                    let message = "another program removed the addresses; with another load balancer, use --disable load-balancer";
                    let outcome = Outcome::pending(Problem { reason: REASON_CLEARED, message: message.to_owned() });
                    writes.extend([changed(service, |service| outcome.assignment.write(service, Time(self.clock.now())))]);
                    self.report(service.as_ref(), outcome.problem, &memory, &mut problems);
                }
                (Some(request), _) => match self.remaining_pause(service) {
                    None => {
                        planned.push(service);
                        requests.push(request);
                    }
                    delay => delays.push(delay),
                },
            }
        }
        let cluster = self.caches.cluster(&services, &unconfirmed);
        if let (true, Some(config_map), Some(Err(error))) = (self.is_enabled, self.caches.pool_config_map(), &cluster.pool) {
            self.report(config_map.as_ref(), Some(plan::invalid_pool(error)), &memory, &mut problems);
        }
        for ((service, request), outcome) in planned.into_iter().zip(&requests).zip(plan::plan(&requests, &cluster)) {
            if request.current.as_ref() != Some(&outcome.assignment) {
                writes.extend([changed(service, |service| outcome.assignment.write(service, Time(self.clock.now())))]);
            }
            self.report(service.as_ref(), outcome.problem, &memory, &mut problems);
        }
        *memory = Memory { writes, problems };
        Next::earliest(delays)
    }

    /// What is left of [`CLEARED_DELAY`].
    fn remaining_pause(&self, service: &Service) -> Option<Duration> {
        let cleared = condition(service).filter(|condition| condition.reason == REASON_CLEARED)?;
        let remaining = self.clock.until(cleared.last_transition_time.0.checked_add(CLEARED_DELAY).ok()?);
        Some(remaining).filter(|remaining| !remaining.is_zero())
    }

    /// Records an event for a problem that the previous plan did not have.
    fn report<K>(&self, object: &K, problem: Option<Problem>, previous: &Memory, problems: &mut HashMap<String, Problem>)
    where
        K: Resource<DynamicType = ()>,
    {
        let (Some(uid), Some(problem)) = (object.uid(), problem) else { return };
        if previous.problems.get(&uid) != Some(&problem) {
            self.recorder.event(object, EventKind::Warning, problem.reason, problem.message.clone());
        }
        problems.insert(uid, problem);
    }

    async fn write(&self, service: Arc<Service>) -> Result<(), RequestError> {
        let (key, result) = (Key::of(service.as_ref()), self.objects.update_status(service.as_ref()).await);
        let mut memory = self.memory.lock();
        match result {
            // An admission webhook undid the change, so no new version will arrive.
            Ok(written) if written.resource_version() == service.resource_version() => drop(memory.writes.remove(&key)),
            Ok(written) => {
                if let Some(assignment) = Assignment::of(&written).filter(|assignment| !assignment.addresses().is_empty()) {
                    self.recorder.event(&written, EventKind::Normal, "EnsuredLoadBalancer", assignment.describe().1);
                }
                memory.writes.insert(key, Write { service, is_answered: true });
            }
            Err(error) if error.is_conflict() || error.is_not_found() => {
                drop(memory.writes.insert(key, Write { service, is_answered: true }))
            }
            Err(error) => {
                if error.is_invalid() || error.is_forbidden() {
                    memory.writes.remove(&key);
                }
                return Err(error);
            }
        }
        Ok(())
    }
}

fn changed(service: &Service, change: impl FnOnce(&mut Service)) -> (Key, Write) {
    let mut service = service.clone();
    change(&mut service);
    (Key::of(&service), Write { service: Arc::new(service), is_answered: false })
}
