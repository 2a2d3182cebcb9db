//! The cacher keeps one watch cache up to date. It lists the resource, follows a watch of the store, and relists when the watch fails.

use super::WatchCache;
use super::decoded_events::DecodedEvents;
use super::state::MIN_RING_CHANGES;
use crate::decoder::Decoder;
use crate::encryption::Encryption;
use crate::keys::prefix_end;
use crate::range_pager;
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use std::iter;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::mvccpb::event::EventType;
use tricorn_store::{Store, WatchMessage, WatchOptions};

/// The page size of a list.
const LIST_PAGE_BYTES: usize = 8 << 20;

/// The delay before a relist.
const RELIST_DELAY: Duration = Duration::from_millis(200);

/// An additional delay if an object could not be decrypted.
const DECRYPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a dropped cache is still updated, so that its watches deliver the last deletions and requests in flight finish.
const DRAIN_PERIOD: Duration = Duration::from_secs(5);

/// A change stays in the ring buffer for one to two times this long, unless newer ones push it out. After that it is read from the store.
const RING_RETENTION: Duration = Duration::from_secs(120);

/// An update of the cache takes no further revision once it has this many events. The ring buffer always holds twice as many.
const MAX_EVENTS_PER_UPDATE: usize = MIN_RING_CHANGES / 2;

/// Updates `cache` until the registry drops it or the task is aborted.
pub(crate) async fn run(store: Store, encryption: Encryption, cache: Arc<WatchCache>) {
    let dropped = async {
        cache.dropped.notified().await;
        tokio::time::sleep(DRAIN_PERIOD).await;
    };
    tokio::select! {
        () = sync_forever(&store, &encryption, &cache) => {}
        () = expire_changes(&cache) => {}
        () = dropped => cache.end_watches(),
    }
}

/// Expires old changes. Otherwise every resource that was once busy would keep megabytes of obsolete objects.
async fn expire_changes(cache: &WatchCache) {
    loop {
        let end = cache.state.read().end();
        tokio::time::sleep(RING_RETENTION).await;
        let _freed_without_the_lock = cache.state.write().take_before(end);
    }
}

async fn sync_forever(store: &Store, encryption: &Encryption, cache: &WatchCache) {
    let decoder = Decoder { encryption, resource: &cache.resource };
    let mut warned = false;
    loop {
        // Survive a panic: without its cacher, the cache would serve stale objects forever.
        let result = AssertUnwindSafe(list_and_watch(store, decoder, cache, &mut warned)).catch_unwind().await;
        match result.unwrap_or_else(|_| Err(Status::internal("the cacher panicked"))) {
            // The decryption error is already logged, and a relist is expensive.
            Err(_) if cache.check_decryptable().is_err() => tokio::time::sleep(DECRYPT_RETRY_DELAY).await,
            Err(error) if cache.is_ready() && !warned => {
                warned = true;
                tracing::warn!(prefix = %cache.resource.prefix, %error, "the watch cache lost its watch of the store; relisting");
            }
            // Usually there is no leader. The store logs that once, while there are many caches.
            Err(error) => tracing::debug!(prefix = %cache.resource.prefix, %error, "failed to list objects for the watch cache"),
            Ok(()) => {}
        }
        tokio::time::sleep(RELIST_DELAY).await;
    }
}

/// Lists the resource and applies its watch until that fails. If `warned` is set, a successful list logs the recovery and clears it.
async fn list_and_watch(store: &Store, decoder: Decoder<'_>, cache: &WatchCache, warned: &mut bool) -> Result<(), Status> {
    let prefix = Bytes::copy_from_slice(cache.resource.prefix.as_bytes());
    let range_end = Bytes::from(prefix_end(&prefix));
    // The list is linearizable. Authorization and admission read the cache without asking for a revision, and a member that has just restarted
    // may not yet have applied a revoked role binding or a new quota.
    let request = RangeRequest { key: prefix.clone(), range_end: range_end.clone(), ..RangeRequest::default() };
    let (mut reconfigured, mut was_encrypted) = (decoder.encryption.subscribe(), decoder.encryption.applies_to(decoder.resource));
    let decode_page = |kvs| decoder.decode_all(kvs).inspect_err(|error| cache.set_decrypt_error(Some(error)));
    let read_all = || range_pager::read_all(store, &request, LIST_PAGE_BYTES, decode_page);
    let (revision, objects) = read_all().await?;
    // Start the watch before the cache becomes ready, so that no read waits for a revision that the watch would not report.
    let options = WatchOptions { key: prefix, range_end, start_revision: revision + 1, ..WatchOptions::default() };
    let mut watcher = store.watch(options);
    cache.set_decrypt_error(None);
    cache.modify(|state| state.replace(revision, objects));
    if std::mem::take(warned) {
        tracing::info!(prefix = %cache.resource.prefix, "the watch cache is in sync with the store again");
    }
    let mut decoded_events = DecodedEvents::new();
    loop {
        let message = tokio::select! {
            message = watcher.next() => message,
            () = decoded_events.evict_next() => continue,
            () = cache.progress_requested() => {
                watcher.request_progress();
                continue;
            }
            // Decrypt everything again. A key that was removed too early must be noticed while the operator still has it, not at a restart
            // weeks later.
            Ok(()) = reconfigured.changed() => {
                if std::mem::replace(&mut was_encrypted, decoder.encryption.applies_to(decoder.resource)) || was_encrypted {
                    read_all().await?;
                }
                continue;
            }
        };
        let first = message.ok_or_else(|| Status::internal("the store closed the watch"))?;
        apply_messages(decoder, cache, &mut decoded_events, iter::once(first).chain(iter::from_fn(|| watcher.try_next()))).await?;
    }
}

