//! Who may use the store: users, roles, passwords and tokens, and the store as one client sees it.

use crate::error::{Error, Result};
use crate::host;
use crate::passwords::{PATIENCE, Shown};
use crate::store::{Store, unexpected};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use rand::RngExt;
use std::sync::Arc;
use tokio::time::Instant;
use tricorn_mvcc::AuthState;
use tricorn_proto::etcdserverpb::*;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::auth_command::Op as AuthOp;
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthAnswer, AuthCommand, Caller, IssueToken};

/// Letters of a token's secret part; as many as etcd takes.
const SECRET_LETTERS: usize = 16;

/// How a client has said who it is.
#[derive(Clone, Debug, Default)]
pub enum Credential {
    /// It has not.
    #[default]
    Nobody,
    /// By a token that [`Store::authenticate`] gave it.
    Token(String),
    /// By a name of which the caller of this crate has made sure.
    Name(String),
    /// The same, in a statement made at some auth revision: good up to a second counted from 1970, since a stream outlives the look at its
    /// token. For keys it is good only until users or roles change; for all else it stays so, as with etcd.
    Signed(Caller, u64),
}

impl Store {
    /// The same store as a client may use it, once authentication is on. The cluster's own parts use it without.
    pub fn for_client(&self, credential: Credential) -> Self {
        let mut bound = self.clone();
        bound.client = Some(Arc::new(credential));
        bound
    }

    /// Who the client is, as of now; none when the cluster itself asks.
    pub(crate) async fn caller(&self) -> Result<Option<Caller>> {
        let Some(client) = self.client.as_deref() else { return Ok(None) };
        Ok(Some(match client {
            Credential::Signed(_, until) if self.auth_state().enabled && host::wall_ms() / 1000 > *until => {
                return Err(tricorn_mvcc::Error::InvalidAuthToken.into());
            }
            Credential::Signed(caller, _) => caller.clone(),
            Credential::Name(name) => Caller { user: name.clone(), revision: self.auth_state().revision },
            Credential::Token(token) if self.auth_state().enabled => self.token_caller(token).await?,
            Credential::Token(_) | Credential::Nobody => Caller::default(),
        }))
    }

    /// Whether authentication is on, and the auth revision, as far as this member has come.
    #[must_use]
    pub fn auth_state(&self) -> AuthState {
        self.node().state.auth()
    }

    /// Refuses a client that has not said who it is.
    pub async fn require_user(&self) -> Result<()> {
        if self.is_free() { Ok(()) } else { self.read(|_, access| access.named()).await }
    }

    /// Refuses every client without the role `root`.
    pub async fn require_root(&self) -> Result<()> {
        if self.is_free() { Ok(()) } else { self.read(|_, access| access.root()).await }
    }

    /// Returns once this member knows who may do what: one that has just come knows of no user, and takes authentication for off. It is asked before
    /// a watch, which is judged once and for all that is to come.
    pub async fn await_users(&self) -> Result<()> {
        if self.client.is_none() { Ok(()) } else { self.node().catch_up_once().await }
    }

    /// Refuses a client that may not change the group, as of now: the leader does not look at it again.
    pub(crate) async fn require_root_of_group(&self) -> Result<()> {
        if self.client.is_some() {
            self.node().read_barrier().await?;
        }
        self.require_root().await
    }

    /// Refuses a client that may not read the whole range: asked before it watches.
    pub async fn require_read(&self, key: bytes::Bytes, range_end: bytes::Bytes) -> Result<()> {
        if self.is_free() { Ok(()) } else { self.read(move |_, access| access.read(&key, &range_end)).await }
    }

    /// Whether the client is known by a token that is not signed.
    pub(crate) fn shows_token(&self) -> bool {
        matches!(self.client.as_deref(), Some(Credential::Token(_)))
    }

    /// Nobody needs to be looked at.
    pub(crate) fn is_free(&self) -> bool {
        self.client.is_none() || !self.auth_state().enabled
    }

