//! Admission webhooks: what mutating and validating ones share, from the decision to call one to its failure policy.

mod mutating;
mod review;
mod validating;

pub(super) use mutating::MutatingWebhooks;
pub(super) use validating::ValidatingWebhooks;

use super::manifests::FromFiles;
use super::metrics::CallOutcome;
use super::{AdmissionManifests, Configurations, Dispatch, policy};
use crate::egress::{Egress, WebhookClient, WebhookError};
use crate::{blocking, object_meta};
use review::{EncodedRequest, ReviewVersion, Verdict};
use serde_json::Value;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tricorn_admission::expression::{Input, MatchConditions};
use tricorn_admission::{AdmissionAttributes, Matched, Matcher, Phase};
use tricorn_meta::Status;
use tricorn_meta::json::{list, text};
use tricorn_registry::Registry;

/// The default and the highest `timeoutSeconds`.
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;
const MAX_TIMEOUT_SECONDS: u64 = 30;

/// One compiled webhook of a configuration.
struct Webhook {
    phase: Phase,
    configuration: String,
    name: String,
    /// Identifies it among all webhooks of its phase. Names can repeat in configurations that were made through v1beta1.
    key: String,
    matcher: Matcher,
    conditions: MatchConditions,
    client: WebhookClient,
    /// `None` if it accepts no version that this server sends.
    review_version: Option<ReviewVersion>,
    timeout: Duration,
    ignores_failure: bool,
    supports_dry_run: bool,
    is_reinvoked: bool,
}

/// The webhooks of all configurations of a phase.
struct WebhookSource {
    files: Option<FromFiles<Vec<Webhook>>>,
    stored: Configurations<Vec<Webhook>>,
}

impl WebhookSource {
    fn new(registry: &Registry, egress: &Arc<Egress>, manifests: &AdmissionManifests, phase: Phase) -> Self {
        let (kind, plural) = match phase {
            Phase::Mutating => ("MutatingWebhookConfiguration", "mutatingwebhookconfigurations"),
            Phase::Validating => ("ValidatingWebhookConfiguration", "validatingwebhookconfigurations"),
        };
        let egress = egress.clone();
        let compile = move |configuration: &Value| -> Vec<Webhook> {
            let name = object_meta::text(configuration, "name");
            let webhooks = list(configuration, "webhooks").iter().enumerate();
            webhooks.map(|(index, webhook)| Webhook::compile(&egress, phase, name, index, webhook)).collect()
        };
        let stored = Configurations::new(registry, plural, compile.clone());
        Self { files: manifests.compiled(kind, move |all| all.iter().flat_map(&compile).collect()), stored }
    }

    /// Whether it is certain that there are none.
    fn is_empty(&self) -> bool {
        self.files.is_none() && self.stored.is_empty()
    }

    /// The webhooks that the request must pass, those from files first.
    async fn load(&self, request: &AdmissionAttributes<'_>) -> Result<Vec<Arc<Vec<Webhook>>>, Status> {
        let stored = self.stored.load(request).await?;
        Ok(self.files.iter().map(FromFiles::load).chain(stored.iter().cloned()).collect())
    }
}

/// Why a call did not admit the request.
enum CallError {
    /// No valid response arrived, so the failure policy decides. The code is for the metrics.
    Failed(u16, String),
    /// The webhook denied the request.
    Denied(Status),
    /// The request is rejected whatever the failure policy, for example because the patch does not apply.
    Internal(Status),
}

impl From<WebhookError> for CallError {
    fn from(error: WebhookError) -> Self {
        match error {
            WebhookError::Config(why) => Self::Failed(500, format!("could not get REST client: {why}")),
            error => Self::Failed(error.code().unwrap_or(503), format!("failed to call webhook: {error}")),
        }
    }
}

impl Webhook {
    fn compile(egress: &Arc<Egress>, phase: Phase, configuration: &str, index: usize, webhook: &Value) -> Self {
        let seconds = webhook["timeoutSeconds"].as_u64().unwrap_or(DEFAULT_TIMEOUT_SECONDS);
        Self {
            phase,
            configuration: configuration.to_owned(),
            name: text(webhook, "name").to_owned(),
            key: format!("{configuration}/{index}"),
            matcher: Matcher::of_webhook(webhook),
            conditions: MatchConditions::compile(&webhook["matchConditions"]),
            client: egress.webhook(&webhook["clientConfig"]),
            review_version: list(webhook, "admissionReviewVersions").iter().filter_map(Value::as_str).find_map(ReviewVersion::parse),
            timeout: Duration::from_secs(seconds.clamp(1, MAX_TIMEOUT_SECONDS)),
            ignores_failure: webhook["failurePolicy"] == "Ignore",
            supports_dry_run: matches!(text(webhook, "sideEffects"), "None" | "NoneOnDryRun"),
            is_reinvoked: webhook["reinvocationPolicy"] == "IfNeeded",
        }
    }

