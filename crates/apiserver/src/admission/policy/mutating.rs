//! The MutatingAdmissionPolicy plugin.

use super::evaluation::Evaluations;
use super::metrics::CheckMetrics;
use super::selection::{Invocation, PolicySource, Selection};
use crate::admission::{AdmissionManifests, Dispatch, DynamicPlugin};
use crate::object_meta;
use crate::storage::Storage;
use async_trait::async_trait;
use prometheus_client::registry::Registry;
use serde_json::Value;
use std::sync::Arc;
use std::time::Instant;
use tricorn_admission::Reinvocation;
use tricorn_admission::policy::{Denial, Mutation, Mutations, Policy, error_type, mutation_denied};
use tricorn_meta::{Reason, Status};

/// Applies all MutatingAdmissionPolicies.
pub(crate) struct MutatingPolicies {
    source: PolicySource<Mutations>,
    metrics: CheckMetrics,
}

impl MutatingPolicies {
    pub(crate) fn new(storage: &Arc<Storage>, manifests: &AdmissionManifests) -> Self {
        Self { source: PolicySource::new(storage, manifests, "Mutating", Policy::mutating), metrics: CheckMetrics::new() }
    }
}

#[async_trait]
impl DynamicPlugin for MutatingPolicies {
    fn name(&self) -> &'static str {
        "MutatingAdmissionPolicy"
    }

    fn is_idle(&self) -> bool {
        self.source.is_idle()
    }

    async fn admit(&self, dispatch: &mut Dispatch<'_, '_>, reinvocation: &mut Reinvocation) -> Result<(), Status> {
        let Some(snapshot) = self.source.load(dispatch).await? else { return Ok(()) };
        let Selection { invocations, mut denials, namespace } = snapshot.select(dispatch).await?;
        let mut evaluations = Evaluations::new(dispatch.request().user, dispatch.cluster);
        // `None` until a mutation has succeeded.
        let mut has_changed: Option<bool> = None;
        for invocation in &invocations {
            let (policy, binding, key) = (invocation.policy, invocation.binding, reinvocation_key(invocation));
            if !reinvocation.is_due(&key) || !invocation.convert(dispatch, &mut denials).await {
                continue;
            }
            let mut fail = |message| {
                let denial = Denial { policy: &policy.name, binding: Some(&binding.name), message, reason: Some(Reason::Invalid) };
                denials.extend((!policy.ignores_errors).then_some(denial));
            };
            let holds = invocation.conditions_hold(dispatch, &mut evaluations).await;
            // A DELETE has no object to mutate.
            if holds.map_err(&mut fail) != Ok(true) || dispatch.request().object.is_none() {
                continue;
            }
            for mutation in policy.mutations() {
                let started = Instant::now();
                let applied = apply(dispatch, invocation, mutation, namespace.as_deref(), &mut evaluations).await;
                let error = match &applied {
                    Ok(Ok(_)) => "no_error",
                    Ok(Err(message)) => error_type(message),
                    Err(status) => error_type(status.message()),
                };
                self.metrics.observe(binding, error, None, started.elapsed());
                match applied? {
                    Ok(is_changed) => *has_changed.get_or_insert_default() |= is_changed,
                    Err(message) => fail(message),
                }
            }
            if policy.is_reinvoked() {
                reinvocation.ran_if_needed(&key);
            }
        }
        // As upstream, any mutation makes all `IfNeeded` policies due, even the one that made it and even if it changed nothing.
        if has_changed.is_some_and(|has_changed| has_changed || reinvocation.watches_for_changes()) {
            reinvocation.object_changed();
        }
        mutation_denied(dispatch.request(), &denials).map_or(Ok(()), Err)
    }

    fn register_metrics(&self, all: &mut Registry) {
        self.metrics.register("apiserver_mutating_admission_policy", all);
    }
}

/// Identifies an invocation in both rounds. All params of a binding are in one namespace.
fn reinvocation_key(invocation: &Invocation<'_, Mutations>) -> String {
    let params = invocation.params.as_deref().map_or("", |params| object_meta::text(params, "name"));
    format!("{}/{}/{params}", invocation.policy.name, invocation.binding.name)
}

/// Applies one mutation, and returns whether it changed the object. The failure policy applies only to the inner error.
async fn apply(
    dispatch: &mut Dispatch<'_, '_>,
    invocation: &Invocation<'_, Mutations>,
    mutation: &Mutation,
    namespace: Option<&Value>,
    evaluations: &mut Evaluations<'_>,
) -> Result<Result<bool, String>, Status> {
    let (schema, input) = (dispatch.schema(&invocation.matched)?, invocation.input(dispatch, namespace));
    let mut patched = match evaluations.run(|session| invocation.policy.mutate(mutation, input, schema, session)).await {
        Ok(patched) => patched,
        Err(message) => return Ok(Err(message)),
    };
    if !mutation.is_json_patch() {
        return Ok(dispatch.set_object(&invocation.matched, patched));
    }
    // As upstream, the result of a JSON patch is decoded strictly, and an error there rejects the request.
    if !dispatch.is_custom() {
        let unknown: Vec<_> = tricorn_schema::prune(schema, &mut patched).iter().map(|path| format!("unknown field {path:?}")).collect();
        if !unknown.is_empty() {
            return Err(Status::internal(format_args!("strict decoding error: {}", unknown.join(", "))));
        }
    }
    dispatch.set_object(&invocation.matched, patched).map(Ok).map_err(Status::internal)
}
