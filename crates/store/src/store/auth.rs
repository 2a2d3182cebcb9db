//! The auth API: users, roles, passwords and tokens, and the store as one client may use it.

use crate::auth::passwords::{PASSWORD_TIMEOUT, Password};
use crate::auth::{Credential, secret};
use crate::error::{Error, Result};
use crate::store::{Store, unexpected};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::sync::Arc;
use tokio::time::Instant;
use tricorn_mvcc::AuthState;
use tricorn_proto::etcdserverpb::*;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::auth_command::Op as AuthOp;
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthAnswer, AuthCommand, Caller, IssueToken};

impl Store {
    /// The same store with a client's permissions, which apply while authentication is enabled. Internal components use the unbound store.
    pub fn for_client(&self, credential: Credential) -> Self {
        let mut bound = self.clone();
        bound.client = Some(Arc::new(credential));
        bound
    }

    /// The client's current identity; `None` for the cluster itself.
    pub(crate) async fn caller(&self) -> Result<Option<Caller>> {
        let Some(client) = self.client.as_deref() else { return Ok(None) };
        self.inner.auth.caller(client).await.map(Some)
    }

    /// Whether authentication is enabled, and the auth revision, as applied on this member.
    #[must_use]
    pub fn auth_state(&self) -> AuthState {
        self.inner.state.auth()
    }

    /// Refuses an unauthenticated client.
    pub async fn require_user(&self) -> Result<()> {
        if self.skips_auth() { Ok(()) } else { self.read(|_, access| access.check_authenticated()).await }
    }

    /// Refuses every client without the role `root`.
    pub async fn require_root(&self) -> Result<()> {
        if self.skips_auth() { Ok(()) } else { self.read(|_, access| access.check_root()).await }
    }

    /// Waits until this member has caught up once. A new member knows no users and would take authentication for disabled. Call it before a
    /// watch, which is authorized only once.
    pub async fn await_users(&self) -> Result<()> {
        if self.client.is_none() { Ok(()) } else { self.inner.reads.catch_up_once().await }
    }

    /// Refuses a client that may not change the membership, by the latest auth state: the leader does not check again.
    pub(crate) async fn require_root_of_group(&self) -> Result<()> {
        if self.client.is_some() {
            self.inner.reads.read_barrier().await?;
        }
        self.require_root().await
    }

    /// Refuses a client that may not read the whole range. Call it before a watch.
    pub async fn require_read(&self, key: bytes::Bytes, range_end: bytes::Bytes) -> Result<()> {
        if self.skips_auth() { Ok(()) } else { self.read(move |_, access| access.read(&key, &range_end)).await }
    }

    /// Whether the client presents a simple token.
    pub(crate) fn uses_simple_token(&self) -> bool {
        matches!(self.client.as_deref(), Some(Credential::Token(_)))
    }

    /// Whether no permissions need to be checked.
    pub(crate) fn skips_auth(&self) -> bool {
        self.client.is_none() || !self.auth_state().enabled
    }

