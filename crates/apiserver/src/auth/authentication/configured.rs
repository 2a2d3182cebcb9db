//! The authenticators that an administrator configures: JWT issuers, the token webhook and anonymous access.

use super::AuthenticationOptions;
use super::webhook::TokenWebhook;
use crate::auth::config_file::{self, ConfigFile};
use crate::auth::jwt::{ALGORITHMS, Issuers, JwtConfig, JwtSettings};
use crate::auth::metrics::AuthenticationMetrics;
use arc_swap::ArcSwap;
use prometheus_client::registry::Registry;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::{FieldError, FieldPath, UserInfo};

const KIND: &str = "AuthenticationConfiguration";
/// How often the issuers' keys are checked for being missing or old.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Configuration {
    jwt: Vec<JwtConfig>,
    anonymous: Option<Anonymous>,
}

#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Anonymous {
    enabled: bool,
    conditions: Vec<Condition>,
}

#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    path: String,
}

/// The loaded authentication flags and files. The default has no issuer and no webhook, and allows anonymous requests.
#[derive(Default)]
pub struct Authentication {
    issuers: ArcSwap<Issuers>,
    jwt: JwtSettings,
    webhook: Option<TokenWebhook>,
    /// The `anonymous` section of the file, and the flag. At most one is set.
    anonymous: Option<Anonymous>,
    anonymous_flag: Option<bool>,
    file: Option<ConfigFile>,
}

impl Authentication {
    /// Reads and validates what the options name. It connects to no issuer and no webhook. `own_issuer` signs service account tokens.
    pub async fn load(options: &AuthenticationOptions, own_issuer: &str) -> Result<Self, String> {
        let mut loaded = Self {
            jwt: JwtSettings { algorithms: options.oidc.algorithms()?, own_issuer: own_issuer.to_owned(), metrics: Arc::default() },
            webhook: TokenWebhook::open(options).await?,
            anonymous_flag: options.anonymous,
            ..Self::default()
        };
        match (&options.config_file, options.oidc.to_config()?) {
            (None, jwt) => {
                let configuration = Configuration { jwt: jwt.into_iter().collect(), anonymous: None };
                loaded.apply(&configuration).map_err(|why| format!("invalid --oidc-* flags: {why}"))?;
            }
            (Some(path), None) => {
                let failed = |why| format!("failed to load the authentication configuration {}: {why}", path.display());
                let (file, text) = ConfigFile::open(path).await.map_err(failed)?;
                let configuration: Configuration = config_file::parse(&text, KIND).map_err(failed)?;
                (loaded.file, loaded.anonymous, loaded.jwt.algorithms) = (Some(file), configuration.anonymous.clone(), ALGORITHMS.into());
                loaded.apply(&configuration).map_err(failed)?;
            }
            (Some(_), Some(_)) => return Err("--authentication-config and the --oidc-* flags are mutually exclusive".to_owned()),
        }
        Ok(loaded)
    }

    /// Replaces the issuers if the configuration is valid.
    fn apply(&self, configuration: &Configuration) -> Result<(), String> {
        let (mut errors, path) = (Vec::new(), FieldPath::new("anonymous"));
        let issuers = self.issuers.load().replaced_by(&configuration.jwt, &self.jwt, &mut errors);
        let problem = match &configuration.anonymous {
            changed if *changed != self.anonymous => Some("changed from initial configuration file; restart the server to change it"),
            Some(_) if self.anonymous_flag.is_some() => {
                Some("--anonymous-auth flag cannot be set when anonymous field is configured in authentication configuration file")
            }
            Some(Anonymous { enabled: false, conditions }) if !conditions.is_empty() => {
                Some("enabled should be set to true when conditions are defined")
            }
            _ => None,
        };
        errors.extend(problem.map(|problem| FieldError::forbidden(&path, problem)));
        self.issuers.store(Arc::new(config_file::valid(issuers, &errors)?));
        Ok(())
    }

    pub(super) fn reload(&self, text: &str) -> Result<(), String> {
        self.apply(&config_file::parse(text, KIND)?)
    }

    /// Reloads the file when it changes, and keeps the issuers' keys current.
    pub(crate) async fn run(self: Arc<Self>) {
        let reload = async {
            if let Some(file) = &self.file {
                file.follow(|text| std::future::ready(self.reload(&text))).await;
            }
        };
        let refresh = async {
            loop {
                self.issuers.load_full().refresh_keys().await;
                tokio::time::sleep(KEY_CHECK_INTERVAL).await;
            }
        };
        tokio::join!(reload, refresh);
    }

    /// Whether a request for `path` may come without credentials. If every request would be authorized, only listed paths are open.
    pub(super) fn allows_anonymous(&self, path: &str, authorizes_all: bool) -> bool {
        match &self.anonymous {
            Some(Anonymous { conditions, .. }) if !conditions.is_empty() => conditions.iter().any(|one| one.path == path),
            Some(Anonymous { enabled, .. }) => *enabled && !authorizes_all,
            None => self.anonymous_flag.unwrap_or(true) && !authorizes_all,
        }
    }

    pub(super) fn metrics(&self) -> &AuthenticationMetrics {
        &self.jwt.metrics
    }

    /// Asks the issuers and then the webhook. Returns the user and those of `audiences` that the token is valid for, or else the reasons
    /// that they gave for rejecting it.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        api_audience: &str,
    ) -> Result<(UserInfo, Vec<String>), Vec<String>> {
        let mut reasons = Vec::new();
        // A JWT's own audience is a client ID. It stands for this API and for no other.
        if audiences.iter().any(|audience| audience == api_audience) {
            match self.issuers.load_full().authenticate(token, &self.jwt).await {
                Ok(Some(user)) => return Ok((user, vec![api_audience.to_owned()])),
                other => reasons.extend(other.err()),
            }
        }
        if let Some(webhook) = &self.webhook {
            match webhook.authenticate(token, audiences, api_audience).await {
                Ok(Some(found)) => return Ok(found),
                other => reasons.extend(other.err()),
            }
        }
        Err(reasons)
    }

    pub(crate) fn register(&self, all: &mut Registry, server_id: &str) {
        self.jwt.metrics.register(all, server_id);
        self.file.iter().for_each(|file| file.metrics.register(all, "authentication", server_id));
    }
}
