//! The kinds of which quotas limit nothing but the number. Each is watched, by its metadata alone, for as long as some quota names it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ResourceQuota;
use kube::core::{ApiResource, DynamicObject};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tricorn_client::{Change, RequestError, Shared};

use super::{Wake, plan, since};
use crate::framework::discovery;
use crate::framework::metadata::Outline;

/// How long a first list may take before the count goes on without it, in seconds.
const SYNC_SECONDS: u64 = 5;
/// A kind is taken to be served in the same version for so long, in seconds.
const DISCOVERED_SECONDS: u64 = 30;

struct Watched {
    cache: Shared<Outline>,
    resource: ApiResource,
    discovered: Instant,
    /// The watch ends with this.
    _stop: DropGuard,
}

/// The watches. Dropping them ends them.
pub(super) struct Counted {
    client: Client,
    wake: Wake,
    stop: CancellationToken,
    watched: Mutex<HashMap<(String, String), Watched>>,
    tasks: TaskTracker,
}

impl Counted {
    pub(super) fn new(client: Client, wake: Wake, stop: CancellationToken) -> Self {
        Self { client, wake, stop, watched: Mutex::default(), tasks: TaskTracker::new() }
    }

    /// How many objects there are in the namespace, as the watch has it or at least as new as `version`; `None` if nobody knows.
    pub(super) async fn number(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        version: Option<&str>,
    ) -> Result<Option<usize>, RequestError> {
        let Some((cache, resource)) = self.cache(group, plural).await? else { return Ok(None) };
        if let Some(version) = version {
            // One object, and how many more there are.
            let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, &resource);
            let page = api.list_metadata(&since(version).limit(1)).await;
            // One that cannot be decrypted must not keep all else from being counted.
            let Ok(page) = page.inspect_err(|error| tracing::warn!(%error, plural, namespace, "a quota keeps its old count")) else {
                return Ok(None);
            };
            let more = page.metadata.remaining_item_count.and_then(|more| usize::try_from(more).ok()).unwrap_or(0);
            return Ok(Some(page.items.len() + more));
        }
        let synced = tokio::time::timeout(Duration::from_secs(SYNC_SECONDS), cache.synced()).await.is_ok();
        Ok(synced.then(|| cache.in_namespace(namespace).len()))
    }

    async fn cache(&self, group: &str, plural: &str) -> Result<Option<(Shared<Outline>, ApiResource)>, RequestError> {
        let name = (group.to_owned(), plural.to_owned());
        if let Some(watched) = self.watched.lock().get(&name).filter(|watched| watched.discovered.elapsed().as_secs() < DISCOVERED_SECONDS)
        {
            return Ok(Some((watched.cache.clone(), watched.resource.clone())));
        }
        let (served, complete) = discovery::resources(&self.client).await?;
        let is_it = |found: &discovery::Found| found.resource.group == group && found.resource.plural == plural;
        let mut watched = self.watched.lock();
        match served.into_iter().find(|found| is_it(found) && found.namespaced && found.offers(&["list", "watch"])) {
            Some(found) => match watched.get_mut(&name).filter(|same| same.resource == found.resource) {
                Some(same) => same.discovered = Instant::now(),
                None => drop(watched.insert(name.clone(), self.watch(&found))),
            },
            None if complete => drop(watched.remove(&name)),
            None => {}
        }
        Ok(watched.get(&name).map(|watched| (watched.cache.clone(), watched.resource.clone())))
    }

    fn watch(&self, found: &discovery::Found) -> Watched {
        let cache = Shared::<Outline>::new();
        let wake = self.wake.clone();
        cache.on_change(move |change| {
            if !matches!(change, Change::Updated { .. }) {
                wake.namespace(&change.latest().namespace().unwrap_or_default());
            }
        });
        let stop = self.stop.child_token();
        let api: Api<Outline> = Api::all_with(self.client.clone(), &found.resource);
        self.tasks.spawn(cache.clone().feed(api, watcher::Config::default(), stop.clone()));
        Watched { cache, resource: found.resource.clone(), discovered: Instant::now(), _stop: stop.drop_guard() }
    }

    /// Ends the watches of what none of the quotas names.
    pub(super) fn keep_only(&self, quotas: &[Arc<ResourceQuota>]) {
        self.watched
            .lock()
            .retain(|(group, plural), _| quotas.iter().any(|quota| plan::resources(quota).contains(&(group.as_str(), plural.as_str()))));
    }

    /// Waits until all watches have ended, after shutdown was asked for.
    pub(super) async fn stopped(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
