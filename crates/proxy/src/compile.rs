//! Compiles one Service to rules. Pure.
//!
//! Options are spelled as iptables prints them, so that a restart finds most chains unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tricorn_client::load_balancers::{Port, PortRanges, Protocol};
use tricorn_meta::IpFamily;
use tricorn_network::kernel::iptables::{comment, hashed_name};

use crate::config::FamilyConfig;
use crate::dispatch::{Path, Tree};
use crate::endpoints::{Endpoint, Endpoints, NoLocalEndpoints, for_cluster_policy, for_local_policy};
use crate::listeners::Listener;
use crate::services::{Frontend, ServiceInfo, ServicePort, protocol_name};

/// What the rules of a Service depend on, besides the Service and its endpoints.
pub(crate) struct Context<'a> {
    pub(crate) config: &'a FamilyConfig,
    pub(crate) own_addresses: &'a BTreeSet<IpAddr>,
    /// The ports that programs on the host listen on.
    pub(crate) host_ports: &'a PortRanges,
}

/// All that one Service needs on this node.
#[derive(Debug, Default)]
pub(crate) struct Compiled {
    /// Its own chains, which are all in the nat table.
    pub(crate) chains: BTreeMap<String, Vec<String>>,
    /// Its rules in the shared chains.
    pub(crate) dispatch: BTreeMap<Path, Vec<String>>,
    /// The endpoints that the flows of each UDP frontend may stay with.
    pub(crate) udp_endpoints: BTreeMap<Frontend, Arc<BTreeSet<SocketAddr>>>,
    /// Its sockets. A health check comes with the number of local endpoints.
    pub(crate) listeners: BTreeMap<Listener, usize>,
    pub(crate) no_local_endpoints: NoLocalEndpoints,
}

/// Compiles the Service `name`, which is `NAMESPACE/NAME`.
pub(crate) fn compile(name: &str, service: &ServiceInfo, endpoints: &Endpoints, context: &Context) -> Compiled {
    let mut compiled = Compiled::default();
    for port in &service.ports {
        let name = if port.name.is_empty() { name.to_owned() } else { format!("{name}:{}", port.name) };
        let (protocol, endpoints) = (protocol_name(port.port.protocol), endpoints.of(port));
        let serving = endpoints.iter().filter(|endpoint| endpoint.serving).map(|endpoint| endpoint.address);
        let udp_endpoints = (port.port.protocol == Protocol::Udp).then(|| Arc::new(serving.collect()));
        PortCompiler { compiled: &mut compiled, context, service, port, name, protocol, udp_endpoints }.compile(&endpoints);
    }
    if let Some(port) = service.health_check_port {
        let frontend = Frontend { address: None, port };
        let rule = format!("{} {} -j ACCEPT", comment(&format!("{name} health check node port")), destination(frontend));
        compiled.dispatch.insert(Path::of(Tree::HealthChecks, frontend), vec![rule]);
        compiled.listeners.insert(Listener::HealthCheck(port.number), endpoints.local_ready);
    }
    compiled
}

fn destination(Frontend { address, port: Port { protocol, number } }: Frontend) -> String {
    let (address, protocol) = (address.map(|address| format!("-d {address} ")).unwrap_or_default(), protocol_name(protocol));
    format!("{address}-p {protocol} -m {protocol} --dport {number}")
}

struct PortCompiler<'a> {
    compiled: &'a mut Compiled,
    context: &'a Context<'a>,
    service: &'a ServiceInfo<'a>,
    port: &'a ServicePort<'a>,
    /// `NAMESPACE/NAME:PORT`, without the colon for a port with no name.
    name: String,
    protocol: &'static str,
    udp_endpoints: Option<Arc<BTreeSet<SocketAddr>>>,
}

