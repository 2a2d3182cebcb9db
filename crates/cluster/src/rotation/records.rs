//! A rotation in the store: its state, and what each server and worker has acknowledged. No private key is stored.

use anyhow::{Context, Result};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_registry::{Store, StoredResource, mod_revision_equals, prefix_end};
use tricorn_store::{MemberInfo, WatchOptions, Watcher};

use crate::protocol::{Rotation, RotationPhase, RotationStatus};

const PREFIX: &str = "/tricorn/rotation/";
const STATE_KEY: &str = "/tricorn/rotation/state";
/// Followed by a member id. The value is the state that the server has saved and uses.
const SERVERS_PREFIX: &str = "/tricorn/rotation/servers/";
/// Followed by a node's name. The value is the generation of its certificates. Outside [`PREFIX`], since no server waits for these.
const WORKERS_PREFIX: &str = "/tricorn/rotation-workers/";

/// What the store holds of the latest rotation.
#[derive(Default)]
pub(crate) struct Records {
    /// `None` if there has been none.
    pub rotation: Option<Rotation>,
    /// The revision that wrote it, or 0.
    revision: i64,
    /// All members, and whether each has acknowledged `rotation` in its present phase.
    pub servers: Vec<(MemberInfo, bool)>,
}

impl Records {
    /// Reads the records. Needs a quorum.
    pub async fn read(store: &Store) -> Result<Self> {
        let all = list(store, PREFIX, false).await?;
        let value_of = |key: &str| all.iter().find(|kv| kv.key == key.as_bytes());
        let state = value_of(STATE_KEY);
        let rotation: Option<Rotation> = state.map(|kv| serde_json::from_slice(&kv.value)).transpose().context("parse the rotation")?;
        // Read second: a server that is added after this gets its keys from one whose acknowledgement is in `all`, or is waited for.
        let members = store.members(true).await.context("list the servers")?;
        let servers = members.into_iter().map(|member| {
            let acknowledged = value_of(&server_key(member.id)).and_then(|kv| serde_json::from_slice::<Rotation>(&kv.value).ok());
            let is_current = rotation.is_none() || acknowledged == rotation;
            (member, is_current)
        });
        Ok(Self { servers: servers.collect(), rotation, revision: state.map_or(0, |kv| kv.mod_revision) })
    }

    /// The members that have not acknowledged the present phase.
    pub fn lagging(&self) -> impl Iterator<Item = &MemberInfo> {
        self.servers.iter().filter(|(_, is_current)| !is_current).map(|(member, _)| member)
    }

    /// Replaces the rotation, and in the same transaction deletes the keys below `obsolete`. Returns `false`, and changes nothing, if the
    /// rotation has changed since it was read.
    pub async fn replace(&self, store: &Store, rotation: Option<&Rotation>, obsolete: &[&str]) -> Result<bool> {
        let write = match rotation {
            Some(rotation) => Request::RequestPut(put(STATE_KEY.to_owned(), serde_json::to_vec(rotation)?)),
            None => Request::RequestDeleteRange(DeleteRangeRequest { key: STATE_KEY.into(), ..DeleteRangeRequest::default() }),
        };
        let is_finished = rotation.is_some_and(|rotation| !rotation.is_in_progress());
        let deletions = obsolete.iter().copied().chain(is_finished.then_some(WORKERS_PREFIX)).map(|prefix| {
            let (key, range_end) = (prefix.to_owned().into(), prefix_end(prefix.as_bytes()).into());
            Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() })
        });
        let success = std::iter::once(write).chain(deletions).map(|request| RequestOp { request: Some(request) }).collect();
        let request = TxnRequest { compare: vec![mod_revision_equals(STATE_KEY.into(), self.revision)], success, failure: Vec::new() };
        Ok(store.txn(request, None).await.context("write the rotation")?.succeeded)
    }

    /// Who the rotation is waiting for.
    pub async fn status(&self, store: &Store) -> Result<RotationStatus> {
        let mut lagging_workers = Vec::new();
        if let Some(rotation) = self.rotation.as_ref().filter(|rotation| rotation.phase == RotationPhase::Renew) {
            let generation = rotation.worker_generation().to_string();
            let reports = list(store, WORKERS_PREFIX, false).await?;
            let current = reports.iter().filter(|kv| kv.value == generation.as_bytes()).map(|kv| name_below(WORKERS_PREFIX, kv));
            let current: std::collections::HashSet<String> = current.collect();
            lagging_workers = names_below(store, &StoredResource::builtin("", "nodes", false).scope(None)).await?;
            lagging_workers.retain(|name| !current.contains(name));
        }
        let lagging_servers = self.lagging().map(label).collect();
        Ok(RotationStatus { rotation: self.rotation.clone(), lagging_servers, lagging_workers })
    }
}

/// A member's name, or its id if it has none yet.
pub(crate) fn label(entry: &MemberInfo) -> String {
    if entry.member.name.is_empty() { format!("{:x}", entry.id) } else { entry.member.name.clone() }
}

/// Reports changes of the rotation and of the servers' acknowledgements.
pub(crate) fn watch(store: &Store) -> Watcher {
    let (range_end, start_revision) = (prefix_end(PREFIX.as_bytes()).into(), store.revision() + 1);
    store.watch(WatchOptions { key: PREFIX.into(), range_end, start_revision, ..WatchOptions::default() })
}

/// Records that this server has saved the keys of `rotation` and uses them.
pub(super) async fn acknowledge_server(store: &Store, rotation: &Rotation) -> Result<()> {
    let request = put(server_key(store.member_id()), serde_json::to_vec(rotation)?);
    store.put(request, None).await.map(drop).context("acknowledge the phase")
}

/// Records that a worker uses the certificates of `generation`, unless that is known.
pub(crate) async fn acknowledge_worker(store: &Store, name: &str, generation: i64) -> Result<()> {
    let request = put(format!("{WORKERS_PREFIX}{name}"), generation.to_string().into_bytes());
    let known = store.range(RangeRequest { key: request.key.clone(), serializable: true, ..RangeRequest::default() }).await?;
    if known.kvs.iter().all(|kv| kv.value != request.value) {
        store.put(request, None).await.with_context(|| format!("record the certificates of {name}"))?;
    }
    Ok(())
}

/// The keys that begin with `prefix`, without it.
pub(crate) async fn names_below(store: &Store, prefix: &str) -> Result<Vec<String>> {
    Ok(list(store, prefix, true).await?.iter().map(|kv| name_below(prefix, kv)).collect())
}

fn name_below(prefix: &str, kv: &KeyValue) -> String {
    String::from_utf8_lossy(kv.key.get(prefix.len()..).unwrap_or_default()).into_owned()
}

fn server_key(id: u64) -> String {
    format!("{SERVERS_PREFIX}{id:x}")
}

fn put(key: String, value: Vec<u8>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

async fn list(store: &Store, prefix: &str, keys_only: bool) -> Result<Vec<KeyValue>> {
    let (key, range_end) = (prefix.to_owned().into(), prefix_end(prefix.as_bytes()).into());
    let request = RangeRequest { key, range_end, keys_only, ..RangeRequest::default() };
    Ok(store.range(request).await.with_context(|| format!("read {prefix}"))?.kvs)
}
