//! The API server's storage layer: Kubernetes objects in the store.
//!
//! This crate maps objects to keys (`/registry/...`, in kube-apiserver's layout), encodes and encrypts them, updates them with optimistic
//! concurrency, and serves reads, lists and watches from watch caches. A resource gets its watch cache on first use. The cache is fed by one
//! watch of the store and holds each object as the JSON that is served.
//!
//! It must not depend on HTTP, verbs, users, defaulting or validation: it stores exactly what it is given.

mod cache;
mod codec;
mod continue_token;
mod decoder;
mod encryption;
mod error;
mod extra_ops;
mod keys;
mod lease_manager;
mod list;
mod object;
mod predicate;
mod range_pager;
mod registry;
mod watch;
mod write;

pub use cache::{Batch, Change, ChangeKind, WatchCache, WatchEvent};
pub use continue_token::ContinueToken;
pub use encryption::{Encryption, cluster_key_name};
pub use extra_ops::{ExtraOps, mod_revision_equals};
pub use keys::{StoredResource, prefix_end};
pub use list::{Freshness, ListOutcome, ListPage, ListQuery};
pub use object::{Encoding, Object};
pub use predicate::Predicate;
pub use registry::Registry;
pub use tricorn_store::Store;
pub use watch::Watch;
pub use write::{UpdateAction, WriteOptions};
