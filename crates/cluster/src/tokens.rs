//! Join tokens. They are in the store, so that every server accepts them, and only as hashes, so that reading the store reveals no secret.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tricorn_apiserver::TokenAuthenticator;
use tricorn_meta::{Status, UserInfo};
use tricorn_pki::{JoinToken, Role, constant_time_eq, new_secret, sha256_hex};
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use tricorn_registry::{Store, prefix_end};

use crate::protocol::TokenInfo;

/// Outside `/registry`, so the Kubernetes API cannot read them.
pub(crate) const KEY_PREFIX: &str = "/tricorn/tokens/";
/// A token's id is this many hexadecimal digits of its secret's hash.
const ID_DIGITS: usize = 10;
/// An expired token stays listed this long. The next `create` after that deletes it.
const EXPIRED_RETENTION_SECONDS: i64 = 7 * 24 * 3600;

/// The lifetime of the tokens that the first server writes to its data directory.
const INITIAL_TTL_SECONDS: i64 = 24 * 3600;
/// Has the id of the cluster for which those tokens were made. A restore changes the id.
const INITIAL_KEY: &str = "/tricorn/initial-tokens";

/// The group of a client that authenticates with a server token.
pub const SERVER_JOINERS: &str = "tricorn:joiners:server";
/// The group of a client that authenticates with an agent token.
pub const AGENT_JOINERS: &str = "tricorn:joiners:agent";

#[derive(Serialize, Deserialize)]
struct StoredToken {
    #[serde(flatten)]
    info: TokenInfo,
    secret_sha256: String,
}

/// The cluster's join tokens.
#[derive(Clone)]
pub struct JoinTokens {
    store: Store,
    authority_hash: String,
}

/// The current time in Unix seconds.
pub fn seconds_now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX))
}

fn key(id: &str) -> Vec<u8> {
    format!("{KEY_PREFIX}{id}").into_bytes()
}

impl JoinTokens {
    /// The tokens in `store`, for the cluster whose CA certificate has this hash.
    pub fn new(store: Store, authority_hash: String) -> Self {
        Self { store, authority_hash }
    }

    /// Creates a token, and deletes those that expired long ago.
    pub async fn create(&self, role: Role, description: &str, ttl_seconds: Option<i64>) -> Result<(JoinToken, TokenInfo)> {
        let token = JoinToken { authority_hash: self.authority_hash.clone(), role, secret: new_secret() };
        let digest = sha256_hex(token.secret.as_bytes());
        let created = seconds_now();
        for old in self.list().await?.iter().filter(|old| old.expires.is_some_and(|end| end < created - EXPIRED_RETENTION_SECONDS)) {
            self.delete(&old.id).await?;
        }
        let info = TokenInfo {
            id: digest.chars().take(ID_DIGITS).collect(),
            role: role.as_str().to_owned(),
            description: description.to_owned(),
            created,
            expires: ttl_seconds.map(|ttl| created.saturating_add(ttl)),
        };
        let value = serde_json::to_vec(&StoredToken { info: info.clone(), secret_sha256: digest })?;
        let put = PutRequest { key: key(&info.id).into(), value: value.into(), ..PutRequest::default() };
        self.store.put(put, None).await.context("store the join token")?;
        Ok((token, info))
    }

    /// All tokens, including expired ones.
    pub async fn list(&self) -> Result<Vec<TokenInfo>> {
        Ok(self.records("").await?.into_iter().map(|record| record.info).collect())
    }

    /// Writes a token for each role to `token/` in the first server's data directory: once for a new cluster, and once after a restore.
    /// They are not replaced when they expire or are deleted, because a restart must not create a credential.
    pub(crate) async fn write_initial(&self, data_dir: &Path) -> Result<()> {
        let (dir, cluster) = (data_dir.join("token"), format!("{:x}", self.store.cluster_id()));
        let request = RangeRequest { key: INITIAL_KEY.into(), ..RangeRequest::default() };
        let made_for = self.store.range(request).await.context("read the join tokens")?.kvs.into_iter().next();
        if made_for.as_ref().is_some_and(|kv| kv.value == cluster) {
            return Ok(());
        }
        let mut has_written = false;
        for role in [Role::Server, Role::Agent] {
            let path = dir.join(role.as_str());
            let text = std::fs::read_to_string(&path).ok();
            // A file is stale if another cluster was created here before the keys of a backup were copied in.
            let is_stale = |text: &str| text.parse::<JoinToken>().is_ok_and(|token| token.check_authority(&self.authority_hash).is_err());
            let is_kept = match &text {
                Some(text) if !is_stale(text) => made_for.is_none() || self.authenticate(text).await?.is_some(),
                _ => false,
            };
            if is_kept {
                continue;
            }
            std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
            let (token, _) = self.create(role, "created with the cluster", Some(INITIAL_TTL_SECONDS)).await?;
            tricorn_pki::files::write_private(&path, &format!("{token}\n"))?;
            tracing::info!(file = %path.display(), "wrote a join token, which is valid for 24 hours");
            has_written = true;
        }
        if has_written || made_for.is_some() {
            let put = PutRequest { key: INITIAL_KEY.into(), value: cluster.into(), ..PutRequest::default() };
            self.store.put(put, None).await.context("record the initial join tokens")?;
        }
        Ok(())
    }

    /// Deletes a token, and returns whether it existed.
    pub async fn delete(&self, id: &str) -> Result<bool> {
        let request = DeleteRangeRequest { key: key(id).into(), ..DeleteRangeRequest::default() };
        Ok(self.store.delete_range(request, None).await.context("delete the join token")?.deleted > 0)
    }

    /// The tokens whose ids start with `id`.
    async fn records(&self, id: &str) -> Result<Vec<StoredToken>> {
        let request = RangeRequest { key: key(id).into(), range_end: prefix_end(&key(id)).into(), ..RangeRequest::default() };
        let found = self.store.range(request).await.context("read the join tokens")?;
        Ok(found.kvs.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect())
    }
}

#[async_trait::async_trait]
impl TokenAuthenticator for JoinTokens {
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, Status> {
        let Ok(token) = token.parse::<JoinToken>() else { return Ok(None) };
        let (digest, now) = (sha256_hex(token.secret.as_bytes()), seconds_now());
        // A store failure must not look like an invalid token, because a joining node does not retry after 401.
        let records = self.records(&digest[..ID_DIGITS]).await.map_err(|error| Status::service_unavailable(format!("{error:#}")))?;
        let matching = records.iter().find(|record| constant_time_eq(&record.secret_sha256, &digest));
        let valid =
            matching.filter(|matching| matching.info.role == token.role.as_str() && matching.info.expires.is_none_or(|end| end > now));
        let group = match token.role {
            Role::Server => SERVER_JOINERS,
            Role::Agent => AGENT_JOINERS,
        };
        Ok(valid.map(|valid| UserInfo::new(format!("tricorn:joiner:{}", valid.info.id), [group])))
    }
}
