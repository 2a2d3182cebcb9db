//! What keeps one cache up to date: reads the resource once, then follows the store's watch; begins again where that breaks.

use super::Cache;
use super::change::{Change, ChangeKind};
use super::news::News;
use super::state::RING_FLOOR;
use crate::encryption::Encryption;
use crate::keys::{StoredResource, prefix_end};
use crate::object::Object;
use crate::pages;
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use std::iter;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::mvccpb::{Event, KeyValue};
use tricorn_store::{Store, WatchMessage, WatchOptions};

/// So much of a resource is read at once.
const FILL_BYTES: usize = 8 << 20;

/// Pause before the cache is filled again after its watch broke.
const REFILL_PAUSE: Duration = Duration::from_millis(200);

/// Pause on top of that where something could not be decrypted.
const TROUBLE_PAUSE: Duration = Duration::from_secs(1);

/// A cache that is forgotten is fed for so long: its watches tell of the last deletions, and requests that are under way end.
const LINGER: Duration = Duration::from_secs(5);

/// A change stays in the ring for so long, or twice as long, unless others push it out sooner. Who asks for it later is served by the store.
const RING_TIME: Duration = Duration::from_secs(120);

/// No further revision is taken together with so many events. The ring always has room for them, and for as many more.
const TOGETHER: usize = RING_FLOOR / 2;

/// Feeds the cache until it is forgotten, or the task is dropped.
pub(crate) async fn run(store: Store, encryption: Encryption, cache: Arc<Cache>) {
    let forgotten = async {
        cache.forgotten.notified().await;
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        () = feed(&store, &encryption, &cache) => {}
        () = age(&cache) => {}
        () = forgotten => cache.end_watches(),
    }
}

/// Lets old changes go. Else each resource that was ever busy would keep megabytes of objects that are long gone.
async fn age(cache: &Cache) {
    loop {
        let end = cache.state.read().end();
        tokio::time::sleep(RING_TIME).await;
        let _freed_without_the_lock = cache.state.write().take_before(end);
    }
}

async fn feed(store: &Store, encryption: &Encryption, cache: &Cache) {
    loop {
        // A cache that nobody feeds would go on answering with what it has.
        let following = AssertUnwindSafe(follow(store, Reader { encryption, resource: &cache.resource }, cache)).catch_unwind();
        match following.await.unwrap_or_else(|_| Err(Status::internal("the task that feeds it has panicked"))) {
            // It has been said why, and trying again is much work.
            Err(_) if cache.check().is_err() => tokio::time::sleep(TROUBLE_PAUSE).await,
            Err(error) if cache.is_ready() => {
                tracing::warn!(prefix = %cache.resource.prefix, %error, "the cache lost its watch of the store and is filled again");
            }
            // There is no leader yet; the store says so, and there are many caches.
            Err(error) => tracing::debug!(prefix = %cache.resource.prefix, %error, "the cache could not be filled yet"),
            Ok(()) => {}
        }
        tokio::time::sleep(REFILL_PAUSE).await;
    }
}

async fn follow(store: &Store, reader: Reader<'_>, cache: &Cache) -> Result<(), Status> {
    let prefix = Bytes::copy_from_slice(cache.resource.prefix.as_bytes());
    let range_end = Bytes::from(prefix_end(&prefix));
    // As of now, not as of what this member has: one that has just been started again may not know yet who has lost a right, or that there is a quota,
    // and who decides by the cache asks for no revision.
    let request = RangeRequest { key: prefix.clone(), range_end: range_end.clone(), ..RangeRequest::default() };
    let (mut reconfigured, mut was_encrypted) = (reader.encryption.changes(), reader.encryption.concerns(reader.resource));
    let objects_of = |kvs| reader.all(kvs).inspect_err(|refusal| cache.set_trouble(Some(refusal)));
    let read_all = || pages::all(store, &request, FILL_BYTES, objects_of);
    let (revision, objects) = read_all().await?;
    // The watch exists before the first reader is let in, so that nobody waits for a revision that it would not report.
    let options = WatchOptions { key: prefix, range_end, start_revision: revision + 1, ..WatchOptions::default() };
    let mut watcher = store.watch(options);
    cache.set_trouble(None);
    cache.change(|state| state.fill(revision, objects));
    let mut news = News::new();
    loop {
        let message = tokio::select! {
            message = watcher.next() => message,
            () = news.age() => continue,
            () = cache.progress_wanted() => {
                watcher.request_progress();
                continue;
            }
            // A key that is taken away too early is missed now, while somebody still has it, and not at a restart weeks later.
            Ok(()) = reconfigured.changed() => {
                if std::mem::replace(&mut was_encrypted, reader.encryption.concerns(reader.resource)) || was_encrypted {
                    read_all().await?;
                }
                continue;
            }
        };
        let first = message.ok_or_else(|| Status::internal("the watch ended"))?;
        take(reader, cache, &mut news, iter::once(first).chain(iter::from_fn(|| watcher.at_hand()))).await?;
    }
}