    async fn change(&self, op: AuthOp) -> Result<AuthAnswer> {
        match self.inner.proposer.propose(&self.command(Op::Auth(AuthCommand { op: Some(op) }), None).await?).await? {
            Reply::Auth(mut response) => {
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => unexpected(),
        }
    }

    /// Verifies a password, and returns the auth revision at which it is valid. That may take a minute, during which users may change.
    pub async fn check_password(&self, name: String, password: String) -> Result<u64> {
        self.verify_password(&name, &Password::from(password), Instant::now() + PASSWORD_TIMEOUT).await
    }

    async fn verify_password(&self, name: &str, password: &Password, deadline: Instant) -> Result<u64> {
        let mut matched = None;
        loop {
            self.inner.reads.read_barrier().await?;
            let name = name.to_owned();
            let (hash, revision) = self.read(move |reader, _| reader.password_hash(&name)).await?;
            if matched.as_ref() == Some(&hash) {
                return Ok(revision);
            }
            if !self.inner.auth.passwords.matches(password.clone(), hash.clone(), deadline).await? {
                return Err(tricorn_mvcc::Error::AuthFailed.into());
            }
            matched = Some(hash);
        }
    }

    /// Verifies a password and issues a token that every member accepts.
    pub async fn authenticate(&self, request: AuthenticateRequest) -> Result<AuthenticateResponse> {
        let (password, deadline) = (Password::from(request.password), Instant::now() + PASSWORD_TIMEOUT);
        loop {
            let revision = self.verify_password(&request.name, &password, deadline).await?;
            let issue = IssueToken { user: request.name.clone(), secret: secret(), revision };
            match self.change(AuthOp::IssueToken(issue)).await {
                Ok(AuthAnswer { header, token }) => return Ok(AuthenticateResponse { header, token }),
                // Users have changed since the check, and so may have the password.
                Err(Error::Refused(tricorn_mvcc::Error::AuthOldRevision)) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Hashes a password. Only `root` may: other clients could otherwise fill the hashing queue and block all logins.
    async fn hashed(&self, password: String) -> Result<String> {
        // The role may just have been granted through another member.
        if self.require_root().await.is_err() {
            self.require_root_of_group().await?;
        }
        let hash = self.inner.auth.passwords.hash(password, Instant::now() + PASSWORD_TIMEOUT).await?;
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

    /// Changes a user's password, which revokes its simple tokens.
    pub async fn user_change_password(&self, mut request: AuthUserChangePasswordRequest) -> Result<AuthUserChangePasswordResponse> {
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.hashed(password).await?;
        }
        let header = self.change(AuthOp::UserChangePassword(request)).await?.header;
        Ok(AuthUserChangePasswordResponse { header })
    }

    /// Whether authentication is enabled. While it is, only `root` may ask.
    pub async fn auth_status(&self) -> Result<AuthStatusResponse> {
        self.read_auth(|reader, access| access.check_root().and_then(|()| reader.auth_status()), |response| &mut response.header).await
    }

    /// A user's roles, for itself and for `root`.
    pub async fn user_get(&self, request: AuthUserGetRequest) -> Result<AuthUserGetResponse> {
        let name = request.name;
        let query = move |reader: &tricorn_mvcc::Reader<'_>, access: &tricorn_mvcc::Access| {
            access.check_get_user(&name)?;
            reader.user(&name)
        };
        self.read_auth(query, |response| &mut response.header).await
    }

    /// All users, for `root`.
    pub async fn user_list(&self) -> Result<AuthUserListResponse> {
        self.read_auth(|reader, access| access.check_root().and_then(|()| reader.users()), |response| &mut response.header).await
    }

    /// A role's permissions, for its holders and for `root`.
    pub async fn role_get(&self, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse> {
        let role = request.role;
        let query = move |reader: &tricorn_mvcc::Reader<'_>, access: &tricorn_mvcc::Access| {
            access.check_get_role(&role)?;
            reader.role(&role)
        };
        self.read_auth(query, |response| &mut response.header).await
    }

    /// All roles, for `root`.
    pub async fn role_list(&self) -> Result<AuthRoleListResponse> {
        self.read_auth(|reader, access| access.check_root().and_then(|()| reader.roles()), |response| &mut response.header).await
    }

    /// A linearizable read of users and roles.
    async fn read_auth<T: Send + 'static>(
        &self,
        query: impl FnOnce(&tricorn_mvcc::Reader<'_>, &tricorn_mvcc::Access) -> tricorn_mvcc::Result<T> + Send + 'static,
        header: impl FnOnce(&mut T) -> &mut Option<ResponseHeader>,
    ) -> Result<T> {
        self.inner.reads.read_barrier().await?;
        let mut reply = self.read(query).await?;
        self.complete(header(&mut reply));
        Ok(reply)
    }
}

/// Defines the auth changes that only propose a command.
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
    /// Enables authentication.
    auth_enable(AuthEnableRequest) -> AuthEnableResponse as Enable;
    /// Disables authentication, and revokes all tokens.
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
