//! The loop against the kernel: a node and its pods are network namespaces, and a mock answers lists.
#![allow(clippy::unwrap_used)]

mod frames;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::AtomicU16;

use k8s_openapi::api::core::v1::Pod;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::*;
use crate::Readiness;
use crate::policy::fixtures::{NODE, address, allow, config, parse, pod, policy};
use crate::testing::Netns;

const DEADLINE: Duration = Duration::from_secs(20);
const DUAL_STACK: &[&str] = &["10.42.0.0/16", "fd42::/56"];

/// What the server answers to a list, by resource: the items, or else a status code. Watches deliver nothing.
type Lists = Arc<Mutex<BTreeMap<&'static str, Result<Vec<Value>, u16>>>>;

fn lists(policies: &[&NetworkPolicy]) -> Lists {
    let policies = policies.iter().map(|policy| json!(policy)).collect();
    Arc::new(Mutex::new(BTreeMap::from([("networkpolicies", Ok(policies)), ("pods", Ok(Vec::new())), ("namespaces", Ok(Vec::new()))])))
}

fn client(lists: &Lists) -> kube::Client {
    let lists = lists.clone();
    let server = tower::service_fn(move |request: http::Request<Body>| {
        let list = lists.lock()[request.uri().path().rsplit('/').next().unwrap()].clone();
        async move {
            if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
                std::future::pending::<()>().await;
            }
            let (code, body) = match list {
                Ok(items) => (200, json!({"metadata": {"resourceVersion": "100"}, "items": items})),
                Err(code) => (code, json!({"kind": "Status", "status": "Failure", "code": code, "reason": "Mock", "message": "refused"})),
            };
            Ok::<_, Infallible>(http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes())).unwrap())
        }
    });
    tricorn_client::in_process(server, "default")
}

/// One run of the agent. It ends when it is dropped.
struct Agent {
    enforcer: Enforcer,
    policies: Informer<NetworkPolicy>,
    readiness: Readiness,
    _stop: tokio_util::sync::DropGuard,
}

impl Agent {
    fn start(ranges: &[&str], lists: &Lists, known_policies: &[&NetworkPolicy], pods: &[Value]) -> Self {
        let (policies, local_pods, readiness, stop) = (Informer::new(), Informer::new(), Readiness::default(), CancellationToken::new());
        policies.replace_all(known_policies.iter().copied().cloned().collect());
        local_pods.replace_all(pods.iter().map(parse).collect());
        let (reporter, mut registry) = (readiness.component("policy"), Registry::default());
        let (enforcer, running) = start(config(ranges), policies.clone(), local_pods, client(lists), reporter, &mut registry, stop.clone());
        tokio::spawn(running);
        Self { enforcer, policies, readiness, _stop: stop.drop_guard() }
    }

    /// Waits until the kernel has every change so far.
    async fn settle(&self) {
        let (generation, mut progress) = (self.enforcer.shared.generation(), self.enforcer.shared.progress.subscribe());
        until(|| self.readiness.problem().is_none()).await;
        let settled = timeout(DEADLINE, progress.wait_for(|progress| progress.generation >= generation)).await.is_ok();
        assert!(settled && self.readiness.problem().is_none(), "{:?}", self.readiness.problem());
    }

    async fn attach(&self, name: &str, sandbox: &Sandbox) -> Result<()> {
        let addresses = sandbox.addresses().map(|text| address(&text));
        self.enforcer.attach(&parse::<Pod>(&pod(name, NODE, &[])), &addresses, Some(&sandbox.netns.path())).await
    }
}

async fn until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        sleep(Duration::from_millis(20)).await;
    }
}

fn node() -> Option<Netns> {
    let node = Netns::new()?;
    node.sh("ip link add cni0 address 02:00:00:00:00:01 type bridge");
    node.sh("ip addr add 10.42.0.1/24 dev cni0; ip addr add fd42::1/64 dev cni0; ip link set cni0 up");
    Some(node)
}

struct Sandbox {
    netns: Netns,
    number: u8,
}

impl Sandbox {
    fn new(node: &Netns, number: u8) -> Self {
        let netns = Netns::new().unwrap();
        node.connect(&format!("veth{number}"), &netns, "eth0");
        node.sh(&format!("ip link set veth{number} master cni0"));
        netns.sh(&format!("for a in 10.42.0.{number}/24 fd42::{number}/64 fe80::{number}/64; do ip addr add $a dev eth0; done"));
        // The kernel takes a moment to start a new link.
        assert!(["10.42.0.1", "fd42::1"].iter().all(|gateway| (0..100).any(|_| arrives(&netns, None, node, gateway))));
        Self { netns, number }
    }

    fn addresses(&self) -> [String; 2] {
        [format!("10.42.0.{}", self.number), format!("fd42::{}", self.number)]
    }

    /// Whether it reaches `other` by IPv4 and by IPv6.
    fn reaches(&self, other: &Self) -> [bool; 2] {
        other.addresses().map(|to| arrives(&self.netns, None, &other.netns, &to))
    }
}

