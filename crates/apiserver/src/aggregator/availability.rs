//! Polls the backend of an APIService, and maintains its `Available` condition.

use super::{Aggregator, Backend, GROUP, api_services, is_available, is_builtin};
use crate::context::RequestContext;
use crate::egress::ServiceReference;
use crate::egress::service::{endpoint_slices, of_service, port_name, ready_endpoints};
use crate::handlers::Target;
use crate::object_meta;
use crate::rest::options::WriteParameters;
use crate::rest::pipeline::Write;
use futures::future::select_all;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::json::{list, text};
use tricorn_meta::{Status, UserInfo};
use tricorn_net::Backoff;
use tricorn_registry::{Freshness, Object, Predicate, Watch};

/// How often a backend is polled while nothing changes.
const INTERVAL: Duration = Duration::from_secs(30);
/// The delays after failed polls.
const RETRIES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// The least time between polls, however often the endpoints change.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// The reason and the message of a false `Available` condition.
type Outage = (&'static str, String);

/// Polls periodically, and whenever the APIService, its Service, their endpoints or the leader change.
pub(super) async fn monitor(aggregator: Arc<Aggregator>, backend: Arc<Backend>) {
    let mut leadership = aggregator.pipeline.storage.registry.store().leadership();
    let mut failures = 0;
    loop {
        let was_leader = leadership.borrow().is_leader;
        let (is_up, mut watches) = poll(&aggregator, &backend, was_leader).await.unwrap_or_else(|error| {
            tracing::debug!(group = backend.group(), version = backend.version(), %error, "failed to check an APIService");
            (false, Vec::new())
        });
        let delay = if is_up { INTERVAL } else { RETRIES.delay(failures) };
        failures = if is_up { 0 } else { failures.saturating_add(1) };
        tokio::time::sleep(MIN_INTERVAL).await;
        let has_watches = !watches.is_empty();
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            _ = leadership.wait_for(|now| now.is_leader != was_leader) => {}
            _ = async { select_all(watches.iter_mut().map(|watch| Box::pin(changed(watch)))).await }, if has_watches => failures = 0,
        }
    }
}

async fn changed(watch: &mut Watch) {
    while watch.next().await.is_ok_and(|batch| batch.events.is_empty()) {}
}

/// Checks the backend once. Returns whether it is available, and watches of what that depends on.
async fn poll(aggregator: &Aggregator, backend: &Backend, is_leader: bool) -> Result<(bool, Vec<Watch>), Status> {
    let storage = &aggregator.pipeline.storage;
    let (ServiceReference { namespace, name, .. }, registry) = (&backend.service, &storage.registry);
    let named = |name: String| Predicate::new(move |object| object.name() == name);
    let own_name = format!("{}.{}", backend.version(), backend.group());
    let (own, _, of_own) = registry.watch_list(&api_services(), None, Freshness::Any, named(own_name)).await?;
    let services = storage.core("services")?;
    let (services, _, of_services) = registry.watch_list(&services.stored, Some(namespace), Freshness::Any, named(name.clone())).await?;
    let (slices, _, of_slices) = registry.watch_list(&endpoint_slices(), Some(namespace), Freshness::Any, of_service(name)).await?;

    let mut verdict = match is_builtin(backend.group(), backend.version()) {
        true => Err(("BuiltinGroupVersion", "a built-in group version cannot be delegated; remove spec.service".to_owned())),
        false => check_service(&backend.service, services.first().map(|service| service.value()), &slices),
    };
    match verdict {
        Err(_) => backend.mark_stale(),
        // A second attempt uses another connection, and perhaps another backend.
        Ok(()) if backend.refresh_discovery().await.is_ok() => {}
        Ok(()) => verdict = backend.refresh_discovery().await.map_err(|why| ("FailedDiscoveryCheck", why)),
    }
    // This task may not have been stopped yet after a change of the APIService's Service.
    if let Some(own) = own.first().filter(|own| is_leader && backend.is_described_by(&own.value()["spec"])) {
        write_condition(aggregator, own, &verdict).await?;
    }
    if verdict.is_ok() {
        backend.refresh_openapi().await;
    }
    Ok((verdict.is_ok(), vec![of_own, of_services, of_slices]))
}

/// Checks that the Service has a ready endpoint for the port.
fn check_service(reference: &ServiceReference, service: Option<&Value>, slices: &[Arc<Object>]) -> Result<(), Outage> {
    let named = format!("service/{} in {:?}", reference.name, reference.namespace);
    let service = service.ok_or_else(|| ("ServiceNotFound", format!("{named} is not present")))?;
    if text(service, "spec.type") == "ExternalName" {
        return Ok(());
    }
    let port = port_name(service, reference.port);
    let port = port.map_err(|_| ("ServicePortError", format!("{named} is not listening on port {}", reference.port)))?;
    if slices.is_empty() {
        return Err(("EndpointsNotFound", format!("cannot find endpointslices for {named}")));
    }
    if ready_endpoints(slices, port).is_empty() {
        return Err(("MissingEndpoints", format!("endpointslices for {named} have no addresses with port name {port:?}")));
    }
    Ok(())
}

/// Sets the condition, unless it is set already or the APIService has changed since it was read.
async fn write_condition(aggregator: &Aggregator, read: &Object, verdict: &Result<(), Outage>) -> Result<(), Status> {
    let (status, reason, message) = match verdict {
        Ok(()) => ("True", "Passed", "all checks passed"),
        Err((reason, message)) => ("False", *reason, message.as_str()),
    };
    let condition = json!({"type": "Available", "status": status, "reason": reason, "message": message});
    let is_same = |old: &Value| ["type", "status", "reason", "message"].iter().all(|field| old[field] == condition[field]);
    let Some(handler) = aggregator.pipeline.storage.any_version(GROUP, "apiservices") else { return Ok(()) };
    if list(read.value(), "status.conditions").iter().any(is_same) {
        return Ok(());
    }
    let context = RequestContext::internal(UserInfo::new("system:apiserver", ["system:masters"]));
    let (target, parameters) =
        (Target { handler: &handler, subresource: "status", namespace: "", name: read.name() }, WriteParameters::internal());
    let change = |current: Arc<Value>| {
        let mut next = Value::clone(&current);
        object_meta::put_condition(&mut next, condition.clone());
        std::future::ready(Ok((object_meta::text(&current, "resourceVersion").parse() == Ok(read.revision())).then_some(next)))
    };
    let written = aggregator.pipeline.update_object(Write::new(&context, target, &parameters), change).await?;
    match (is_available(read.value()), is_available(written.value())) {
        (true, false) => {
            aggregator.metrics.count_outage(read.name(), reason);
            tracing::warn!(api_service = read.name(), reason, cause = message, "an aggregated API is unavailable");
        }
        (false, true) => tracing::info!(api_service = read.name(), "an aggregated API is available"),
        _ => {}
    }
    Ok(())
}
