//! Allocation of cluster IPs and node ports.
//!
//! Each allocation is an object in the store, and creating that object allocates it, so two servers cannot allocate the same value. Cluster
//! IPs are IPAddress objects, as upstream. Node ports are internal objects that the API does not serve.

mod allocations;
mod default_range;
mod families;
mod ports;
mod ranges;
mod release;
mod service_spec;

use crate::handlers::Target;
use crate::object_meta;
use crate::storage::Storage;
use allocations::Allocation;
use ipnet::IpNet;
use rand::RngExt;
use ranges::{ReadyRange, candidates};
use serde_json::{Value, json};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use tricorn_meta::json::list;
use tricorn_meta::{FieldError, FieldPath, IpFamily, ServiceAddresses, Status};
use tricorn_registry::{ExtraOps, StoredResource, WriteOptions};

pub(crate) use allocations::HeldAllocations;

/// How many random addresses are tried when other requests keep winning the race.
const MAX_RANDOM_ATTEMPTS: usize = 256;
/// The label with the owning Service's UID. `parentRef` has only the name, and a new Service of that name must not inherit the allocation.
const OWNER_LABEL: &str = "tricorn.dev/service-uid";

/// The settings of the allocator. The fields are those of `ApiServerConfig`.
pub(crate) struct AllocatorConfig {
    pub service_ranges: Vec<IpNet>,
    pub cluster_dns: Option<IpAddr>,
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
    /// The configured Service ranges, primary first.
    blocks: Vec<ServiceAddresses>,
    /// The ServiceCIDRs.
    ranges: StoredResource,
    addresses: StoredResource,
    ports: StoredResource,
}

impl ServiceAllocator {
    pub(crate) fn new(storage: Arc<Storage>, config: AllocatorConfig) -> Self {
        Self {
            blocks: config.service_ranges.iter().map(|range| ServiceAddresses::new(range.addr(), range.prefix_len())).collect(),
            storage,
            config,
            ranges: StoredResource::builtin("networking.k8s.io", "servicecidrs", false),
            addresses: StoredResource::builtin("networking.k8s.io", "ipaddresses", false),
            ports: StoredResource::internal("ranges/servicenodeports"),
        }
    }

    /// The first address of the primary range, which belongs to the `kubernetes` Service.
    pub(crate) fn first(&self) -> Option<IpAddr> {
        self.blocks.first()?.get(0)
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
fn random_order(numbers: Range<u128>, reserved: u128) -> impl Iterator<Item = u128> {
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
    /// Fills in the IP families, cluster IPs and node ports that a Service needs and lacks. Does nothing for other resources.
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
        Box::pin(self.allocate_addresses(write, old, new, held)).await?;
        Box::pin(self.allocate_ports(write, old, new, held)).await
    }

    async fn allocate_addresses(
        &self,
        write: ServiceWrite<'_>,
        old: Option<&Value>,
        new: &mut Value,
        held: &mut HeldAllocations,
    ) -> Result<(), Status> {
        if !service_spec::needs_address(new) || old.is_some_and(|old| families::are_unchanged(old, new)) {
            return Ok(());
        }
        let configured: Vec<IpFamily> = self.blocks.iter().map(ServiceAddresses::family).collect();
        families::resolve(&configured, old, new).map_err(|errors| Status::invalid("", "Service", write.target.name, errors))?;
        if new["spec"]["clusterIP"] == "None" {
            return Ok(());
        }
        if old.is_some_and(|old| old["spec"]["clusterIP"] == "None") {
            // Validation refuses an address for a Service that was headless.
            return Ok(());
        }
        let mut addresses = list(new, "spec.clusterIPs").to_vec();
        // Validation refuses a change of the addresses that the Service has already.
        let kept = old.map_or(0, |old| service_spec::used_addresses(old).len());
        for (index, family) in families::listed(new).into_iter().enumerate().skip(kept) {
            match addresses.get(index) {
                Some(wanted) => self.take_address(write, new, wanted.as_str().unwrap_or_default(), held).await?,
                None => addresses.push(self.random_address(write, new, family, held).await?.into()),
            }
        }
        new["spec"]["clusterIP"] = addresses.first().cloned().unwrap_or_default();
        new["spec"]["clusterIPs"] = addresses.into();
        Ok(())
    }

    async fn random_address(
        &self,
        write: ServiceWrite<'_>,
        new: &Value,
        family: IpFamily,
        held: &mut HeldAllocations,
    ) -> Result<String, Status> {
        let addresses = &self.addresses;
        if let Some(spare) = held.spare(addresses, |address| families::family_of(address) != family) {
            return Ok(spare);
        }
        let taken = self.storage.registry.cache(addresses);
        let is_free =
            |address: &IpAddr| Some(*address) != self.config.cluster_dns && taken.get(&addresses.key("", &address.to_string())).is_none();
        let find_free = |range: &ReadyRange| if range.block.family() == family { candidates(&range.block).find(is_free) } else { None };
        for _ in 0..MAX_RANDOM_ATTEMPTS {
            let Some(free) = self.find_in_ready_ranges(find_free).await? else { break };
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
            let (path, detail) = (FieldPath::new("spec.clusterIPs"), format!("failed to allocate IP {wanted}: {why}"));
            Status::invalid("", "Service", target.name, vec![FieldError::invalid(&path, new["spec"]["clusterIPs"].clone(), detail)])
        };
        let Ok(address) = wanted.parse::<IpAddr>() else { return Err(invalid("not a valid IP address")) };
        if self.config.reserve_cluster_dns && Some(address) == self.config.cluster_dns && target.namespace != "kube-system" {
            return Err(invalid(
                "it is the cluster DNS address: create the Service in kube-system, or start the servers with --disable dns",
            ));
        }
        let range_is_ready = || async {
            let condition = self.find_in_ready_ranges(|range| range.block.contains(address).then(|| range.condition(&self.ranges))).await?;
            condition.ok_or_else(|| invalid("the provided network does not match the current range"))
        };
        // An IPv6 address has several spellings, and must have one name.
        let name = address.to_string();
        let object = ip_address(target.namespace, target.name, object_meta::text(new, "uid"), &name);
        match self.take(write, &self.addresses, &name, object, held, range_is_ready).await {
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
                "ipaddress.kubernetes.io/ip-family": families::family_of(address).as_str(), "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
                OWNER_LABEL: uid,
            },
        },
        "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": name}},
    })
}

#[cfg(test)]
mod tests;
