//! A dual-stack cluster on an unfriendly network: two subnets, a small MTU, no ICMP, and firewalls that forward nothing.

use std::net::{IpAddr, SocketAddr};

use tricorn_e2e::{TestCluster, run, until};
use tricorn_testbed::{CLIENT, ClusterConfig, IpFamilies, Layout};

use super::traffic::{
    PORT, TIMEOUT, addresses, at, create_service, curl, host_gets, in_pod, on_host, pod_gets, pod_resolves, seen_as, start_servers,
    until_prints,
};

const NODES: [&str; 3] = ["w1", "w2", "w3"];
/// The addresses of each node. w1 and w3 share a link.
const NODE_ADDRESSES: [[&str; 2]; 3] = [["172.30.0.21", "fd00:30::21"], ["172.30.1.22", "fd00:30:0:1::22"], ["172.30.0.23", "fd00:30::23"]];
const WEB: &str = "type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [\
    {name: http, port: 80, targetPort: 8080, nodePort: 30080}, {name: udp, protocol: UDP, port: 7000, nodePort: 30700}]";
const HARDENING: &str = "cd /proc/sys/net/ipv4/conf && cat all/rp_filter eth0/rp_filter all/route_localnet eth0/route_localnet";

/// Answers each datagram with the host's name.
const UDP_SERVER: &str = "
import socket
server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
server.bind(('::', 7000))
while True:
    server.sendto(socket.gethostname().encode(), server.recvfrom(64)[1])
";
/// Sends a datagram to each address from each of eight fixed ports, and prints the answers.
const UDP_CLIENT: &str = "
import socket, sys
for address in sys.argv[1:]:
    for port in range(20000, 20008):
        with socket.socket(socket.AF_INET6 if ':' in address else socket.AF_INET, socket.SOCK_DGRAM) as flow:
            flow.settimeout(5)
            flow.bind(('', port))
            flow.sendto(b'?', (address, 30700))
            print(address, port, flow.recv(64).decode())
";

#[tokio::test(flavor = "multi_thread")]
async fn pods_and_services_work_across_subnets_in_both_families() {
    let change = |config: &mut ClusterConfig| {
        (config.servers, config.workers, config.restart) = (1, 3, true);
        config.layout = Layout { subnets: 2, families: IpFamilies::Ipv4Ipv6, mtu: 1400, filter_icmp: true };
    };
    let Some(cluster) = TestCluster::start(change).await else { return };
    let diagnostics = cluster.dump_on_failure();
    // As when a firewall is reloaded: the agent must put its jumps back, in front of the final rule.
    for iptables in ["iptables", "ip6tables"] {
        on_host(&cluster, "w1", &format!("{iptables} -w -F FORWARD && {iptables} -w -A FORWARD -j REJECT")).await.ok();
        cluster.on("w2", &format!("{iptables} -w -P FORWARD DROP")).await.ok();
    }
    start_servers(&cluster, &NODES).await;
    let mut pods = Vec::new();
    for node in NODES {
        pods.push(addresses(&cluster, &format!("pod/web-{node}"), ".status.podIPs[*].ip", 2).await);
    }
    assert!(pods.iter().all(|pod| pod[0].is_ipv4() && pod[1].is_ipv6()), "{pods:?}");

    pods_reach_each_other(&cluster, &pods).await;
    only_peers_behind_the_router_are_tunnelled(&cluster, &pods).await;
    a_large_transfer_crosses_the_tunnel(&cluster, &pods[1]).await;
    services_answer(&cluster).await;
    udp_flows_survive_an_agent_restart(&cluster).await;
    for node in NODES {
        assert_eq!(on_host(&cluster, node, HARDENING).await.ok(), "1\n1\n0\n0\n", "{node}");
    }
    a_node_without_working_iptables_is_not_ready(&cluster).await;
    drop(diagnostics);
    cluster.down().await;
}

/// Each pod sees the other's own address, and nodes reach the pods too.
async fn pods_reach_each_other(cluster: &TestCluster, pods: &[Vec<IpAddr>]) {
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2)] {
        for (source, target) in pods[from].iter().zip(&pods[to]) {
            let target = SocketAddr::new(*target, PORT);
            pod_gets(cluster, &format!("web-{}", NODES[from]), target, "/cgi-bin/peer", &seen_as(*source)).await;
            host_gets(cluster, NODES[from], target, "/hostname", &format!("web-{}", NODES[to])).await;
        }
    }
}

