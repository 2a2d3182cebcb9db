//! Object workload: creates, conditionally updates and deletes ConfigMaps. An informer on each server must end equal to the store.

use super::{RequiredApi, Worker, Workload};
use crate::check::kubernetes::informer::{Cache, FINAL_LIST, FinalList, INFORMER, Informer};
use crate::check::kubernetes::object::{CREATE, Create, DELETE, Delete, Found, GET, UPDATE, Update, Written};
use crate::history::{Process, Recorder};
use crate::target::{System, version};
use async_trait::async_trait;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::watcher::{self, Event};
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const OBJECTS: u32 = 6;
const VALUE: &str = "value";
const RESOURCE: &str = "configmaps";
/// The first process number for informers, far above those of clients.
const FIRST_PROCESS: u64 = 1_000_000;
/// How long an informer gets to catch up at the end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

static NEXT: AtomicI64 = AtomicI64::new(1);

/// The `objects` workload.
pub struct Objects;

fn object(name: &str, value: i64, resource_version: Option<i64>) -> ConfigMap {
    let mut object = ConfigMap::default();
    object.metadata.name = Some(name.to_owned());
    object.metadata.resource_version = resource_version.map(|version| version.to_string());
    object.data = Some(BTreeMap::from([(VALUE.to_owned(), value.to_string())]));
    object
}

async fn get(worker: &mut Worker, name: &str) -> Option<Found> {
    let request = Delete { name: name.to_owned() };
    let found = worker.perform_api(GET, &request, async |api| {
        let found = api.get(name).await?;
        let value = |object: &ConfigMap| object.data.as_ref().and_then(|data| data.get(VALUE)?.parse().ok()).unwrap_or(0);
        Ok(found.map_or(Found::default(), |object| Found { resource_version: version(&object), value: value(&object) }))
    });
    found.await
}

async fn inform(system: &dyn System, recorder: &Recorder, number: usize, stop: CancellationToken) {
    let node = system.names()[number].clone();
    let Some(cluster) = system.api() else { return };
    let Ok(client) = cluster.client(&node).await else { return };
    let mut cache = Cache::default();
    let (mut listing, mut has_listed) = (BTreeMap::new(), true);
    let mut events = watcher::watcher(client.objects.clone(), watcher::Config::default()).boxed();
    let leave = async {
        stop.cancelled().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::pin!(leave);
    loop {
        let event = tokio::select! {
            () = &mut leave => break,
            event = events.next() => event,
        };
        let name = |object: &ConfigMap| object.metadata.name.clone().unwrap_or_default();
        if let Some(Ok(Event::Apply(object) | Event::Delete(object))) = &event {
            let goes_on = !std::mem::take(&mut has_listed);
            let first = cache.watched.pop_if(|_| goes_on).map_or(version(object), |(first, _)| first);
            cache.watched.push((first, version(object)));
        }
        match event {
            Some(Ok(Event::Apply(object))) => {
                cache.objects.insert(name(&object), version(&object));
                cache.seen.push((name(&object), version(&object)));
                cache.revision = cache.revision.max(version(&object));
            }
            Some(Ok(Event::Delete(object))) => {
                cache.objects.remove(&name(&object));
                cache.seen.push((name(&object), version(&object)));
                cache.revision = cache.revision.max(version(&object));
            }
            Some(Ok(Event::Init)) => listing.clear(),
            Some(Ok(Event::InitApply(object))) => {
                cache.seen.push((name(&object), version(&object)));
                cache.revision = cache.revision.max(version(&object));
                listing.insert(name(&object), version(&object));
            }
            Some(Ok(Event::InitDone)) => (cache.objects, has_listed) = (std::mem::take(&mut listing), true),
            // The watcher tries again by itself; its server may be down.
            Some(Err(_)) => tokio::time::sleep(RETRY_DELAY).await,
            None => break,
        }
    }
    let request = Informer { informer: format!("{node}-{RESOURCE}"), resource: RESOURCE.into() };
    recorder.invoke(Process::Client(FIRST_PROCESS + number as u64), Some(&node), INFORMER, &request).ok(&cache);
}

#[async_trait]
impl Workload for Objects {
    fn name(&self) -> &'static str {
        "objects"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    async fn step(&self, worker: &mut Worker) {
        let name = format!("o{}", worker.rng.random_range(0..OBJECTS));
        let Some(found) = get(worker, &name).await else { return };
        let value = NEXT.fetch_add(1, Ordering::Relaxed);
        if found.resource_version == 0 {
            let request = Create { name: name.clone(), by: format!("{}", worker.number) };
            let made = async |api: &crate::target::ApiClient| {
                let made = api.create(&object(&name, value, None)).await?;
                Ok(Written { resource_version: version(&made) })
            };
            worker.perform_api(CREATE, &request, made).await;
        } else if worker.rng.random_bool(0.15) {
            worker.perform_api(DELETE, &Delete { name: name.clone() }, async |api| api.delete(&name).await).await;
        } else {
            let request = Update { name: name.clone(), resource_version: found.resource_version, value };
            let changed = async |api: &crate::target::ApiClient| {
                let changed = api.replace(&name, &object(&name, value, Some(found.resource_version))).await?;
                Ok(Written { resource_version: version(&changed) })
            };
            worker.perform_api(UPDATE, &request, changed).await;
        }
    }

    async fn background(&self, system: Arc<dyn System>, recorder: Recorder, stop: CancellationToken) {
        let informers = (0..system.names().len()).map(|number| inform(system.as_ref(), &recorder, number, stop.clone()));
        futures::future::join_all(informers).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        let request = FinalList { resource: RESOURCE.into() };
        let final_list = worker.perform_api(FINAL_LIST, &request, async |api| {
            let (revision, items) = api.list().await?;
            let objects = items.iter().map(|object| (object.metadata.name.clone().unwrap_or_default(), version(object))).collect();
            Ok(Cache { revision, objects, ..Cache::default() })
        });
        final_list.await;
    }
}
