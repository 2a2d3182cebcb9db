//! Changing objects without losing anybody else's change: every write is one store transaction that holds only if the object is still what it
//! was when the change was made.

use crate::beside::{Beside, unchanged};
use crate::codec;
use crate::error::write_error;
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
use tricorn_meta::{Status, json};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::response_op::Response;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use tricorn_proto::mvccpb::KeyValue;

/// A change is tried again for so long while others keep changing the object. Of all who try at once one wins, so no number of attempts is enough.
const CONTENTION: Duration = Duration::from_secs(30);

/// How a write is made.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// The write happens in this term of the leader or not at all.
    pub fence: Option<u64>,
    /// Everything is done but the write itself.
    pub dry_run: bool,
}

/// What a change wants with the current object.
#[derive(Debug)]
pub enum Step {
    /// Write this.
    Put(Value),
    /// Write this, and in the same transaction something else.
    PutBeside(Value, Beside),
    /// Delete the object.
    Delete,
    /// Leave it as it is.
    Keep,
}

/// The outcome of one conditional write.
enum Attempt {
    Done(i64),
    /// Somebody was faster; the object as it is now.
    Lost(Option<KeyValue>),
    /// The object is what it was, and what the write depends on beside it is not, such as its lease. It can be read anew.
    LostBeside,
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
        self.create_beside(resource, namespace, name, &value, options, || async { Ok(Beside::default()) }).await
    }

    /// Stores a new object in one transaction with what `beside` says. It is called again when what it was made of has changed meanwhile.
    pub async fn create_beside<F, Fut>(
        &self,
        resource: &StoredResource,
        namespace: &str,
        name: &str,
        value: &Value,
        options: WriteOptions,
        mut beside: F,
    ) -> Result<Arc<Object>, Status>
    where
        F: FnMut() -> Fut + Send,
        Fut: Future<Output = Result<Beside, Status>> + Send,
    {
        let key = resource.key(namespace, name);
        self.started_cache(resource).map_or(Ok(()), |cache| cache.check())?;
        let stored = encode(&key, value)?;
        if options.dry_run {
            beside().await?;
            if self.read(resource, namespace, name).await.is_ok() {
                return Err(Status::already_exists(&resource.group, &resource.plural, name));
            }
            return Object::unstored(value.clone()).map(Arc::new).map_err(|error| unreadable(&key, &error));
        }
        // Since the first loss: before that it may have waited for its turn.
        let mut lost_at: Option<Instant> = None;
        while lost_at.is_none_or(|first| first.elapsed() < CONTENTION) {
            let mut beside = beside().await?;
            if lost_at.is_some() {
                beside.relent();
            }
            let lease = self.lease(resource).await?;
            match self.write(resource, &key, 0, Some((stored.clone(), lease)), &beside, options).await? {
                Attempt::Done(revision) => return written(&key, value, &stored, revision),
                Attempt::Lost(_) => return Err(Status::already_exists(&resource.group, &resource.plural, name)),
                Attempt::LostBeside => lost_at = lost_at.or(Some(Instant::now())),
            }
        }
        Err(contended(resource, name))
    }

    /// Changes an object: `change` is handed the current one and says what to do. It is called again with a newer one when somebody else was faster,
    /// and when it refuses what turns out not to have been the newest. The answer is the object as it is after the change; after a deletion, its last
    /// form with the revision of the deletion.
    pub async fn update<F, Fut>(
        &self,
        resource: &StoredResource,
        namespace: &str,
        name: &str,
        options: WriteOptions,
        mut change: F,
    ) -> Result<Arc<Object>, Status>
    where
        F: FnMut(Arc<Object>) -> Fut + Send,
        Fut: Future<Output = Result<Step, Status>> + Send,
    {
        let key = resource.key(namespace, name);
        let cache = self.cache(resource);
        cache.check()?;
        // Only a write finds out whether the cache had the newest.
        let cached = if cache.is_ready() && !options.dry_run { cache.get(&key) } else { None };
        let mut newest = cached.is_none();
        let mut current = match cached {
            Some(object) => object,
            None => self.read(resource, namespace, name).await?,
        };
        let (begun, mut has_lost_beside) = (Instant::now(), false);
        while begun.elapsed() < CONTENTION {
            current = Arc::new(current.apart());
            let mut step = match change(current.clone()).await {
                Ok(step) => step,
                // What was refused may not have been the newest.
                Err(refusal) if !newest => {
                    let fresh = self.read(resource, namespace, name).await?;
                    newest = true;
                    if fresh.revision() == current.revision() {
                        return Err(refusal);
                    }
                    current = fresh;
                    continue;
                }
                Err(refusal) => return Err(refusal),
            };
            if has_lost_beside && let Step::PutBeside(_, beside) = &mut step {
                beside.relent();
            }
            match self.step(resource, &key, &current, step, options, newest).await? {
                Ok(object) => return Ok(object),
                Err(Some(object)) => {
                    has_lost_beside |= object.revision() == current.revision();
                    current = object;
                    newest = true;
                }
                Err(None) => return Err(Status::not_found(&resource.group, &resource.plural, name)),
            }
        }
        Err(contended(resource, name))
    }

    /// Does one step; the inner error is the object that is there instead of `current`.
    async fn step(
        &self,
        resource: &StoredResource,
        key: &str,
        current: &Arc<Object>,
        step: Step,
        options: WriteOptions,
        newest: bool,
    ) -> Result<Result<Arc<Object>, Option<Arc<Object>>>, Status> {
        let lost = async |kv: Option<KeyValue>| match kv {
            Some(kv) => self.reader(resource).one(&kv).await.map(Err),
            None => Ok(Err(None)),
        };
        let (put, beside) = match step {
            Step::Keep if newest && !self.encryption().concerns(resource) => return Ok(Ok(current.clone())),
            // What is answered must be the newest. And to write an object as it is, is how it comes under a new key.
            Step::Keep => match self.read_key(key).await? {
                Some(kv) if kv.mod_revision == current.revision() => match self.encryption().is_current(resource, &kv.value) {
                    true => return Ok(Ok(current.clone())),
                    false => (Some(Arc::unwrap_or_clone(current.glance())), Beside::default()),
                },
                other => return lost(other).await,
            },
            Step::Put(value) => (Some(value), Beside::default()),
            Step::PutBeside(value, beside) => (Some(value), beside),
            Step::Delete => (None, Beside::default()),
        };
        let stored = put.as_ref().map(|value| encode(key, value)).transpose()?;
        let done = |revision| match put.as_ref().zip(stored.as_ref()) {
            Some((value, stored)) => written(key, value, stored, revision),
            None => current.at(revision).map(Arc::new).map_err(|error| unreadable(key, &error)),
        };
        if options.dry_run {
            return if stored.is_some() { done(current.revision()).map(Ok) } else { Ok(Ok(current.clone())) };
        }
        let put = match &stored {
            Some(stored) => Some((stored.clone(), self.lease(resource).await?)),
            None => None,
        };
        match self.write(resource, key, current.revision(), put, &beside, options).await? {
            Attempt::Done(revision) => done(revision).map(Ok),
            Attempt::Lost(kv) => lost(kv).await,
            Attempt::LostBeside => Ok(Err(Some(current.clone()))),
        }
    }

    async fn lease(&self, resource: &StoredResource) -> Result<i64, Status> {
        match resource.time_to_live {
            Some(time_to_live) => self.leases().get(time_to_live, |request| self.store().lease_grant(request)).await,
            None => Ok(0),
        }
    }

    /// Puts or (`None`) deletes the key if it is still as `revision` left it; 0: if it is not there. What is beside it is written with it.
    fn write<'a>(
        &'a self,
        resource: &'a StoredResource,
        key: &'a str,
        revision: i64,
        put: Option<(Bytes, i64)>,
        beside: &'a Beside,
        options: WriteOptions,
    ) -> BoxFuture<'a, Result<Attempt, Status>> {
        Box::pin(async move {
            let key_bytes = Bytes::copy_from_slice(key.as_bytes());
            let lease = put.as_ref().map_or(0, |(_, lease)| *lease);
            let operation = match put {
                Some((value, lease)) => {
                    self.sealed(resource, PutRequest { key: key_bytes.clone(), value, lease, ..PutRequest::default() })?
                }
                None => Request::RequestDeleteRange(DeleteRangeRequest { key: key_bytes.clone(), ..DeleteRangeRequest::default() }),
            };
            let look = Request::RequestRange(RangeRequest { key: key_bytes.clone(), ..RangeRequest::default() });
            let mut request = TxnRequest {
                compare: vec![unchanged(key_bytes, revision)],
                success: vec![RequestOp { request: Some(operation) }],
                failure: vec![RequestOp { request: Some(look) }],
            };
            request.compare.extend(beside.conditions().iter().map(|(_, condition)| condition.clone()));
            // A quota that is made once more is charged to itself. That it is there already is the answer, not that one key is put twice.
            for (resource, put) in beside.puts().iter().filter(|(_, put)| put.key != key.as_bytes()) {
                request.success.push(RequestOp { request: Some(self.sealed(resource, put.clone())?) });
            }
            let answer = self.store().txn(request, options.fence).await;
            if matches!(answer, Err(tricorn_store::Error::Refused(tricorn_mvcc::Error::LeaseNotFound))) {
                self.leases().forget(lease).await;
                return Ok(Attempt::LostBeside);
            }
            let answer = answer.map_err(|error| write_error(key, &error))?;
            let at = answer.header.as_ref().map_or(0, |header| header.revision);
            if answer.succeeded {
                // A cache that starts later begins with all that has been written.
                if let Some(cache) = self.started_cache(resource) {
                    cache.written.fetch_max(at, Ordering::Relaxed);
                }
                // Whoever is next changes the same, and should not have to try twice.
                let _seen = self.see(beside.puts().iter().map(|(resource, _)| resource), at).await;
                return Ok(Attempt::Done(at));
            }
            let now = found(answer);
            if now.as_ref().map_or(0, |kv| kv.mod_revision) != revision {
                return Ok(Attempt::Lost(now));
            }
            // Whoever looks again must not see what has just been refused.
            self.see(beside.conditions().iter().map(|(resource, _)| resource), at).await?;
            Ok(Attempt::LostBeside)
        })
    }

    fn sealed(&self, resource: &StoredResource, put: PutRequest) -> Result<Request, Status> {
        Ok(Request::RequestPut(PutRequest { value: self.encryption().seal(resource, &put.key, put.value)?, ..put }))
    }

    /// Waits until the caches show these resources as they were at `revision`, or later.
    async fn see(&self, resources: impl Iterator<Item = &StoredResource>, revision: i64) -> Result<(), Status> {
        for resource in resources {
            self.cache(resource).wait_for(revision).await?;
        }
        Ok(())
    }
}

fn contended(resource: &StoredResource, name: &str) -> Status {
    Status::conflict(&resource.group, &resource.plural, name, "the object keeps being modified by others; please try again")
}

fn found(answer: TxnResponse) -> Option<KeyValue> {
    match answer.responses.into_iter().next()?.response? {
        Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

pub(crate) fn encode(key: &str, value: &Value) -> Result<Bytes, Status> {
    // One such object would make every list that it is in unreadable, to the scheduler and the controllers too.
    if let Some(why) = json::unreadable(value) {
        return Err(Status::bad_request(format!("the object, with its managed fields, {why}")));
    }
    codec::encode(value).map_err(|error| unreadable(key, &error))
}

/// An object that has just been written.
fn written(key: &str, value: &Value, stored: &[u8], revision: i64) -> Result<Arc<Object>, Status> {
    Object::written(key.into(), value, stored, revision).map(Arc::new).map_err(|error| unreadable(key, &error))
}

fn unreadable(key: &str, error: &serde_json::Error) -> Status {
    Status::internal(format_args!("write {key} down: {error}"))
}
