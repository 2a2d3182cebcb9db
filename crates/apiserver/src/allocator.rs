//! Addresses and node ports of Services. Each is an object of its own in the store, and making it is the allocation: two servers cannot both
//! make the same one. Addresses are IPAddress objects, as upstream has them; node ports are objects that are not served.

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
use tricorn_registry::{Beside, StoredResource, WriteOptions};

pub(crate) use allocations::HeldAllocations;

/// When others are faster, another random address is tried this often.
const MAX_RANDOM_ATTEMPTS: usize = 256;
/// Names the Service that holds an allocation, beside its parentRef, so that a new Service of the same name does not inherit it.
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

    /// The first address: the API's own.
    pub(crate) fn first(&self) -> Ipv4Addr {
        self.block.first()
    }

    /// The allocations behind what a Service says that it uses.
    fn of(&self, service: &Value) -> Vec<Allocation> {
        let addresses = service_spec::used_addresses(service).into_iter().map(|name| Allocation::new(&self.addresses, name));
        let ports = service_spec::used_ports(service).into_iter().map(|port| Allocation::new(&self.ports, port.to_string()));
        addresses.chain(ports).collect()
    }
}

/// Keeps in order what there is to give and what is written down as taken, for as long as the server runs.
pub(crate) async fn repair(allocator: Arc<ServiceAllocator>) {
    tokio::join!(default_range::maintain(allocator.clone()), release::repair(allocator));
}

/// Each of `numbers` once. The first `chosen` of them are for people who choose, and come last; both parts begin at a random place.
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
    /// Gives a Service the address and ports that it needs and does not have. What is in `held` was made by an earlier attempt of the same request and
    /// is used again. What is made stays in `held`, after a refusal too: giving it back is for whoever knows the end of the request.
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
            // The last attempt was on an earlier Service of this name, whose uid is in what was made for it.
            self.release_all(held).await;
        }
        held.begin(uid, old.map(|old| self.of(old)).unwrap_or_default());
        service_spec::carry_over(old, new);
        // Boxed, or the writes of all other kinds would carry the room that these need.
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
        // What makes no sense is for the validation to refuse.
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
            let Some(free) = self.find_in_ready_ranges(|open| candidates(&open.block).find(is_free)).await? else { break };
            let free = free.to_string();
            match self.take_address(write, new, &free, held).await {
                Ok(()) => return Ok(free),
                // Somebody was faster, or the ServiceCIDR is to go.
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
            let condition = self.find_in_ready_ranges(|open| open.block.contains(address).then(|| open.condition(&self.ranges))).await?;
            condition.ok_or_else(|| invalid("the provided network does not match the current range"))
        };
        let object = ip_address(target.namespace, target.name, object_meta::text(new, "uid"), wanted);
        match self.take(write, &self.addresses, wanted, object, held, range_is_ready).await {
            Err(err) if err.is_already_exists() => Err(invalid("provided IP is already allocated")),
            other => other,
        }
    }

    /// Makes one allocation, unless an earlier attempt of the request has made it; "already exists" when somebody else has it. `beside` says what it
    /// depends on.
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
        Fut: Future<Output = Result<Beside, Status>> + Send,
    {
        let allocation = Allocation::new(resource, name);
        if held.has(&allocation) {
            return Ok(());
        }
        self.storage.registry.create_beside(resource, "", name, &object, write.options, conditions).await?;
        if !write.options.dry_run {
            held.add(allocation);
        }
        Ok(())
    }
}

/// The object that says which Service has an address.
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