    async fn change(&self, op: AuthOp) -> Result<AuthAnswer> {
        match self.node().propose(&self.command(Op::Auth(AuthCommand { op: Some(op) }), None).await?).await? {
            Reply::Auth(mut answer) => {
                self.complete(&mut answer.header);
                Ok(answer)
            }
            _ => unexpected(),
        }
    }

    /// Whose token this is; to show it renews it. Waits for this member to come as far as the token was issued.
    fn token_caller<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<Caller>> {
        Box::pin(async move {
            let node = self.node();
            let known = || shown(|| node.state.auth().revision, || node.state.tokens.user(token));
            if let Some(caller) = known() {
                return Ok(caller);
            }
            let unknown = || Error::from(tricorn_mvcc::Error::InvalidAuthToken);
            let index: u64 = token.rsplit_once('.').and_then(|(_, index)| index.parse().ok()).ok_or_else(unknown)?;
            let mut applied = node.state.applied.subscribe();
            // Anybody can make up a number that is far ahead, so the wait is short. Only a member that is not behind may say that it was.
            if !matches!(tokio::time::timeout(node.election_timeout * 2, applied.wait_for(|at| at.index >= index)).await, Ok(Ok(_))) {
                node.read_barrier().await?;
            }
            known().ok_or_else(unknown)
        })
    }

    /// Holds a password against what is kept of it; the auth revision at which it is right. That may take a minute, and users may change meanwhile.
    pub async fn check_password(&self, name: String, password: String) -> Result<u64> {
        self.check_shown(&name, &Shown::from(password), Instant::now() + PATIENCE).await
    }

    async fn check_shown(&self, name: &str, password: &Shown, deadline: Instant) -> Result<u64> {
        let mut matched = None;
        loop {
            self.node().read_barrier().await?;
            let name = name.to_owned();
            let (hash, revision) = self.read(move |reader, _| reader.password_hash(&name)).await?;
            if matched.as_ref() == Some(&hash) {
                return Ok(revision);
            }
            if !self.node().passwords.matches(password.clone(), hash.clone(), deadline).await? {
                return Err(tricorn_mvcc::Error::AuthFailed.into());
            }
            matched = Some(hash);
        }
    }