/// Applies the next few `messages` as one update of the cache, so that watchers are woken once and get the same batch.
async fn apply_messages(
    decoder: Decoder<'_>,
    cache: &WatchCache,
    decoded_events: &mut DecodedEvents,
    mut messages: impl Iterator<Item = WatchMessage>,
) -> Result<(), Status> {
    // Decode before taking the lock.
    let (mut parsed, mut reached) = (Vec::new(), 0);
    while parsed.len() < MAX_EVENTS_PER_UPDATE
        && let Some(message) = messages.next()
    {
        match message {
            WatchMessage::Events { revision, events } => {
                for event in events.iter() {
                    let Some(kv) = &event.kv else { continue };
                    // A value that is not a JSON object counts as a deletion, which matches what a fresh list would return.
                    let written = if event.r#type() == EventType::Put { decoder.decode(kv).await } else { Ok(None) };
                    parsed.push((revision, kv.key.clone(), written.inspect_err(|error| cache.set_decrypt_error(Some(error)))?));
                }
                reached = revision;
            }
            WatchMessage::Progress { revision } => {
                reached = revision;
                // A read is waiting for this revision.
                break;
            }
            WatchMessage::Canceled { reason, .. } => return Err(Status::internal(reason)),
        }
    }
    for object in parsed.iter().filter_map(|(.., written)| written.as_ref()) {
        decoded_events.add(object);
        cache.watcher_index.prefetch_fields(object);
    }
    cache.modify(|state| {
        for (revision, key, written) in parsed {
            if let Some(object) = written {
                state.put(object);
            } else if let Some(last) = str::from_utf8(&key).ok().and_then(|key| state.delete(key, revision)) {
                decoded_events.add(&last);
            }
        }
        state.advance(reached);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::keys::StoredResource;
    use crate::object::Object;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    #[tokio::test(start_paused = true)]
    async fn old_changes_expire_down_to_the_minimum() {
        let cache = WatchCache::new(StoredResource::builtin("", "configmaps", true));
        let write = |revisions: std::ops::RangeInclusive<i64>| {
            let object = |revision| Arc::new(Object::decode("a".into(), br#"{"metadata":{}}"#, revision).unwrap());
            cache.modify(|state| revisions.for_each(|revision| state.put(object(revision))));
        };
        let expired_after = async |time| {
            tokio::time::sleep(time).await;
            cache.state.read().complete_since()
        };
        let scenario = async {
            expired_after(RING_RETENTION / 2).await;
            write(1..=300);
            assert_eq!(expired_after(RING_RETENTION).await, 0);
            write(301..=500);
            assert_eq!(expired_after(RING_RETENTION).await, 300);
            for _ in 0..2 {
                assert_eq!(expired_after(RING_RETENTION).await, 500 - MIN_RING_CHANGES as i64);
            }
        };
        tokio::select! {
            () = expire_changes(&cache) => panic!("the expiry loop ended"),
            () = scenario => {}
        }
        let state = cache.state.read();
        assert_eq!(state.all_from(state.position_after(490).unwrap()).unwrap().next().unwrap().revision, 491);
    }

    #[tokio::test]
    async fn batched_messages_keep_their_revisions_and_none_is_lost() {
        let (cache, encryption) = (WatchCache::new(StoredResource::builtin("", "configmaps", true)), Encryption::default());
        let decoder = Decoder { encryption: &encryption, resource: cache.resource() };
        // One object is created and deleted in turn.
        let message = |revision| {
            let key = cache.resource().key("n", "a").into();
            let kv = Some(KeyValue { key, value: r#"{"metadata":{}}"#.into(), mod_revision: revision, ..KeyValue::default() });
            let kind = if revision % 2 == 1 { EventType::Put } else { EventType::Delete };
            WatchMessage::Events { revision, events: vec![Event { r#type: kind.into(), kv, prev_kv: None }].into() }
        };
        let mut messages = (1..=40).map(message).chain([WatchMessage::Progress { revision: 50 }, message(51)]);
        for reached in [32, 50, 51] {
            apply_messages(decoder, &cache, &mut DecodedEvents::new(), &mut messages).await.unwrap();
            assert_eq!(cache.revision(), reached);
        }
        let revisions: Vec<i64> = cache.state.read().all_from(0).unwrap().map(|change| change.object.revision()).collect();
        assert_eq!(revisions, Vec::from_iter((1..=40).chain([51])));
    }
}
