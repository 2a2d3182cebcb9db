use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, from_value, json};
use tokio_util::sync::CancellationToken;
use tricorn_client::load_balancers::Assignment;
use tricorn_client::{Informer, Recorder};
use tricorn_meta::IpFamily;

use super::super::services::Services;
use super::super::{announce, cleanup};
use crate::testing::Netns;

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// The informers of an agent, unsynced at first.
struct Api {
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
}

impl Api {
    fn unreachable() -> Self {
        Self { services: Informer::new(), slices: Informer::new(), nodes: Informer::new() }
    }

    /// Two Ready nodes, and a Service on port 80 of `addresses`.
    fn with_service(addresses: &[IpAddr], policy: &str) -> Self {
        let (api, spec) = (Self::unreachable(), json!({"type": "LoadBalancer", "ports": [{"port": 80}], "externalTrafficPolicy": policy}));
        let mut service = from_value(json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec})).unwrap();
        Assignment::Pool(addresses.to_vec()).write(&mut service, Time(Default::default()));
        api.services.replace_all(vec![service]);
        api.slices.replace_all(Vec::new());
        api.nodes.replace_all(vec![node(0, json!({})), node(1, json!({}))]);
        api
    }
}

fn node(index: usize, labels: Value) -> Node {
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    from_value(json!({"metadata": {"name": format!("w{index}"), "labels": labels}, "status": status})).unwrap()
}

/// An announcer that runs until it is dropped.
struct Agent(CancellationToken, Option<JoinHandle<()>>);

impl Drop for Agent {
    fn drop(&mut self) {
        self.0.cancel();
        let _ = self.1.take().map(JoinHandle::join);
    }
}

/// Two nodes and a client on one switch. Port 80 of the pool address leads to a node's port 8080, and so does the node port 30080.
struct Lab {
    switch: Netns,
    nodes: [Arc<Netns>; 2],
    client: Netns,
    backends: [TcpListener; 2],
    address: IpAddr,
    iptables: &'static str,
}

impl Lab {
    fn new(family: IpFamily) -> Option<Self> {
        let (switch, client, nodes) = (Netns::new()?, Netns::new()?, [Arc::new(Netns::new()?), Arc::new(Netns::new()?)]);
        let (prefix, bits, iptables) = if family == IpFamily::V4 { ("192.0.2.", 24, "iptables") } else { ("fd00::", 64, "ip6tables") };
        switch.sh("ip link add name br0 type bridge; ip link set br0 up");
        for (index, host) in [&nodes[0], &nodes[1], &client].into_iter().enumerate() {
            switch.connect(&format!("port{index}"), host, "eth0");
            switch.sh(&format!("ip link set port{index} master br0"));
            host.sh(&format!("ip address add {prefix}{}/{bits} dev eth0", index + 1));
        }
        let address: IpAddr = format!("{prefix}200").parse().unwrap();
        let backends = [0, 1].map(|index| {
            let backend = SocketAddr::new(format!("{prefix}{}", index + 1).parse().unwrap(), 8080);
            for matches in [format!("-d {address} -p tcp --dport 80"), "-p tcp --dport 30080".to_owned()] {
                nodes[index].sh(&format!("{iptables} -w -t nat -A PREROUTING {matches} -j DNAT --to-destination {backend}"));
            }
            let listener = nodes[index].enter(|| TcpListener::bind("[::]:8080")).unwrap();
            listener.set_nonblocking(true).unwrap();
            listener
        });
        Some(Self { switch, nodes, client, backends, address, iptables })
    }

    fn start(&self, index: usize, api: &Api) -> Agent {
        let (name, netns, stop) = (format!("w{index}"), self.nodes[index].clone(), CancellationToken::new());
        let (services, stopped) = (Services::new(&name, &api.services, &api.slices, &api.nodes), stop.clone());
        let run = async move { stopped.run_until_cancelled(announce(&name, &services, &Recorder::silent())).await.unwrap_or_default() };
        Agent(stop, Some(std::thread::spawn(move || netns.block_on(run))))
    }

    /// The seconds for which a node's kernel keeps the address, if it has it.
    fn lifetime(&self, index: usize) -> Option<u32> {
        let line = self.nodes[index].sh(&format!("ip -o address show to {}", self.address));
        line.split_once("valid_lft ")?.1.split_once("sec")?.0.parse().ok()
    }

    fn holders(&self) -> Vec<usize> {
        (0..2).filter(|index| self.lifetime(*index).is_some()).collect()
    }

    fn connect(&self, port: u16) -> std::io::Result<TcpStream> {
        self.client.enter(|| TcpStream::connect_timeout(&SocketAddr::new(self.address, port), CONNECT_TIMEOUT))
    }

    /// The node that answers the client.
    fn server(&self) -> Option<usize> {
        let connection = self.connect(80).ok()?;
        let has = |listener: &TcpListener| {
            std::iter::from_fn(|| listener.accept().ok()).any(|(_, peer)| peer.port() == connection.local_addr().unwrap().port())
        };
        Some(until("a node accepts", || self.backends.iter().position(has)))
    }

    fn wait_for_only(&self, index: usize) {
        until("the expected node alone serves the address", || (self.holders() == [index] && self.server() == Some(index)).then_some(()));
    }
}

fn until<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// Checks again and again for longer than a candidate waits before it claims an address.
fn throughout_an_election(mut check: impl FnMut()) {
    let end = Instant::now() + Duration::from_secs(4);
    until("the election is over", || {
        check();
        (Instant::now() >= end).then_some(())
    });
}

