//! Ownership of node names, so that a join token cannot be used to take over an existing node.
//!
//! A name belongs to the public keys of the agent that joined with it. No secret is stored: a certificate for those keys is useless without
//! the private keys. When a name passes to another agent, the keys of the previous one are revoked in the same transaction.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_registry::{Store, StoredResource, mod_revision_equals};

use crate::revocation::{self, Revocation};

/// Outside `/registry`, like the join tokens.
const KEY_PREFIX: &str = "/tricorn/nodes/";
/// After an agent joins, its name is reserved this long for it to create its Node.
pub const RESERVATION_SECONDS: u64 = 300;

/// The agent that owns a name.
#[derive(Debug, Serialize, Deserialize)]
struct Owner {
    /// Digests of its public keys: the kubelet's client key, its serving key and the proxy's key.
    keys: Vec<String>,
    /// When it last received certificates, in Unix seconds.
    joined: i64,
}

/// The outcome of an agent's claim to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The agent owns the name.
    Granted,
    /// Another agent recently joined with this name and has not created its Node yet.
    Reserved,
    /// The Node belongs to another agent.
    Taken,
    /// The agent's keys have been revoked.
    Revoked,
}

/// The keys with which a worker is a client of the API. The serving key is left out, because anyone can learn it and join with it, and its
/// revocation would then shut out its real owner.
fn client_keys(keys: &[String]) -> impl Iterator<Item = &String> {
    keys.iter().step_by(2)
}

/// What the store has for a name.
struct Name {
    key: String,
    /// The revision of the owner's record; 0 if there is none.
    revision: i64,
    owner: Option<Owner>,
    node_key: String,
    node_exists: bool,
}

impl Name {
    async fn read(store: &Store, name: &str) -> Result<Self> {
        let (key, node_key) = (format!("{KEY_PREFIX}{name}"), StoredResource::builtin("", "nodes", false).key("", name));
        let (record, node_exists) = (get(store, &key).await?, get(store, &node_key).await?.is_some());
        let owner = record.as_ref().map(|kv| serde_json::from_slice(&kv.value)).transpose().with_context(|| format!("read {key}"))?;
        Ok(Self { key, revision: record.map_or(0, |kv| kv.mod_revision), owner, node_key, node_exists })
    }

    /// Writes `owner` and `revocation`, unless the name has changed since it was read. Of two concurrent writers, the loser reads again.
    async fn write(&self, store: &Store, owner: &Owner, revocation: Option<&Revocation>) -> Result<bool> {
        let mut compare = vec![mod_revision_equals(self.key.clone().into(), self.revision)];
        if !self.node_exists {
            compare.push(mod_revision_equals(self.node_key.clone().into(), 0));
        }
        let owner = PutRequest { key: self.key.clone().into(), value: serde_json::to_vec(owner)?.into(), ..PutRequest::default() };
        let puts = [owner].into_iter().chain(revocation.map(Revocation::to_put).transpose()?);
        let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
        let request = TxnRequest { compare, success, failure: Vec::new() };
        Ok(store.txn(request, None).await.with_context(|| format!("write {}", self.key))?.succeeded)
    }
}

/// Records the agent with these keys as the owner of `name`, if it may have the name. A node certificate for the name counts only when no
/// owner is recorded, because another machine may have replaced the one that holds the certificate.
pub async fn claim(store: &Store, name: &str, keys: &[String], has_node_certificate: bool, now: i64) -> Result<Claim> {
    loop {
        let found = Name::read(store, name).await?;
        let revoked: Vec<String> = revocation::list(store).await?.into_iter().flat_map(|revocation| revocation.keys).collect();
        if client_keys(keys).any(|key| revoked.contains(key)) {
            return Ok(Claim::Revoked);
        }
        let claim = decide(found.owner.as_ref(), found.node_exists, keys, has_node_certificate, now);
        if claim != Claim::Granted {
            return Ok(claim);
        }
        let previous = found.owner.iter().flat_map(|owner| client_keys(&owner.keys));
        let replaced: Vec<String> = previous.filter(|key| !keys.contains(key) && !revoked.contains(key)).cloned().collect();
        let revocation = (!replaced.is_empty()).then(|| Revocation::of_replaced_node(name, replaced, now));
        if found.write(store, &Owner { keys: keys.to_vec(), joined: now }, revocation.as_ref()).await? {
            return Ok(Claim::Granted);
        }
    }
}

/// Revokes the certificates of the agent that owns `name`. Returns `None` if the name has neither an owner nor a Node.
pub async fn revoke(store: &Store, name: &str, now: i64) -> Result<Option<Revocation>> {
    loop {
        let found = Name::read(store, name).await?;
        if found.owner.is_none() && !found.node_exists {
            return Ok(None);
        }
        let keys = found.owner.as_ref().map(|owner| owner.keys.clone()).unwrap_or_default();
        let revocation = Revocation::of_node(name, client_keys(&keys).cloned().collect(), now);
        // The reservation ends, so a replacement can join as soon as the Node is deleted.
        if found.write(store, &Owner { keys, joined: 0 }, Some(&revocation)).await? {
            return Ok(Some(revocation));
        }
    }
}

