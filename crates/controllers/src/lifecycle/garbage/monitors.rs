//! Watches the metadata of every kind that can be deleted, and feeds the graph.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kube::Api;
use kube::core::ApiResource;
use kube::runtime::watcher::{self, Event};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;
use tricorn_client::{Queue, follow};

use super::act::Collector;
use super::graph::{Graph, Identity, Sighting, Wake};
use crate::framework::context::Context;
use crate::framework::discovery::{self, Found};
use crate::framework::metadata::Outline;
use crate::framework::supervise::Failure;

/// Objects that are looked at at a time.
const WORKERS: usize = 20;
/// How long the first lists may take before work begins without some, in seconds; owners are asked for anyway.
const SYNC_SECONDS: u64 = 30;
/// Pause between a change of the kinds that are served and the look at it, in seconds.
const GATHER_SECONDS: u64 = 1;
/// Pause before discovery that failed in part is tried again, in seconds.
const RETRY_SECONDS: u64 = 30;

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), Failure> {
    let collector = Arc::new(Collector {
        client: context.client.clone(),
        graph: Mutex::new(Graph::default()),
        kinds: RwLock::default(),
        deletions: Queue::new("garbage"),
        orphans: Queue::new("orphans"),
    });
    let stop = context.shutdown.child_token();
    // Whichever way this ends, the watches end with it.
    let _guard = stop.clone().drop_guard();
    let mut monitors = Monitors {
        collector: collector.clone(),
        running: HashMap::new(),
        started: 0,
        tasks: TaskTracker::new(),
        changed: Arc::new(Notify::new()),
        stop: stop.clone(),
    };
    let complete = monitors.refresh().await?;
    let synced = async {
        for monitor in monitors.running.values() {
            monitor.listed.cancelled().await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(SYNC_SECONDS), synced).await.is_err() {
        debug!("some kinds could not be listed yet; collecting garbage without them");
    }
    let deleting = {
        let own = collector.clone();
        collector.deletions.clone().run(WORKERS, stop.clone(), move |uid| {
            let own = own.clone();
            async move { own.try_delete(&uid).await }
        })
    };
    let orphaning = {
        let own = collector.clone();
        collector.orphans.clone().run(WORKERS, stop.clone(), move |uid| {
            let own = own.clone();
            async move { own.try_orphan(&uid).await }
        })
    };
    let following = monitors.follow(complete);
    tokio::join!(deleting, orphaning, following);
    Ok(())
}

struct Monitor {
    /// Cancelled when its first list has arrived.
    listed: CancellationToken,
    /// The version in which it watches. It goes on in another as the same monitor, so that the graph keeps who depends on its objects.
    resource: watch::Sender<ApiResource>,
    stop: CancellationToken,
}

struct Monitors {
    collector: Arc<Collector>,
    running: HashMap<(String, String), Monitor>,
    /// How many have been started.
    started: u32,
    tasks: TaskTracker,
    changed: Arc<Notify>,
    stop: CancellationToken,
}

fn is_watched(found: &Found) -> bool {
    found.offers(&["list", "watch", "delete"]) && found.resource.plural != "events"
}

impl Monitors {
    /// Looks again whenever kinds are added or removed.
    async fn follow(mut self, mut complete: bool) {
        loop {
            let retry = async {
                if complete {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(Duration::from_secs(RETRY_SECONDS)).await;
            };
            tokio::select! {
                () = self.stop.cancelled() => break,
                () = self.changed.notified() => tokio::time::sleep(Duration::from_secs(GATHER_SECONDS)).await,
                () = retry => {}
            }
            complete = match self.refresh().await {
                Ok(complete) => complete,
                Err(error) => {
                    debug!(%error, "discovery failed; it will be tried again");
                    false
                }
            };
        }
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Starts watches for new kinds and stops those of kinds that are gone; true if all groups answered.
    async fn refresh(&mut self) -> Result<bool, Failure> {
        let (resources, complete) = discovery::resources(&self.collector.client).await?;
        let key = |found: &Found| (found.resource.group.clone(), found.resource.plural.clone());
        {
            let mut kinds = self.collector.kinds.write();
            if complete {
                kinds.clear();
            }
            kinds.extend(
                resources.iter().map(|found| ((found.resource.group.clone(), found.resource.kind.clone()), Arc::new(found.clone()))),
            );
        }
        if complete {
            let served: HashMap<_, _> =
                resources.iter().filter(|found| is_watched(found)).map(|found| (key(found), &found.resource.kind)).collect();
            self.running.retain(|name, monitor| {
                // A definition may have been made again for another kind.
                let stays = served.get(name) == Some(&&monitor.resource.borrow().kind);
                if !stays {
                    monitor.stop.cancel();
                }
                stays
            });
        }
        for found in resources.into_iter().filter(is_watched) {
            let name = key(&found);
            if let Some(monitor) = self.running.get(&name) {
                monitor.resource.send_if_modified(|resource| std::mem::replace(resource, found.resource) != *resource);
            } else {
                let monitor = self.start(&found);
                self.running.insert(name, monitor);
            }
        }
        Ok(complete)
    }

    fn start(&mut self, found: &Found) -> Monitor {
        self.started += 1;
        let (resource, mut wanted) = watch::channel(found.resource.clone());
        let monitor = Monitor { listed: CancellationToken::new(), resource, stop: self.stop.child_token() };
        let (collector, listed) = (self.collector.clone(), monitor.listed.clone());
        let (api_version, kind): (Arc<str>, Arc<str>) = (found.resource.api_version.as_str().into(), found.resource.kind.as_str().into());
        let changed = matches!(found.resource.plural.as_str(), "customresourcedefinitions" | "apiservices").then(|| self.changed.clone());
        let mut seen = Sighting { watch: self.started, list: 0 };
        let mut take = move |event: Event<Outline>| {
            let mut graph = collector.graph.lock();
            let wake = match event {
                Event::Init => {
                    seen.list += 1;
                    return;
                }
                Event::InitApply(Outline { mut metadata }) | Event::Apply(Outline { mut metadata }) => {
                    let [namespace, name, uid] =
                        [&mut metadata.namespace, &mut metadata.name, &mut metadata.uid].map(|part| part.take().unwrap_or_default());
                    graph.upsert(Identity { api_version: api_version.clone(), kind: kind.clone(), namespace, name, uid }, &metadata, seen)
                }
                Event::InitDone => {
                    listed.cancel();
                    // Nothing is older than the first list, and to look would take a walk through all objects for each kind.
                    if seen.list > 1 { graph.remove_before(seen) } else { Wake::default() }
                }
                Event::Delete(object) => graph.deleted(&object.metadata.uid.unwrap_or_default()),
            };
            drop(graph);
            collector.wake(wake);
            changed.iter().for_each(|changed| changed.notify_one());
        };
        let (collector, stop, all_stop) = (self.collector.clone(), monitor.stop.clone(), self.stop.clone());
        self.tasks.spawn(async move {
            loop {
                let api: Api<Outline> = Api::all_with(collector.client.clone(), &*wanted.borrow_and_update());
                tokio::select! {
                    () = follow(api, watcher::Config::default(), stop.clone(), &mut take) => break,
                    Ok(()) = wanted.changed() => {}
                }
            }
            // The kind is not served any more, so nothing is known of its objects.
            if !all_stop.is_cancelled() {
                let wake = collector.graph.lock().remove_before(Sighting { list: u32::MAX, ..seen });
                collector.wake(wake);
            }
        });
        monitor
    }
}
