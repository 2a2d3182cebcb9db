//! The objects that every cluster has: system namespaces, roles, priority classes, flow control objects, APIServices, the `kubernetes`
//! Service with its endpoints, and a Lease for each server.
//!
//! Every server creates what is missing. Doing so is idempotent.

mod api_services;
mod endpoints;
mod identity;
mod objects;
mod obsolete;

pub(crate) use endpoints::withdraw;
pub(crate) use identity::lease_name;

use crate::aggregator::front_proxy;
use crate::context::RequestContext;
use crate::flowcontrol::defaults;
use crate::handlers::{ResourceHandler, RuntimeConfig, Target};
use crate::object_meta;
use crate::rest::WritePipeline;
use crate::rest::options::{DeleteParameters, WriteParameters};
use crate::rest::pipeline::Write;
use crate::rest::verbs::delete_object;
use crate::storage::Storage;
use crate::tasks::Tasks;
use futures::future::join_all;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tricorn_meta::{GroupVersionKind, Status, UserInfo};
use tricorn_registry::Object;
use tricorn_schema::catalog;

/// Objects reconciled concurrently. There are nearly two hundred, and the server is not ready before it has tried them all.
const MAX_CONCURRENT_WRITES: usize = 16;

/// The delay before a failed attempt is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often deleted or changed flow control objects are restored.
const FLOW_INTERVAL: Duration = Duration::from_secs(60);

/// How often the system namespaces and the `kubernetes` Service are restored.
const ESSENTIAL_INTERVAL: Duration = Duration::from_secs(10);

/// The settings that bootstrap objects depend on. Most are fields of `ApiServerConfig`.
pub(crate) struct BootstrapConfig {
    pub name: String,
    pub advertise_address: IpAddr,
    pub advertise_port: u16,
    /// The cluster IP of the `kubernetes` Service. `None` if the primary Service range has no addresses.
    pub service_address: Option<IpAddr>,
    /// Makes the ConfigMap that tells aggregated servers how to authenticate requests, from the CAs of the moment.
    pub extension_authentication: Option<Box<dyn Fn() -> Value + Send + Sync>>,
    pub runtime_config: RuntimeConfig,
}

/// Creates and maintains the objects that every cluster has.
pub(crate) struct Bootstrap {
    storage: Arc<Storage>,
    pipeline: Arc<WritePipeline>,
    config: BootstrapConfig,
    /// Cancelled at shutdown.
    stop: CancellationToken,
    is_ready: AtomicBool,
}

impl Bootstrap {
    pub(crate) fn new(pipeline: Arc<WritePipeline>, config: BootstrapConfig, stop: CancellationToken) -> Self {
        Self { storage: pipeline.storage.clone(), pipeline, config, stop, is_ready: AtomicBool::new(false) }
    }

    /// Whether the system namespaces exist and every other object has been tried once.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Relaxed)
    }

    /// Starts the background tasks.
    pub(crate) fn spawn(self: &Arc<Self>, tasks: &mut Tasks) {
        tasks.spawn("bootstrap objects", self, ensure_all);
        // Without its FlowSchema, a system component would compete with ordinary users.
        tasks.spawn("flow control objects", self, |bootstrap| reconcile_periodically(bootstrap, |_| defaults::all(), FLOW_INTERVAL));
        tasks.spawn("essential objects", self, |bootstrap| reconcile_periodically(bootstrap, objects::essential, ESSENTIAL_INTERVAL));
        tasks.spawn("endpoint reconciler", self, endpoints::run);
        tasks.spawn("APIService registration", self, api_services::run);
        tasks.spawn("identity lease renewal", self, identity::renew_lease);
        tasks.spawn("identity lease cleanup", self, identity::collect);
    }
}

async fn ensure_all(bootstrap: Arc<Bootstrap>) {
    let wanted = objects::all(&bootstrap);
    let mut left: Vec<&Value> = wanted.iter().collect();
    loop {
        let (namespaces, rest) = left.into_iter().partition(|object| object["kind"] == "Namespace");
        let mut failed = ensure_each(&bootstrap, namespaces).await;
        // A webhook that rejects the one system namespace that can be deleted must not keep the server from becoming ready.
        let missing = failed.iter().any(|namespace| namespace["metadata"]["name"] != "kube-node-lease");
        failed.extend(ensure_each(&bootstrap, rest).await);
        // Only the namespaces gate readiness. An upgraded cluster whose store is full must be able to serve without the objects that this
        // release adds.
        if !missing {
            bootstrap.is_ready.store(true, Ordering::Relaxed);
        }
        if failed.is_empty() {
            tracing::info!(objects = wanted.len(), "bootstrap objects are up to date");
            if let Err(error) = obsolete::remove_all(&bootstrap).await {
                tracing::debug!(%error, "failed to delete obsolete flow control objects");
            }
            return;
        }
        left = failed;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Ensures objects that do not depend on each other, and returns those that failed.
async fn ensure_each<'a>(bootstrap: &Bootstrap, objects: Vec<&'a Value>) -> Vec<&'a Value> {
    let mut failed = Vec::new();
    for some in objects.chunks(MAX_CONCURRENT_WRITES) {
        for (object, made) in some.iter().zip(join_all(some.iter().map(|object| ensure(bootstrap, object, updated))).await) {
            if let Err(error) = made {
                tracing::debug!(kind = %object["kind"], name = %object["metadata"]["name"], %error, "failed to reconcile a bootstrap object");
                failed.push(*object);
            }
        }
    }
    failed
}

/// Restores `objects` at every `interval`.
async fn reconcile_periodically(bootstrap: Arc<Bootstrap>, objects: fn(&Bootstrap) -> Vec<Value>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        reconcile(&bootstrap, &objects(&bootstrap)).await;
    }
}