    /// Gives a token to whoever has the right password; every member will know it.
    pub async fn authenticate(&self, request: AuthenticateRequest) -> Result<AuthenticateResponse> {
        let (password, deadline) = (Shown::from(request.password), Instant::now() + PATIENCE);
        loop {
            let revision = self.check_shown(&request.name, &password, deadline).await?;
            let issue = IssueToken { user: request.name.clone(), secret: secret(), revision };
            match self.change(AuthOp::IssueToken(issue)).await {
                Ok(AuthAnswer { header, token }) => return Ok(AuthenticateResponse { header, token }),
                // Users have changed since: the password may be another by now.
                Err(Error::Refused(tricorn_mvcc::Error::AuthOldRevision)) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// For `root`: whoever else could ask would keep all logins waiting, and his request here for as long.
    async fn hashed(&self, password: String) -> Result<String> {
        // The role may have been given a moment ago, at another member.
        if self.require_root().await.is_err() {
            self.require_root_of_group().await?;
        }
        let hash = self.node().passwords.hash(password, Instant::now() + PATIENCE).await?;
        Ok(STANDARD.encode(hash))
    }

    /// Adds a user. The password is hashed here; the log never sees it.
    pub async fn user_add(&self, mut request: AuthUserAddRequest) -> Result<AuthUserAddResponse> {
        let password = std::mem::take(&mut request.password);
        let has_none = request.options.is_some_and(|options| options.no_password);
        request.hashed_password = if has_none { String::new() } else { self.hashed(password).await? };
        let header = self.change(AuthOp::UserAdd(request)).await?.header;
        Ok(AuthUserAddResponse { header })
    }

    /// Changes a user's password, which ends its tokens that are not signed.
    pub async fn user_change_password(&self, mut request: AuthUserChangePasswordRequest) -> Result<AuthUserChangePasswordResponse> {
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.hashed(password).await?;
        }
        let header = self.change(AuthOp::UserChangePassword(request)).await?.header;
        Ok(AuthUserChangePasswordResponse { header })
    }

    /// Whether authentication is on; for `root` once it is.
    pub async fn auth_status(&self) -> Result<AuthStatusResponse> {
        self.look(|reader, access| access.root().and_then(|()| reader.auth_status()), |answer| &mut answer.header).await
    }

    /// A user's roles, for itself and for `root`.
    pub async fn user_get(&self, request: AuthUserGetRequest) -> Result<AuthUserGetResponse> {
        let name = request.name;
        let ask = move |reader: &tricorn_mvcc::Reader<'_>, access: &tricorn_mvcc::Access| {
            access.see_user(&name)?;
            reader.user(&name)
        };
        self.look(ask, |answer| &mut answer.header).await
    }

    /// All users, for `root`.
    pub async fn user_list(&self) -> Result<AuthUserListResponse> {
        self.look(|reader, access| access.root().and_then(|()| reader.users()), |answer| &mut answer.header).await
    }

    /// A role's permissions, for its holders and for `root`.
    pub async fn role_get(&self, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse> {
        let role = request.role;
        let ask = move |reader: &tricorn_mvcc::Reader<'_>, access: &tricorn_mvcc::Access| {
            access.see_role(&role)?;
            reader.role(&role)
        };
        self.look(ask, |answer| &mut answer.header).await
    }

    /// All roles, for `root`.
    pub async fn role_list(&self) -> Result<AuthRoleListResponse> {
        self.look(|reader, access| access.root().and_then(|()| reader.roles()), |answer| &mut answer.header).await
    }

    /// Reads the newest of what is known about users.
    async fn look<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&tricorn_mvcc::Reader<'_>, &tricorn_mvcc::Access) -> tricorn_mvcc::Result<T> + Send + 'static,
        header: impl FnOnce(&mut T) -> &mut Option<ResponseHeader>,
    ) -> Result<T> {
        self.node().read_barrier().await?;
        let mut answer = self.read(ask).await?;
        self.complete(header(&mut answer));
        Ok(answer)
    }
}

/// The changes that are a command and nothing else.
macro_rules! changes {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident as $op:ident;)*) => {impl Store {$(
        $(#[$doc])*
        pub async fn $method(&self, request: $request) -> Result<$response> {
            let header = self.change(AuthOp::$op(request)).await?.header;
            Ok($response { header })
        }
    )*}};
}

changes! {
    /// Makes users and roles count.
    auth_enable(AuthEnableRequest) -> AuthEnableResponse as Enable;
    /// Lets everybody do everything again; ends all tokens.
    auth_disable(AuthDisableRequest) -> AuthDisableResponse as Disable;
    /// Removes a user, and its tokens with it.
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse as UserDelete;
    /// Gives a user a role.
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse as UserGrantRole;
    /// Takes a role from a user.
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse as UserRevokeRole;
    /// Adds a role that may do nothing yet.
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse as RoleAdd;
    /// Removes a role, and takes it from all users.
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse as RoleDelete;
    /// Lets a role read or write a key or a range.
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse as RoleGrantPermission;
    /// Takes a permission from a role.
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse as RoleRevokePermission;
}

/// The user whose token is shown, as of an auth revision that is looked at first: once a newer one can be seen, the tokens that ended with
/// it cannot. The other way round, one that has just ended would be good for what is written after its end.
fn shown(revision: impl FnOnce() -> u64, user: impl FnOnce() -> Option<String>) -> Option<Caller> {
    let revision = revision();
    user().map(|user| Caller { user, revision })
}

fn secret() -> String {
    let mut dice = rand::rng();
    (0..SECRET_LETTERS).map(|_| char::from(dice.sample(rand::distr::Alphabetic))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn a_token_that_ends_while_it_is_looked_at_is_good_for_nothing_behind_its_end() {
        let revision = Cell::new(4);
        let user = || {
            // The password is changed right behind the look.
            revision.set(5);
            Some("alice".to_owned())
        };
        assert_eq!(shown(|| revision.get(), user), Some(Caller { user: "alice".into(), revision: 4 }));
    }
}
