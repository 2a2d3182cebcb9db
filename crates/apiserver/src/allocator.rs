//! Allocation of cluster IPs and node ports.
//!
//! Each allocation is an object in the store, and creating that object allocates it, so two servers cannot allocate the same value. Cluster
//! IPs are IPAddress objects, as upstream. Node ports are internal objects that the API does not serve.

mod allocations;
mod default_range;
mod ports;
mod ranges;
mod release;
mod service_spec;

use crate::handlers::Target;
use crate::object_meta;
use crate::storage::Storage;
use allocations::Allocation;
use rand::RngExt;
use ranges::candidates;
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use tricorn_meta::{FieldError, FieldPath, ServiceAddresses, Status};
use tricorn_registry::{ExtraOps, StoredResource, WriteOptions};

pub(crate) use allocations::HeldAllocations;

/// How many random addresses are tried when other requests keep winning the race.
const MAX_RANDOM_ATTEMPTS: usize = 256;
/// The label with the owning Service's UID. `parentRef` has only the name, and a new Service of that name must not inherit the allocation.
const OWNER_LABEL: &str = "tricorn.dev/service-uid";

/// The settings of the allocator. The fields are those of `ApiServerConfig`.
pub(crate) struct AllocatorConfig {
    pub service_network: Ipv4Addr,
    pub service_prefix_bits: u8,
    pub cluster_dns: Option<Ipv4Addr>,
    pub reserve_cluster_dns: bool,
}

/// The write of a Service that allocations are made for.
#[derive(Clone, Copy)]
pub(crate) struct ServiceWrite<'a> {
    pub target: Target<'a>,
    pub options: WriteOptions,
}

/// Allocates cluster IPs and node ports.
pub(crate) struct ServiceAllocator {
    storage: Arc<Storage>,
    config: AllocatorConfig,
    /// The configured Service range.
    block: ServiceAddresses,
    /// The ServiceCIDRs.
    ranges: StoredResource,
    addresses: StoredResource,
    ports: StoredResource,
}

impl ServiceAllocator {
    pub(crate) fn new(storage: Arc<Storage>, config: AllocatorConfig) -> Self {
        Self {
            block: ServiceAddresses::new(config.service_network, config.service_prefix_bits),
            storage,
            config,
            ranges: StoredResource::builtin("networking.k8s.io", "servicecidrs", false),
            addresses: StoredResource::builtin("networking.k8s.io", "ipaddresses", false),
            ports: StoredResource::internal("ranges/servicenodeports"),
        }
    }

    /// The first address of the configured range, which belongs to the `kubernetes` Service.
    pub(crate) fn first(&self) -> Ipv4Addr {
        self.block.first()
    }

    /// The allocations that a Service's spec refers to.
    fn of(&self, service: &Value) -> Vec<Allocation> {
        let addresses = service_spec::used_addresses(service).into_iter().map(|name| Allocation::new(&self.addresses, name));
        let ports = service_spec::used_ports(service).into_iter().map(|port| Allocation::new(&self.ports, port.to_string()));
        addresses.chain(ports).collect()
    }
}

/// Maintains the default ServiceCIDR and repairs allocations. Runs until shutdown.
pub(crate) async fn repair(allocator: Arc<ServiceAllocator>) {
    tokio::join!(default_range::maintain(allocator.clone()), release::repair(allocator));
}

/// Yields each of `numbers` once. The first `reserved` are meant for explicit requests and come last. Both parts start at a random offset.
fn random_order(numbers: Range<u32>, reserved: u32) -> impl Iterator<Item = u32> {
    let middle = numbers.start + reserved;
    let parts = [middle..numbers.end, numbers.start..middle].into_iter().filter(|part| !part.is_empty());
    parts.flat_map(|part| {
        let begin = rand::rng().random_range(part.clone());
        (begin..part.end).chain(part.start..begin)
    })
}

fn is_service(target: Target<'_>) -> bool {
    target.handler.is("", "services")
}

impl ServiceAllocator {
    /// Fills in the cluster IP and node ports that a Service needs and lacks. Does nothing for other resources.
    ///
    /// Allocations in `held` from an earlier attempt are reused. New ones are added to `held` even if this fails; the caller releases them
    /// once it knows the request's outcome.
    pub(crate) async fn allocate(
        &self,
        write: ServiceWrite<'_>,
        old: Option<&Value>,
        new: &mut Value,
        held: &mut HeldAllocations,
    ) -> Result<(), Status> {
        if !is_service(write.target) || !write.target.subresource.is_empty() {
            return Ok(());
        }
        let uid = object_meta::text(new, "uid");
        if held.owner() != uid {
            // The previous attempt was for an older Service of this name, and its allocations carry that UID.
            self.release_all(held).await;
        }
        held.begin(uid, old.map(|old| self.of(old)).unwrap_or_default());
        service_spec::carry_over(old, new);
        // Boxed, to keep the future small for writes of all other kinds.
        Box::pin(self.allocate_address(write, old, new, held)).await?;
        Box::pin(self.allocate_ports(write, old, new, held)).await
    }

