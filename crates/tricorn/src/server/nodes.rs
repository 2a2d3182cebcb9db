//! Whose a node's name is. A worker is known by its keys, and has nothing to show but their public halves: a certificate is of use only to
//! who has the private one. So nothing is kept here that anybody could steal.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_registry::{Store, StoredResource, unchanged};

/// Beside the join tokens.
const PREFIX: &str = "/tricorn/nodes/";
/// Who has joined makes its Node within this time, or somebody else may have the name.
pub const NODE_COMES_SECONDS: u64 = 300;

/// The worker that a name was given to.
#[derive(Debug, Serialize, Deserialize)]
struct Owner {
    /// Digests of its public keys.
    keys: Vec<String>,
    /// When it got its last certificates, in seconds since 1970.
    joined: i64,
}

/// What comes of a worker's wish for a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The name is its own.
    Granted,
    /// Another worker has just joined by this name; its Node is still to come.
    Awaited,
    /// The name is that of another worker's Node.
    Taken,
}

/// Gives a name to the worker with these keys, if it may have it. That it `is_certified` by this name helps only where no owner is known: another machine may
/// have taken the place of the one that has the certificate.
pub async fn claim(store: &Store, name: &str, keys: &[String], is_certified: bool, now: i64) -> Result<Claim> {
    let (key, node) = (format!("{PREFIX}{name}"), StoredResource::builtin("", "nodes", false).key("", name));
    let value = serde_json::to_vec(&Owner { keys: keys.to_vec(), joined: now })?;
    loop {
        let (before, node_there) = (find(store, &key).await?, find(store, &node).await?.is_some());
        let owner: Option<Owner> =
            before.as_ref().map(|kv| serde_json::from_slice(&kv.value)).transpose().with_context(|| format!("read {key}"))?;
        let claim = decide(owner.as_ref(), node_there, keys, is_certified, now);
        if claim != Claim::Granted {
            return Ok(claim);
        }
        // Of two that have seen the same, one is first, and the other looks again.
        let mut compare = vec![unchanged(key.clone().into(), before.map_or(0, |kv| kv.mod_revision))];
        if !node_there {
            compare.push(unchanged(node.clone().into(), 0));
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
fn decide(owner: Option<&Owner>, node_there: bool, keys: &[String], is_certified: bool, now: i64) -> Claim {
    match owner {
        Some(owner) if owner.keys != keys => {
            if node_there {
                Claim::Taken
            } else if now.abs_diff(owner.joined) < NODE_COMES_SECONDS {
                Claim::Awaited
            } else {
                // The Node was deleted, or never came.
                Claim::Granted
            }
        }
        // Its worker has joined after the backup that was restored.
        None if node_there && !is_certified => Claim::Taken,
        // Its own, or nobody's.
        _ => Claim::Granted,
    }
}

async fn find(store: &Store, key: &str) -> Result<Option<KeyValue>> {
    let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    Ok(store.range(request).await.with_context(|| format!("read {key}"))?.kvs.into_iter().next())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use tricorn_store::{MemoryDisk, StoreConfig};

    use super::*;

    #[test]
    fn a_name_is_free_when_its_node_is_gone() {
        const JOINED: i64 = 1_000_000;
        let owner = |keys: &str| Owner { keys: vec![keys.to_owned()], joined: JOINED };
        for (of, node_there, after, expected) in [
            (None, false, 0, Claim::Granted),
            (None, true, 0, Claim::Taken),
            (Some("mine"), false, 0, Claim::Granted),
            (Some("mine"), true, 1_000_000, Claim::Granted),
            (Some("another's"), true, 0, Claim::Taken),
            (Some("another's"), true, 1_000_000, Claim::Taken),
            (Some("another's"), false, 299, Claim::Awaited),
            // Two servers' clocks are never quite the same.
            (Some("another's"), false, -2, Claim::Awaited),
            (Some("another's"), false, 300, Claim::Granted),
            (Some("another's"), false, -1_000_000, Claim::Granted),
        ] {
            let claim = decide(of.map(owner).as_ref(), node_there, &["mine".to_owned()], false, JOINED + after);
            assert_eq!(claim, expected, "owner {of:?}, a node: {node_there}, {after} s later");
        }
        let certified = |owner: Option<Owner>| decide(owner.as_ref(), true, &["mine".to_owned()], true, JOINED);
        assert_eq!([None, Some(owner("another's"))].map(certified), [Claim::Granted, Claim::Taken]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn of_two_that_join_at_once_one_has_the_name() {
        let store = Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap();
        tokio::time::timeout(Duration::from_secs(20), store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
        let join = async |keys: &str, now: i64| claim(&store, "w1", &[keys.to_owned()], false, now).await.unwrap();

        let (one, other) = tokio::join!(join("a", 0), join("b", 0));
        let (first, second) = if one == Claim::Granted { ("a", "b") } else { ("b", "a") };
        assert_ne!(one, other);
        assert_eq!((join(first, 1).await, join(second, 1).await), (Claim::Granted, Claim::Awaited));

        let node = PutRequest { key: "/registry/minions/w1".into(), value: "{}".into(), ..PutRequest::default() };
        store.put(node, None).await.unwrap();
        assert_eq!((join(first, 1000).await, join(second, 1000).await), (Claim::Granted, Claim::Taken));
        store.shutdown().await.unwrap();
    }
}
