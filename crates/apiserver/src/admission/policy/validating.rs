//! The ValidatingAdmissionPolicy plugin.

use super::evaluation::Evaluations;
use super::metrics::CheckMetrics;
use super::selection::{PolicySource, Selection};
use crate::admission::{AdmissionManifests, Dispatch, DynamicPlugin};
use crate::storage::Storage;
use async_trait::async_trait;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tricorn_admission::Reinvocation;
use tricorn_admission::policy::{Action, Policy, Validations, Verdict, Violation, error_type, validation_denied};
use tricorn_meta::Status;

/// Enforces all ValidatingAdmissionPolicies.
pub(crate) struct ValidatingPolicies {
    source: PolicySource<Validations>,
    metrics: CheckMetrics,
}

impl ValidatingPolicies {
    pub(crate) fn new(storage: &Arc<Storage>, manifests: &AdmissionManifests) -> Self {
        Self { source: PolicySource::new(storage, manifests, "Validating", Policy::validating), metrics: CheckMetrics::new() }
    }
}

#[async_trait]
impl DynamicPlugin for ValidatingPolicies {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionPolicy"
    }

    fn is_idle(&self) -> bool {
        self.source.is_idle()
    }

    /// Evaluates every policy even after a denial, so that warnings and audit annotations are complete.
    async fn admit(&self, dispatch: &mut Dispatch<'_, '_>, _: &mut Reinvocation) -> Result<(), Status> {
        let Some(snapshot) = self.source.load(dispatch).await? else { return Ok(()) };
        let Selection { invocations, mut denials, namespace } = snapshot.select(dispatch).await?;
        let mut evaluations = Evaluations::new(dispatch.request().user, dispatch.cluster);
        // The distinct values of each audit annotation, by policy and key.
        let mut annotations = BTreeMap::<(&str, &str), Vec<String>>::new();
        for invocation in &invocations {
            if !invocation.convert(dispatch, &mut denials).await {
                continue;
            }
            let (policy, binding, input) = (invocation.policy, invocation.binding, invocation.input(dispatch, namespace.as_deref()));
            let started = Instant::now();
            let verdict = match invocation.conditions_hold(dispatch, &mut evaluations).await {
                Ok(true) => evaluations.run(|session| policy.validate(input, session)).await,
                Ok(false) => continue,
                Err(message) => Verdict::error(message),
            };
            for violation in &verdict.violations {
                for &action in policy.actions(binding, violation) {
                    self.metrics.observe(binding, error_type(&violation.message), Some(action), started.elapsed());
                    match action {
                        // Only the first denial is reported.
                        Action::Deny if denials.is_empty() => denials.push(violation.denial(binding)),
                        Action::Allow | Action::Deny => {}
                        Action::Warn => dispatch.context.warn(violation.warning(binding)),
                        Action::Audit => dispatch.annotate(Violation::ANNOTATION, || violation.annotation(binding)),
                    }
                }
            }
            for (key, value) in verdict.annotations {
                let values = annotations.entry((&policy.name, key)).or_default();
                if !values.contains(&value) {
                    values.push(value);
                }
            }
        }
        for ((policy, key), values) in annotations {
            dispatch.annotate(format_args!("{policy}/{key}"), || values.join(", "));
        }
        denials.first().map_or(Ok(()), |denial| Err(validation_denied(dispatch.request(), denial)))
    }

    fn register_metrics(&self, all: &mut Registry) {
        self.metrics.register("apiserver_validating_admission_policy", all);
    }
}