    async fn allocate_address(
        &self,
        write: ServiceWrite<'_>,
        old: Option<&Value>,
        new: &mut Value,
        held: &mut HeldAllocations,
    ) -> Result<(), Status> {
        // Validation rejects an inconsistent spec.
        if !service_spec::needs_address(new) || service_spec::has_inconsistent_addresses(old, new) {
            return Ok(());
        }
        let unconfigured = service_spec::unconfigured(new);
        if !unconfigured.is_empty() && old.is_none_or(|old| service_spec::unconfigured(old) != unconfigured) {
            return Err(Status::invalid("", "Service", write.target.name, unconfigured));
        }
        let wanted = new["spec"]["clusterIP"].as_str().unwrap_or_default().to_owned();
        if wanted.is_empty() {
            let address = self.random_address(write, new, held).await?;
            service_spec::set_address(new, &address);
            return Ok(());
        }
        if wanted.parse::<std::net::IpAddr>().is_ok() && old.is_none_or(|old| old["spec"]["clusterIP"] != wanted.as_str()) {
            self.take_address(write, new, &wanted, held).await?;
        }
        service_spec::set_address(new, &wanted);
        Ok(())
    }

    async fn random_address(&self, write: ServiceWrite<'_>, new: &Value, held: &mut HeldAllocations) -> Result<String, Status> {
        let addresses = &self.addresses;
        if let Some(spare) = held.spare(addresses, |_| false) {
            return Ok(spare);
        }
        let taken = self.storage.registry.cache(addresses);
        let is_free =
            |address: &Ipv4Addr| Some(*address) != self.config.cluster_dns && taken.get(&addresses.key("", &address.to_string())).is_none();
        for _ in 0..MAX_RANDOM_ATTEMPTS {
            let Some(free) = self.find_in_ready_ranges(|range| candidates(&range.block).find(is_free)).await? else { break };
            let free = free.to_string();
            match self.take_address(write, new, &free, held).await {
                Ok(()) => return Ok(free),
                // Another request took the address, or the ServiceCIDR is being deleted.
                Err(err) if err.code() == 422 => {}
                Err(err) => return Err(err),
            }
        }
        Err(release::range_full("serviceIP"))
    }

    async fn take_address(&self, write: ServiceWrite<'_>, new: &Value, wanted: &str, held: &mut HeldAllocations) -> Result<(), Status> {
        let target = write.target;
        let invalid = |why: &str| {
            let error =
                FieldError::invalid(&FieldPath::new("spec.clusterIPs"), json!([wanted]), format!("failed to allocate IP {wanted}: {why}"));
            Status::invalid("", "Service", target.name, vec![error])
        };
        let Ok(address) = wanted.parse::<Ipv4Addr>() else { return Err(invalid("not a valid IPv4 address")) };
        if self.config.reserve_cluster_dns && Some(address) == self.config.cluster_dns && target.namespace != "kube-system" {
            return Err(invalid(
                "it is the cluster DNS address: create the Service in kube-system, or start the servers with --disable dns",
            ));
        }
        let range_is_ready = || async {
            let condition = self.find_in_ready_ranges(|range| range.block.contains(address).then(|| range.condition(&self.ranges))).await?;
            condition.ok_or_else(|| invalid("the provided network does not match the current range"))
        };
        let object = ip_address(target.namespace, target.name, object_meta::text(new, "uid"), wanted);
        match self.take(write, &self.addresses, wanted, object, held, range_is_ready).await {
            Err(err) if err.is_already_exists() => Err(invalid("provided IP is already allocated")),
            other => other,
        }
    }

    /// Creates one allocation, unless an earlier attempt of this request did. Fails with `AlreadyExists` if it is taken. `conditions`
    /// returns the transaction's other preconditions.
    async fn take<F, Fut>(
        &self,
        write: ServiceWrite<'_>,
        resource: &StoredResource,
        name: &str,
        object: Value,
        held: &mut HeldAllocations,
        conditions: F,
    ) -> Result<(), Status>
    where
        F: FnMut() -> Fut + Send,
        Fut: Future<Output = Result<ExtraOps, Status>> + Send,
    {
        let allocation = Allocation::new(resource, name);
        if held.has(&allocation) {
            return Ok(());
        }
        self.storage.registry.create_with_extra_ops(resource, "", name, &object, write.options, conditions).await?;
        if !write.options.dry_run {
            held.add(allocation);
        }
        Ok(())
    }
}

/// Builds the IPAddress that records a Service's cluster IP.
fn ip_address(namespace: &str, name: &str, uid: &str, address: &str) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IPAddress",
        "metadata": {
            "name": address, "uid": object_meta::uid(), "creationTimestamp": object_meta::now().rfc3339(),
            "labels": {
                "ipaddress.kubernetes.io/ip-family": "IPv4", "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
                OWNER_LABEL: uid,
            },
        },
        "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": name}},
    })
}

#[cfg(test)]
mod tests;
