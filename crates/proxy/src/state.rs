//! The wanted state of one IP family, kept current by recompiling only the Services that a change affects. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use tricorn_client::Key;
use tricorn_meta::IpFamily;
use tricorn_network::kernel::iptables::Table;

use crate::base;
use crate::claims::{Claims, Name};
use crate::compile::{Compiled, Context, compile};
use crate::config::FamilyConfig;
use crate::conntrack::UdpFrontends;
use crate::dispatch::{ChainUpdate, Dispatch};
use crate::endpoints::{Endpoints, NoLocalEndpoints};
use crate::listeners::{Listener, Target};
use crate::services::{Frontend, ServiceInfo, cluster_ip};
use crate::sources::{Changes, OwnNode, Sources, addresses_of};

/// What must be undone when a Service is compiled again.
#[derive(Default)]
struct Written {
    chains: Vec<String>,
    no_local_endpoints: NoLocalEndpoints,
}

pub(crate) struct State {
    config: FamilyConfig,
    own_node: OwnNode,
    own_addresses: BTreeSet<IpAddr>,
    node_addresses: Claims<IpAddr, ()>,
    cluster_ips: Claims<IpAddr, ()>,
    /// The Services that name an address as an external IP or load balancer. Their rules depend on who else has it.
    external_addresses: Claims<IpAddr, ()>,
    written: HashMap<Name, Written>,
    dispatch: Dispatch,
    udp_endpoints: Claims<Frontend, Arc<BTreeSet<SocketAddr>>>,
    /// The UDP frontends that were compiled since their flows were last checked.
    udp_compiled: BTreeSet<Frontend>,
    listeners: Claims<Listener, usize>,
    pub(crate) no_local_endpoints: NoLocalEndpoints,
}

impl State {
    pub(crate) fn new(config: FamilyConfig) -> Self {
        Self {
            own_node: OwnNode::default(),
            own_addresses: config.node_address.into_iter().collect(),
            node_addresses: Claims::default(),
            cluster_ips: Claims::default(),
            external_addresses: Claims::default(),
            written: HashMap::new(),
            dispatch: Dispatch::new(config.family),
            udp_endpoints: Claims::default(),
            udp_compiled: BTreeSet::new(),
            listeners: Claims::default(),
            no_local_endpoints: NoLocalEndpoints::default(),
            config,
        }
    }

    /// Takes in `changes`, and returns the chains that may differ now: those of the affected Services, and a few short shared ones.
    pub(crate) fn update(&mut self, sources: &Sources, changes: &Changes) -> Vec<ChainUpdate> {
        let mut affected = self.update_nodes(sources, &changes.nodes);
        for key in &changes.services {
            let name = Name::from(key.to_string());
            let address = sources.services.get(key).and_then(|service| cluster_ip(&service, self.config.family));
            self.cluster_ips.set(&name, address.into_iter().map(|address| (address, ())).collect());
            affected.insert(name);
        }
        for address in self.cluster_ips.take_changed().into_iter().chain(self.node_addresses.take_changed()) {
            affected.extend(self.users_of(address));
        }
        let mut updates = Vec::new();
        for name in affected {
            let service = name.split_once('/').and_then(|(namespace, name)| sources.services.get(&Key::new(namespace, name)));
            let compiled = self.compile(&name, service.as_deref(), sources);
            self.store(name, compiled, &mut updates);
        }
        self.external_addresses.take_changed();
        let serves_dns = self.config.dns_address.is_some_and(|address| !self.cluster_ips.contains(address));
        let roots = self.dispatch.flush(&mut updates);
        base::write(&self.config, serves_dns, roots, &mut updates);
        updates
    }

    fn users_of(&self, address: IpAddr) -> impl Iterator<Item = Name> {
        self.external_addresses.get(address).map(|(name, ())| name.clone())
    }

    /// Returns the Services that a change of this node's zone or listening ports affects.
    fn update_nodes(&mut self, sources: &Sources, names: &BTreeSet<String>) -> BTreeSet<Name> {
        let mut affected = BTreeSet::new();
        for name in names {
            let node = sources.nodes.named(name);
            let addresses = node.iter().flat_map(|node| addresses_of(node)).filter(|address| IpFamily::of(*address) == self.config.family);
            self.node_addresses.set(&Name::from(name.as_str()), addresses.map(|address| (address, ())).collect());
            if *name == self.config.node_name {
                self.own_addresses = self.node_addresses.keys_of(name).iter().copied().chain(self.config.node_address).collect();
                let before = std::mem::replace(&mut self.own_node, node.as_deref().map(OwnNode::of).unwrap_or_default());
                if before.zone != self.own_node.zone {
                    affected.extend(self.written.keys().cloned());
                } else if before.host_ports != self.own_node.host_ports {
                    affected.extend(self.own_addresses.iter().flat_map(|address| self.users_of(*address)));
                }
            }
        }
        affected
    }

