//! Auth workload: one process grants and revokes permissions while the others attempt reads and writes.

use super::{Worker, Workload};
use crate::check::auth::{ACCESS, AUTH_REVISION, Access, AccessResult, PERMIT, Permit, Revision, Rights};
use crate::target::{Client, Failure, System, with_token};
use anyhow::{Result as Outcome, bail};
use async_trait::async_trait;
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::json;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tonic::transport::Channel;
use tricorn_proto::authpb;
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::auth_client::AuthClient;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::request_op::Request as Op;

const USERS: usize = 4;
const ROOT: &str = "root";
const PASSWORD: &str = "pass";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Attempts to disable authentication at the end.
const MAX_ATTEMPTS: usize = 20;
/// The error for a missing permission. Other errors say nothing about a user's permissions.
const DENIED: &str = "permission denied";
/// The range of all users' keys, which only root may read.
const KEYS: (&str, &str) = ("auth/", "auth0");

static NEXT: AtomicU64 = AtomicU64::new(1);

/// A user with its own role, as the managing process knows it.
#[derive(Debug, Clone, Default)]
struct User {
    name: String,
    /// What its role may do.
    role: Rights,
    /// Whether it has its role.
    granted: bool,
}

/// The `auth` workload.
#[derive(Default)]
pub struct Auth {
    /// A slot is `None` after a deletion or a change that was not acknowledged.
    users: Mutex<[Option<User>; USERS]>,
    /// Tokens, by process and user.
    tokens: Mutex<HashMap<(u64, String), String>>,
}

fn key(user: &str) -> String {
    format!("{}{user}", KEYS.0)
}

/// One change of users and roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    AddUser,
    AddRole,
    Grant,
    Revoke,
    Allow(Rights),
    Forbid,
    Delete,
}

async fn change(client: &Client, token: &str, user: &str, change: Change) -> Result<(), Failure> {
    let mut auth = AuthClient::new(client.channel().await?);
    let (name, role) = (user.to_owned(), format!("of-{user}"));
    match change {
        Change::AddUser => {
            let request = pb::AuthUserAddRequest { name, password: PASSWORD.into(), ..Default::default() };
            client.call(REQUEST_TIMEOUT, auth.user_add(with_token(request, token))).await.map(drop)
        }
        Change::AddRole => {
            client.call(REQUEST_TIMEOUT, auth.role_add(with_token(pb::AuthRoleAddRequest { name: role }, token))).await.map(drop)
        }
        Change::Grant => {
            let request = pb::AuthUserGrantRoleRequest { user: name, role };
            client.call(REQUEST_TIMEOUT, auth.user_grant_role(with_token(request, token))).await.map(drop)
        }
        Change::Revoke => {
            let request = pb::AuthUserRevokeRoleRequest { name, role };
            client.call(REQUEST_TIMEOUT, auth.user_revoke_role(with_token(request, token))).await.map(drop)
        }
        Change::Allow(rights) => {
            let kind = match (rights.read, rights.write) {
                (true, true) => authpb::permission::Type::Readwrite,
                (_, true) => authpb::permission::Type::Write,
                _ => authpb::permission::Type::Read,
            };
            let perm = authpb::Permission { perm_type: kind.into(), key: key(user).into(), ..Default::default() };
            let request = pb::AuthRoleGrantPermissionRequest { name: role, perm: Some(perm) };
            client.call(REQUEST_TIMEOUT, auth.role_grant_permission(with_token(request, token))).await.map(drop)
        }
        Change::Forbid => {
            let request = pb::AuthRoleRevokePermissionRequest { role, key: key(user).into(), ..Default::default() };
            client.call(REQUEST_TIMEOUT, auth.role_revoke_permission(with_token(request, token))).await.map(drop)
        }
        Change::Delete => {
            client.call(REQUEST_TIMEOUT, auth.user_delete(with_token(pb::AuthUserDeleteRequest { name }, token))).await.map(drop)
        }
    }
}

impl User {
    /// The user after a change.
    fn after(&self, change: Change) -> Self {
        let mut user = self.clone();
        match change {
            Change::Grant => user.granted = true,
            Change::Revoke | Change::Delete => user.granted = false,
            Change::Allow(rights) => user.role = rights,
            Change::Forbid => user.role = Rights::default(),
            Change::AddUser | Change::AddRole => {}
        }
        user
    }

    fn rights(&self) -> Rights {
        if self.granted { self.role } else { Rights::default() }
    }
}

/// A request that a user attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Get,
    GetInTxn,
    GetAll,
    Put,
    PutShowingPrevious,
    Delete,
}

