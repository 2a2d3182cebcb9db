//! Scenarios for the areas of the API that need no kubelet.

mod budgets;
mod certificates;
mod classes;
pub mod custom;
mod events;
mod flow_control;
mod garbage_collection;
mod immutable;
mod namespaces;
mod policies;
pub mod protocol;
mod quotas;
mod services;
mod tokens;
mod workloads;

use futures::future::LocalBoxFuture;
use serde_json::{Value, json};

use crate::conformance::api::{Api, Response};
use crate::conformance::case::Case;

macro_rules! scenarios {
    ($api:ident; $($name:literal => $run:path,)*) => {
        vec![$(($name, Box::pin(async move {
            let case = Case::new($name);
            Box::pin($run($api, &case)).await;
            case
        }) as LocalBoxFuture<'_, Case>)),*]
    };
}

/// All scenarios, by name.
pub fn all(api: &Api) -> Vec<(&'static str, LocalBoxFuture<'_, Case>)> {
    scenarios! { api;
        "a list in chunks" => protocol::pagination::pages,
        "versions of lists" => protocol::versions::lists,
        "versions of watches" => protocol::versions::watches,
        "validation of fields" => protocol::validation::run,
        "server-side apply" => protocol::apply::run,
        "lists and apply" => protocol::apply::lists,
        "tables" => protocol::tables::run,
        "discovery" => protocol::metadata_endpoints::discovery,
        "OpenAPI" => protocol::metadata_endpoints::openapi,
        "health and version" => protocol::metadata_endpoints::health,
        "custom resource definitions" => custom::definitions,
        "custom resources" => custom::objects,
        "custom resource versions" => custom::versions,
        "garbage collection" => garbage_collection::owners,
        "kinds whose versions come and go" => garbage_collection::kinds,
        "finalizers" => garbage_collection::finalizers,
        "namespaces" => namespaces::run,
        "contents of a terminating namespace" => namespaces::contents,
        "flow schemas" => flow_control::run,
        "resource quotas" => quotas::quota,
        "quota resources and scopes" => quotas::scopes,
        "limit ranges" => quotas::limits,
        "events" => events::run,
        "immutable data" => immutable::run,
        "service account tokens" => tokens::run,
        "certificate signing requests" => certificates::run,
        "services" => services::run,
        "endpoint slices" => services::slices,
        "service CIDRs" => services::ranges,
        "stateful sets" => workloads::stateful,
        "a StatefulSet whose pod name is taken" => workloads::taken,
        "a taint without a time" => workloads::tainted,
        "disruption budgets" => budgets::run,
        "priority classes" => classes::priority,
        "runtime classes" => classes::runtime,
        "ingress classes" => classes::ingress,
        "routes" => protocol::routing::routes,
        "pretty printing" => protocol::routing::pretty_printing,
        "delete responses" => protocol::routing::deleted,
        "malformed bodies" => protocol::malformed::bodies,
        "invalid values" => protocol::malformed::values,
        "malformed reviews" => protocol::malformed::reviews,
        "malformed paths" => protocol::malformed::paths,
        "warnings" => protocol::warnings::warnings,
        "definitions that change" => protocol::warnings::custom,
        "admission policies" => policies::run,
    }
}

/// Creates a scenario's namespace and waits for its default service account.
async fn create_namespace(api: &Api, case: &Case, name: &str) -> String {
    crate::conformance::namespaced(api, case, name).await;
    name.to_owned()
}

/// `/api/v1/namespaces/NAMESPACE/PLURAL`.
fn core(namespace: &str, plural: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{plural}")
}

/// `/apis/GROUP/v1/namespaces/NAMESPACE/PLURAL`.
fn group(group: &str, namespace: &str, plural: &str) -> String {
    format!("/apis/{group}/v1/namespaces/{namespace}/{plural}")
}

/// Creates an object and expects 201.
async fn create(api: &Api, case: &Case, all: &str, object: &Value) -> Response {
    let response = api.post(all, object).await;
    case.code("it is created", &response, 201);
    response
}

/// Waits until a path is not found.
async fn gone(api: &Api, case: &Case, path: &str) -> bool {
    case.eventually(&format!("{path} is gone"), async || match api.get(path).await {
        response if response.code == 404 => Ok(()),
        response => Err(response.body),
    })
    .await
}

/// A config map with labels.
fn config_map(name: &str, labels: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}, "data": {"a": "1"}})
}

/// A pod that no scheduler picks up.
fn pod(name: &str, labels: Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels},
        "spec": {"schedulerName": "nobody", "containers": [{"name": "c", "image": "i"}]},
    })
}
