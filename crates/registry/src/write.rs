//! Writes with optimistic concurrency. Each write is one store transaction, with the precondition that the object is unchanged since it was
//! read.

use crate::codec::{encode_checked, encode_error};
use crate::error::write_error;
use crate::extra_ops::{ExtraOps, mod_revision_equals};
use crate::keys::StoredResource;
use crate::object::Object;
use crate::registry::Registry;
use bytes::Bytes;
use futures::future::BoxFuture;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::response_op::Response;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use tricorn_proto::mvccpb::KeyValue;

/// How long a write is retried on conflicts. The limit is a time: each round has only one winner, so no fixed number of attempts is enough.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a write.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// A Raft term. The write commits in this term or not at all.
    pub fence: Option<u64>,
    /// Do everything except the write itself.
    pub dry_run: bool,
}

/// What the callback of [`Registry::guaranteed_update`] wants done with the object.
#[derive(Debug)]
pub enum UpdateAction {
    /// Replace the object.
    Put(Value),
    /// Replace the object, in one transaction with extra operations.
    PutWithExtraOps(Value, ExtraOps),
    /// Delete the object.
    Delete,
    /// Leave the object unchanged.
    Keep,
}

/// The outcome of one write transaction.
enum TxnOutcome {
    /// Committed at this revision.
    Committed(i64),
    /// Another write came first. Holds the key's current value, if it still exists.
    Conflict(Option<KeyValue>),
    /// The object is unchanged, but an extra precondition failed or the lease is gone. The write can be prepared again.
    PreconditionFailed,
}

impl Registry {
    /// Stores a new object.
    pub async fn create(
        &self,
        resource: &StoredResource,
        namespace: &str,
        name: &str,
        value: Value,
        options: WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        self.create_with_extra_ops(resource, namespace, name, &value, options, || async { Ok(ExtraOps::default()) }).await
    }

    /// Stores a new object in one transaction with the result of `extra_ops`, which is called again whenever one of its preconditions fails.
    pub async fn create_with_extra_ops<F, Fut>(
        &self,
        resource: &StoredResource,
        namespace: &str,
        name: &str,
        value: &Value,
        options: WriteOptions,
        mut extra_ops: F,
    ) -> Result<Arc<Object>, Status>
    where
        F: FnMut() -> Fut + Send,
        Fut: Future<Output = Result<ExtraOps, Status>> + Send,
    {
        let key = resource.key(namespace, name);
        self.started_cache(resource).map_or(Ok(()), |cache| cache.check_decryptable())?;
        let stored = encode_checked(&key, value)?;
        if options.dry_run {
            extra_ops().await?;
            if self.read(resource, namespace, name).await.is_ok() {
                return Err(Status::already_exists(&resource.group, &resource.plural, name));
            }
            return Object::unstored(value.clone()).map(Arc::new).map_err(|error| encode_error(&key, &error));
        }
        // The timeout starts at the first failure, because `extra_ops` may wait for a lock before that.
        let mut first_failure: Option<Instant> = None;
        while first_failure.is_none_or(|first| first.elapsed() < CONFLICT_RETRY_TIMEOUT) {
            let mut extra_ops = extra_ops().await?;
            if first_failure.is_some() {
                extra_ops.relax_for_retry();
            }
            let lease = self.lease(resource).await?;
            match self.write(resource, &key, 0, Some((stored.clone(), lease)), &extra_ops, options).await? {
                TxnOutcome::Committed(revision) => return written_object(&key, value, &stored, revision),
                TxnOutcome::Conflict(_) => return Err(Status::already_exists(&resource.group, &resource.plural, name)),
                TxnOutcome::PreconditionFailed => first_failure = first_failure.or(Some(Instant::now())),
            }
        }
        Err(too_many_conflicts(resource, name))
    }

