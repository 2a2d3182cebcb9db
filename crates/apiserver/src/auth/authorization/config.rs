//! The authorization flags and the AuthorizationConfiguration file. Both describe a list of authorizers.

use crate::auth::config_file::{self, Distinct};
use crate::auth::review_client::VERSIONS;
use serde::{Deserialize, Deserializer};
use std::path::PathBuf;
use std::time::Duration;
use tricorn_meta::{FieldError, FieldPath, names};

const MAX_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_AUTHORIZED_TTL: Duration = Duration::from_mins(5);
const DEFAULT_UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
const TYPES: [&str; 5] = ["AlwaysAllow", "AlwaysDeny", "Node", "RBAC", "Webhook"];

/// kube-apiserver's flags for authorization. `None` and an empty list stand for a flag that was not given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorizationOptions {
    /// `--authorization-config`.
    pub config_file: Option<PathBuf>,
    /// `--authorization-mode`.
    pub modes: Vec<String>,
    /// `--authorization-webhook-config-file`.
    pub webhook_config_file: Option<PathBuf>,
    /// `--authorization-webhook-version`.
    pub webhook_version: Option<String>,
    /// `--authorization-webhook-cache-authorized-ttl`.
    pub webhook_authorized_ttl: Option<Duration>,
    /// `--authorization-webhook-cache-unauthorized-ttl`.
    pub webhook_unauthorized_ttl: Option<Duration>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Configuration {
    pub authorizers: Vec<AuthorizerConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct AuthorizerConfig {
    #[serde(rename = "type")]
    pub kind: String,
    pub name: String,
    pub webhook: Option<WebhookConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct WebhookConfig {
    #[serde(rename = "authorizedTTL", deserialize_with = "duration")]
    authorized_ttl: Duration,
    cache_authorized_requests: Option<bool>,
    #[serde(rename = "unauthorizedTTL", deserialize_with = "duration")]
    unauthorized_ttl: Duration,
    cache_unauthorized_requests: Option<bool>,
    #[serde(deserialize_with = "duration")]
    pub timeout: Duration,
    pub subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    pub failure_policy: String,
    pub connection_info: ConnectionInfo,
    pub match_conditions: Vec<MatchCondition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ConnectionInfo {
    #[serde(rename = "type")]
    kind: String,
    pub kube_config_file: PathBuf,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct MatchCondition {
    pub expression: String,
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    let parsed = if text.starts_with('-') { Err("must be > 0s".to_owned()) } else { tricorn_meta::time::parse_duration(&text) };
    parsed.map_err(serde::de::Error::custom)
}

impl AuthorizationOptions {
    /// The configuration that means the same as the flags. Without any, it is `Node,RBAC`.
    pub(super) fn to_configuration(&self) -> Result<Configuration, String> {
        let mut webhook = self.webhook()?;
        match (self.modes.iter().any(|mode| mode == "Webhook"), webhook.is_some()) {
            (true, false) => return Err("--authorization-mode Webhook needs --authorization-webhook-config-file".to_owned()),
            (false, true) => return Err("cannot specify --authorization-webhook-config-file without mode Webhook".to_owned()),
            _ => {}
        }
        let modes = if self.modes.is_empty() { vec!["Node".to_owned(), "RBAC".to_owned()] } else { self.modes.clone() };
        let authorizers = modes.into_iter().map(|kind| match kind.as_str() {
            "Webhook" => AuthorizerConfig { kind, name: "default".to_owned(), webhook: webhook.take() },
            _ => AuthorizerConfig { name: kind.to_lowercase(), kind, webhook: None },
        });
        Ok(Configuration { authorizers: authorizers.collect() })
    }

    fn webhook(&self) -> Result<Option<WebhookConfig>, String> {
        let (authorized, unauthorized) = (self.webhook_authorized_ttl, self.webhook_unauthorized_ttl);
        let Some(path) = &self.webhook_config_file else {
            return match self.webhook_version.is_some() || authorized.or(unauthorized).is_some() {
                true => Err("the --authorization-webhook-* flags need --authorization-webhook-config-file".to_owned()),
                false => Ok(None),
            };
        };
        let kube_config_file = std::path::absolute(path).map_err(|error| format!("--authorization-webhook-config-file: {error}"))?;
        Ok(Some(WebhookConfig {
            authorized_ttl: authorized.unwrap_or_default(),
            cache_authorized_requests: authorized.map(|ttl| !ttl.is_zero()),
            unauthorized_ttl: unauthorized.unwrap_or_default(),
            cache_unauthorized_requests: unauthorized.map(|ttl| !ttl.is_zero()),
            timeout: MAX_TIMEOUT,
            subject_access_review_version: self.webhook_version.clone().unwrap_or_else(|| "v1beta1".to_owned()),
            failure_policy: "NoOpinion".to_owned(),
            connection_info: ConnectionInfo { kind: "KubeConfigFile".to_owned(), kube_config_file },
            ..WebhookConfig::default()
        }))
    }
}

impl Configuration {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        config_file::parse(text, "AuthorizationConfiguration")
    }

    /// Validates all but the match conditions, which are compiled later.
    pub(super) fn validate(&self) -> Result<(), String> {
        let (root, mut errors) = (FieldPath::new("authorizers"), Vec::new());
        let (mut kinds, mut seen_names) = (Distinct::default(), Distinct::default());
        for (index, AuthorizerConfig { kind, name, webhook }) in self.authorizers.iter().enumerate() {
            let (at, name) = (root.index(index), name.as_str());
            one_of(kind, &TYPES, &at.child("type"), &mut errors);
            seen_names.check(name, &at.child("name"), &mut errors);
            if kind == "Webhook" {
                let problems = names::dns1123_subdomain(name).into_iter().map(|problem| format!("authorizer name is invalid: {problem}"));
                errors.extend(problems.map(|problem| FieldError::invalid(&at.child("name"), name, problem)));
                match webhook {
                    Some(webhook) => webhook.validate(&at.child("webhook"), &mut errors),
                    None => errors.push(FieldError::required(&at.child("webhook"), "required when type=Webhook")),
                }
                continue;
            }
            kinds.check(kind, &at.child("type"), &mut errors);
            if name != kind.to_lowercase() {
                errors.push(FieldError::invalid(
                    &at.child("name"),
                    name,
                    format!("expected name {} for authorizer {kind}", kind.to_lowercase()),
                ));
            }
            if webhook.is_some() {
                errors.push(FieldError::invalid(&at.child("webhook"), "non-null", "may only be specified when type=Webhook"));
            }
        }
        if !self.authorizers.iter().any(|authorizer| matches!(authorizer.kind.as_str(), "RBAC" | "AlwaysAllow")) {
            errors.push(FieldError::required(
                &root,
                "RBAC must be among the authorizers, because the scheduler and controllers depend on it",
            ));
        }
        config_file::valid((), &errors)
    }
}

impl WebhookConfig {
    /// How long answers that allow a request are cached, and how long the others are.
    pub(super) fn cache_ttls(&self) -> (Duration, Duration) {
        let ttl = |is_cached: Option<bool>, ttl: Duration, default| match is_cached {
            Some(false) => Duration::ZERO,
            _ if ttl.is_zero() => default,
            _ => ttl,
        };
        (
            ttl(self.cache_authorized_requests, self.authorized_ttl, DEFAULT_AUTHORIZED_TTL),
            ttl(self.cache_unauthorized_requests, self.unauthorized_ttl, DEFAULT_UNAUTHORIZED_TTL),
        )
    }

    fn validate(&self, path: &FieldPath, errors: &mut Vec<FieldError>) {
        if self.timeout.is_zero() {
            errors.push(FieldError::required(&path.child("timeout"), ""));
        } else if self.timeout > MAX_TIMEOUT {
            errors.push(FieldError::invalid(&path.child("timeout"), format!("{}s", self.timeout.as_secs_f64()), "must be > 0s and <= 30s"));
        }
        one_of(&self.subject_access_review_version, &VERSIONS, &path.child("subjectAccessReviewVersion"), errors);
        let version = &self.match_condition_subject_access_review_version;
        if !version.is_empty() || !self.match_conditions.is_empty() {
            one_of(version, &["v1"], &path.child("matchConditionSubjectAccessReviewVersion"), errors);
        }
        one_of(&self.failure_policy, &["NoOpinion", "Deny"], &path.child("failurePolicy"), errors);
        // A server is not a pod, so it has no InClusterConfig.
        let ConnectionInfo { kind, kube_config_file: file } = &self.connection_info;
        one_of(kind, &["KubeConfigFile"], &path.child("connectionInfo.type"), errors);
        if !file.is_absolute() {
            errors.push(FieldError::invalid(
                &path.child("connectionInfo.kubeConfigFile"),
                file.to_string_lossy(),
                "must be an absolute path",
            ));
        }
    }
}

fn one_of(value: &str, supported: &[&str], path: &FieldPath, errors: &mut Vec<FieldError>) {
    if value.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if !supported.contains(&value) {
        errors.push(FieldError::not_supported(path, value, supported));
    }
}
