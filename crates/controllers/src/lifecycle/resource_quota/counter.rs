//! Counts the objects of resources that quotas limit only by number. Each is watched, as metadata, for as long as a quota names it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use kube::core::{ApiResource, DynamicObject};
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{debug, warn};
use tricorn_client::{Change, Informer, Key, MetadataInformer, Queue, RequestError, Subscription};

use super::{enqueue, not_older_than, plan};
use crate::framework::Context;
use crate::framework::discovery;

/// How long to wait for a first list before the quota is counted without that resource.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a discovery result is trusted.
const DISCOVERY_TTL: Duration = Duration::from_secs(30);

struct Watch {
    informer: MetadataInformer,
    resource: ApiResource,
    discovered: Instant,
    _subscription: Subscription,
}

pub(super) struct ObjectCounter {
    context: Context,
    quotas: Informer<ResourceQuota>,
    queue: Queue<Key>,
    /// By group and plural.
    watches: Mutex<HashMap<(String, String), Watch>>,
}

impl ObjectCounter {
    pub(super) fn new(context: Context, quotas: Informer<ResourceQuota>, queue: Queue<Key>) -> Self {
        Self { context, quotas, queue, watches: Mutex::default() }
    }

    /// The number of objects in the namespace: from the cache, or at least as new as `version`. `None` if they cannot be listed.
    pub(super) async fn count(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        version: Option<&str>,
    ) -> Result<Option<usize>, RequestError> {
        let Some((informer, resource)) = self.informer(group, plural).await? else { return Ok(None) };
        if let Some(version) = version {
            // A page of one object reports the number of the others in `remainingItemCount`.
            let api: Api<DynamicObject> = Api::namespaced_with(self.context.client.clone(), namespace, &resource);
            let page = api.list_metadata(&not_older_than(version).limit(1)).await;
            // A resource that cannot be read, for example because an encryption key is missing, must not block counting the others.
            let page = page.inspect_err(|error| match error {
                kube::Error::Api(status) if status.code == 404 => debug!(%error, plural, namespace, "quota resource is no longer served"),
                _ => warn!(%error, plural, namespace, "failed to count objects for a quota"),
            });
            let remaining = |count: Option<i64>| count.and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
            return Ok(page.ok().map(|page| page.items.len() + remaining(page.metadata.remaining_item_count)));
        }
        tokio::select! {
            () = informer.synced() => Ok(Some(informer.in_namespace(namespace).len())),
            () = self.context.clock.sleep(SYNC_TIMEOUT) => Ok(None),
        }
    }

    async fn informer(&self, group: &str, plural: &str) -> Result<Option<(MetadataInformer, ApiResource)>, RequestError> {
        let (name, now) = ((group.to_owned(), plural.to_owned()), self.context.clock.instant());
        if self.watches.lock().get(&name).is_none_or(|watch| watch.discovered + DISCOVERY_TTL <= now) {
            let (served, is_complete) = discovery::resources(&self.context.client).await?;
            let mut countable = served.into_iter().filter(|found| found.namespaced && found.supports(&["list", "watch"]));
            let mut watches = self.watches.lock();
            match countable.find(|found| found.resource.group == group && found.resource.plural == plural) {
                Some(found) => match watches.get_mut(&name).filter(|watch| watch.resource == found.resource) {
                    Some(watch) => watch.discovered = now,
                    None => drop(watches.insert(name.clone(), self.watch(found.resource, now))),
                },
                None if is_complete => drop(watches.remove(&name)),
                None => {}
            }
        }
        Ok(self.watches.lock().get(&name).map(|watch| (watch.informer.clone(), watch.resource.clone())))
    }

    fn watch(&self, resource: ApiResource, discovered: Instant) -> Watch {
        let informer = self.context.informers.metadata(&resource);
        let (quotas, queue) = (self.quotas.clone(), self.queue.clone());
        let subscription = informer.subscribe(move |change| {
            if !matches!(change, Change::Updated { .. }) {
                enqueue(&queue, &quotas.in_namespace(&change.latest().namespace().unwrap_or_default()));
            }
        });
        Watch { informer, resource, discovered, _subscription: subscription }
    }

    /// Ends the watches of resources that none of `quotas` names.
    pub(super) fn retain_for(&self, quotas: &[Arc<ResourceQuota>]) {
        let is_named = |group: &str, plural: &str| quotas.iter().any(|quota| plan::resources(quota).contains(&(group, plural)));
        self.watches.lock().retain(|(group, plural), _| is_named(group, plural));
    }
}
