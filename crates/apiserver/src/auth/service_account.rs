//! Authentication by service account token: bound ones from the TokenRequest API, and legacy ones from Secrets.

mod bound;
mod legacy;
#[cfg(test)]
mod tests;

use crate::audit::Record;
use crate::context::RequestContext;
use crate::object_meta;
use crate::storage::Storage;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tricorn_meta::{Status, UserInfo};
use tricorn_pki::{TokenError, Verifier};

/// What authentication has to say about a token. It is collected before the request has a context.
#[derive(Debug, Default)]
pub(crate) struct Remarks {
    audit_annotations: Vec<(&'static str, String)>,
    warning: Option<&'static str>,
}

impl Remarks {
    pub(crate) fn annotate(&self, record: &Record) {
        self.audit_annotations.iter().for_each(|(key, value)| record.annotate(*key, value));
    }

    pub(crate) fn warn(&self, context: &RequestContext) {
        self.warning.into_iter().for_each(|warning| context.warn(warning));
    }
}

/// Counts the uses of tokens.
#[derive(Default)]
struct Uses {
    /// Extended tokens before and after their `warnafter`.
    valid: Counter,
    stale: Counter,
    legacy: Counter,
    manual: Counter,
    generated: Counter,
    invalidated: Counter,
}

/// Authenticates the tokens that this cluster has signed.
pub(crate) struct ServiceAccountTokens {
    /// For checking that the objects which a token is bound to still exist.
    storage: Arc<Storage>,
    verifier: Verifier,
    /// This API's audience, the only one for which legacy tokens are valid.
    audience: String,
    uses: Uses,
    /// One permit for each request that is writing a legacy token's last use.
    label_writes: Semaphore,
}

impl ServiceAccountTokens {
    pub(crate) fn new(storage: Arc<Storage>, verifier: Verifier, audience: String) -> Self {
        Self { storage, verifier, audience, uses: Uses::default(), label_writes: Semaphore::new(legacy::MAX_LABEL_WRITES) }
    }

    /// Returns the token's user and those of `audiences` that it is valid for, or `None` for a token of another issuer. The error for an
    /// invalid token is a 401 with the reason alone.
    pub(crate) async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        remarks: &mut Remarks,
    ) -> Result<Option<(UserInfo, Vec<String>)>, Status> {
        let now = object_meta::now().seconds();
        let error = match self.verifier.verify(token, now, audiences) {
            Ok(claims) => {
                let user = self.bound_user(&claims, now, remarks).await?;
                return Ok(Some((user, claims.aud.into_iter().filter(|audience| audiences.contains(audience)).collect())));
            }
            Err(TokenError::NotOurs) => match self.verifier.verify_legacy(token) {
                Ok(claims) if audiences.contains(&self.audience) => {
                    let user = Box::pin(self.legacy_user(token, &claims, remarks)).await?;
                    return Ok(Some((user, vec![self.audience.clone()])));
                }
                Ok(_) => TokenError::Audience { found: vec![self.audience.clone()], expected: audiences.to_vec() },
                Err(TokenError::NotOurs) => return Ok(None),
                Err(error) => error,
            },
            Err(error) => error,
        };
        Err(Status::unauthorized(error.to_string()))
    }

    pub(crate) fn register_metrics(&self, all: &mut Registry) {
        let Uses { valid, stale, legacy, manual, generated, invalidated } = &self.uses;
        for (name, help, counter) in [
            ("valid_tokens", "Uses of extended tokens within their requested lifetime", valid),
            ("stale_tokens", "Uses of extended tokens after their requested lifetime", stale),
            ("legacy_tokens", "Uses of tokens from Secrets", legacy),
            ("legacy_manual_token_uses", "Uses of tokens from Secrets that their service account does not list", manual),
            ("legacy_auto_token_uses", "Uses of tokens from Secrets that their service account lists", generated),
            ("invalid_legacy_auto_token_uses", "Attempts to use tokens from Secrets that are marked invalid", invalidated),
        ] {
            all.register(format!("serviceaccount_{name}"), help, counter.clone());
        }
    }
}

/// The reason for refusing a token whose service account does not exist.
fn no_account(name: &str) -> String {
    Status::not_found("", "serviceaccounts", name).message().to_owned()
}