async fn only_peers_behind_the_router_are_tunnelled(cluster: &TestCluster, pods: &[Vec<IpAddr>]) {
    for (pod, node) in pods[2].iter().zip(NODE_ADDRESSES[2]) {
        let route = cluster.on("w1", &format!("ip route get {pod}")).await.ok();
        assert!(route.contains(&format!("via {node} dev eth0")), "{route}");
    }
    for pod in &pods[1] {
        let route = cluster.on("w1", &format!("ip route get {pod}")).await.ok();
        assert!(route.contains("dev tricorn-vx"), "{route}");
    }
}

/// Without ICMP, a sender never learns that its packets are too large.
async fn a_large_transfer_crosses_the_tunnel(cluster: &TestCluster, sender: &[IpAddr]) {
    let mtu: u32 = in_pod(cluster, "web-w2", "cat /sys/class/net/eth0/mtu").await.ok().trim().parse().unwrap();
    assert!((1280..=1350).contains(&mtu), "an MTU of {mtu} is too large for VXLAN or too small for IPv6");
    let checksum = in_pod(cluster, "web-w2", "head -c 50000000 /dev/urandom > /www/large && sha256sum < /www/large").await.ok();
    for address in sender {
        let get = format!("printf 'GET /large HTTP/1.0\\r\\n\\r\\n' | timeout 100 nc {address} {PORT} > /tmp/response");
        let script = format!("{get} && tail -c 50000000 /tmp/response | sha256sum");
        assert_eq!(in_pod(cluster, "web-w1", &script).await.ok(), checksum, "from {address}");
    }
}

/// Every endpoint answers at the cluster IPs and at a node port, whichever path leads to it.
async fn services_answer(cluster: &TestCluster) {
    create_service(cluster, "web", WEB).await;
    let cluster_ips = addresses(cluster, "service/web", ".spec.clusterIPs[*]", 2).await;
    for (family, cluster_ip) in cluster_ips.into_iter().enumerate() {
        pod_resolves(cluster, "web-w2", "web", cluster_ip).await;
        for endpoint in ["web-w1", "web-w2", "web-w3"] {
            pod_gets(cluster, "web-w1", SocketAddr::new(cluster_ip, 80), "/hostname", endpoint).await;
            host_gets(cluster, "w2", SocketAddr::new(cluster_ip, 80), "/hostname", endpoint).await;
            for node in NODE_ADDRESSES {
                host_gets(cluster, CLIENT, at(node[family], 30080), "/hostname", endpoint).await;
            }
        }
    }
}

async fn udp_flows_survive_an_agent_restart(cluster: &TestCluster) {
    // busybox has no UDP server, so the host's Python runs in the network namespace of each pod, until the host goes down.
    let serve = r#"nsenter --target "$(busybox pidof httpd)" --net python3 -c "$0" > /dev/null 2>&1 &"#;
    for node in NODES {
        cluster.on_args(node, &["sh", "-c", serve, UDP_SERVER]).await.ok();
    }
    let [ipv4, ipv6] = NODE_ADDRESSES[0];
    let endpoints = async || cluster.on_args(CLIENT, &["python3", "-c", UDP_CLIENT, ipv4, ipv6]).await;
    let before = until("every flow is answered", TIMEOUT, async || endpoints().await.result()).await;

    run("kill", &["-KILL", &cluster.pid_of("w1").await.to_string()], &[]).await.ok();

    // A Service that the old agent never saw shows that the new one has written its rules.
    let spec = "type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30081}]";
    create_service(cluster, "later", spec).await;
    until_prints("web-", async || {
        assert_eq!(endpoints().await.ok(), before);
        curl(cluster, CLIENT, "", at(ipv4, 30081), "/hostname").await
    })
    .await;
    assert_eq!(endpoints().await.ok(), before);
}

async fn a_node_without_working_iptables_is_not_ready(cluster: &TestCluster) {
    // The mounts are in the host's own mount namespace.
    let with_each_program = |command: &str| format!("set -e; for program in /usr/sbin/xtables-*-multi; do {command} $program; done");
    on_host(cluster, "w3", &with_each_program("mount --bind /bin/false")).await.ok();
    cluster.kubectl("delete service later").await.ok();
    cluster.testbed.node_ready("w3", false).await.unwrap();
    cluster.until_output("get node w3 -o jsonpath={.status.conditions[*].message}", &["network is not ready", "tables"]).await;

    on_host(cluster, "w3", &with_each_program("umount --lazy")).await.ok();
    cluster.testbed.node_ready("w3", true).await.unwrap();
}