    /// `None` if the Service is gone or needs nothing.
    fn compile(&mut self, name: &Name, service: Option<&Service>, sources: &Sources) -> Option<Compiled> {
        let service = service.and_then(|service| ServiceInfo::parse(service, self.config.family));
        let named = service.iter().flat_map(|service| service.external_ips.iter().chain(&service.load_balancer_ips));
        self.external_addresses.set(name, named.map(|address| (*address, ())).collect());
        let mut service = service?;
        // Otherwise anyone who can create a Service could take the traffic of another, or of cluster DNS.
        let is_free = |address: &IpAddr| !self.cluster_ips.contains(*address) && self.config.dns_address != Some(*address);
        // Only the node that has an address knows whether a program on it uses the port.
        let is_of_other_node = |address: &IpAddr| self.node_addresses.contains(*address) && !self.own_addresses.contains(address);
        service.external_ips.retain(is_free);
        service.load_balancer_ips.retain(|address| is_free(address) && !is_of_other_node(address));
        let limit = service.limit_per_port();
        if service.truncate() {
            tracing::warn!(service = &**name, limit, "a Service has too many addresses or source ranges for its ports; serving the first");
        }
        let slices = sources.slices_of(name);
        let endpoints = Endpoints::parse(&slices, &self.config, self.own_node.zone.as_deref(), limit);
        let context = Context { config: &self.config, own_addresses: &self.own_addresses, host_ports: &self.own_node.host_ports };
        Some(compile(name, &service, &endpoints, &context))
    }

    fn store(&mut self, name: Name, compiled: Option<Compiled>, updates: &mut Vec<ChainUpdate>) {
        let (exists, before) = (compiled.is_some(), self.written.remove(&name).unwrap_or_default());
        let Compiled { chains, dispatch, udp_endpoints, listeners, no_local_endpoints } = compiled.unwrap_or_default();
        let total = &mut self.no_local_endpoints;
        total.internal = total.internal + no_local_endpoints.internal - before.no_local_endpoints.internal;
        total.external = total.external + no_local_endpoints.external - before.no_local_endpoints.external;
        self.udp_compiled.extend(udp_endpoints.keys());
        self.udp_endpoints.set(&name, udp_endpoints);
        self.listeners.set(&name, listeners);
        self.dispatch.set(&name, dispatch);
        if exists {
            self.written.insert(name, Written { chains: chains.keys().cloned().collect(), no_local_endpoints });
        }
        updates.extend(before.chains.into_iter().filter(|chain| !chains.contains_key(chain)).map(|chain| (Table::Nat, chain, None)));
        updates.extend(chains.into_iter().map(|(chain, rules)| (Table::Nat, chain, Some(rules))));
    }

    /// Makes the next [`State::take_udp_frontends`] return all of them.
    pub(crate) fn recheck_udp_frontends(&mut self) {
        self.udp_compiled.extend(self.udp_endpoints.keys());
    }

    /// The UDP frontends whose flows may have become stale: those whose endpoints changed and, if rules were written, all that were compiled.
    pub(crate) fn take_udp_frontends(&mut self, wrote_rules: bool) -> UdpFrontends {
        let compiled = std::mem::take(&mut self.udp_compiled).into_iter().filter(|_| wrote_rules);
        let frontends = self.udp_endpoints.take_changed().into_iter().chain(compiled);
        frontends.map(|frontend| (frontend, self.udp_endpoints.get(frontend).map(|(_, endpoints)| endpoints.clone()).collect())).collect()
    }

    /// The listeners that changed since the last call. `None` closes one.
    pub(crate) fn take_listeners(&mut self) -> BTreeMap<Listener, Option<Target>> {
        let changed = self.listeners.take_changed();
        let target =
            |listener| self.listeners.get(listener).next().map(|(name, count)| Target { service: name.clone(), local_endpoints: *count });
        changed.into_iter().map(|listener| (listener, target(listener))).collect()
    }
}
