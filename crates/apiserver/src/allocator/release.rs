//! Releasing allocations, and the repair loop that reconciles them with Services.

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
use tricorn_registry::{Freshness, Object, StoredResource, UpdateAction, WriteOptions};

/// How often the repair loop runs.
const REPAIR_INTERVAL: Duration = Duration::from_secs(180);
/// An unused allocation is released only after this age, because its Service may be about to be written.
const MIN_ORPHAN_AGE_SECONDS: i64 = 300;

fn owner(allocation: &Value) -> &str {
    allocation["metadata"]["labels"][OWNER_LABEL].as_str().unwrap_or_default()
}

/// The error for an exhausted range of `what`.
pub(super) fn range_full(what: &str) -> Status {
    Status::internal(format!("failed to allocate a {what}: range is full"))
}

/// Whether kube-apiserver allocated this address, in data imported from etcd. Such an allocation lacks the owner label.
fn is_imported(allocation: &Value) -> bool {
    owner(allocation).is_empty() && allocation["metadata"]["labels"]["ipaddress.kubernetes.io/managed-by"] == "ipallocator.k8s.io"
}

fn services() -> StoredResource {
    StoredResource::builtin("", "services", true)
}

/// Decides from its current state whether an allocation is to be deleted.
type Precondition<'a> = &'a (dyn Fn(&Object) -> bool + Sync);

impl ServiceAllocator {
    /// Deletes an allocation if `precondition` holds for it.
    fn delete_allocation<'a>(&'a self, allocation: &'a Allocation, precondition: Precondition<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Allocation { resource, name } = allocation;
            let change =
                |current: Arc<Object>| async move { Ok(if precondition(&current) { UpdateAction::Delete } else { UpdateAction::Keep }) };
            match self.storage.registry.guaranteed_update(resource, "", name, WriteOptions::default(), change).await {
                Err(err) if !err.is_not_found() => {
                    tracing::warn!(resource = %resource.plural, name, error = %err, "failed to release a Service allocation; the repair loop will retry");
                }
                _ => {}
            }
        })
    }

    /// Deletes those of `allocations` that the Service with this UID owns.
    async fn delete_all(&self, allocations: &[Allocation], uid: &str) {
        for one in allocations {
            self.delete_allocation(one, &|current| owner(current.value()) == uid).await;
        }
    }

    /// Releases the allocations of a failed write if it certainly did not commit. Otherwise they are left to the repair loop.
    pub(crate) async fn release(&self, held: &HeldAllocations, err: &Status) {
        self.delete_all(held.releasable_after(err), held.owner()).await;
    }

    /// Releases everything that the request has allocated so far.
    pub(super) async fn release_all(&self, held: &mut HeldAllocations) {
        self.delete_all(&held.take_all(), held.owner()).await;
    }

    /// Releases everything if `finished` is an error. For failures before the write, where nothing was stored whatever the status code.
    pub(crate) async fn release_on_error<T>(&self, finished: Result<T, Status>, held: &mut HeldAllocations) -> Result<T, Status> {
        if finished.is_err() {
            self.release_all(held).await;
        }
        finished
    }

    /// After a successful write, releases what the Service no longer uses and what only a failed attempt needed.
    pub(crate) async fn release_unused(&self, target: Target<'_>, object: &Object, held: &HeldAllocations) {
        // A status update changes no allocations, but it may remove the last finalizer and so delete the Service.
        if !is_service(target) || !(target.subresource.is_empty() || object_meta::is_terminating(object.value())) {
            return;
        }
        match self.storage.registry.read(&services(), object.namespace(), object.name()).await {
            // Concurrent writers have allocations of their own, so compare only with this request's result.
            Ok(current) if current.uid() == object.uid() => {
                self.delete_all(&held.unused(&self.of(object.value())), object.uid()).await;
            }
            Ok(_) => self.release_owned(object, held).await,
            Err(err) if err.is_not_found() => self.release_owned(object, held).await,
            // Left to the repair loop.
            Err(_) => {}
        }
    }

    /// Returns the step that deletes `object`. An IPAddress that a Service still uses is replaced by a new one instead, so that the address
    /// is never free.
    pub(crate) async fn delete_step(&self, target: Target<'_>, object: &Object) -> Result<UpdateAction, Status> {
        if target.handler.stored != self.addresses {
            return Ok(UpdateAction::Delete);
        }
        let parent = &object.value()["spec"]["parentRef"];
        let part = |field: &str| parent[field].as_str().unwrap_or_default();
        match self.storage.registry.read(&services(), part("namespace"), part("name")).await {
            Ok(service) if service_spec::used_addresses(service.value()).iter().any(|used| used == object.name()) => {
                Ok(UpdateAction::Put(ip_address(service.namespace(), service.name(), service.uid(), object.name())))
            }
            Err(err) if !err.is_not_found() => Err(err),
            _ => Ok(UpdateAction::Delete),
        }
    }

    /// Recreates a missing allocation for the Service that uses it.
    async fn reallocate(&self, service: &Object, allocation: &Allocation) {
        let Allocation { resource, name } = allocation;
        let create = if *resource == self.addresses { ip_address } else { ports::allocation };
        let object = create(service.namespace(), service.name(), service.uid(), name);
        match self.storage.registry.create(resource, "", name, object, WriteOptions::default()).await {
            Err(err) if !err.is_already_exists() => {
                tracing::warn!(resource = %resource.plural, name, error = %err, "failed to recreate a Service allocation; the repair loop will retry");
            }
            _ => {}
        }
    }

    /// Adds the owner label to an imported address, so that it is released with its Service.
    async fn adopt(&self, address: &Object, service: &Object) -> Result<(), Status> {
        let change = |current: Arc<Object>| async move {
            let mut adopted = current.value().clone();
            adopted["metadata"]["labels"][OWNER_LABEL] = service.uid().into();
            Ok(if current.revision() == address.revision() { UpdateAction::Put(adopted) } else { UpdateAction::Keep })
        };
        self.storage.registry.guaranteed_update(&self.addresses, "", address.name(), WriteOptions::default(), change).await.map(drop)
    }

    /// Releases the allocations of a deleted Service. Concurrent writers release their own, and the repair loop gets the rest.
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

/// Periodically, on the leader: releases allocations that a crash or a write with an unknown outcome leaked, and creates those that
/// Services use but lack, as in data imported from a Kubernetes without IPAddresses.
pub(super) async fn repair(allocator: Arc<ServiceAllocator>) {
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + REPAIR_INTERVAL, REPAIR_INTERVAL);
    loop {
        ticks.tick().await;
        if allocator.storage.registry.store().leadership().borrow().is_leader
            && let Err(error) = repair_once(&allocator, object_meta::now()).await
        {
            tracing::warn!(%error, "failed to repair Service allocations");
        }
    }
}

pub(super) async fn repair_once(allocator: &ServiceAllocator, now: Timestamp) -> Result<(), Status> {
    for resource in [&allocator.addresses, &allocator.ports] {
        // List allocations first, so that no Service created after its allocation is missed.
        let allocations = allocator.storage.list_all(resource, Freshness::Latest).await?;
        let services = allocator.storage.list_all(&services(), Freshness::Latest).await?;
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
                // Check the revision: the address may have been released and allocated again since.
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

/// Whether the repair loop should release an allocation. An IPAddress that a user created by hand is left alone.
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
    fn only_old_unused_allocations_are_orphans() {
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
