//! kube-apiserver's flags for authentication and authorization. The defaults are not clap's, because some flags exclude each other.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Error, Result};
use tricorn_apiserver::{ApiServerConfig, Authentication, AuthenticationOptions, AuthorizationOptions, Authorizers, OidcOptions};

use crate::units;

#[derive(clap::Args)]
#[command(next_help_heading = "Authentication and authorization options")]
pub struct AuthFlags {
    /// AuthenticationConfiguration file: JWT issuers and anonymous access. Changes to the issuers take effect within seconds
    #[arg(long, env = "TRICORN_AUTHENTICATION_CONFIG", value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// Accept requests without credentials as system:anonymous [default: true]
    #[arg(long, env = "TRICORN_ANONYMOUS_AUTH", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    anonymous_auth: Option<bool>,
    /// https URL of an OpenID Connect provider whose ID tokens are accepted
    #[arg(long, env = "TRICORN_OIDC_ISSUER_URL", value_name = "URL")]
    oidc_issuer_url: Option<String>,
    /// The audience that ID tokens must have
    #[arg(long, env = "TRICORN_OIDC_CLIENT_ID", value_name = "ID")]
    oidc_client_id: Option<String>,
    /// CA of the provider's certificate [default: the host's CAs]
    #[arg(long, env = "TRICORN_OIDC_CA_FILE", value_name = "FILE")]
    oidc_ca_file: Option<PathBuf>,
    /// The claim with the user's name [default: sub]
    #[arg(long, env = "TRICORN_OIDC_USERNAME_CLAIM", value_name = "CLAIM")]
    oidc_username_claim: Option<String>,
    /// Prefix of user names; - for none [default: the issuer's URL and #, but none for the claim email]
    #[arg(long, env = "TRICORN_OIDC_USERNAME_PREFIX", value_name = "PREFIX")]
    oidc_username_prefix: Option<String>,
    /// The claim with the user's groups
    #[arg(long, env = "TRICORN_OIDC_GROUPS_CLAIM", value_name = "CLAIM")]
    oidc_groups_claim: Option<String>,
    /// Prefix of groups. Without one, the provider can name groups such as system:masters
    #[arg(long, env = "TRICORN_OIDC_GROUPS_PREFIX", value_name = "PREFIX")]
    oidc_groups_prefix: Option<String>,
    /// Allowed signing algorithms, of RS256, RS384, RS512, PS256, PS384, PS512, ES256 and ES384 [default: RS256]
    #[arg(long, env = "TRICORN_OIDC_SIGNING_ALGS", value_name = "ALGORITHM", value_delimiter = ',')]
    oidc_signing_algs: Vec<String>,
    /// A claim that ID tokens must have, with its value. Can be repeated
    #[arg(long, env = "TRICORN_OIDC_REQUIRED_CLAIM", value_name = "CLAIM=VALUE", value_parser = claim_and_value)]
    oidc_required_claim: Vec<(String, String)>,
    /// Kubeconfig of a webhook that authenticates other bearer tokens
    #[arg(long, env = "TRICORN_AUTHENTICATION_TOKEN_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// Version of the TokenReviews that it gets: v1 or v1beta1 [default: v1beta1]
    #[arg(long, env = "TRICORN_AUTHENTICATION_TOKEN_WEBHOOK_VERSION", value_name = "VERSION")]
    authentication_token_webhook_version: Option<String>,
    /// How long its answers are cached [default: 2m]
    #[arg(long, env = "TRICORN_AUTHENTICATION_TOKEN_WEBHOOK_CACHE_TTL", value_name = "TIME", value_parser = units::duration)]
    authentication_token_webhook_cache_ttl: Option<Duration>,
    /// AuthorizationConfiguration file: the authorizers, in order. Changes to webhooks take effect within seconds
    #[arg(long, env = "TRICORN_AUTHORIZATION_CONFIG", value_name = "FILE")]
    authorization_config: Option<PathBuf>,
    /// The authorizers in order, of Node, RBAC, Webhook, AlwaysAllow and AlwaysDeny [default: Node,RBAC]
    #[arg(long, env = "TRICORN_AUTHORIZATION_MODE", value_name = "MODE", value_delimiter = ',')]
    authorization_mode: Vec<String>,
    /// Kubeconfig of the webhook for the mode Webhook
    #[arg(long, env = "TRICORN_AUTHORIZATION_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    authorization_webhook_config_file: Option<PathBuf>,
    /// Version of the SubjectAccessReviews that it gets: v1 or v1beta1 [default: v1beta1]
    #[arg(long, env = "TRICORN_AUTHORIZATION_WEBHOOK_VERSION", value_name = "VERSION")]
    authorization_webhook_version: Option<String>,
    /// How long its answers that allow a request are cached [default: 5m]
    #[arg(long, env = "TRICORN_AUTHORIZATION_WEBHOOK_CACHE_AUTHORIZED_TTL", value_name = "TIME", value_parser = units::duration)]
    authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// How long its other answers are cached [default: 30s]
    #[arg(long, env = "TRICORN_AUTHORIZATION_WEBHOOK_CACHE_UNAUTHORIZED_TTL", value_name = "TIME", value_parser = units::duration)]
    authorization_webhook_cache_unauthorized_ttl: Option<Duration>,
}

fn claim_and_value(text: &str) -> Result<(String, String), String> {
    let (claim, value) = text.split_once('=').ok_or("expected CLAIM=VALUE")?;
    Ok((claim.trim().to_owned(), value.trim().to_owned()))
}

impl AuthFlags {
    /// Reads and validates the files that the flags name.
    pub async fn load(self) -> Result<(Arc<Authentication>, Arc<Authorizers>)> {
        let authentication = AuthenticationOptions {
            config_file: self.authentication_config,
            anonymous: self.anonymous_auth,
            oidc: OidcOptions {
                issuer_url: self.oidc_issuer_url,
                client_id: self.oidc_client_id,
                ca_file: self.oidc_ca_file,
                username_claim: self.oidc_username_claim,
                username_prefix: self.oidc_username_prefix,
                groups_claim: self.oidc_groups_claim,
                groups_prefix: self.oidc_groups_prefix,
                signing_algorithms: self.oidc_signing_algs,
                required_claims: self.oidc_required_claim,
            },
            webhook_config_file: self.authentication_token_webhook_config_file,
            webhook_version: self.authentication_token_webhook_version,
            webhook_cache_ttl: self.authentication_token_webhook_cache_ttl,
        };
        let authorization = AuthorizationOptions {
            config_file: self.authorization_config,
            modes: self.authorization_mode,
            webhook_config_file: self.authorization_webhook_config_file,
            webhook_version: self.authorization_webhook_version,
            webhook_authorized_ttl: self.authorization_webhook_cache_authorized_ttl,
            webhook_unauthorized_ttl: self.authorization_webhook_cache_unauthorized_ttl,
        };
        let authentication = Authentication::load(&authentication, ApiServerConfig::ISSUER).await.map_err(Error::msg)?;
        Ok((Arc::new(authentication), Arc::new(Authorizers::load(&authorization).await.map_err(Error::msg)?)))
    }
}