async fn reconcile(bootstrap: &Bootstrap, objects: &[Value]) {
    for object in objects {
        ensure_each(bootstrap, vec![object]).await;
    }
}

/// The request context of the server's own writes.
fn context() -> RequestContext {
    RequestContext::internal(UserInfo::new("system:apiserver", ["system:masters", "system:authenticated"]))
}

/// The handler for the object's built-in kind.
fn handler_of(bootstrap: &Bootstrap, object: &Value) -> Result<Arc<ResourceHandler>, Status> {
    let kind = GroupVersionKind::of(object);
    let handler =
        catalog().kind(&kind).and_then(|resource| bootstrap.storage.handler(&resource.group, &resource.version, &resource.plural));
    handler.ok_or_else(|| Status::internal(format_args!("{kind} is not served")))
}

/// Creates an object or updates the existing one. `updated` gets the existing and the wanted object, and returns the new one or `None` for
/// no change.
async fn ensure(
    bootstrap: &Bootstrap,
    wanted: &Value,
    updated: impl Fn(&Value, &Value) -> Option<Value> + Send + Sync,
) -> Result<(), Status> {
    let (handler, context) = (handler_of(bootstrap, wanted)?, &context());
    let text = |field: &str| object_meta::text(wanted, field).to_owned();
    let (namespace, name) = (text("namespace"), text("name"));
    let target = Target { handler: &handler, subresource: "", namespace: &namespace, name: &name };
    let parameters = WriteParameters::internal();
    let write = Write::new(context, target, &parameters);
    match bootstrap.storage.registry.read(&handler.stored, &namespace, &name).await {
        Ok(existing) => {
            if updated(existing.value(), wanted).is_none() {
                return Ok(());
            }
            bootstrap.pipeline.update_object(write, |old| std::future::ready(Ok(updated(&old, wanted)))).await.map(|_| ())
        }
        Err(err) if err.is_not_found() => match bootstrap.pipeline.create_object(write, wanted.clone()).await {
            Err(err) if !err.is_already_exists() => Err(err),
            _ => Ok(()),
        },
        Err(err) => Err(err),
    }
}

/// An update function for [`ensure`] that resets these top-level fields and keeps all others.
fn fields(names: &[&str]) -> impl Fn(&Value, &Value) -> Option<Value> {
    |existing, wanted| {
        let mut next = existing.clone();
        names.iter().for_each(|name| next[*name] = wanted[*name].clone());
        (next != *existing).then_some(next)
    }
}

/// Deletes an object, unless it has changed since it was read.
async fn remove(bootstrap: &Bootstrap, object: &Object) -> Result<(), Status> {
    let handler = handler_of(bootstrap, object.value())?;
    let target = Target { handler: &handler, subresource: "", namespace: object.namespace(), name: object.name() };
    let parameters = DeleteParameters { resource_version: Some(object.revision().to_string()), ..DeleteParameters::default() };
    match delete_object(&bootstrap.pipeline, &context(), target, &parameters).await {
        Err(err) if !matches!(err.code(), 404 | 409) => Err(err),
        _ => Ok(()),
    }
}

/// The update function for bootstrap objects. Only the aggregator's ConfigMap, flow control objects and RBAC objects are ever updated.
fn updated(existing: &Value, wanted: &Value) -> Option<Value> {
    if wanted["kind"] == "ConfigMap" && wanted["metadata"]["name"] == front_proxy::CONFIG_MAP {
        return fields(&["data"])(existing, wanted);
    }
    if defaults::is_flow_control_object(wanted) {
        return defaults::update(existing, wanted);
    }
    let is_role = GroupVersionKind::of(wanted).group == "rbac.authorization.k8s.io";
    let next = tricorn_authz::reconcile(existing, wanted).filter(|_| is_role)?;
    Some(next).filter(|next| next["roleRef"] == existing["roleRef"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flowcontrol;
    use crate::testing::TestApi;
    use serde_json::json;

    #[tokio::test]
    async fn deleted_or_changed_flow_schemas_are_restored() {
        let api = TestApi::start().await;
        reconcile(&api.server.bootstrap, &defaults::all()).await;
        let [deleted, changed] = ["probes", "system-nodes"].map(|name| format!("/apis/{}/v1/flowschemas/{name}", flowcontrol::GROUP));
        assert_eq!(api.delete(&deleted).await.0, 200);
        assert_eq!(api.patch(&changed, &json!({"spec": {"matchingPrecedence": 7}})).await.0, 200);
        reconcile(&api.server.bootstrap, &defaults::all()).await;
        for (path, precedence) in [(deleted, 2), (changed, 500)] {
            assert_eq!(api.get(&path, "").await.1["spec"]["matchingPrecedence"], precedence, "{path}");
        }
        api.stop().await;
    }

    #[test]
    fn a_restart_keeps_the_date_since_which_legacy_tokens_are_tracked() {
        let config_map = |name: &str, since: &str| json!({"kind": "ConfigMap", "metadata": {"name": name}, "data": {"since": since}});
        let is_reset = |name: &str| updated(&config_map(name, "2020-01-01"), &config_map(name, "2027-01-01")).is_some();
        assert!(!is_reset("kube-apiserver-legacy-service-account-token-tracking"));
        assert!(is_reset(front_proxy::CONFIG_MAP));
    }

    #[tokio::test]
    async fn essential_objects_are_restored() {
        let api = TestApi::start().await;
        for _ in 0..2 {
            reconcile(&api.server.bootstrap, &objects::essential(&api.server.bootstrap)).await;
            assert_eq!(api.get("/api/v1/namespaces/kube-node-lease", "").await.0, 200);
            assert_eq!(api.delete("/api/v1/namespaces/default/services/kubernetes").await.0, 200);
        }
        api.stop().await;
    }
}
