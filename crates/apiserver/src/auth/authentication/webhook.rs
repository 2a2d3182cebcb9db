//! The token webhook: asks a remote service about bearer tokens, with TokenReviews.

use super::AuthenticationOptions;
use crate::auth::cache::{Cache, Key};
use crate::auth::review_client::{ReviewClient, VERSIONS};
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;
use tricorn_meta::UserInfo;

const TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_CACHE_TTL: Duration = Duration::from_mins(2);

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    authenticated: bool,
    user: UserInfo,
    audiences: Vec<String>,
    error: String,
}

pub(super) struct TokenWebhook {
    client: ReviewClient,
    cache: Cache<ReviewStatus>,
    cache_ttl: Duration,
}

impl TokenWebhook {
    /// Returns `None` if the options name no webhook.
    pub(super) async fn open(options: &AuthenticationOptions) -> Result<Option<Self>, String> {
        let Some(kubeconfig) = &options.webhook_config_file else {
            return match options.webhook_version.is_some() || options.webhook_cache_ttl.is_some() {
                true => Err("the --authentication-token-webhook-* flags need --authentication-token-webhook-config-file".to_owned()),
                false => Ok(None),
            };
        };
        let version = options.webhook_version.as_deref().unwrap_or("v1beta1");
        if !VERSIONS.contains(&version) {
            return Err(format!("unsupported authentication webhook version {version:?}, supported versions are \"v1\", \"v1beta1\""));
        }
        let client = ReviewClient::open(kubeconfig, format!("authentication.k8s.io/{version}"), "TokenReview", TIMEOUT).await?;
        Ok(Some(Self { client, cache: Cache::default(), cache_ttl: options.webhook_cache_ttl.unwrap_or(DEFAULT_CACHE_TTL) }))
    }

    /// Returns the token's user and those of `audiences` that it is valid for. If the webhook names none, it means `api_audience`.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        api_audience: &str,
    ) -> Result<Option<(UserInfo, Vec<String>)>, String> {
        let spec = json!({"token": token, "audiences": audiences});
        let key = Key::of(&spec.to_string());
        let status = match self.cache.get(key) {
            Some(status) => status,
            None => {
                let (status, bytes) = self.client.send::<ReviewStatus>(&spec).await.map_err(|error| {
                    tracing::warn!(%error, "failed to call the token webhook");
                    format!("failed to call the token webhook: {error}")
                })?;
                self.cache.insert(key, status.clone(), bytes, self.cache_ttl);
                status
            }
        };
        if !status.authenticated {
            return if status.error.is_empty() { Ok(None) } else { Err(status.error) };
        }
        if status.user.name.is_empty() {
            return Err("the token webhook authenticated a user without a name".to_owned());
        }
        let is_valid =
            |audience: &&String| if status.audiences.is_empty() { *audience == api_audience } else { status.audiences.contains(audience) };
        let valid: Vec<String> = audiences.iter().filter(is_valid).cloned().collect();
        Ok((!valid.is_empty()).then_some((status.user, valid)))
    }
}