impl Attempt {
    const ALL: [Self; 6] = [Self::Get, Self::GetInTxn, Self::GetAll, Self::Put, Self::PutShowingPrevious, Self::Delete];

    fn access(self, user: &str) -> Access {
        let (read, write) = match self {
            Self::Get | Self::GetInTxn | Self::GetAll => (true, false),
            Self::Put | Self::Delete => (false, true),
            Self::PutShowingPrevious => (true, true),
        };
        let writes = matches!(self, Self::Put | Self::PutShowingPrevious);
        let value = if writes { NEXT.fetch_add(1, Ordering::Relaxed).to_string() } else { String::new() };
        let needs = (self != Self::GetAll).then_some(Rights { read, write });
        Access { user: user.to_owned(), what: format!("{self:?}"), needs, value }
    }

    async fn execute(self, client: &Client, channel: Channel, token: &str, access: &Access) -> Result<Vec<String>, Failure> {
        let (mut store, key) = (KvClient::new(channel), key(&access.user));
        let values =
            |kvs: &[tricorn_proto::mvccpb::KeyValue]| kvs.iter().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).collect();
        let one = pb::RangeRequest { key: key.clone().into(), ..Default::default() };
        let put = pb::PutRequest { key: key.clone().into(), value: access.value.clone().into(), ..Default::default() };
        match self {
            Self::Get => Ok(values(&client.call(REQUEST_TIMEOUT, store.range(with_token(one, token))).await?.kvs)),
            Self::GetAll => {
                let all = pb::RangeRequest { key: KEYS.0.into(), range_end: KEYS.1.into(), ..Default::default() };
                Ok(values(&client.call(REQUEST_TIMEOUT, store.range(with_token(all, token))).await?.kvs))
            }
            Self::GetInTxn => {
                let nested = pb::TxnRequest { success: vec![pb::RequestOp { request: Some(Op::RequestRange(one)) }], ..Default::default() };
                let txn = pb::TxnRequest { success: vec![pb::RequestOp { request: Some(Op::RequestTxn(nested)) }], ..Default::default() };
                client.call(REQUEST_TIMEOUT, store.txn(with_token(txn, token))).await.map(|_| Vec::new())
            }
            Self::Put => client.call(REQUEST_TIMEOUT, store.put(with_token(put, token))).await.map(|_| Vec::new()),
            Self::PutShowingPrevious => {
                let reply = client.call(REQUEST_TIMEOUT, store.put(with_token(pb::PutRequest { prev_kv: true, ..put }, token))).await?;
                Ok(values(reply.prev_kv.as_slice()))
            }
            Self::Delete => {
                let request = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
                client.call(REQUEST_TIMEOUT, store.delete_range(with_token(request, token))).await.map(|_| Vec::new())
            }
        }
    }
}

impl Auth {
    /// A process's cached token for a user, or a new one.
    async fn token(&self, client: &Client, process: u64, user: &str) -> Result<String, Failure> {
        let known = self.tokens.lock().get(&(process, user.to_owned())).cloned();
        if let Some(token) = known {
            return Ok(token);
        }
        let token = client.authenticate(user, PASSWORD).await?;
        self.tokens.lock().insert((process, user.to_owned()), token.clone());
        Ok(token)
    }

    /// Drops a cached token after a failure, since the token may have become invalid.
    fn forget(&self, process: u64, user: &str) {
        self.tokens.lock().remove(&(process, user.to_owned()));
    }

    async fn as_root(&self, client: &Client, process: u64, user: &str, what: Change) -> Result<(), Failure> {
        let token = self.token(client, process, ROOT).await?;
        let changed = change(client, &token, user, what).await;
        if changed.is_err() {
            self.forget(process, ROOT);
        }
        changed
    }

    /// Creates a new user and its role.
    async fn create(&self, worker: &mut Worker) -> Option<User> {
        let user = User { name: format!("u{}", NEXT.fetch_add(1, Ordering::Relaxed)), granted: true, ..Default::default() };
        for what in [Change::AddUser, Change::AddRole, Change::Grant] {
            let request = Permit { user: user.name.clone(), rights: Rights::default(), how: format!("{what:?}") };
            let (process, name) = (worker.number, user.name.clone());
            worker.perform(PERMIT, &request, async |client| self.as_root(client, process, &name, what).await.map(|()| json!({}))).await?;
        }
        Some(user)
    }

