//! Authentication by the ID tokens of OpenID Connect providers, and by other JSON Web Tokens whose issuers publish their keys that way.

mod claims;
mod config;
mod keys;
mod mapping;

pub(super) use config::JwtConfig;

use super::cache::{Cache, Key};
use super::config_file::Distinct;
use super::metrics::{self, AuthenticationMetrics};
use crate::object_meta;
use claims::Token;
use jsonwebtoken::Algorithm;
use keys::KeySource;
use mapping::Mapping;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tricorn_meta::{FieldError, FieldPath, UserInfo};

const MAX_ISSUERS: usize = 64;
/// How long a verified token is not verified again, as upstream.
const CACHE_SECONDS: i64 = 10;
/// The signing algorithms that can be allowed. All are asymmetric, so a public key can never serve as a shared secret.
pub(super) const ALGORITHMS: [(&str, Algorithm); 8] = [
    ("ES256", Algorithm::ES256),
    ("ES384", Algorithm::ES384),
    ("PS256", Algorithm::PS256),
    ("PS384", Algorithm::PS384),
    ("PS512", Algorithm::PS512),
    ("RS256", Algorithm::RS256),
    ("RS384", Algorithm::RS384),
    ("RS512", Algorithm::RS512),
];

struct Issuer {
    keys: Arc<KeySource>,
    audiences: Vec<String>,
    mapping: Mapping,
}

/// What stays the same when the configuration is reloaded.
#[derive(Default)]
pub(super) struct JwtSettings {
    /// Some of [`ALGORITHMS`].
    pub algorithms: Vec<(&'static str, Algorithm)>,
    /// The issuer of service account tokens.
    pub own_issuer: String,
    pub metrics: Arc<AuthenticationMetrics>,
}

/// The issuers of one configuration.
#[derive(Default)]
pub(super) struct Issuers {
    issuers: Vec<Issuer>,
    verified: Cache<UserInfo>,
}

impl Issuers {
    /// Validates and compiles `configs`. An issuer that is also in `self` keeps its keys, since it may be down at the moment.
    pub(super) fn replaced_by(&self, configs: &[JwtConfig], settings: &JwtSettings, errors: &mut Vec<FieldError>) -> Self {
        let root = FieldPath::new("jwt");
        if configs.len() > MAX_ISSUERS {
            errors.push(FieldError::too_many(&root, configs.len(), MAX_ISSUERS));
            return Self::default();
        }
        let (mut issuers, mut urls, mut discovery_urls) = (Vec::new(), Distinct::default(), Distinct::default());
        for (index, config) in configs.iter().enumerate() {
            let (path, issuer) = (root.index(index), &config.issuer);
            let provider = issuer.validate(&settings.own_issuer, &path.child("issuer"), errors);
            urls.check(&issuer.url, &path.child("issuer.url"), errors);
            discovery_urls.check(&issuer.discovery_url, &path.child("issuer.discoveryURL"), errors);
            let known = self.issuers.iter().map(|old| &old.keys).find(|keys| keys.provider == provider).cloned();
            let keys = known.unwrap_or_else(|| Arc::new(KeySource::new(provider, settings.metrics.clone())));
            issuers.push(Issuer { keys, audiences: issuer.audiences.clone(), mapping: Mapping::compile(config, &path, errors) });
        }
        Self { issuers, verified: Cache::default() }
    }

    /// Returns the token's user, or `None` if it is not a JWT of one of these issuers. An error gives the reason for rejecting it.
    pub(super) async fn authenticate(&self, text: &str, settings: &JwtSettings) -> Result<Option<UserInfo>, String> {
        if self.issuers.is_empty() {
            return Ok(None);
        }
        let (key, began) = (Key::of(text), Instant::now());
        if let Some(user) = self.verified.get(key) {
            return Ok(Some(user));
        }
        let Some(token) = Token::parse(text) else { return Ok(None) };
        let Some(issuer) = self.issuers.iter().find(|issuer| issuer.keys.provider.issuer == token.issuer()) else { return Ok(None) };
        let result = issuer.authenticate(&token, settings).await;
        let labels = [("result", metrics::success_label(result.is_ok())), ("jwt_issuer_hash", &metrics::hash(token.issuer()))];
        settings.metrics.jwt_latency.get_or_create(&metrics::labels(labels)).observe(began.elapsed().as_secs_f64());
        let (user, seconds_left) = result?;
        let ttl = Duration::from_secs((seconds_left - 1).clamp(0, CACHE_SECONDS).unsigned_abs());
        self.verified.insert(key, user.clone(), text.len(), ttl);
        Ok(Some(user))
    }

    /// Fetches the keys that are missing or old.
    pub(super) async fn refresh_keys(&self) {
        futures::future::join_all(self.issuers.iter().map(|issuer| issuer.keys.refresh_if_due())).await;
    }
}

impl Issuer {
    /// Returns the user, and the seconds until the token expires.
    async fn authenticate(&self, token: &Token<'_>, settings: &JwtSettings) -> Result<(UserInfo, i64), String> {
        let unverified = |why| format!("oidc: verify token: {why}");
        let algorithm = token.algorithm(&settings.algorithms).map_err(unverified)?;
        self.keys.verify(token, algorithm).await?;
        let seconds_left = token.check_validity(&self.audiences, object_meta::now().seconds()).map_err(unverified)?;
        Ok((self.mapping.user(&token.claims)?, seconds_left))
    }
}

#[cfg(test)]
mod tests;