fn in_both_families(test: impl Fn(Lab) + Sync) {
    std::thread::scope(|scope| {
        for family in IpFamily::ALL {
            let test = &test;
            std::thread::Builder::new().name(family.to_string()).spawn_scoped(scope, move || Lab::new(family).map(test)).unwrap();
        }
    });
}

#[test]
fn the_address_survives_an_agent_restart_and_moves_when_its_node_dies() {
    in_both_families(|lab| {
        let api = Api::with_service(&[lab.address], "Cluster");
        let mut agents = [0, 1].map(|index| Some(lab.start(index, &api)));
        let first = until("one node serves the address", || lab.server().filter(|server| lab.holders() == [*server]));

        agents[first] = None;
        throughout_an_election(|| assert_eq!(lab.holders(), [first]));
        assert_eq!(lab.server(), Some(first));
        let left = lab.lifetime(first).unwrap();
        agents[first] = Some(lab.start(first, &Api::unreachable()));
        until("the address is renewed without a server", || lab.lifetime(first).filter(|lifetime| *lifetime > left));
        assert_eq!(lab.holders(), [first]);

        // The client has the dead node in its neighbor cache, so only an announcement can redirect it this soon.
        agents[first] = None;
        lab.switch.sh(&format!("ip link set port{first} nomaster"));
        let died = Instant::now();
        until("the other node serves the address", || lab.server().filter(|server| *server != first));
        assert!(died.elapsed() < Duration::from_secs(8), "{:?}", died.elapsed());

        assert_eq!(lab.holders(), [0, 1]);
        lab.switch.sh(&format!("ip link set port{first} master br0"));
        agents[first] = Some(lab.start(first, &api));
        until("one node is left", || lab.server().filter(|server| lab.holders() == [*server]));
    });
}

#[test]
fn only_the_services_ports_are_reachable_and_cleanup_leaves_nothing() {
    in_both_families(|lab| {
        let agent = lab.start(0, &Api::with_service(&[lab.address], "Cluster"));
        let _host_programs = lab.nodes[0].enter(|| ["[::]:22", "[::]:80"].map(|address| TcpListener::bind(address).unwrap()));
        lab.wait_for_only(0);
        assert!(lab.connect(22).is_err() && lab.connect(30080).is_err());
        let neighbor = lab.address.to_string().replace("200", "201");
        assert!(!lab.nodes[0].sh(&format!("ip route get {neighbor}")).contains(&format!("src {}", lab.address)));

        // As before the proxy has written its rules.
        lab.nodes[0].sh(&format!("{} -w -t nat -F PREROUTING", lab.iptables));
        until("the Service's port is refused", || {
            let error = lab.connect(80).unwrap_err();
            (error.kind() == ErrorKind::ConnectionRefused).then_some(())
        });

        drop(agent);
        lab.nodes[0].block_on(cleanup()).unwrap();
        assert!(lab.holders().is_empty() && !lab.nodes[0].sh(&format!("{}-save", lab.iptables)).contains("TRICORN-LB"));
    });
}

#[test]
fn the_address_of_a_foreign_machine_is_taken_only_when_it_is_gone() {
    in_both_families(|lab| {
        // The foreign machine is the second node, whose agent must not touch an address that its host has.
        let (api, cidr) = (Api::with_service(&[lab.address], "Cluster"), ipnet::IpNet::from(lab.address));
        lab.nodes[1].sh(&format!("ip address add {cidr} dev eth0"));
        let (_agent, other) = (lab.start(0, &api), lab.start(1, &api));
        throughout_an_election(|| assert!(lab.holders().is_empty()));
        until("the host's own port answers", || lab.connect(8080).ok());
        drop(other);
        lab.nodes[1].sh(&format!("ip address del {cidr} dev eth0"));
        lab.wait_for_only(0);

        lab.nodes[1].sh(&format!("ip address add {cidr} dev eth0"));
        until("the address is given up", || lab.holders().is_empty().then_some(()));
    });
}

#[test]
fn a_local_services_address_follows_its_endpoints() {
    in_both_families(|lab| {
        let api = Api::with_service(&[lab.address], "Local");
        let _agents = [0, 1].map(|index| lab.start(index, &api));
        for index in [1, 0] {
            let metadata = json!({"namespace": "ns", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}});
            let endpoints = json!([{"addresses": ["unused"], "nodeName": format!("w{index}")}]);
            let family = IpFamily::of(lab.address).as_str();
            api.slices.apply(from_value(json!({"metadata": metadata, "addressType": family, "endpoints": endpoints})).unwrap());
            lab.wait_for_only(index);
        }
        api.nodes.apply(node(0, json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""})));
        let has_rules = || lab.nodes[0].sh(&format!("{}-save", lab.iptables)).contains("TRICORN-LB");
        until("the address and its rules are gone", || (lab.holders().is_empty() && !has_rules()).then_some(()));
    });
}

#[test]
fn an_address_outside_the_subnets_of_a_node_is_not_announced() {
    let Some(lab) = Lab::new(IpFamily::V4) else { return };
    let others = ["198.51.100.1", "fd01::1", "192.0.2.255", "192.0.2.0"].map(|address| address.parse().unwrap());
    let _agent = lab.start(0, &Api::with_service(&[&[lab.address][..], &others].concat(), "Cluster"));
    lab.wait_for_only(0);
    throughout_an_election(|| assert_eq!(lab.nodes[0].sh("ip -o address").matches("metric 7472").count(), 1));
}
