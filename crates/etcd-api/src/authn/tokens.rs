//! Issues and reads the tokens that clients send after `Authenticate`.

use std::sync::Arc;

use tonic::Status;
use tricorn_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tricorn_store::{Caller, Credential, Store};

use super::jwt::SignedTokens;
use crate::error::status_of;

/// The kind of token, as chosen by etcd's `--auth-token`.
#[derive(Clone, Debug, Default)]
pub enum TokenMode {
    /// Random strings, replicated to every member through the Raft log.
    #[default]
    Simple,
    /// JSON Web Tokens, which any member can verify without shared state.
    Signed(Arc<SignedTokens>),
}

impl TokenMode {
    /// Reads etcd's `--auth-token`: `simple`, or `jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options = Vec::new();
        for part in parts {
            let pair = part.split_once('=').filter(|(_, value)| !value.contains('='));
            let (name, value) = pair.ok_or_else(|| format!("invalid token option {part}: expected NAME=VALUE"))?;
            if options.iter().any(|(known, _)| *known == name) {
                return Err(format!("token option {name} is given twice"));
            }
            options.push((name, value));
        }
        match kind {
            "simple" => Ok(Self::Simple),
            "jwt" => Ok(Self::Signed(Arc::new(SignedTokens::new(&options)?))),
            other => Err(format!("unknown token type {other:?}: expected simple or jwt")),
        }
    }

    /// Checks the password and issues a token.
    pub(crate) async fn authenticate(&self, store: &Store, request: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
        let Self::Signed(signed) = self else {
            return store.authenticate(request).await.map_err(|error| status_of(&error));
        };
        let user = request.name.clone();
        let revision = store.check_password(request.name, request.password).await.map_err(|error| status_of(&error))?;
        let token = signed.sign(&Caller { user, revision });
        let token = token.ok_or_else(|| Status::unknown("auth: token signing attempted with verify-only key"))?;
        let token = token.map_err(|error| Status::internal(format!("etcdserver: failed to sign a token: {error}")))?;
        Ok(AuthenticateResponse { header: Some(store.header()), token })
    }

    /// Turns a client's token into a credential. The store ignores it while authentication is disabled.
    pub(crate) fn read(&self, token: &str) -> Credential {
        match self {
            Self::Simple => Credential::Token(token.to_owned()),
            Self::Signed(signed) => {
                // An invalid token is treated as an expired one and rejected on use, because that error makes clients authenticate again,
                // also when it cancels a watch.
                let (caller, until) = signed.verify(token).unwrap_or_default();
                Credential::Signed(caller, until)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read_or_refused() {
        assert!(matches!(TokenMode::parse("simple"), Ok(TokenMode::Simple)));
        for wrong in ["", "none", "jwt", "jwt,sign-method=RS256", "jwt,sign-method", "jwt,sign-method=HS256,sign-method=HS256", "jwt,a=b=c"]
        {
            assert!(TokenMode::parse(wrong).is_err(), "{wrong}");
        }
    }
}