    /// Returns the version in which the webhook must be called, if it must, and converts the objects to it.
    async fn select(&self, dispatch: &mut Dispatch<'_, '_>) -> Result<Option<Matched>, Status> {
        let Some(matched) = dispatch.matches(&self.matcher).await? else { return Ok(None) };
        dispatch.convert(&matched).await?;
        if self.conditions.is_empty() {
            return Ok(Some(matched));
        }
        let (request, objects, start) = (dispatch.request(), dispatch.objects(&matched), Instant::now());
        let Matched { resource, kind } = &matched;
        let input = Input { attributes: request, kind, resource, object: objects.object, old_object: objects.old_object };
        let verdict = policy::match_conditions(&self.conditions, input, dispatch.cluster).await;
        let matches = verdict.as_ref().ok().copied();
        dispatch.metrics.match_conditions("webhook", &self.name, self.phase, request.operation, matches, start.elapsed());
        match verdict {
            Ok(matches) => Ok(matches.then_some(matched)),
            Err(_) if self.ignores_failure => Ok(None),
            Err(why) => Err(Status::forbidden(&request.resource.group, &request.resource.resource, request.name, why)),
        }
    }

    /// Sends the review and passes the response's warnings and audit annotations on. If the webhook allows the request, returns its patch,
    /// which may be empty.
    async fn call(&self, dispatch: &Dispatch<'_, '_>, request: &EncodedRequest) -> Result<Vec<u8>, CallError> {
        if dispatch.request().dry_run && !self.supports_dry_run {
            return Err(CallError::Internal(Status::bad_request(format!("admission webhook {:?} does not support dry run", self.name))));
        }
        let Some(version) = self.review_version else {
            let why = "could not create admission objects: webhook does not accept known AdmissionReview versions (v1, v1beta1)";
            return Err(CallError::Failed(400, why.to_owned()));
        };
        let uid = object_meta::uid();
        let body = self.client.post(request.review(version, &uid), self.timeout).await?;
        let verdict = blocking::run_if_large(body.len(), || Verdict::decode(&body, version, &uid, self.phase));
        let verdict = verdict.map_err(|why| CallError::Failed(503, why))?;
        for (key, value) in verdict.audit_annotations {
            dispatch.annotate(format_args!("{}/{key}", self.name), || value);
        }
        verdict.warnings.into_iter().for_each(|text| dispatch.context.warn(text));
        match verdict.denial {
            Some(denial) => Err(CallError::Denied(denial.into_status(&self.name))),
            None => Ok(verdict.patch),
        }
    }

    /// Records a call that began at `start`, and applies the failure policy. An ignored failure gives `None`.
    fn conclude<T>(
        &self,
        dispatch: &Dispatch<'_, '_>,
        position: Position,
        start: Instant,
        result: Result<T, CallError>,
    ) -> Result<Option<T>, Status> {
        let (outcome, result) = match result {
            Ok(value) => (CallOutcome::Allowed, Ok(Some(value))),
            Err(CallError::Denied(status)) => (CallOutcome::Denied(status.code()), Err(status)),
            Err(CallError::Internal(status)) => (CallOutcome::InternalError, Err(status)),
            Err(CallError::Failed(code, error)) if self.ignores_failure => {
                tracing::warn!(webhook = self.name, error, "failed to call an admission webhook; ignoring it");
                let phase = if self.phase == Phase::Mutating { "mutation" } else { "validating" };
                dispatch.annotate(format_args!("failed-open.{phase}.webhook.admission.k8s.io/{position}"), || self.name.clone());
                (CallOutcome::FailedOpen(code), Ok(None))
            }
            Err(CallError::Failed(code, error)) => {
                tracing::warn!(webhook = self.name, error, "failed to call an admission webhook; rejecting the request");
                (CallOutcome::FailedClosed(code), Err(Status::internal(format_args!("failed calling webhook {:?}: {error}", self.name))))
            }
        };
        dispatch.metrics.webhook(&self.name, self.phase, dispatch.request().operation, outcome, start.elapsed());
        result
    }
}

/// Where a call stands among those of a request, as audit annotations name it.
#[derive(Clone, Copy)]
struct Position {
    round: u8,
    index: usize,
}

impl std::fmt::Display for Position {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "round_{}_index_{}", self.round, self.index)
    }
}

#[cfg(test)]
mod tests;
