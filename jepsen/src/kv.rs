//! etcd v3 requests and responses as histories record them, with keys and values as text.
//!
//! A `kv` operation is a [`Request`] with an [`Response`]. A `watch` is a [`Watch`] with a [`WatchResult`].

use serde::{Deserialize, Serialize};

/// A request to the store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Reads.
    Range(Range),
    /// A transaction. A plain put or delete is one without comparisons.
    Txn(Txn),
    /// Grants a lease with a client-chosen id.
    Grant {
        /// Its id.
        id: i64,
        /// Seconds.
        ttl: i64,
    },
    /// Revokes a lease and deletes its keys.
    Revoke {
        /// Its id.
        id: i64,
    },
    /// Renews a lease.
    KeepAlive {
        /// Its id.
        id: i64,
    },
    /// Compacts the history before a revision.
    Compact {
        /// The oldest revision that can still be read.
        revision: i64,
    },
    /// Defragments one member, with no visible effect on the data.
    Defragment,
}

/// A read of one key, or of the half-open range from `key` to `end`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Range {
    /// The first key.
    pub key: String,
    /// Where to stop; none reads one key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// The revision to read at; 0 is the latest.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: i64,
    /// The most keys to return; 0 is unlimited.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub limit: i64,
    /// Whether the member may serve the read from its local, possibly stale state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub serializable: bool,
    /// How the result is transferred, which must not affect it.
    #[serde(default, skip_serializing_if = "Transfer::is_one")]
    pub pieces: Transfer,
}

/// How a range is transferred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transfer {
    /// In one response.
    #[default]
    One,
    /// A stream that the member cuts into chunks.
    Streamed,
    /// In pages of this many keys, all at the revision of the first page.
    Pages(i64),
}

impl Transfer {
    fn is_one(&self) -> bool {
        *self == Self::One
    }
}

/// A transaction: comparisons and two branches.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Txn {
    /// All must hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub compares: Vec<Compare>,
    /// The success branch.
    pub then: Vec<Op>,
    /// The failure branch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub otherwise: Vec<Op>,
}

/// An equality comparison on a key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Compare {
    /// The revision of a key's last change; 0 if it is not there.
    ModRevision(String, i64),
    /// A key's create revision; 0 if it is absent.
    CreateRevision(String, i64),
    /// A key's version; 0 if it is absent.
    Version(String, i64),
    /// A key's value; never equal if it is not there.
    Value(String, String),
}

impl Compare {
    /// The compared key.
    pub fn key(&self) -> &str {
        match self {
            Self::ModRevision(key, _) | Self::CreateRevision(key, _) | Self::Version(key, _) | Self::Value(key, _) => key,
        }
    }

    /// The expected revision, if this compares one.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Self::ModRevision(_, revision) | Self::CreateRevision(_, revision) => Some(*revision),
            Self::Version(..) | Self::Value(..) => None,
        }
    }
}

/// An operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Op {
    /// Reads.
    Range(Range),
    /// Writes a key; the lease is 0 for none.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// The lease to attach.
        #[serde(default, skip_serializing_if = "is_zero")]
        lease: i64,
    },
    /// Deletes one key, or the half-open range from `key` to `end`.
    Delete {
        /// The first key.
        key: String,
        /// Where to stop; none deletes one key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        end: Option<String>,
    },
}

/// A key with its value and metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: String,
    /// Its value.
    pub value: String,
    /// The revision that created it.
    pub create_revision: i64,
    /// The revision of its last change.
    pub mod_revision: i64,
    /// The number of writes since it was created.
    pub version: i64,
    /// The attached lease; 0 for none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lease: i64,
}

/// The response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Response {
    /// The revision in the response header.
    pub revision: i64,
    /// The response body.
    pub result: Result,
}

/// The body of a response.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Result {
    /// A range result.
    Range(RangeResult),
    /// A transaction result.
    Txn {
        /// Whether all comparisons held.
        succeeded: bool,
        /// One result for each operation of the branch taken.
        results: Vec<OpResult>,
    },
    /// A grant or keep-alive result. The TTL is 0 or less if the lease does not exist.
    Lease {
        /// Seconds.
        ttl: i64,
    },
    /// Success without a body.
    Done,
    /// The store rejected the request with this error and changed nothing. The revision is 0 if the response had none.
    Refused(String),
}

/// The result of a range.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeResult {
    /// The keys, in order.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, ignoring the limit.
    pub count: i64,
}

/// The result of an operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OpResult {
    /// A range result.
    Range(RangeResult),
    /// A put result.
    Put,
    /// The number of keys deleted.
    Deleted(i64),
}

/// One watch on one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The first key.
    pub key: String,
    /// Where to stop; none watches one key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// The start revision; 0 starts after the watch is created.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub from: i64,
    /// Whether events include the previous value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prev_kv: bool,
    /// The watcher's name. Watches with the same name are consecutive, each resuming where the last one ended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub watcher: String,
}

/// Everything that a watch delivered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchResult {
    /// The header revision of the watch's create response.
    pub created_at: i64,
    /// The messages, in order.
    pub messages: Vec<WatchMessage>,
    /// Why the watch ended, unless the client closed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// One message of a watch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchMessage {
    /// The arrival time, in nanoseconds since the run began.
    pub time: u64,
    /// The revision in its header.
    pub revision: i64,
    /// The events. A message with none is a progress notification or a cancellation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Event>,
    /// The compacted revision, if the watch was canceled because it started before that.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub compact_revision: i64,
}

/// One change of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Event {
    /// Whether the key was deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// The key after the change. A deletion has only the key and the mod revision.
    pub kv: KeyValue,
    /// The previous value, if there was one and the watch requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prev: Option<KeyValue>,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}