/// Takes some of the messages as one change of the cache: watchers are woken once for what was applied together, and all are told the same.
async fn take(reader: Reader<'_>, cache: &Cache, news: &mut News, mut messages: impl Iterator<Item = WatchMessage>) -> Result<(), Status> {
    // Parsing is done before the lock is taken.
    let (mut parsed, mut reached) = (Vec::new(), 0);
    while parsed.len() < TOGETHER
        && let Some(message) = messages.next()
    {
        match message {
            WatchMessage::Events { revision, events } => {
                for event in events.iter() {
                    let Some(kv) = &event.kv else { continue };
                    // What has become no object is gone, as it is for a server that starts now.
                    let written = if event.r#type() == EventType::Put { reader.one(kv).await } else { Ok(None) };
                    parsed.push((revision, kv.key.clone(), written.inspect_err(|refusal| cache.set_trouble(Some(refusal)))?));
                }
                reached = revision;
            }
            WatchMessage::Progress { revision } => {
                reached = revision;
                // Somebody waits for it.
                break;
            }
            WatchMessage::Canceled { reason, .. } => return Err(Status::internal(reason)),
        }
    }
    for object in parsed.iter().filter_map(|(.., written)| written.as_ref()) {
        news.add(object);
        cache.bells.look_ahead(object);
    }
    cache.change(|state| {
        for (revision, key, written) in parsed {
            if let Some(object) = written {
                state.put(object);
            } else if let Some(last) = str::from_utf8(&key).ok().and_then(|key| state.delete(key, revision)) {
                news.add(&last);
            }
        }
        state.advance(reached);
    });
    Ok(())
}

/// Makes objects of what the store holds of one resource.
///
/// What cannot be decrypted is an error: it is an object, and who got a list without it would take it for deleted. What is no JSON is no object: it is
/// reported and left out.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    pub encryption: &'a Encryption,
    pub resource: &'a StoredResource,
}

impl Reader<'_> {
    pub(crate) async fn one(self, kv: &KeyValue) -> Result<Option<Arc<Object>>, Status> {
        let Ok(key) = str::from_utf8(&kv.key) else { return Ok(None) };
        let text = self.encryption.open(self.resource, &kv.key, &kv.value).await?;
        let object = Object::decode(key.into(), &text, kv.mod_revision);
        let object =
            object.inspect_err(|error| tracing::error!(key, %error, "what the store holds is not a JSON object; it is not served"));
        Ok(object.ok().map(Arc::new))
    }

    pub(crate) async fn all(self, kvs: Vec<KeyValue>) -> Result<Vec<Arc<Object>>, Status> {
        let mut objects = Vec::with_capacity(kvs.len());
        for kv in kvs {
            // A hundred thousand take a second.
            tokio::task::consume_budget().await;
            objects.extend(self.one(&kv).await?);
        }
        Ok(objects)
    }

    /// An event of the store's history, with what was there before, as a change.
    pub(crate) async fn change(self, event: &Event) -> Result<Option<Change>, Status> {
        let Some(kv) = &event.kv else { return Ok(None) };
        let previous = match &event.prev_kv {
            Some(previous) => self.one(previous).await?,
            None => None,
        };
        let written = if event.r#type() == EventType::Put { self.one(kv).await? } else { None };
        let (kind, object) = match written {
            Some(_) => (if kv.version == 1 { ChangeKind::Added } else { ChangeKind::Modified }, written),
            None => (ChangeKind::Deleted, previous.as_ref().and_then(|last| last.at(kv.mod_revision).ok()).map(Arc::new)),
        };
        Ok(object.map(|object| Change::new(kv.mod_revision, kind, object, previous)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn old_changes_go_but_for_the_last_few() {
        let cache = Cache::new(StoredResource::builtin("", "configmaps", true));
        let write = |revisions: std::ops::RangeInclusive<i64>| {
            let object = |revision| Arc::new(Object::decode("a".into(), br#"{"metadata":{}}"#, revision).unwrap());
            cache.change(|state| revisions.for_each(|revision| state.put(object(revision))));
        };
        let gone_after = async |time| {
            tokio::time::sleep(time).await;
            cache.state.read().complete_since()
        };
        let play = async {
            gone_after(RING_TIME / 2).await;
            write(1..=300);
            assert_eq!(gone_after(RING_TIME).await, 0);
            write(301..=500);
            assert_eq!(gone_after(RING_TIME).await, 300);
            for _ in 0..2 {
                assert_eq!(gone_after(RING_TIME).await, 500 - RING_FLOOR as i64);
            }
        };
        tokio::select! {
            () = age(&cache) => panic!("it has ended"),
            () = play => {}
        }
        let state = cache.state.read();
        assert_eq!(state.all_from(state.position_after(490).unwrap()).unwrap().next().unwrap().revision, 491);
    }

    #[tokio::test]
    async fn revisions_that_are_taken_together_keep_their_numbers_and_none_is_lost_behind_them() {
        let (cache, encryption) = (Cache::new(StoredResource::builtin("", "configmaps", true)), Encryption::default());
        let reader = Reader { encryption: &encryption, resource: cache.resource() };
        // One object comes and goes.
        let message = |revision| {
            let key = cache.resource().key("n", "a").into();
            let kv = Some(KeyValue { key, value: r#"{"metadata":{}}"#.into(), mod_revision: revision, ..KeyValue::default() });
            let kind = if revision % 2 == 1 { EventType::Put } else { EventType::Delete };
            WatchMessage::Events { revision, events: vec![Event { r#type: kind.into(), kv, prev_kv: None }].into() }
        };
        let mut messages = (1..=40).map(message).chain([WatchMessage::Progress { revision: 50 }, message(51)]);
        for reached in [32, 50, 51] {
            take(reader, &cache, &mut News::new(), &mut messages).await.unwrap();
            assert_eq!(cache.revision(), reached);
        }
        let told: Vec<i64> = cache.state.read().all_from(0).unwrap().map(|change| change.object.revision()).collect();
        assert_eq!(told, Vec::from_iter((1..=40).chain([51])));
    }
}
