//! The flags for service account tokens and bootstrap tokens.

use std::time::Duration;

use tricorn_apiserver::TokenOptions;

use crate::units;

#[derive(clap::Args)]
#[group(id = "tokens")]
pub struct Flags {
    /// Keep the token that pods get by default valid for a year, for clients that do not reload it. It still ends with its pod
    #[arg(long, env = "TRICORN_SERVICE_ACCOUNT_EXTEND_TOKEN_EXPIRATION", default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    service_account_extend_token_expiration: bool,
    /// Longest lifetime of a requested service account token, at least 1h; 0 for no limit
    #[arg(long, env = "TRICORN_SERVICE_ACCOUNT_MAX_TOKEN_EXPIRATION", value_name = "TIME", default_value = "0s", value_parser = max_expiration)]
    service_account_max_token_expiration: Duration,
    /// Accept the bootstrap tokens that Secrets in kube-system define
    #[arg(long, env = "TRICORN_ENABLE_BOOTSTRAP_TOKEN_AUTH", default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    enable_bootstrap_token_auth: bool,
}

fn max_expiration(text: &str) -> Result<Duration, String> {
    let duration = units::duration(text).map_err(|error| error.to_string())?;
    if duration.is_zero() || (3600..=1 << 32).contains(&duration.as_secs()) {
        return Ok(duration);
    }
    Err("the service-account-max-token-expiration must be between 1 hour and 2^32 seconds".to_owned())
}

impl Flags {
    pub fn options(&self) -> TokenOptions {
        TokenOptions {
            max_expiration: Some(self.service_account_max_token_expiration).filter(|max| !max.is_zero()),
            extend_expiration: self.service_account_extend_token_expiration,
            bootstrap_tokens: self.enable_bootstrap_token_auth,
        }
    }
}
