//! Ownership of node names, so that a join token cannot be used to take over an existing node.
//!
//! A name belongs to the public keys of the agent that joined with it. No secret is stored: a certificate for those keys is useless without
//! the private keys.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_registry::{Store, StoredResource, mod_revision_equals};

/// Outside `/registry`, like the join tokens.
const KEY_PREFIX: &str = "/tricorn/nodes/";
/// After an agent joins, its name is reserved this long for it to create its Node.
pub const RESERVATION_SECONDS: u64 = 300;

/// The agent that owns a name.
#[derive(Debug, Serialize, Deserialize)]
struct Owner {
    /// Digests of its public keys.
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
}

/// Records the agent with these keys as the owner of `name`, if it may have the name. A node certificate for the name counts only when no
/// owner is recorded, because another machine may have replaced the one that holds the certificate.
pub async fn claim(store: &Store, name: &str, keys: &[String], has_node_certificate: bool, now: i64) -> Result<Claim> {
    let (key, node) = (format!("{KEY_PREFIX}{name}"), StoredResource::builtin("", "nodes", false).key("", name));
    let value = serde_json::to_vec(&Owner { keys: keys.to_vec(), joined: now })?;
    loop {
        let (before, node_exists) = (get(store, &key).await?, get(store, &node).await?.is_some());
        let owner: Option<Owner> =
            before.as_ref().map(|kv| serde_json::from_slice(&kv.value)).transpose().with_context(|| format!("read {key}"))?;
        let claim = decide(owner.as_ref(), node_exists, keys, has_node_certificate, now);
        if claim != Claim::Granted {
            return Ok(claim);
        }
        // Compare-and-swap: of two concurrent claims, the loser reads again.
        let mut compare = vec![mod_revision_equals(key.clone().into(), before.map_or(0, |kv| kv.mod_revision))];
        if !node_exists {
            compare.push(mod_revision_equals(node.clone().into(), 0));
        }
        let put = PutRequest { key: key.clone().into(), value: value.clone().into(), ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let request = TxnRequest { compare, success, failure: Vec::new() };
        if store.txn(request, None).await.with_context(|| format!("write {key}"))?.succeeded {
            return Ok(Claim::Granted);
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
}
