//! Giving addresses and ports back, and keeping those that are used.

use super::allocations::{Allocation, HeldAllocations};
use super::{OWNER_LABEL, ServiceAllocator, ip_address, is_service, ports, service_spec};
use crate::handlers::Target;
use crate::object_meta;
use futures::future::BoxFuture;
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::{Status, Timestamp};
use tricorn_registry::{Object, Step, StoredResource, Version, WriteOptions};

/// How often allocations that nothing uses are looked for.
const REPAIR_INTERVAL: Duration = Duration::from_secs(180);
/// An allocation that nothing uses is given back when it is older than this: what it was made for may be about to be written.
const MIN_ORPHAN_AGE_SECONDS: i64 = 300;

fn owner(allocation: &Value) -> &str {
    allocation["metadata"]["labels"][OWNER_LABEL].as_str().unwrap_or_default()
}

/// The refusal of a Service for which there is no more of `what`.
pub(super) fn range_full(what: &str) -> Status {
    Status::internal(format!("failed to allocate a {what}: range is full"))
}

/// Whether another Kubernetes has given an address to a Service: that does not say to which uid.
fn is_imported(allocation: &Value) -> bool {
    owner(allocation).is_empty() && allocation["metadata"]["labels"]["ipaddress.kubernetes.io/managed-by"] == "ipallocator.k8s.io"
}

fn services() -> StoredResource {
    StoredResource::builtin("", "services", true)
}

/// Whether an allocation, as it is now, is the one to give back.
type Precondition<'a> = &'a (dyn Fn(&Object) -> bool + Sync);

impl ServiceAllocator {
    /// Gives an allocation back, if it is still the one that is meant.
    fn delete_allocation<'a>(&'a self, allocation: &'a Allocation, precondition: Precondition<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Allocation { resource, name } = allocation;
            let change = |current: Arc<Object>| async move { Ok(if precondition(&current) { Step::Delete } else { Step::Keep }) };
            match self.storage.registry.update(resource, "", name, WriteOptions::default(), change).await {
                Err(err) if !err.is_not_found() => {
                    tracing::warn!(resource = %resource.plural, name, error = %err, "an allocation could not be given back; the repair will try again");
                }
                _ => {}
            }
        })
    }

    /// Gives back what the Service with this uid has of these.
    async fn delete_all(&self, allocations: &[Allocation], uid: &str) {
        for one in allocations {
            self.delete_allocation(one, &|current| owner(current.value()) == uid).await;
        }
    }

    /// After a write that was refused: gives back what was allocated for it, if it is certain that it did not happen. Otherwise the repair will see.
    pub(crate) async fn release(&self, held: &HeldAllocations, err: &Status) {
        self.delete_all(held.releasable_after(err), held.owner()).await;
    }

    /// Gives back all that a request has got so far.
    pub(super) async fn release_all(&self, held: &mut HeldAllocations) {
        self.delete_all(&held.take_all(), held.owner()).await;
    }

    /// The same where a request is refused before its write: whatever the code of that, nothing was written.
    pub(crate) async fn release_on_error<T>(&self, finished: Result<T, Status>, held: &mut HeldAllocations) -> Result<T, Status> {
        if finished.is_err() {
            self.release_all(held).await;
        }
        finished
    }

    /// After a write: gives back what the Service no longer uses, and what an attempt that lost had allocated and the last one did not want.
    pub(crate) async fn release_unused(&self, target: Target<'_>, object: &Object, held: &HeldAllocations) {
        // A change of the status takes nothing and leaves nothing over, but it may take the last finalizer with it.
        if !is_service(target) || !(target.subresource.is_empty() || object_meta::is_terminating(object.value())) {
            return;
        }
        match self.storage.registry.read(&services(), object.namespace(), object.name()).await {
            // Others may have written this Service since, or be about to, with allocations of their own: only what this request has made of it counts.
            Ok(current) if current.uid() == object.uid() => {
                self.delete_all(&held.unused(&self.of(object.value())), object.uid()).await;
            }
            Ok(_) => self.release_owned(object, held).await,
            Err(err) if err.is_not_found() => self.release_owned(object, held).await,
            // The repair will see.
            Err(_) => {}
        }
    }

    /// How an object goes that nothing holds any more. An IPAddress makes room for another that says the same, for as long as a Service has the address:
    /// at no moment is it there for others to take.
    pub(crate) async fn delete_step(&self, target: Target<'_>, object: &Object) -> Result<Step, Status> {
        if target.handler.stored != self.addresses {
            return Ok(Step::Delete);
        }
        let parent = &object.value()["spec"]["parentRef"];
        let part = |field: &str| parent[field].as_str().unwrap_or_default();
        match self.storage.registry.read(&services(), part("namespace"), part("name")).await {
            Ok(service) if service_spec::used_addresses(service.value()).iter().any(|used| used == object.name()) => {
                Ok(Step::Put(ip_address(service.namespace(), service.name(), service.uid(), object.name())))
            }
            Err(err) if !err.is_not_found() => Err(err),
            _ => Ok(Step::Delete),
        }
    }

    /// Takes an address or a port for the Service that uses it, unless it is taken.
    async fn reallocate(&self, service: &Object, allocation: &Allocation) {
        let Allocation { resource, name } = allocation;
        let create = if *resource == self.addresses { ip_address } else { ports::allocation };
        let object = create(service.namespace(), service.name(), service.uid(), name);
        match self.storage.registry.create(resource, "", name, object, WriteOptions::default()).await {
            Err(err) if !err.is_already_exists() => {
                tracing::warn!(resource = %resource.plural, name, error = %err, "what a Service uses could not be taken; the repair will try again");
            }
            _ => {}
        }
    }

    /// Makes an inherited address one that goes with its Service.
    async fn adopt(&self, address: &Object, service: &Object) -> Result<(), Status> {
        let change = |current: Arc<Object>| async move {
            let mut adopted = current.value().clone();
            adopted["metadata"]["labels"][OWNER_LABEL] = service.uid().into();
            Ok(if current.revision() == address.revision() { Step::Put(adopted) } else { Step::Keep })
        };
        self.storage.registry.update(&self.addresses, "", address.name(), WriteOptions::default(), change).await.map(drop)
    }

    /// Gives back what a Service had that is gone. What others have made for it since they give back themselves, and the repair what nobody does.
    async fn release_owned(&self, service: &Object, held: &HeldAllocations) {
        let mut all = held.unused(&[]);
        for one in self.of(service.value()) {
            if !all.contains(&one) {
                all.push(one);
            }
        }
        self.delete_all(&all, service.uid()).await;
    }
}

