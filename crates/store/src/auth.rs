//! Authentication: turns a client's credential into the caller whose permissions the state machine checks.

pub(crate) mod passwords;
pub(crate) mod tokens;

use crate::auth::tokens::Tokens;
use crate::error::{Error, Result};
use crate::raft::node::RaftNode;
use crate::read::linearizable::LinearizableReads;
use crate::runtime::host;
use crate::state::State;
use futures::future::BoxFuture;
use passwords::Passwords;
use rand::RngExt;
use std::sync::Arc;
use tricorn_proto::peer::Caller;

/// Letters in a token's secret part, as many as in etcd.
const SECRET_LETTERS: usize = 16;

/// How a client has identified itself.
#[derive(Clone, Debug, Default)]
pub enum Credential {
    /// It is unauthenticated.
    #[default]
    Anonymous,
    /// By a simple token from [`crate::Store::authenticate`].
    Token(String),
    /// By a name that the caller of this crate has verified.
    Name(String),
    /// By a verified JWT, issued at some auth revision and valid until a Unix time in seconds, which matters because a stream outlives the
    /// verification. As in etcd, a change of users or roles invalidates it for key operations only.
    Signed(Caller, u64),
}

/// The tokens and the password hasher of one member.
pub(crate) struct Authenticator {
    node: Arc<RaftNode>,
    state: Arc<State>,
    reads: Arc<LinearizableReads>,
    tokens: Arc<Tokens>,
    pub passwords: Passwords,
}

impl Authenticator {
    pub fn new(node: Arc<RaftNode>, state: Arc<State>, reads: Arc<LinearizableReads>, tokens: Arc<Tokens>, bcrypt_cost: u32) -> Self {
        Self { node, state, reads, tokens, passwords: Passwords::new(bcrypt_cost) }
    }

    /// Resolves a credential against the current auth state.
    pub async fn caller(&self, client: &Credential) -> Result<Caller> {
        Ok(match client {
            Credential::Signed(_, until) if self.state.auth().enabled && host::wall_ms() / 1000 > *until => {
                return Err(tricorn_mvcc::Error::InvalidAuthToken.into());
            }
            Credential::Signed(caller, _) => caller.clone(),
            Credential::Name(name) => Caller { user: name.clone(), revision: self.state.auth().revision },
            Credential::Token(token) if self.state.auth().enabled => self.token_caller(token).await?,
            Credential::Token(_) | Credential::Anonymous => Caller::default(),
        })
    }

    /// Resolves and renews a simple token. Waits for this member to apply the entry that issued it.
    fn token_caller<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<Caller>> {
        Box::pin(async move {
            let known = || caller_of(|| self.state.auth().revision, || self.tokens.user(token));
            if let Some(caller) = known() {
                return Ok(caller);
            }
            let unknown = || Error::from(tricorn_mvcc::Error::InvalidAuthToken);
            let index: u64 = token.rsplit_once('.').and_then(|(_, index)| index.parse().ok()).ok_or_else(unknown)?;
            let mut applied = self.node.applied.subscribe();
            // The index may be forged, so the wait is short. Only a member that is up to date may reject the token.
            if !matches!(tokio::time::timeout(self.node.election_timeout * 2, applied.wait_for(|at| at.index >= index)).await, Ok(Ok(_))) {
                self.reads.read_barrier().await?;
            }
            known().ok_or_else(unknown)
        })
    }
}

/// The caller behind a token. The auth revision is read first: once a newer revision is visible, the tokens that it revoked are gone. In
/// the other order, a just-revoked token would be valid for later writes.
fn caller_of(revision: impl FnOnce() -> u64, user: impl FnOnce() -> Option<String>) -> Option<Caller> {
    let revision = revision();
    user().map(|user| Caller { user, revision })
}

pub(crate) fn secret() -> String {
    let mut rng = rand::rng();
    (0..SECRET_LETTERS).map(|_| char::from(rng.sample(rand::distr::Alphabetic))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn a_token_revoked_during_lookup_gets_the_older_auth_revision() {
        let revision = Cell::new(4);
        let user = || {
            // The password changes right after the lookup.
            revision.set(5);
            Some("alice".to_owned())
        };
        assert_eq!(caller_of(|| revision.get(), user), Some(Caller { user: "alice".into(), revision: 4 }));
    }
}
