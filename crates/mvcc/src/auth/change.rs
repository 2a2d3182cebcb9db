//! Applies commands that change users and roles or issue tokens. Every command is validated before it writes its first row.

use super::rows::{AuthState, ROOT, get, put, remove};
use crate::pending::PendingWrites;
use crate::span::Span;
use crate::{Error, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tricorn_proto::authpb::{Permission, Role, User};
use tricorn_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use tricorn_proto::peer::auth_command::Op;
use tricorn_proto::peer::{AuthCommand, IssueToken};

/// A change to the set of valid tokens. The store tracks them and their expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenChange {
    /// A new token.
    Issued {
        /// The token that the client presents.
        token: String,
        /// The user that it authenticates.
        user: String,
    },
    /// All tokens of this user are revoked.
    Revoked(String),
    /// All tokens are revoked.
    Cleared,
}

/// Applies one command of the log entry at `index`. Returns the issued token, or an empty string.
pub(crate) fn run(
    pending: &mut PendingWrites<'_>,
    state: &mut AuthState,
    command: &AuthCommand,
    index: u64,
    tokens: &mut Vec<TokenChange>,
) -> Result<String> {
    let before = *state;
    match &command.op {
        Some(Op::Enable(_)) => enable(pending, state)?,
        Some(Op::Disable(_)) if state.enabled => {
            *state = AuthState { enabled: false, revision: state.revision + 1 };
            tokens.push(TokenChange::Cleared);
        }
        Some(Op::Disable(_)) => {}
        Some(Op::IssueToken(request)) => return issue(pending, *state, request, index, tokens),
        Some(op) => {
            if change(pending, state.enabled, op, tokens)? {
                state.revision += 1;
            }
        }
        None => return Err(Error::UnknownCommand),
    }
    if *state != before {
        state.write(pending);
    }
    Ok(String::new())
}

fn enable(pending: &PendingWrites<'_>, state: &mut AuthState) -> Result<()> {
    if !state.enabled {
        let root = get::<User>(pending, ROOT)?.ok_or(Error::RootUserNotFound)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(Error::RootRoleNotGranted);
        }
        state.enabled = true;
    }
    Ok(())
}

fn issue(pending: &PendingWrites<'_>, state: AuthState, request: &IssueToken, index: u64, tokens: &mut Vec<TokenChange>) -> Result<String> {
    if !state.enabled {
        return Err(Error::AuthNotEnabled);
    }
    if request.revision != state.revision {
        return Err(Error::AuthOldRevision);
    }
    let user = get::<User>(pending, &request.user)?.ok_or(Error::AuthFailed)?;
    if user.options.is_some_and(|options| options.no_password) {
        return Err(Error::AuthFailed);
    }
    // The index tells a lagging member how far it must apply before it can know the token.
    let token = format!("{}.{index}", request.secret);
    tokens.push(TokenChange::Issued { token: token.clone(), user: request.user.clone() });
    Ok(token)
}

/// Changes users or roles. Returns whether the auth revision must be incremented.
fn change(pending: &mut PendingWrites<'_>, enabled: bool, op: &Op, tokens: &mut Vec<TokenChange>) -> Result<bool> {
    match op {
        Op::UserAdd(request) => user_add(pending, request)?,
        Op::UserDelete(request) => {
            user_delete(pending, enabled, request)?;
            tokens.push(TokenChange::Revoked(request.name.clone()));
        }
        Op::UserChangePassword(request) => {
            user_change_password(pending, request)?;
            tokens.push(TokenChange::Revoked(request.name.clone()));
        }
        Op::UserGrantRole(request) => return user_grant_role(pending, request),
        Op::UserRevokeRole(request) => user_revoke_role(pending, enabled, request)?,
        Op::RoleAdd(request) => role_add(pending, request)?,
        Op::RoleDelete(request) => role_delete(pending, enabled, request)?,
        Op::RoleGrantPermission(request) => role_grant_permission(pending, request)?,
        Op::RoleRevokePermission(request) => role_revoke_permission(pending, request)?,
        Op::Enable(_) | Op::Disable(_) | Op::IssueToken(_) => return Ok(false),
    }
    Ok(true)
}

/// Decodes a base64 password hash. The error for invalid input is the one that etcd returns.
fn decode_hash(encoded: &str) -> Result<Bytes> {
    STANDARD.decode(encoded).map(Bytes::from).map_err(|_| Error::NoPasswordUser)
}

fn user_add(pending: &mut PendingWrites<'_>, request: &AuthUserAddRequest) -> Result<()> {
    if request.name.is_empty() {
        return Err(Error::UserEmpty);
    }
    if get::<User>(pending, &request.name)?.is_some() {
        return Err(Error::UserExists);
    }
    let options = request.options.unwrap_or_default();
    let password = if options.no_password { Bytes::new() } else { decode_hash(&request.hashed_password)? };
    put(pending, &User { name: request.name.clone().into(), password, roles: Vec::new(), options: Some(options) });
    Ok(())
}