/// Gives back, now and then and on the leading server, what no Service uses: what a crash in the middle of a write left behind, or a write of which nobody
/// knew whether it had happened. Takes what Services use and nobody has taken: addresses of another Kubernetes, from before there were IPAddresses.
pub(super) async fn repair(allocator: Arc<ServiceAllocator>) {
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + REPAIR_INTERVAL, REPAIR_INTERVAL);
    loop {
        ticks.tick().await;
        if allocator.storage.registry.store().leadership().borrow().is_leader
            && let Err(error) = repair_once(&allocator, object_meta::now()).await
        {
            tracing::warn!(%error, "allocations of Services could not be checked");
        }
    }
}

pub(super) async fn repair_once(allocator: &ServiceAllocator, now: Timestamp) -> Result<(), Status> {
    for resource in [&allocator.addresses, &allocator.ports] {
        // Allocations first: a Service that comes after them cannot be missed.
        let allocations = allocator.storage.list_all(resource, Version::Latest).await?;
        let services = allocator.storage.list_all(&services(), Version::Latest).await?;
        let in_use: HashMap<&str, Vec<Allocation>> =
            services.iter().map(|service| (service.uid(), allocator.of(service.value()))).collect();
        for one in &allocations {
            let allocation = Allocation::new(resource, one.name());
            let uses = |service: &&Arc<Object>| in_use.get(service.uid()).is_some_and(|used| used.contains(&allocation));
            if let Some(service) = is_imported(one.value()).then(|| services.iter().find(uses)).flatten() {
                allocator.adopt(one, service).await?;
                continue;
            }
            let used = in_use.get(owner(one.value())).is_some_and(|used| used.contains(&allocation));
            if is_orphan(one.value(), used, now) {
                // The Service may have given it back since, and taken it anew.
                allocator.delete_allocation(&allocation, &|current| current.revision() == one.revision()).await;
            }
        }
        let taken: HashSet<&str> = allocations.iter().map(|one| one.name()).collect();
        for service in &services {
            for one in in_use.get(service.uid()).into_iter().flatten() {
                if one.resource == *resource && !taken.contains(one.name.as_str()) {
                    allocator.reallocate(service, one).await;
                }
            }
        }
    }
    Ok(())
}

/// Whether an allocation is to be given back. One that nobody has given to a Service is not ours: somebody made an IPAddress by hand.
fn is_orphan(allocation: &Value, used: bool, now: Timestamp) -> bool {
    let created = Timestamp::parse(object_meta::text(allocation, "creationTimestamp")).unwrap_or(now);
    (!owner(allocation).is_empty() || is_imported(allocation)) && !used && now.seconds_since(created) > MIN_ORPHAN_AGE_SECONDS
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn only_what_is_old_and_not_used_is_an_orphan() {
        let now = Timestamp::parse("2026-01-01T00:10:00Z").unwrap();
        let (old, young) = ("2026-01-01T00:00:00Z", "2026-01-01T00:09:00Z");
        let cases = [
            ("u", false, old, true),
            ("u", true, old, false),
            ("u", false, young, false),
            ("", false, old, false),
            ("u", false, "", false),
        ];
        for (uid, used, created, expected) in cases {
            let allocation = json!({"metadata": {"labels": {OWNER_LABEL: uid}, "creationTimestamp": created}});
            assert_eq!(is_orphan(&allocation, used, now), expected, "{uid} {used} {created}");
        }
    }
}