impl PortCompiler<'_> {
    fn compile(mut self, endpoints: &[Endpoint]) {
        let service = self.service;
        let is_external = self.port.node_port.is_some() || !service.external_ips.is_empty() || !service.load_balancer_ips.is_empty();
        let cluster_endpoints = for_cluster_policy(endpoints);
        let (mut cluster, mut local) = (None, None);
        if !service.internal_local || is_external {
            cluster = self.load_balance("KUBE-SVC-", &cluster_endpoints);
        }
        if service.internal_local || (service.external_local && is_external) {
            local = self.load_balance("KUBE-SVL-", &for_local_policy(endpoints));
        }
        self.cluster_ip(if service.internal_local { local.as_deref() } else { cluster.as_deref() }, !cluster_endpoints.is_empty());
        if is_external {
            self.external(cluster.as_deref(), local.as_deref());
        }
    }

    fn chain_name(&self, prefix: &str) -> String {
        hashed_name(prefix, &format!("{}{}", self.name, self.protocol))
    }

    /// Adds a rule for `frontend` to a shared chain.
    fn dispatch(&mut self, tree: Tree, frontend: Frontend, remark: &str, target: &str) {
        // The relay on loopback gets its packets without DNAT, and reaches the endpoints on other nodes.
        let not_for_relay = if tree == Tree::RejectedNodePorts && target == "DROP" { "! -i lo " } else { "" };
        let rule = format!("{} {not_for_relay}{} -j {target}", comment(&format!("{} {remark}", self.name)), destination(frontend));
        self.compiled.dispatch.entry(Path::of(tree, frontend)).or_default().push(rule);
    }

    fn track_flows(&mut self, frontend: Frontend) {
        if let Some(endpoints) = &self.udp_endpoints {
            self.compiled.udp_endpoints.insert(frontend, endpoints.clone());
        }
    }

    /// Without any endpoint, rejects traffic so that clients fail fast. With endpoints on other nodes only, drops it so that load
    /// balancers try another node.
    fn refuse(&mut self, tree: Tree, frontend: Frontend, has_endpoints: bool) {
        let (remark, verdict) = match self.context.config.family {
            _ if has_endpoints => ("has no local endpoints", "DROP"),
            IpFamily::V4 => ("has no endpoints", "REJECT --reject-with icmp-port-unreachable"),
            IpFamily::V6 => ("has no endpoints", "REJECT --reject-with icmp6-port-unreachable"),
        };
        self.dispatch(tree, frontend, remark, verdict);
    }

    /// Adds the chain that picks one of `endpoints`, and returns its name. `None` if there are none.
    fn load_balance(&mut self, prefix: &str, endpoints: &[&Endpoint]) -> Option<String> {
        let (mut returning, mut random) = (Vec::new(), Vec::new());
        for (index, endpoint) in endpoints.iter().enumerate() {
            let (remark, target) = (comment(&format!("{} -> {}", self.name, endpoint.address)), self.endpoint(endpoint));
            if let Some(seconds) = self.service.affinity_seconds {
                returning
                    .push(format!("{remark} -m recent --name {} --rcheck --seconds {seconds} --reap {target}", self.sep_name(endpoint)));
            }
            random.push(match endpoints.len() - index {
                1 => format!("{remark} {target}"),
                left => format!("{remark} -m statistic --mode random --probability {:.10} {target}", 1.0 / left as f64),
            });
        }
        returning.append(&mut random);
        let chain = (!returning.is_empty()).then(|| self.chain_name(prefix))?;
        self.compiled.chains.insert(chain.clone(), returning);
        Some(chain)
    }

    fn sep_name(&self, endpoint: &Endpoint) -> String {
        hashed_name("KUBE-SEP-", &format!("{}{}{}", self.name, self.protocol, endpoint.address))
    }

    /// Returns the end of a rule that sends a packet to `endpoint`. Most endpoints get no chain of their own, because each write makes
    /// nftables check all chains of the table, and the legacy back end copy them.
    fn endpoint(&mut self, endpoint: &Endpoint) -> String {
        let (ip, dnat) = (endpoint.address.ip(), format!("-p {} -j DNAT --to-destination {}", self.protocol, endpoint.address));
        let may_be_local = endpoint.local.unwrap_or_else(|| self.context.config.pod_range.is_none_or(|pods| pods.contains(&ip)));
        if !may_be_local && self.service.affinity_seconds.is_none() {
            return dnat;
        }
        let (chain, remark) = (self.sep_name(endpoint), comment(&self.name));
        let record_client = self.service.affinity_seconds.map(|_| format!(" -m recent --name {chain} --set")).unwrap_or_default();
        // Hairpin traffic needs SNAT: a pod that reaches itself through its Service would reply to itself directly.
        let rules = vec![format!("{remark} -s {ip} -j KUBE-MARK-MASQ"), format!("{remark}{record_client} {dnat}")];
        self.compiled.chains.insert(chain.clone(), rules);
        format!("-j {chain}")
    }

    fn cluster_ip(&mut self, chain: Option<&str>, has_endpoints: bool) {
        let frontend = Frontend { address: Some(self.service.cluster_ip), port: self.port.port };
        self.track_flows(frontend);
        let Some(chain) = chain else {
            self.compiled.no_local_endpoints.internal += usize::from(has_endpoints);
            return self.refuse(Tree::RejectedServices, frontend, has_endpoints);
        };
        self.dispatch(Tree::Services, frontend, "cluster IP", chain);
        // Without SNAT, the reply to a client outside the pod network would bypass this node.
        if let (Some(pods), Some(rules)) = (self.context.config.pod_range, self.compiled.chains.get_mut(chain)) {
            let remark = comment(&format!("{} cluster IP", self.name));
            rules.insert(0, format!("{remark} -d {} ! -s {pods} -j KUBE-MARK-MASQ", self.service.cluster_ip));
        }
    }

    /// Node ports, external IPs and load balancers. `cluster` and `local` are the chains of the two traffic policies.
    fn external(&mut self, cluster: Option<&str>, local: Option<&str>) {
        let (service, port, context) = (self.service, self.port.port, self.context);
        let chain = cluster.map(|cluster| self.external_chain(cluster, local));
        let is_refused = if service.external_local { local.is_none() } else { cluster.is_none() };
        self.compiled.no_local_endpoints.external += usize::from(is_refused && chain.is_some());
        let firewall = chain.as_deref().and_then(|chain| self.firewall_chain(chain));
        let balanced = firewall.as_deref().or(chain.as_deref());
        let at = |address: &IpAddr| Frontend { address: Some(*address), port };
        let add = |this: &mut Self, frontend, remark, target: Option<&str>, tree, rejected: Option<Tree>| {
            this.track_flows(frontend);
            if let Some(target) = target {
                this.dispatch(tree, frontend, remark, target);
            }
            if let Some(rejected) = rejected.filter(|_| is_refused) {
                this.refuse(rejected, frontend, target.is_some());
            }
        };
        for address in &service.external_ips {
            add(self, at(address), "external IP", chain.as_deref(), Tree::Services, Some(Tree::RejectedExternal));
        }
        for address in &service.load_balancer_ips {
            if !context.own_addresses.contains(address) {
                add(self, at(address), "loadbalancer IP", balanced, Tree::Services, Some(Tree::RejectedExternal));
                if firewall.is_some() {
                    self.dispatch(Tree::Firewall, at(address), "traffic from outside the source ranges", "DROP");
                }
            } else if !context.host_ports.contains(port) {
                // No filter rule, which would also hit a program on the host. The kernel refuses what nothing listens for.
                add(self, at(address), "loadbalancer IP", balanced, Tree::NodeAddresses, None);
            }
        }
        if let Some(port) = self.port.node_port {
            add(self, Frontend { address: None, port }, "node port", chain.as_deref(), Tree::NodePorts, Some(Tree::RejectedNodePorts));
            if port.protocol != Protocol::Sctp {
                self.compiled.listeners.insert(Listener::Relay(port), 0);
            }
        }
    }

    /// Adds the chain that applies `externalTrafficPolicy`, and returns its name.
    fn external_chain(&mut self, cluster: &str, local: Option<&str>) -> String {
        let remark = |kind: &str| comment(&format!("{kind} traffic for {} external destinations", self.name));
        let mut rules = Vec::new();
        if self.service.external_local {
            // The policy is for clients from outside: pods, and the node itself, reach every endpoint.
            rules.extend(self.context.config.pod_range.map(|pods| format!("{} -s {pods} -j {cluster}", remark("pod"))));
            rules.push(format!("{} -m addrtype --src-type LOCAL -j KUBE-MARK-MASQ", remark("masquerade LOCAL")));
            rules.push(format!("{} -m addrtype --src-type LOCAL -j {cluster}", remark("route LOCAL")));
            rules.extend(local.map(|local| format!("-j {local}")));
        } else {
            rules.extend([format!("{} -j KUBE-MARK-MASQ", remark("masquerade")), format!("-j {cluster}")]);
        }
        let chain = self.chain_name("KUBE-EXT-");
        self.compiled.chains.insert(chain.clone(), rules);
        chain
    }

    /// Adds the chain that passes only `loadBalancerSourceRanges` on to `external`, and returns its name. `None` if all sources pass.
    fn firewall_chain(&mut self, external: &str) -> Option<String> {
        let service = self.service;
        let ranges = service.source_ranges.as_ref().filter(|_| !service.load_balancer_ips.is_empty())?;
        let mut sources: Vec<String> = ranges.iter().map(ToString::to_string).collect();
        // A node that holds the load balancer's address uses it as the source of its own connections to it.
        if self.context.config.node_address.is_some_and(|node| ranges.iter().any(|range| range.contains(&node))) {
            sources.extend(service.load_balancer_ips.iter().map(ToString::to_string));
        }
        let (chain, remark) = (self.chain_name("KUBE-FW-"), comment(&format!("{} loadbalancer IP", self.name)));
        self.compiled.chains.insert(chain.clone(), sources.iter().map(|source| format!("{remark} -s {source} -j {external}")).collect());
        Some(chain)
    }
}