/// Whether a datagram that starts a new flow arrives.
fn arrives(from: &Netns, source: Option<&str>, to: &Netns, destination: &str) -> bool {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(10_000);
    let mut destination = SocketAddr::new(address(destination), NEXT_PORT.fetch_add(1, Ordering::SeqCst));
    let any = if destination.is_ipv4() { "0.0.0.0" } else { "::" };
    let receiver = to.enter(|| UdpSocket::bind((any, destination.port()))).unwrap();
    from.enter(|| {
        if let SocketAddr::V6(destination) = &mut destination
            && destination.ip().is_unicast_link_local()
        {
            destination.set_scope_id(nix::net::if_::if_nametoindex("eth0").unwrap());
        }
        let sender = UdpSocket::bind((source.unwrap_or(any), destination.port())).unwrap();
        sender.set_broadcast(true).unwrap();
        sender.send_to(b"x", destination).unwrap();
    });
    has_received(&receiver)
}

fn has_received(receiver: &UdpSocket) -> bool {
    // The sender's system call carries the packet all the way, so it is there by now unless the kernel has deferred the work.
    receiver.set_read_timeout(Some(Duration::from_millis(150))).unwrap();
    receiver.recv(&mut [0]).is_ok()
}

#[test]
fn a_pod_is_closed_until_it_is_attached_and_then_follows_its_policies() {
    let Some(node) = node() else { return };
    let (web, friend, stranger) = (Sandbox::new(&node, 2), Sandbox::new(&node, 3), Sandbox::new(&node, 4));
    node.block_on(async {
        let agent = Agent::start(DUAL_STACK, &lists(&[]), &[], &[]);
        agent.attach("friend", &friend).await.unwrap();
        agent.attach("stranger", &stranger).await.unwrap();
        assert_eq!([friend.reaches(&web), web.reaches(&friend)], [[false; 2]; 2]);
        assert!(!arrives(&web.netns, None, &node, "10.42.0.1"));
        agent.attach("web", &web).await.unwrap();
        assert_eq!(stranger.reaches(&web), [true; 2]);
        assert!(arrives(&stranger.netns, None, &web.netns, "10.42.0.255"));

        let only_friend = policy("shop", "p", 1, allow("friend", "web"));
        agent.policies.apply(only_friend.clone());
        agent.settle().await;
        assert_eq!([friend.reaches(&web), stranger.reaches(&web), web.reaches(&stranger)], [[true; 2], [false; 2], [true; 2]]);
        assert!(arrives(&node, None, &web.netns, "10.42.0.2"), "probes pass");
        assert!(!arrives(&stranger.netns, None, &web.netns, "10.42.0.255"));
        stranger.netns.sh("ip addr add 10.42.0.3/32 dev lo; ip addr add fd42::3/128 dev lo");
        assert!(!arrives(&stranger.netns, Some("10.42.0.3"), &web.netns, "10.42.0.2"), "a forged source gains nothing");
        assert!(!arrives(&stranger.netns, Some("fd42::3"), &web.netns, "fd42::2"));

        let mut registry = Registry::default();
        Metrics::register(&mut registry).read_drops(vec![IpFamily::V4]).await;
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains("tricorn_network_policy_dropped_packets_total{direction=\"ingress\",family=\"IPv4\"} "), "{text}");
        assert!(!text.contains("family=\"IPv4\"} 0"), "{text}");

        agent.policies.remove(only_friend);
        agent.settle().await;
        assert_eq!(stranger.reaches(&web), [true; 2]);
        agent.enforcer.detach("web");
        agent.settle().await;
        assert_eq!(stranger.reaches(&web), [false; 2]);

        drop(agent);
        crate::policy::cleanup().await.unwrap();
        assert!(!node.sh("iptables-save; ip6tables-save; ipset list -n").to_lowercase().contains("tricorn"));
    });
}

#[test]
fn the_family_that_the_cluster_lacks_does_not_bypass_isolation() {
    let Some(node) = node() else { return };
    let (web, stranger) = (Sandbox::new(&node, 2), Sandbox::new(&node, 4));
    node.block_on(async {
        let pods = [pod("web", NODE, &["10.42.0.2"]), pod("stranger", NODE, &["10.42.0.4"])];
        let agent = Agent::start(&["10.42.0.0/16"], &lists(&[]), &[], &pods);
        agent.settle().await;
        assert!(arrives(&stranger.netns, None, &web.netns, "fe80::2"));
        let deny = policy("shop", "p", 1, json!({"podSelector": {}}));
        agent.policies.apply(deny.clone());
        agent.settle().await;
        assert!(!arrives(&stranger.netns, None, &web.netns, "fe80::2"));
        agent.policies.remove(deny);
        agent.settle().await;
        assert!(!node.sh("ip6tables-save").contains("TRICORN"));
    });
}