    /// Updates or deletes an object, and retries on conflicts.
    ///
    /// `try_update` gets the current object and decides what to do. It is called again with a newer object after a conflict, or if it failed on
    /// an object that was stale. Returns the updated object or, after a deletion, its last state with the revision of the deletion.
    pub async fn guaranteed_update<F, Fut>(
        &self,
        resource: &StoredResource,
        namespace: &str,
        name: &str,
        options: WriteOptions,
        mut try_update: F,
    ) -> Result<Arc<Object>, Status>
    where
        F: FnMut(Arc<Object>) -> Fut + Send,
        Fut: Future<Output = Result<UpdateAction, Status>> + Send,
    {
        let key = resource.key(namespace, name);
        let cache = self.cache(resource);
        cache.check_decryptable()?;
        // Start from the cached object. A real write detects a stale one through its precondition, but a dry run would not.
        let cached = if cache.is_ready() && !options.dry_run { cache.get(&key) } else { None };
        let mut is_fresh = cached.is_none();
        let mut current = match cached {
            Some(object) => object,
            None => self.read(resource, namespace, name).await?,
        };
        let (start, mut precondition_failed) = (Instant::now(), false);
        while start.elapsed() < CONFLICT_RETRY_TIMEOUT {
            current = Arc::new(current.copy_for_update());
            let mut action = match try_update(current.clone()).await {
                Ok(action) => action,
                // The error may be due to a stale object.
                Err(error) if !is_fresh => {
                    let fresh = self.read(resource, namespace, name).await?;
                    is_fresh = true;
                    if fresh.revision() == current.revision() {
                        return Err(error);
                    }
                    current = fresh;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if precondition_failed && let UpdateAction::PutWithExtraOps(_, extra_ops) = &mut action {
                extra_ops.relax_for_retry();
            }
            match self.apply_action(resource, &key, &current, action, options, is_fresh).await? {
                Ok(object) => return Ok(object),
                Err(Some(object)) => {
                    precondition_failed |= object.revision() == current.revision();
                    current = object;
                    is_fresh = true;
                }
                Err(None) => return Err(Status::not_found(&resource.group, &resource.plural, name)),
            }
        }
        Err(too_many_conflicts(resource, name))
    }

    /// Deletes an object that cannot be decrypted or parsed. Fails for any other.
    pub async fn delete_unreadable(
        &self,
        resource: &StoredResource,
        namespace: &str,
        name: &str,
        options: WriteOptions,
    ) -> Result<(), Status> {
        let (key, group, plural) = (resource.key(namespace, name), &resource.group, &resource.plural);
        let kv = self.read_key(&key).await?.ok_or_else(|| Status::not_found(group, plural, name))?;
        if let Ok(Some(_)) = self.decoder(resource).decode(&kv).await {
            return Err(Status::conflict(
                group,
                plural,
                name,
                "the object is readable, so delete it without the option that ignores read errors",
            ));
        }
        // The object may be intact, and only the plugin that decrypts it be down.
        self.encryption().probe().await;
        if self.encryption().kms_health() == Some(false) {
            return Err(Status::service_unavailable(
                "a KMS plugin is unhealthy: repair it, or remove it from the encryption configuration",
            ));
        }
        if options.dry_run {
            return Ok(());
        }
        match self.write(resource, &key, kv.mod_revision, None, &ExtraOps::default(), options).await? {
            TxnOutcome::Committed(_) => Ok(()),
            _ => Err(Status::modified(group, plural, name)),
        }
    }

    /// Executes one action. The inner `Err` asks for a retry and holds the current object, or `None` if that was deleted.
    async fn apply_action(
        &self,
        resource: &StoredResource,
        key: &str,
        current: &Arc<Object>,
        action: UpdateAction,
        options: WriteOptions,
        is_fresh: bool,
    ) -> Result<Result<Arc<Object>, Option<Arc<Object>>>, Status> {
        let conflict = async |kv: Option<KeyValue>| match kv {
            Some(kv) => self.decoder(resource).decode(&kv).await.map(Err),
            None => Ok(Err(None)),
        };
        let (put, extra_ops) = match action {
            UpdateAction::Keep if is_fresh && !self.encryption().applies_to(resource) => return Ok(Ok(current.clone())),
            // Check that the object is not stale. A no-op update also rewrites an object under the current encryption key, which key rotation
            // relies on.
            UpdateAction::Keep => match self.read_key(key).await? {
                Some(kv) if kv.mod_revision == current.revision() => match self.encryption().is_current(resource, &kv.value) {
                    true => return Ok(Ok(current.clone())),
                    false => (Some(Arc::unwrap_or_clone(current.parse_uncached())), ExtraOps::default()),
                },
                other => return conflict(other).await,
            },
            UpdateAction::Put(value) => (Some(value), ExtraOps::default()),
            UpdateAction::PutWithExtraOps(value, extra_ops) => (Some(value), extra_ops),
            UpdateAction::Delete => (None, ExtraOps::default()),
        };
        let stored = put.as_ref().map(|value| encode_checked(key, value)).transpose()?;
        let done = |revision| match put.as_ref().zip(stored.as_ref()) {
            Some((value, stored)) => written_object(key, value, stored, revision),
            None => current.with_revision(revision).map(Arc::new).map_err(|error| encode_error(key, &error)),
        };
        if options.dry_run {
            return if stored.is_some() { done(current.revision()).map(Ok) } else { Ok(Ok(current.clone())) };
        }
        let put = match &stored {
            Some(stored) => Some((stored.clone(), self.lease(resource).await?)),
            None => None,
        };
        match self.write(resource, key, current.revision(), put, &extra_ops, options).await? {
            TxnOutcome::Committed(revision) => done(revision).map(Ok),
            TxnOutcome::Conflict(kv) => conflict(kv).await,
            TxnOutcome::PreconditionFailed => Ok(Err(Some(current.clone()))),
        }
    }

    async fn lease(&self, resource: &StoredResource) -> Result<i64, Status> {
        match resource.time_to_live {
            Some(time_to_live) => self.leases().get(time_to_live, |request| self.store().lease_grant(request)).await,
            None => Ok(0),
        }
    }

    /// Puts the key, or deletes it if `put` is `None`, in one transaction with `extra_ops`. The key must still be at `revision`, where 0 means
    /// that it does not exist.
    fn write<'a>(
        &'a self,
        resource: &'a StoredResource,
        key: &'a str,
        revision: i64,
        put: Option<(Bytes, i64)>,
        extra_ops: &'a ExtraOps,
        options: WriteOptions,
    ) -> BoxFuture<'a, Result<TxnOutcome, Status>> {
        Box::pin(async move {
            let key_bytes = Bytes::copy_from_slice(key.as_bytes());
            let lease = put.as_ref().map_or(0, |(_, lease)| *lease);
            let operation = match put {
                Some((value, lease)) => {
                    self.encrypted_put(resource, PutRequest { key: key_bytes.clone(), value, lease, ..PutRequest::default() })?
                }
                None => Request::RequestDeleteRange(DeleteRangeRequest { key: key_bytes.clone(), ..DeleteRangeRequest::default() }),
            };
            let read_back = Request::RequestRange(RangeRequest { key: key_bytes.clone(), ..RangeRequest::default() });
            let mut request = TxnRequest {
                compare: vec![mod_revision_equals(key_bytes, revision)],
                success: vec![RequestOp { request: Some(operation) }],
                failure: vec![RequestOp { request: Some(read_back) }],
            };
            request.compare.extend(extra_ops.preconditions().iter().map(|(_, condition)| condition.clone()));
            // Creating a quota that already exists can charge that same quota. The result must be AlreadyExists, not a duplicate-key error.
            for (resource, put) in extra_ops.puts().iter().filter(|(_, put)| put.key != key.as_bytes()) {
                request.success.push(RequestOp { request: Some(self.encrypted_put(resource, put.clone())?) });
            }
            let response = self.store().txn(request, options.fence).await;
            if matches!(response, Err(tricorn_store::Error::Refused(tricorn_mvcc::Error::LeaseNotFound))) {
                self.leases().invalidate(lease).await;
                return Ok(TxnOutcome::PreconditionFailed);
            }
            let response = response.map_err(|error| write_error(key, &error))?;
            let at = response.header.as_ref().map_or(0, |header| header.revision);
            if response.succeeded {
                // A cache that starts later lists this write anyway.
                if let Some(cache) = self.started_cache(resource) {
                    cache.last_local_write.fetch_max(at, Ordering::Relaxed);
                }
                // The next write probably updates the same extra objects, and would have to retry if it read them stale.
                let _best_effort = self.wait_for_caches(extra_ops.puts().iter().map(|(resource, _)| resource), at).await;
                return Ok(TxnOutcome::Committed(at));
            }
            let now = current_value(response);
            if now.as_ref().map_or(0, |kv| kv.mod_revision) != revision {
                return Ok(TxnOutcome::Conflict(now));
            }
            // The retry must not read the same stale objects from the caches.
            self.wait_for_caches(extra_ops.preconditions().iter().map(|(resource, _)| resource), at).await?;
            Ok(TxnOutcome::PreconditionFailed)
        })
    }

    fn encrypted_put(&self, resource: &StoredResource, put: PutRequest) -> Result<Request, Status> {
        Ok(Request::RequestPut(PutRequest { value: self.encryption().encrypt(resource, &put.key, put.value)?, ..put }))
    }

    /// Waits until the watch caches of `resources` have reached `revision`.
    async fn wait_for_caches(&self, resources: impl Iterator<Item = &StoredResource>, revision: i64) -> Result<(), Status> {
        for resource in resources {
            self.cache(resource).wait_for(revision).await?;
        }
        Ok(())
    }
}

fn too_many_conflicts(resource: &StoredResource, name: &str) -> Status {
    Status::conflict(&resource.group, &resource.plural, name, "the object keeps being modified by others; please try again")
}

fn current_value(response: TxnResponse) -> Option<KeyValue> {
    match response.responses.into_iter().next()?.response? {
        Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

/// Builds the object that a successful write returns.
fn written_object(key: &str, value: &Value, stored: &[u8], revision: i64) -> Result<Arc<Object>, Status> {
    Object::from_encoded(key.into(), value, stored, revision).map(Arc::new).map_err(|error| encode_error(key, &error))
}
