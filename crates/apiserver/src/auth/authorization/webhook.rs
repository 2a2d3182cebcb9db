//! An authorization webhook: its match conditions, its cache and its failure policy.

use super::config::WebhookConfig;
use super::review;
use crate::auth::cache::{Cache, Key};
use crate::auth::config_file::{self, Distinct};
use crate::auth::expression::Expression;
use crate::auth::metrics::{AuthorizationMetrics, labels};
use crate::auth::review_client::ReviewClient;
use crate::http::client::CallError;
use serde::Deserialize;
use serde_json::Value;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tricorn_authz::{Attributes, Decision, Outcome};
use tricorn_meta::field::{aggregate, truncate_to_bytes};
use tricorn_meta::{FieldError, FieldPath};

const MAX_MATCH_CONDITIONS: usize = 64;
/// A reason goes into the cache, the audit log and the response.
const MAX_REASON_BYTES: usize = 4 << 10;

#[derive(Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    allowed: bool,
    denied: bool,
    reason: String,
}

impl ReviewStatus {
    fn outcome(&self) -> Outcome {
        let reason = truncate_to_bytes(&self.reason, MAX_REASON_BYTES).to_owned().into();
        let decision = match (self.denied, self.allowed) {
            (true, _) => Decision::Deny(reason),
            (false, true) => Decision::Allow(reason),
            (false, false) => Decision::NoOpinion(reason),
        };
        let error = (self.denied && self.allowed).then(|| "webhook subject access review returned both allow and deny response".to_owned());
        Outcome { decision, error }
    }
}

/// A review that has to be sent.
pub(super) struct Review {
    spec: Value,
    key: Key,
}

pub(super) struct Webhook {
    name: String,
    version: String,
    client: ReviewClient,
    conditions: Vec<Expression>,
    denies_on_error: bool,
    cache: Cache<Outcome>,
    authorized_ttl: Duration,
    unauthorized_ttl: Duration,
    metrics: Arc<AuthorizationMetrics>,
}

impl Webhook {
    /// Compiles the match conditions and reads the kubeconfig of a validated configuration, which is at `path`.
    pub(super) async fn open(
        name: &str,
        config: &WebhookConfig,
        path: &FieldPath,
        metrics: Arc<AuthorizationMetrics>,
    ) -> Result<Self, String> {
        let conditions = compile(config, &path.child("matchConditions"))?;
        let (version, kubeconfig) = (config.subject_access_review_version.clone(), &config.connection_info.kube_config_file);
        let client =
            ReviewClient::open(kubeconfig, format!("authorization.k8s.io/{version}"), "SubjectAccessReview", config.timeout).await?;
        let ((authorized_ttl, unauthorized_ttl), denies_on_error) = (config.cache_ttls(), config.failure_policy == "Deny");
        let (name, cache) = (name.to_owned(), Cache::default());
        Ok(Self { name, version, client, conditions, denies_on_error, cache, authorized_ttl, unauthorized_ttl, metrics })
    }

    /// Decides by the match conditions or the cache if it can, and otherwise returns the review for [`Self::call`].
    pub(super) fn prepare(&self, request: &Attributes<'_>) -> ControlFlow<Outcome, Review> {
        let spec = review::spec(request);
        match self.matches(&spec) {
            Ok(true) => {}
            Ok(false) => return ControlFlow::Break(Decision::NoOpinion("".into()).into()),
            Err(error) => return ControlFlow::Break(self.failed(error)),
        }
        let key = Key::of(&spec.to_string());
        self.cache.get(key).map_or(ControlFlow::Continue(Review { spec, key }), ControlFlow::Break)
    }

    pub(super) async fn call(&self, review: Review) -> Outcome {
        let began = Instant::now();
        let answer = self.client.send::<ReviewStatus>(&review::to_wire(review.spec, &self.version)).await;
        let result = match &answer {
            Ok(_) => "success",
            Err(CallError::Timeout) => "timeout",
            Err(_) => "error",
        };
        let labels = labels([("name", &self.name), ("result", result)]);
        self.metrics.evaluations.get_or_create(&labels).inc();
        self.metrics.durations.get_or_create(&labels).observe(began.elapsed().as_secs_f64());
        match answer {
            Ok((status, _)) => {
                let outcome = status.outcome();
                let ttl = if outcome.allowed() { self.authorized_ttl } else { self.unauthorized_ttl };
                self.cache.insert(review.key, outcome.clone(), outcome.reason().len(), ttl);
                outcome
            }
            Err(error) => {
                tracing::warn!(webhook = %self.name, %error, "failed to call an authorization webhook");
                if !self.denies_on_error {
                    self.metrics.failed_open.get_or_create(&labels).inc();
                }
                self.failed(format!("failed to call the authorization webhook {:?}: {error}", self.name))
            }
        }
    }

    /// Whether all conditions hold. One that is false outweighs the errors of others.
    fn matches(&self, spec: &Value) -> Result<bool, String> {
        if self.conditions.is_empty() {
            return Ok(true);
        }
        let (began, labels, mut errors) = (Instant::now(), labels([("type", "Webhook"), ("name", &self.name)]), Vec::new());
        let is_excluded = self
            .conditions
            .iter()
            .any(|condition| condition.holds(spec).map_err(|why| errors.push(format!("cel evaluation error: {why}"))) == Ok(false));
        self.metrics.condition_durations.get_or_create(&labels).observe(began.elapsed().as_secs_f64());
        if !errors.is_empty() {
            self.metrics.condition_errors.get_or_create(&labels).inc();
        }
        if is_excluded {
            self.metrics.exclusions.get_or_create(&labels).inc();
        }
        if is_excluded || errors.is_empty() { Ok(!is_excluded) } else { Err(aggregate(&errors)) }
    }

    fn failed(&self, error: String) -> Outcome {
        let decision = if self.denies_on_error { Decision::Deny("".into()) } else { Decision::NoOpinion("".into()) };
        Outcome { decision, error: Some(error) }
    }
}

fn compile(config: &WebhookConfig, path: &FieldPath) -> Result<Vec<Expression>, String> {
    if config.match_conditions.len() > MAX_MATCH_CONDITIONS {
        return Err(FieldError::too_many(path, config.match_conditions.len(), MAX_MATCH_CONDITIONS).to_string());
    }
    let (scope, mut seen, mut errors, mut conditions) = (review::scope(), Distinct::default(), Vec::new(), Vec::new());
    for (index, condition) in config.match_conditions.iter().enumerate() {
        let at = path.index(index).child("expression");
        seen.check(&condition.expression, &at, &mut errors);
        conditions.extend(scope.condition(&condition.expression, &at, &mut errors));
    }
    config_file::valid(conditions, &errors)
}