    /// Changes a random user's permissions.
    async fn manage(&self, worker: &mut Worker) {
        let slot = worker.rng.random_range(0..USERS);
        let Some(user) = self.users.lock()[slot].clone() else {
            let made = self.create(worker).await;
            self.users.lock()[slot] = made;
            return;
        };
        let rights = Rights { read: worker.rng.random(), write: worker.rng.random() };
        let what = match worker.rng.random_range(0..20) {
            0 => Change::Delete,
            1..6 if user.granted => Change::Revoke,
            1..6 => Change::Grant,
            6..9 if user.role != Rights::default() => Change::Forbid,
            _ if rights == Rights::default() || rights == user.role => return,
            _ => Change::Allow(rights),
        };
        let after = user.after(what);
        let request = Permit { user: user.name.clone(), rights: after.rights(), how: format!("{what:?}") };
        let process = worker.number;
        let done =
            worker.perform(PERMIT, &request, async |client| self.as_root(client, process, &user.name, what).await.map(|()| json!({})));
        // After a failed or indeterminate change the user is abandoned, and a new one later fills the slot.
        let known = done.await.is_some() && what != Change::Delete;
        self.users.lock()[slot] = known.then_some(after);
    }

    async fn read_revision(&self, worker: &mut Worker) {
        let process = worker.number;
        let asked = async |client: &Client| {
            let token = self.token(client, process, ROOT).await?;
            let request = with_token(pb::AuthStatusRequest {}, &token);
            let reply = client.call(REQUEST_TIMEOUT, AuthClient::new(client.channel().await?).auth_status(request)).await;
            let reply = reply.inspect_err(|_| self.forget(process, ROOT)).map_err(|failure| Failure::Definite(failure.to_string()))?;
            Ok(Revision { revision: reply.auth_revision })
        };
        worker.perform(AUTH_REVISION, &json!({}), asked).await;
    }
}

#[async_trait]
impl Workload for Auth {
    fn name(&self) -> &'static str {
        "auth"
    }

    fn flags(&self) -> Vec<String> {
        // Password hashing is not under test.
        vec!["--bcrypt-cost=4".into()]
    }

    fn unsupported(&self, fault: &str) -> Option<String> {
        let manages = fault.starts_with("member-") || ["corrupt", "housekeeping", "move-leader"].contains(&fault);
        manages.then(|| "the nemesis would have to authenticate".into())
    }

    async fn prepare(&self, worker: &mut Worker) -> Outcome<()> {
        self.tokens.lock().clear();
        let Some(cluster) = worker.system.store() else { bail!("this workload needs the etcd API") };
        let client = cluster.client(&cluster.names()[0]);
        let to_error = |failure: Failure| anyhow::anyhow!("create {ROOT}: {failure}");
        let mut auth = AuthClient::new(client.channel().await.map_err(to_error)?);
        let add = pb::AuthUserAddRequest { name: ROOT.into(), password: PASSWORD.into(), ..Default::default() };
        client.call(REQUEST_TIMEOUT, auth.user_add(add)).await.map_err(to_error)?;
        let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
        client.call(REQUEST_TIMEOUT, auth.user_grant_role(grant)).await.map_err(to_error)?;
        client.call(REQUEST_TIMEOUT, auth.auth_enable(pb::AuthEnableRequest {})).await.map_err(to_error)?;
        for slot in 0..USERS {
            let Some(user) = self.create(worker).await else { bail!("failed to create a user on a healthy cluster") };
            self.users.lock()[slot] = Some(user);
        }
        Ok(())
    }

    async fn step(&self, worker: &mut Worker) {
        if worker.number == 0 {
            self.manage(worker).await;
            return self.read_revision(worker).await;
        }
        let slot = worker.rng.random_range(0..USERS);
        let Some(user) = self.users.lock()[slot].as_ref().map(|user| user.name.clone()) else { return };
        let what = *Attempt::ALL.choose(&mut worker.rng).unwrap_or(&Attempt::Get);
        let access = what.access(&user);
        let process = worker.number;
        let tried = async |client: &Client| {
            let token = self.token(client, process, &user).await?;
            match what.execute(client, client.channel().await?, &token, &access).await {
                Ok(seen) => Ok(AccessResult { allowed: true, seen }),
                Err(failure) if failure.to_string().contains(DENIED) => Ok(AccessResult::default()),
                Err(failure) => {
                    self.forget(process, &user);
                    Err(failure)
                }
            }
        };
        worker.perform(ACCESS, &access, tried).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        // The final reads are anonymous.
        let process = worker.number;
        let off = async |client: &Client| {
            self.forget(process, ROOT);
            let token = self.token(client, process, ROOT).await?;
            let request = with_token(pb::AuthDisableRequest {}, &token);
            client.call(REQUEST_TIMEOUT, AuthClient::new(client.channel().await?).auth_disable(request)).await.map(|_| json!({}))
        };
        for _ in 0..MAX_ATTEMPTS {
            if worker.perform("auth-disable", &json!({}), off).await.is_some() {
                break;
            }
        }
    }
}
