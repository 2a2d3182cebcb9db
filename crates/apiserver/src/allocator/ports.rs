//! Allocation of node ports.

use super::allocations::HeldAllocations;
use super::{OWNER_LABEL, ServiceAllocator, ServiceWrite, random_order, service_spec};
use crate::object_meta;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use tricorn_meta::{FieldError, FieldPath, Status};
use tricorn_registry::{ExtraOps, Freshness};

/// The node port range.
const PORTS: RangeInclusive<u128> = 30000..=32767;
/// The lowest ports are meant for explicit requests. They are assigned at random only when all others are taken.
const STATIC_PORTS: u128 = 86;

impl ServiceAllocator {
    pub(super) async fn allocate_ports(
        &self,
        write: ServiceWrite<'_>,
        old: Option<&Value>,
        new: &mut Value,
        held: &mut HeldAllocations,
    ) -> Result<(), Status> {
        let owned = old.into_iter().flat_map(service_spec::used_ports).collect();
        // Requested ports go first, so that a random one cannot take them.
        self.take_requested_ports(write, new, owned, held).await?;
        let used = &mut service_spec::used_ports(new).into_iter().collect();
        if service_spec::needs_ports(new) {
            self.fill_in_ports(write, old.is_none(), new, used, held).await?;
        }
        if service_spec::needs_health_port(new) && new["spec"]["healthCheckNodePort"].as_i64().unwrap_or(0) == 0 {
            new["spec"]["healthCheckNodePort"] = json!(self.random_port(write, new, used, held).await?);
        }
        Ok(())
    }

    async fn take_requested_ports(
        &self,
        write: ServiceWrite<'_>,
        new: &Value,
        mut owned: HashSet<i64>,
        held: &mut HeldAllocations,
    ) -> Result<(), Status> {
        let ports = new["spec"]["ports"].as_array().into_iter().flatten().enumerate();
        let mut requested: Vec<(FieldPath, i64)> = ports
            .map(|(index, port)| (FieldPath::new("spec.ports").index(index).child("nodePort"), port["nodePort"].as_i64().unwrap_or(0)))
            .collect();
        if service_spec::needs_health_port(new) {
            requested.push((FieldPath::new("spec.healthCheckNodePort"), new["spec"]["healthCheckNodePort"].as_i64().unwrap_or(0)));
        }
        for (path, wanted) in requested {
            if wanted != 0 && owned.insert(wanted) {
                self.take_port(write, new, wanted, &path, held).await?;
            }
        }
        Ok(())
    }

    async fn fill_in_ports(
        &self,
        write: ServiceWrite<'_>,
        is_new: bool,
        new: &mut Value,
        used: &mut HashSet<i64>,
        held: &mut HeldAllocations,
    ) -> Result<(), Status> {
        let count = new["spec"]["ports"].as_array().map_or(0, Vec::len);
        let mut by_port = HashMap::new();
        for index in 0..count {
            let port = &new["spec"]["ports"][index];
            let (number, current) = (port["port"].as_i64().unwrap_or(0), port["nodePort"].as_i64().unwrap_or(0));
            if current != 0 {
                by_port.entry(number).or_insert(current);
                continue;
            }
            // As upstream: on create, TCP and UDP on the same port share a node port. On update, each gets its own.
            let node_port = match by_port.get(&number).filter(|_| is_new) {
                Some(shared) => *shared,
                None => self.random_port(write, new, used, held).await?,
            };
            new["spec"]["ports"][index]["nodePort"] = json!(node_port);
            by_port.entry(number).or_insert(node_port);
            used.insert(node_port);
        }
        Ok(())
    }

    async fn take_port(
        &self,
        write: ServiceWrite<'_>,
        service: &Value,
        port: i64,
        path: &FieldPath,
        held: &mut HeldAllocations,
    ) -> Result<(), Status> {
        let target = write.target;
        let invalid = |detail: &str| Status::invalid("", "Service", target.name, vec![FieldError::invalid(path, port, detail)]);
        if !u128::try_from(port).is_ok_and(|port| PORTS.contains(&port)) {
            return Err(invalid(&format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                PORTS.start(),
                PORTS.end()
            )));
        }
        match self.take_node_port(write, service, port, held).await {
            Err(err) if err.is_already_exists() => Err(invalid("provided port is already allocated")),
            other => other,
        }
    }

    /// Allocates a random port that is not in `used`.
    async fn random_port(
        &self,
        write: ServiceWrite<'_>,
        service: &Value,
        used: &HashSet<i64>,
        held: &mut HeldAllocations,
    ) -> Result<i64, Status> {
        let ports = &self.ports;
        let is_used = |name: &str| name.parse().is_ok_and(|port| used.contains(&port));
        if let Some(spare) = held.spare(ports, is_used).and_then(|name| name.parse().ok()) {
            return Ok(spare);
        }
        let taken = self.storage.registry.cache(ports);
        // The cache lacks ports allocated a moment ago, and never gets those of a dry run.
        let is_free = |port: &i64| !used.contains(port) && taken.get(&ports.key("", &port.to_string())).is_none();
        for is_last_pass in [false, true] {
            if is_last_pass {
                // Bring the cache up to date, so that released ports look free.
                self.storage.list_all(ports, Freshness::Latest).await?;
            }
            let all = random_order(*PORTS.start()..*PORTS.end() + 1, STATIC_PORTS).filter_map(|port| i64::try_from(port).ok());
            for port in all.filter(is_free) {
                match self.take_node_port(write, service, port, held).await {
                    Ok(()) => return Ok(port),
                    Err(err) if err.is_already_exists() => {}
                    Err(err) => return Err(err),
                }
            }
        }
        Err(super::release::range_full("nodePort"))
    }

    async fn take_node_port(&self, write: ServiceWrite<'_>, service: &Value, port: i64, held: &mut HeldAllocations) -> Result<(), Status> {
        let (target, port) = (write.target, port.to_string());
        let object = allocation(target.namespace, target.name, object_meta::text(service, "uid"), &port);
        self.take(write, &self.ports, &port, object, held, no_conditions).await
    }
}

/// A node port has no preconditions.
async fn no_conditions() -> Result<ExtraOps, Status> {
    Ok(ExtraOps::default())
}

/// Builds the object that records a node port. It is not served; its metadata is for anyone who reads the store.
pub(super) fn allocation(namespace: &str, name: &str, uid: &str, port: &str) -> Value {
    json!({
        "apiVersion": "tricorn.dev/v1", "kind": "NodePortAllocation",
        "metadata": {"name": port, "creationTimestamp": object_meta::now().rfc3339(), "labels": {OWNER_LABEL: uid}},
        "spec": {"parentRef": {"group": "", "resource": "services", "namespace": namespace, "name": name}},
    })
}