/// Whether a worker with these keys may have a name that was given to `owner`.
fn decide(owner: Option<&Owner>, node_exists: bool, keys: &[String], has_node_certificate: bool, now: i64) -> Claim {
    match owner {
        Some(owner) if owner.keys != keys => {
            if node_exists {
                Claim::Taken
            } else if now.abs_diff(owner.joined) < RESERVATION_SECONDS {
                Claim::Reserved
            } else {
                // The Node was deleted or never created.
                Claim::Granted
            }
        }
        // The Node's agent joined after the snapshot that was restored.
        None if node_exists && !has_node_certificate => Claim::Taken,
        // The name is the agent's own, or free.
        _ => Claim::Granted,
    }
}

async fn get(store: &Store, key: &str) -> Result<Option<KeyValue>> {
    let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    Ok(store.range(request).await.with_context(|| format!("read {key}"))?.kvs.into_iter().next())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tricorn_store::{MemoryDisk, StoreConfig};

    use super::*;

    #[test]
    fn a_name_is_free_when_its_node_is_gone() {
        const JOINED: i64 = 1_000_000;
        let owner = |keys: &str| Owner { keys: vec![keys.to_owned()], joined: JOINED };
        for (of, node_exists, after, expected) in [
            (None, false, 0, Claim::Granted),
            (None, true, 0, Claim::Taken),
            (Some("mine"), false, 0, Claim::Granted),
            (Some("mine"), true, 1_000_000, Claim::Granted),
            (Some("another's"), true, 0, Claim::Taken),
            (Some("another's"), true, 1_000_000, Claim::Taken),
            (Some("another's"), false, 299, Claim::Reserved),
            // The clocks of two servers differ slightly.
            (Some("another's"), false, -2, Claim::Reserved),
            (Some("another's"), false, 300, Claim::Granted),
            (Some("another's"), false, -1_000_000, Claim::Granted),
        ] {
            let claim = decide(of.map(owner).as_ref(), node_exists, &["mine".to_owned()], false, JOINED + after);
            assert_eq!(claim, expected, "owner {of:?}, a node: {node_exists}, {after} s later");
        }
        let certified = |owner: Option<Owner>| decide(owner.as_ref(), true, &["mine".to_owned()], true, JOINED);
        assert_eq!([None, Some(owner("another's"))].map(certified), [Claim::Granted, Claim::Taken]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_one_of_two_concurrent_claims_is_granted() {
        let store = Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap();
        tokio::time::timeout(Duration::from_secs(20), store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
        let join = async |keys: &str, now: i64| claim(&store, "w1", &[keys.to_owned()], false, now).await.unwrap();

        let (entry, other) = tokio::join!(join("a", 0), join("b", 0));
        let (first, second) = if entry == Claim::Granted { ("a", "b") } else { ("b", "a") };
        assert_ne!(entry, other);
        assert_eq!((join(first, 1).await, join(second, 1).await), (Claim::Granted, Claim::Reserved));

        let node = PutRequest { key: "/registry/minions/w1".into(), value: "{}".into(), ..PutRequest::default() };
        store.put(node, None).await.unwrap();
        assert_eq!((join(first, 1000).await, join(second, 1000).await), (Claim::Granted, Claim::Taken));
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_keys_of_a_revoked_or_replaced_worker_get_no_name() {
        const NOW: i64 = 1_000_000;
        let store = Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap();
        store.wait_until_ready().await;
        let join = async |name: &str, keys: [&str; 3], now: i64| claim(&store, name, &keys.map(str::to_owned), false, now).await.unwrap();
        let (first, second, third) = (["a", "serving", "b"], ["c", "serving", "d"], ["e", "serving", "f"]);

        assert_eq!(revoke(&store, "w1", NOW).await.unwrap(), None);
        assert_eq!([join("w1", first, NOW).await, join("w1", first, NOW).await], [Claim::Granted; 2]);
        assert_eq!(revoke(&store, "w1", NOW).await.unwrap().unwrap().keys, ["a", "b"]);
        assert_eq!([join("w1", first, NOW).await, join("w2", first, NOW).await], [Claim::Revoked; 2]);
        assert_eq!(join("w1", second, NOW).await, Claim::Granted, "the name is not reserved");
        assert_eq!(join("w1", third, NOW + 1000).await, Claim::Granted);
        assert_eq!(join("w1", second, NOW + 2000).await, Claim::Revoked);
        let kinds: Vec<String> = revocation::list(&store).await.unwrap().into_iter().map(|revocation| revocation.kind).collect();
        assert_eq!(kinds, ["node", "replaced-node"]);
        store.shutdown().await.unwrap();
    }
}