fn user_delete(pending: &mut PendingWrites<'_>, enabled: bool, request: &AuthUserDeleteRequest) -> Result<()> {
    if enabled && request.name == ROOT {
        return Err(Error::InvalidAuthManagement);
    }
    get::<User>(pending, &request.name)?.ok_or(Error::UserNotFound)?;
    remove::<User>(pending, &request.name);
    Ok(())
}

fn user_change_password(pending: &mut PendingWrites<'_>, request: &AuthUserChangePasswordRequest) -> Result<()> {
    let mut user = get::<User>(pending, &request.name)?.ok_or(Error::UserNotFound)?;
    let no_password = user.options.is_some_and(|options| options.no_password);
    user.password = if no_password { Bytes::new() } else { decode_hash(&request.hashed_password)? };
    put(pending, &user);
    Ok(())
}

fn user_grant_role(pending: &mut PendingWrites<'_>, request: &AuthUserGrantRoleRequest) -> Result<bool> {
    let mut user = get::<User>(pending, &request.user)?.ok_or(Error::UserNotFound)?;
    if request.role != ROOT {
        get::<Role>(pending, &request.role)?.ok_or(Error::RoleNotFound)?;
    }
    let Err(at) = user.roles.binary_search(&request.role) else { return Ok(false) };
    user.roles.insert(at, request.role.clone());
    put(pending, &user);
    Ok(true)
}

fn user_revoke_role(pending: &mut PendingWrites<'_>, enabled: bool, request: &AuthUserRevokeRoleRequest) -> Result<()> {
    if enabled && request.name == ROOT && request.role == ROOT {
        return Err(Error::InvalidAuthManagement);
    }
    let mut user = get::<User>(pending, &request.name)?.ok_or(Error::UserNotFound)?;
    let at = user.roles.binary_search(&request.role).map_err(|_| Error::RoleNotGranted)?;
    user.roles.remove(at);
    put(pending, &user);
    Ok(())
}

fn role_add(pending: &mut PendingWrites<'_>, request: &AuthRoleAddRequest) -> Result<()> {
    if request.name.is_empty() {
        return Err(Error::RoleEmpty);
    }
    if get::<Role>(pending, &request.name)?.is_some() {
        return Err(Error::RoleExists);
    }
    put(pending, &Role { name: request.name.clone().into(), key_permission: Vec::new() });
    Ok(())
}

fn role_delete(pending: &mut PendingWrites<'_>, enabled: bool, request: &AuthRoleDeleteRequest) -> Result<()> {
    if enabled && request.role == ROOT {
        return Err(Error::InvalidAuthManagement);
    }
    get::<Role>(pending, &request.role)?.ok_or(Error::RoleNotFound)?;
    remove::<Role>(pending, &request.role);
    for mut user in super::rows::all::<User>(pending)? {
        if let Ok(at) = user.roles.binary_search(&request.role) {
            user.roles.remove(at);
            put(pending, &user);
        }
    }
    Ok(())
}

/// Whether a permission covers at least one key. Others cannot be granted.
#[must_use]
pub fn is_valid_permission(permission: &Permission) -> bool {
    !permission.key.is_empty() && !Span::new(&permission.key, &permission.range_end).is_empty()
}

fn role_grant_permission(pending: &mut PendingWrites<'_>, request: &AuthRoleGrantPermissionRequest) -> Result<()> {
    let wanted = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
    if !is_valid_permission(wanted) {
        return Err(Error::InvalidAuthManagement);
    }
    let mut role = get::<Role>(pending, &request.name)?.ok_or(Error::RoleNotFound)?;
    let same = |have: &&mut Permission| have.key == wanted.key && have.range_end == wanted.range_end;
    match role.key_permission.iter_mut().find(same) {
        Some(have) => have.perm_type = wanted.perm_type,
        None => {
            let at = role.key_permission.partition_point(|have| have.key <= wanted.key);
            role.key_permission.insert(at, wanted.clone());
        }
    }
    put(pending, &role);
    Ok(())
}

fn role_revoke_permission(pending: &mut PendingWrites<'_>, request: &AuthRoleRevokePermissionRequest) -> Result<()> {
    let mut role = get::<Role>(pending, &request.role)?.ok_or(Error::RoleNotFound)?;
    let before = role.key_permission.len();
    role.key_permission.retain(|have| have.key != request.key || have.range_end != request.range_end);
    if role.key_permission.len() == before {
        return Err(Error::PermissionNotGranted);
    }
    put(pending, &role);
    Ok(())
}
