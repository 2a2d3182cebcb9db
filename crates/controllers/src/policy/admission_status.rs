//! Type-checks each ValidatingAdmissionPolicy against the published schemas of the kinds that it matches, and reports that in its status.

mod plan;

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use serde_json::{Value, json};
use tracing::debug;
use tricorn_client::{Informer, Key, Next, Objects, RequestError};

use crate::framework::{Builder, Context, ControllerError};

/// Upstream's field manager for this status.
const FIELD_MANAGER: &str = "validatingadmissionpolicy-status";

struct Controller {
    policies: Informer<ValidatingAdmissionPolicy>,
    objects: Objects,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, FIELD_MANAGER).workers(1);
    let this = Controller { policies: builder.watches(), objects: Objects::new(context.client.clone(), FIELD_MANAGER) };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

/// Runs `work` off the runtime, since compiling a large policy takes long. A panic is passed on to the framework.
async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.try_into_panic().map(std::panic::resume_unwind)).ok()
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(policy) = self.policies.get(&key).map(|policy| Arc::new(json!(*policy))) else { return Ok(Next::Done) };
        let checked = policy.clone();
        let Some(Some(stale)) = off_runtime(move || plan::stale_expressions_if_due(&checked)).await else { return Ok(Next::Done) };
        let mut documents = HashMap::new();
        for path in plan::document_paths(&policy) {
            documents.extend(self.document(&path).await.map(|document| (path, document)));
        }
        let Some(patch) = off_runtime(move || plan::status_patch(&policy, stale, &documents)).await else { return Ok(Next::Done) };
        match self.objects.merge_status::<ValidatingAdmissionPolicy>(None, &key.name, patch).await {
            Err(error) if !error.is_gone() => Err(error),
            _ => Ok(Next::Done),
        }
    }

    /// The OpenAPI v3 document of a group version. As upstream, kinds without one are not checked.
    async fn document(&self, path: &str) -> Option<Value> {
        let request = http::Request::get(format!("/openapi/v3{path}")).body(Vec::new()).ok()?;
        let response = self.objects.client().request(request).await;
        response.inspect_err(|error| debug!(path, %error, "failed to read an OpenAPI document for type checking")).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::harness::Harness;

    fn policy(resources: Value, validations: Value) -> Value {
        let rule = json!({"operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": resources});
        json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": validations}})
    }

    async fn warnings(h: &Harness, generation: i64) -> Value {
        let is_checked = |policy: &ValidatingAdmissionPolicy| json!(policy)["status"]["observedGeneration"] == generation;
        json!(h.wait_for("p", is_checked).await)["status"]["typeChecking"].take()
    }

    #[tokio::test]
    async fn each_generation_is_checked_against_the_kinds_that_it_matches() {
        let h = Harness::start(&["validatingadmissionpolicy-status-controller"]).await;
        let confused = json!([{"expression": "object.spec.replicas > 1", "messageExpression": "'got ' + object.spec.replicas"}]);
        h.create::<ValidatingAdmissionPolicy>(policy(json!(["deployments", "daemonsets", "missing"]), confused)).await;
        let found = warnings(&h, 1).await;
        let of = |index: usize, field: &str| found["expressionWarnings"][index][field].as_str().unwrap_or_default();
        assert_eq!([of(0, "fieldRef"), of(1, "fieldRef")], ["spec.validations[0].expression", "spec.validations[0].messageExpression"]);
        assert_eq!(
            of(0, "warning"),
            "apps/v1, Kind=DaemonSet: ERROR: <input>:1:12: undefined field 'replicas'\n | object.spec.replicas > 1\n | ...........^\n"
        );
        assert!(
            of(1, "warning")
                .contains("Kind=Deployment: ERROR: <input>:1:8: found no matching overload for '_+_' applied to '(string, int)'")
        );

        let mut correct = policy(json!(["deployments"]), json!([{"expression": "variables.replicas <= int(params.data.max)"}]));
        correct["spec"]["paramKind"] = json!({"apiVersion": "v1", "kind": "ConfigMap"});
        correct["spec"]["variables"] = json!([{"name": "replicas", "expression": "object.spec.replicas"}]);
        h.patch::<ValidatingAdmissionPolicy>("p", correct).await;
        assert_eq!(warnings(&h, 2).await, json!({}));

        h.patch::<ValidatingAdmissionPolicy>("p", json!({"spec": {"validations": [{"expression": "params.date.max == ''"}]}})).await;
        assert!(warnings(&h, 3).await.to_string().contains("undefined field 'date'"));
    }
}
