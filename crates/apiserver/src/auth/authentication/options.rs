//! The flags for authentication.

use crate::auth::config_file;
use crate::auth::jwt::{ALGORITHMS, JwtConfig};
use jsonwebtoken::Algorithm;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// kube-apiserver's flags for authentication. `None` and an empty list stand for a flag that was not given.
#[derive(Clone, Debug, Default)]
pub struct AuthenticationOptions {
    /// `--authentication-config`.
    pub config_file: Option<PathBuf>,
    /// `--anonymous-auth`.
    pub anonymous: Option<bool>,
    /// `--oidc-*`.
    pub oidc: OidcOptions,
    /// `--authentication-token-webhook-config-file`.
    pub webhook_config_file: Option<PathBuf>,
    /// `--authentication-token-webhook-version`.
    pub webhook_version: Option<String>,
    /// `--authentication-token-webhook-cache-ttl`.
    pub webhook_cache_ttl: Option<Duration>,
}

/// The `--oidc-*` flags, which describe one issuer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcOptions {
    /// The issuer's URL.
    pub issuer_url: Option<String>,
    /// The audience that tokens must have.
    pub client_id: Option<String>,
    /// The CA of the issuer's certificate.
    pub ca_file: Option<PathBuf>,
    /// The claim with the user's name.
    pub username_claim: Option<String>,
    /// The prefix of user names, or `-` for none.
    pub username_prefix: Option<String>,
    /// The claim with the user's groups.
    pub groups_claim: Option<String>,
    /// The prefix of groups.
    pub groups_prefix: Option<String>,
    /// The allowed signing algorithms.
    pub signing_algorithms: Vec<String>,
    /// Claims that tokens must have, and their values.
    pub required_claims: Vec<(String, String)>,
}

impl OidcOptions {
    /// The entry of an AuthenticationConfiguration that means the same, if any flag was given.
    pub(super) fn to_config(&self) -> Result<Option<JwtConfig>, String> {
        if *self == Self::default() {
            return Ok(None);
        }
        let (Some(url), Some(client_id)) = (&self.issuer_url, &self.client_id) else {
            return Err("--oidc-issuer-url and --oidc-client-id must be specified together when any --oidc-* flags are set".to_owned());
        };
        let read = |path: &PathBuf| match std::fs::read_to_string(path) {
            Ok(pem) if !pem.is_empty() => Ok(pem),
            Ok(_) => Err(format!("--oidc-ca-file {} is empty", path.display())),
            Err(error) => Err(format!("failed to read --oidc-ca-file {}: {error}", path.display())),
        };
        let authority = self.ca_file.as_ref().map(read).transpose()?;
        let claim = self.username_claim.as_deref().unwrap_or("sub");
        let prefix = match self.username_prefix.as_deref().unwrap_or_default() {
            "" if claim != "email" => format!("{url}#"),
            "-" => String::new(),
            prefix => prefix.to_owned(),
        };
        let rules: Value = self.required_claims.iter().map(|(claim, value)| json!({"claim": claim, "requiredValue": value})).collect();
        config_file::decode(json!({
            "issuer": {"url": url, "audiences": [client_id], "certificateAuthority": authority},
            "claimValidationRules": rules,
            "claimMappings": {
                "username": {"claim": claim, "prefix": prefix},
                "groups": {"claim": self.groups_claim, "prefix": self.groups_prefix.as_deref().unwrap_or_default()},
            },
        }))
    }

    pub(super) fn algorithms(&self) -> Result<Vec<(&'static str, Algorithm)>, String> {
        let find = |name: &str| {
            ALGORITHMS.into_iter().find(|(known, _)| *known == name).ok_or_else(|| {
                format!("--oidc-signing-algs: {name:?} is not supported; choose from {}", ALGORITHMS.map(|(name, _)| name).join(", "))
            })
        };
        match self.signing_algorithms.as_slice() {
            [] => Ok(vec![find("RS256")?]),
            names => names.iter().map(|name| find(name)).collect(),
        }
    }
}