#[test]
fn a_new_pod_waits_for_policies_that_the_watch_has_not_delivered() {
    let Some(node) = node() else { return };
    let (web, stranger) = (Sandbox::new(&node, 2), Sandbox::new(&node, 4));
    node.block_on(async {
        let deny = policy("shop", "p", 1, json!({"podSelector": {}}));
        let lists = lists(&[&deny]);
        let agent = Agent::start(DUAL_STACK, &lists, &[], &[pod("stranger", NODE, &["10.42.0.4", "fd42::4"])]);
        agent.settle().await;
        let mut attaching = Box::pin(agent.attach("web", &web));
        assert!(timeout(Duration::from_millis(700), &mut attaching).await.is_err());
        agent.policies.apply(deny);
        attaching.await.unwrap();
        assert_eq!(stranger.reaches(&web), [false; 2]);

        lists.lock().insert("networkpolicies", Err(503));
        let error = agent.attach("new", &web).await.unwrap_err().to_string();
        assert!(error.starts_with("read the NetworkPolicies of namespace shop: "), "{error}");
        let ran_before: Pod = parse(&pod("web", NODE, &["10.42.0.2"]));
        agent.enforcer.attach(&ran_before, &[address("10.42.0.9")], None).await.unwrap();
    });
}

#[test]
fn a_pod_does_not_inherit_the_connections_of_its_address() {
    let Some(node) = node() else { return };
    let (web, client) = (Sandbox::new(&node, 2), Sandbox::new(&node, 3));
    node.block_on(async {
        let only_friend = policy("shop", "p", 1, allow("friend", "web"));
        let agent = Agent::start(DUAL_STACK, &lists(&[&only_friend]), &[&only_friend], &[]);
        agent.attach("web", &web).await.unwrap();
        agent.attach("friend", &client).await.unwrap();
        let [server, socket] = [&web, &client].map(|end| end.netns.enter(|| UdpSocket::bind((address(&end.addresses()[0]), 9))).unwrap());
        let send = |from: &UdpSocket, to: &UdpSocket| from.send_to(b"x", to.local_addr().unwrap()).is_ok() && has_received(to);
        assert!(send(&socket, &server) && send(&server, &socket));
        agent.enforcer.detach("friend");
        agent.attach("stranger", &client).await.unwrap();
        assert!(!send(&socket, &server));
    });
}

#[test]
fn a_restart_changes_nothing_until_the_peers_are_listed() {
    let Some(node) = node() else { return };
    let (web, friend, stranger) = (Sandbox::new(&node, 2), Sandbox::new(&node, 3), Sandbox::new(&node, 4));
    node.block_on(async {
        let only_friend = policy("shop", "p", 1, allow("friend", "web"));
        let lists = lists(&[&only_friend]);
        let mut remote = pod("remote", "there", &["10.42.1.7"]);
        remote["metadata"]["labels"]["app"] = json!("friend");
        lists.lock().insert("pods", Ok(vec![remote.clone()]));
        let pods = [("web", &web), ("friend", &friend), ("stranger", &stranger)]
            .map(|(name, sandbox)| pod(name, NODE, &sandbox.addresses().each_ref().map(String::as_str)));
        let is_enforced =
            || friend.reaches(&web) == [true; 2] && stranger.reaches(&web) == [false; 2] && node.sh("ipset save").contains(" 10.42.1.7");
        Agent::start(DUAL_STACK, &lists, &[&only_friend], &pods).attach("friend", &friend).await.unwrap();
        assert!(is_enforced());

        lists.lock().insert("pods", Err(403));
        let agent = Agent::start(DUAL_STACK, &lists, &[&only_friend], &pods);
        until(|| agent.readiness.has_failed()).await;
        assert!(agent.readiness.problem().unwrap().contains("system:tricorn:network-policy"));
        assert!(is_enforced());

        lists.lock().insert("pods", Ok(vec![remote]));
        agent.settle().await;
        assert!(is_enforced());
        assert!(node.sh("iptables -t raw -S").contains("-s 10.42.0.3/32 -m physdev --physdev-in veth3 "));
    });
}

#[test]
fn rules_and_sets_that_another_program_removed_come_back() {
    let Some(node) = node() else { return };
    node.block_on(async {
        let deny = policy("shop", "p", 1, json!({"podSelector": {"matchLabels": {"app": "web"}}}));
        let pods = [pod("web", NODE, &["10.42.0.2"]), pod("other", NODE, &["10.42.0.3"])];
        let agent = Agent::start(&["10.42.0.0/16"], &lists(&[]), &[&deny], &pods);
        agent.settle().await;
        let kernel = || node.sh("iptables -S; ipset save | grep ^add | sort");
        let before = kernel();
        node.sh("iptables -F; ipset flush");

        tokio::time::pause();
        tokio::time::advance(VERIFY_INTERVAL).await;
        tokio::time::resume();
        until(|| kernel() == before).await;
    });
}
