#![allow(clippy::unwrap_used)]
use super::*;
use futures::poll;
use serde_json::json;
use std::pin::pin;
use tokio::sync::Semaphore;
use tricorn_registry::{Freshness, StoredResource, WriteOptions};

/// A cache whose conversions each wait for a permit.
struct Fixture {
    cache: Arc<Cache>,
    permits: Arc<Semaphore>,
    /// The size of each batch that was started.
    batches: Arc<Mutex<Vec<usize>>>,
}

impl Fixture {
    fn new(capacity_bytes: usize, permits: usize) -> Self {
        Self { cache: Arc::new(Cache::new(capacity_bytes)), permits: Arc::new(Semaphore::new(permits)), batches: Arc::default() }
    }

    /// Converts `objects` to `v2`, and returns the batch sizes so far.
    async fn convert(&self, objects: &[Arc<Object>]) -> Vec<usize> {
        let convert = |objects: Vec<Arc<Object>>| {
            let (permits, batches) = (self.permits.clone(), self.batches.clone());
            async move {
                batches.lock().push(objects.len());
                permits.acquire().await.unwrap().forget();
                let converted = |object: &Arc<Object>| object.with_content(&json!({"apiVersion": "v2", "metadata": {}})).unwrap();
                Ok(objects.iter().map(converted).map(Arc::new).collect())
            }
            .boxed()
        };
        let mut converted = objects.to_vec();
        self.cache.convert(&Destination { webhook: 0, api_version: "v2".into() }, &mut converted, &convert).await.unwrap();
        assert!(converted.iter().zip(objects).all(|(new, old)| new.api_version() == "v2" && new.key() == old.key()));
        self.batches.lock().clone()
    }
}

/// Stores one object for each pair of a version and a number of padding bytes.
async fn stored(objects: impl IntoIterator<Item = (&str, usize)>) -> Vec<Arc<Object>> {
    let (api, resource) = (crate::testing::TestApi::start().await, StoredResource::custom("sea.example", "crowns", false));
    for (number, (version, padding)) in objects.into_iter().enumerate() {
        let name = format!("{number:04}");
        let value = json!({"apiVersion": version, "metadata": {"name": name}, "padding": "x".repeat(padding)});
        api.server.storage.registry.create(&resource, "", &name, value, WriteOptions::default()).await.unwrap();
    }
    let all = api.server.storage.list_all(&resource, Freshness::Latest).await.unwrap();
    api.stop().await;
    all
}

#[tokio::test]
async fn batches_are_bounded_and_hold_one_version() {
    let mixed = [("v1", 200 << 10), ("v0", 0), ("v2", 0), ("v1", 200 << 10), ("v0", 0), ("v1", 600 << 10)];
    let objects = stored(mixed.into_iter().chain([("v3", 0); MAX_BATCH_OBJECTS + 1])).await;
    assert_eq!(Fixture::new(usize::MAX, 100).convert(&objects).await, [2, 2, 1, MAX_BATCH_OBJECTS, 1]);
}

#[tokio::test]
async fn a_batch_is_shared_and_outlives_the_reader_that_started_it() {
    let (fixture, objects) = (Fixture::new(usize::MAX, 0), stored([("v1", 0); 3]).await);
    let (mut first, mut second) = (Box::pin(fixture.convert(&objects[..2])), pin!(fixture.convert(&objects)));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    drop(first);
    fixture.permits.add_permits(2);
    assert_eq!(second.await, [2, 1]);
    assert_eq!(fixture.convert(&objects).await, [2, 1]);
}

#[tokio::test]
async fn an_abandoned_batch_leaves_nothing_behind() {
    let (fixture, objects) = (Fixture::new(usize::MAX, 0), stored([("v1", 0); 2]).await);
    assert!(fixture.convert(&objects).now_or_never().is_none());
    assert!(fixture.cache.state.lock().pending.is_empty());
    fixture.permits.add_permits(1);
    assert_eq!(fixture.convert(&objects).await, [2, 2]);
}

#[tokio::test]
async fn one_object_does_not_wait_for_a_list() {
    let (fixture, objects) = (Fixture::new(usize::MAX, 0), stored([("v1", 0); 2]).await);
    let [mut list, mut get, mut other_get] = [&objects, &objects[..1], &objects[..1]].map(|objects| Box::pin(fixture.convert(objects)));
    assert!(poll!(&mut list).is_pending() && poll!(&mut get).is_pending() && poll!(&mut other_get).is_pending());
    assert_eq!(*fixture.batches.lock(), [2, 1]);
}

#[tokio::test]
async fn eviction_keeps_the_size_bounded_and_spares_what_is_read() {
    let (capacity, objects) = (35_000, stored([("v1", 10_000); 8]).await);
    let fixture = Fixture::new(capacity, 100);
    for (number, object) in objects.chunks(1).enumerate() {
        fixture.convert(object).await;
        assert_eq!(fixture.convert(&objects[..1]).await.len(), number + 1);
        assert!(fixture.cache.state.lock().bytes <= capacity);
    }
    assert_eq!(fixture.convert(&objects[1..2]).await.len(), objects.len() + 1);
    fixture.cache.remove_all_of(0);
    let state = fixture.cache.state.lock();
    assert_eq!((state.bytes, state.entries.len(), state.order.len()), (0, 0, 0));
}
