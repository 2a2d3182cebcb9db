//! The proxy in a real kernel, with both back ends and both IP families.

use std::time::{Duration, Instant};

use tricorn_network::Readiness;
use tricorn_network::kernel::iptables::Backend;

use super::network::{DEADLINE, Flow, Network, ask, exchange, is_dropped, serve, servers};
use super::*;
use crate::runner::Proxy;

/// The addresses of one family.
struct Addresses {
    cluster_ip: &'static str,
    pods: [&'static str; 2],
    node: &'static str,
    outside: &'static str,
    load_balancer: &'static str,
    loopback: &'static str,
}

const FAMILIES: [Addresses; 2] = [
    Addresses {
        cluster_ip: "10.43.0.5",
        pods: ["10.42.0.2", "10.42.0.3"],
        node: "192.0.2.1",
        outside: "192.0.2.2",
        load_balancer: "203.0.113.9",
        loopback: "127.0.0.1",
    },
    Addresses {
        cluster_ip: "fd43::5",
        pods: ["fd42::2", "fd42::3"],
        node: "2001:db8::1",
        outside: "2001:db8::2",
        load_balancer: "2001:db8:1::9",
        loopback: "::1",
    },
];

/// A node with two pods that answer `a` and `b` on port 8080, and its proxy.
struct TestNode<'a> {
    network: &'a Network,
    backend: Backend,
    sources: Sources,
    registry: Registry,
    metrics: Metrics,
    proxy: Proxy,
}

fn on_both_backends(test: impl AsyncFn(&mut TestNode) + Sync) {
    for backend in Backend::ALL {
        let Some(network) = Network::new(backend) else { return };
        let run = async || {
            let _servers = [serve(&network.pods[0], 8080, "a"), serve(&network.pods[1], 8080, "b")];
            let (sources, mut registry) = (sources(), Registry::default());
            let metrics = Metrics::register(&mut registry, IpFamily::ALL.into_iter());
            let proxy = Proxy::new(&config(), &sources, &metrics);
            test(&mut TestNode { network: &network, backend, sources, registry, metrics, proxy }).await;
        };
        network.node.enter(|| tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run()));
    }
}

impl TestNode<'_> {
    /// Sets the dual-stack Service `web`, with TCP, UDP and SCTP on port 80 and node port 30080.
    fn set_service(&self, spec: Value) {
        let ports = [("http", "TCP"), ("udp", "UDP"), ("sctp", "SCTP")];
        let ports = ports.map(|(name, protocol)| json!({ "name": name, "protocol": protocol, "port": 80, "nodePort": 30080 }));
        let ingress = FAMILIES.map(|family| [family.node, family.load_balancer]).concat();
        let base = json!({ "type": "LoadBalancer", "ports": ports, "clusterIPs": FAMILIES.map(|f| f.cluster_ip), "ingress": ingress });
        self.sources.services.apply(service("web", "", merged(base, &spec)));
    }

    /// Sets the endpoints of `web`, and syncs. Each pod has a node and conditions, or is left out if that is empty.
    async fn set_endpoints(&mut self, pods: [&str; 2]) {
        for (family, name) in FAMILIES.iter().zip(IpFamily::ALL) {
            let listed = family.pods.iter().zip(pods).filter(|(_, rest)| !rest.is_empty());
            let mut slice = slice("web", &listed.map(|(ip, rest)| format!("{ip}@{rest}")).collect::<Vec<_>>());
            (slice.metadata.name, slice.address_type) = (Some(name.to_string()), name.to_string());
            self.sources.slices.informer().apply(slice);
        }
        self.proxy.sync().await.unwrap();
    }

    /// Replaces the proxy, and returns whether the new one wrote rules.
    async fn restart(&mut self) -> bool {
        self.proxy = Proxy::new(&config(), &self.sources, &self.metrics);
        tokio::task::yield_now().await;
        self.proxy.sync().await.unwrap()
    }

    /// Runs a script for each family, with `$iptables` as its program.
    fn iptables(&self, script: &str) -> String {
        self.network.node.sh(&format!("for iptables in iptables-{0} ip6tables-{0}; do {script}; done", self.backend))
    }
}

#[test]
fn a_service_answers_pods_the_node_and_outside_at_all_its_addresses() {
    on_both_backends(async |host| {
        let Network { node, pods, outside } = host.network;
        host.set_service(json!({}));
        host.set_endpoints(["w1", "w2"]).await;
        for family in &FAMILIES {
            for client in [&pods[0], node, outside] {
                for (address, port) in [(family.cluster_ip, 80), (family.node, 30080), (family.node, 80), (family.load_balancer, 80)] {
                    assert_eq!(servers(client, address, port).await, "a b", "{address} port {port}");
                    Flow::new(client, address, port).server().await;
                }
            }
            assert_eq!(servers(node, family.loopback, 30080).await, "a b");
            Flow::new(node, family.loopback, 30080).server().await;
        }
        assert_eq!(node.sh("cat /proc/sys/net/ipv4/conf/all/route_localnet").trim(), "0");
        assert_eq!(node.sh("cat /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait").trim(), "3600");

        host.set_endpoints(["", "w2"]).await;
        for family in &FAMILIES {
            assert_eq!(ask(&pods[0], family.cluster_ip, 80).await, format!("b {}", family.pods[0]));
        }
        host.set_service(json!({ "sessionAffinity": "ClientIP" }));
        host.set_endpoints(["w1", "w2"]).await;
        for family in &FAMILIES {
            assert_eq!(servers(outside, family.cluster_ip, 80).await.len(), 1);
        }
        host.set_endpoints(["", ""]).await;
        for family in &FAMILIES {
            for (client, address, port) in
                [(node, family.cluster_ip, 80), (outside, family.node, 30080), (outside, family.load_balancer, 80)]
            {
                assert_eq!(ask(client, address, port).await, "refused", "{address} port {port}");
            }
        }
    });
}

#[test]
fn the_local_policy_keeps_the_source_address_and_has_a_health_check() {
    on_both_backends(async |host| {
        let Network { node, pods, outside } = host.network;
        let check = async |address| exchange(outside, address, 32000, "GET /any HTTP/1.0\r\n\r\n").await;
        host.set_service(json!({ "externalTrafficPolicy": "Local", "healthCheckNodePort": 32000 }));
        host.set_endpoints(["w1", "w2"]).await;
        for family in &FAMILIES {
            assert_eq!(servers(outside, family.node, 30080).await, "a");
            assert_eq!(ask(outside, family.load_balancer, 80).await, format!("a {}", family.outside));
            assert_eq!(servers(&pods[0], family.load_balancer, 80).await, "a b");
            let response = check(family.node).await;
            assert!(["200 OK", "x-load-balancing-endpoint-weight: 1", "\"localEndpoints\":1"].iter().all(|part| response.contains(part)));
        }
        host.set_endpoints(["", "w2"]).await;
        for family in &FAMILIES {
            assert!(is_dropped(outside, family.node, 30080).await);
            assert_eq!(servers(node, family.loopback, 30080).await, "b");
            assert_eq!(Flow::new(node, family.loopback, 30080).server().await, "b");
            assert!(check(family.node).await.contains("503 Service Unavailable"));
        }
        host.set_service(json!({}));
        host.proxy.sync().await.unwrap();
        assert_eq!(check(FAMILIES[0].node).await, "refused");
    });
}

#[test]
fn source_ranges_restrict_the_load_balancer_and_never_a_program_on_the_host() {
    on_both_backends(async |host| {
        let (Network { node, pods, outside }, [v4, v6]) = (host.network, &FAMILIES);
        host.set_service(json!({ "loadBalancerSourceRanges": ["192.0.2.2/32"] }));
        host.set_endpoints(["w1", ""]).await;
        for address in [v4.load_balancer, v4.node] {
            assert_eq!(servers(outside, address, 80).await, "a");
        }
        assert!(is_dropped(&pods[1], v4.load_balancer, 80).await && is_dropped(outside, v6.load_balancer, 80).await);
        assert_eq!([ask(&pods[1], v4.node, 80).await, ask(outside, v6.node, 80).await], ["refused", "refused"]);

        let _program = serve(node, 80, "host");
        assert_eq!(servers(outside, v4.load_balancer, 80).await, "a");
        for (spec, endpoints) in
            [(json!({}), ["w1", ""]), (json!({}), ["", ""]), (json!({ "loadBalancerSourceRanges": ["::/0"] }), ["w1", ""])]
        {
            host.set_service(spec);
            host.set_endpoints(endpoints).await;
            for family in &FAMILIES {
                assert_eq!(servers(outside, family.node, 80).await, "host");
                assert_eq!(Flow::new(outside, family.node, 80).server().await, "host");
            }
        }
        host.sources.nodes.apply(super::node("w1", &[], json!({ "annotations": { "tricorn.dev/listening-ports": "80/TCP" } })));
        host.proxy.sync().await.unwrap();
        assert_eq!(servers(node, v6.node, 80).await, "host");
    });
}

#[test]
fn udp_flows_stay_with_their_endpoint_until_it_stops_serving() {
    on_both_backends(async |host| {
        let outside = &host.network.outside;
        host.proxy.sync().await.unwrap();
        // Resolves the neighbours, so that no datagram waits for that.
        for family in &FAMILIES {
            assert_eq!(ask(outside, family.node, 80).await, "refused");
        }
        let frontends = FAMILIES.iter().flat_map(|family| [(family.cluster_ip, 80), (family.node, 30080), (family.load_balancer, 80)]);
        let flows: Vec<Flow> = frontends.map(|(address, port)| Flow::new(outside, address, port)).collect();
        let answers = async || futures::future::join_all(flows.iter().map(Flow::server)).await.concat();
        // These start before there are rules for them.
        futures::future::join_all(flows.iter().map(Flow::send)).await;
        host.set_service(json!({}));
        host.set_endpoints(["w1", ""]).await;
        assert_eq!(answers().await, "aaaaaa");
        host.set_endpoints(["w1 terminating", "w2"]).await;
        assert!(!host.restart().await, "a restart finds its rules");
        assert_eq!(answers().await, "aaaaaa");
        host.set_endpoints(["", "w2"]).await;
        assert_eq!(answers().await, "bbbbbb");

        host.iptables("$iptables -w -t nat -F KUBE-SERVICES");
        let during_damage = Flow::new(outside, FAMILIES[0].cluster_ip, 80);
        during_damage.send().await;
        host.proxy.verify().await;
        assert!(host.proxy.sync().await.unwrap());
        assert_eq!(during_damage.server().await, "b");
    });
}

#[test]
fn packets_find_their_service_through_the_buckets() {
    on_both_backends(async |host| {
        let Network { node, outside, .. } = host.network;
        // 100 addresses with one port, and 100 ports that share an address, which takes all levels.
        let addresses = |n: u16| [format!("10.43.{}.{}", 1 + n % 3, n * 2), format!("fd43::{:x}", 0x100 + n * 37)];
        let numbered = |n: u16| {
            let ports = json!([{ "name": "http", "port": 1000 + n / 80 * 5000 + n % 16, "nodePort": 30000 + n * 7 }]);
            let shared = [format!("198.{}.100.200", 51 + n % 5), format!("2001:db8:{:x}::abc", 1 + n % 5)];
            let spec = json!({
                "type": "LoadBalancer", "clusterIPs": addresses(n), "ports": ports, "ingress": shared, "sessionAffinity": "ClientIP",
                "loadBalancerSourceRanges": ["192.0.2.0/24", "2001:db8::/64"],
            });
            (service(&format!("s{n}"), "", spec), shared, 1000 + n / 80 * 5000 + n % 16)
        };
        for n in 0..100 {
            host.sources.services.apply(numbered(n).0);
            for family in &FAMILIES {
                host.sources.slices.informer().apply(slice(&format!("s{n}"), &[format!("{}@w1", family.pods[usize::from(n % 2)])]));
            }
        }
        host.proxy.sync().await.unwrap();
        assert!(host.iptables("$iptables -w -t nat -S").contains("TRICORN-SVC-IP-18"));
        for n in 0..100 {
            let (name, (_, shared, port)) = (["a ", "b "][usize::from(n % 2)], numbered(n));
            for ((cluster_ip, shared), family) in addresses(n).iter().zip(&shared).zip(&FAMILIES) {
                assert!(ask(node, cluster_ip, port).await.starts_with(name), "{cluster_ip}");
                assert!(ask(outside, shared, port).await.starts_with(name), "{shared} port {port}");
                assert!(ask(outside, family.node, 30000 + n * 7).await.starts_with(name));
            }
        }
        (1..100).for_each(|n| host.sources.services.remove(numbered(n).0));
        host.proxy.sync().await.unwrap();
        assert!(!host.iptables("$iptables-save").contains("TRICORN-SVC-IP-"));
        assert!(ask(node, &addresses(0)[0], 1000).await.starts_with("a "));
    });
}

#[test]
fn the_rules_of_an_earlier_release_are_replaced_and_those_of_others_stay() {
    on_both_backends(async |host| {
        host.iptables(
            "for chain in KUBE-SERVICES KUBE-SVC-OLD TRICORN-POSTROUTING KUBE-KUBELET-CANARY; do $iptables -w -t nat -N $chain; done
             $iptables -w -t nat -A PREROUTING -m comment --comment 'kubernetes service portals' -j KUBE-SERVICES
             $iptables -w -t nat -A KUBE-SERVICES -j KUBE-SVC-OLD
             $iptables -w -N KUBE-PROXY-FIREWALL; $iptables -w -N KUBE-FW-OLD; $iptables -w -A KUBE-FW-OLD -p tcp -j DROP
             $iptables -w -A FORWARD -j KUBE-PROXY-FIREWALL; $iptables -w -A KUBE-PROXY-FIREWALL -j KUBE-FW-OLD",
        );
        host.set_service(json!({}));
        host.set_endpoints(["w1", ""]).await;
        for family in &FAMILIES {
            assert_eq!(servers(&host.network.outside, family.load_balancer, 80).await, "a");
        }
        let saved = host.iptables("$iptables-save");
        assert_eq!(["-OLD", ":TRICORN-POSTROUTING", ":KUBE-KUBELET-CANARY"].map(|text| saved.matches(text).count()), [0, 2, 2]);
        assert_eq!(host.iptables("$iptables -w -t nat -S PREROUTING").matches("-j KUBE-SERVICES").count(), 2);
    });
}

#[test]
fn a_change_after_a_flush_restores_all_rules_and_the_flows_that_started_without_them() {
    on_both_backends(async |host| {
        let (outside, v4) = (&host.network.outside, &FAMILIES[0]);
        host.set_service(json!({}));
        host.set_endpoints(["w1", ""]).await;
        assert_eq!(servers(outside, v4.cluster_ip, 80).await, "a");
        host.iptables("$iptables -w -t nat -F; $iptables -w -t nat -X");
        let flow = Flow::new(outside, v4.cluster_ip, 80);
        flow.send().await;
        host.sources.services.apply(service("other", "10.43.0.6", json!({})));
        host.sources.slices.informer().apply(slice("other", &["10.42.0.3@w2"]));
        host.proxy.sync().await.unwrap();
        assert_eq!(flow.server().await, "a");
        let metrics = tricorn_metrics::encode(&host.registry).unwrap();
        assert!(metrics.contains("partial_restore_failures_total{ip_family=\"IPv4\"} 1"), "{metrics}");
    });
}

#[test]
fn cleanup_removes_our_rules_and_not_those_of_kube_proxy() {
    on_both_backends(async |host| {
        let chains =
            |host: &TestNode, prefix: &str| host.iptables("$iptables-save").replace("KUBE-IPTABLES-HINT", "").matches(prefix).count();
        crate::cleanup().await.unwrap();
        host.set_service(json!({}));
        host.set_endpoints(["w1", "w2"]).await;
        crate::cleanup().await.unwrap();
        assert_eq!([chains(host, "KUBE-"), chains(host, "TRICORN-")], [0, 0]);

        host.restart().await;
        // What kube-proxy does to the chains that it finds.
        host.iptables("$iptables -w -t nat -F KUBE-POSTROUTING; $iptables -w -F KUBE-EXTERNAL-SERVICES");
        let before = chains(host, ":KUBE-");
        crate::cleanup().await.unwrap();
        assert_eq!([chains(host, ":KUBE-"), chains(host, "TRICORN-")], [before, 0]);
    });
}

/// Waits until `obstacle` finds none.
async fn wait_until(obstacle: impl Fn() -> Option<String>) {
    let start = Instant::now();
    while let Some(obstacle) = obstacle() {
        assert!(start.elapsed() < DEADLINE, "{obstacle}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn the_loop_applies_changes_and_reports_its_health_and_metrics() {
    on_both_backends(async |host| {
        let (outside, readiness) = (&host.network.outside, Readiness::default());
        let (reporter, proxy) = (readiness.component("the proxy"), Proxy::new(&config(), &host.sources, &host.metrics));
        let test = async {
            wait_until(|| readiness.problem()).await;
            for family in &FAMILIES {
                let response = exchange(outside, family.node, 10256, "GET /healthz HTTP/1.0\r\n\r\n").await;
                assert!(
                    ["200 OK", "nosniff", "\"nodeEligible\":true", "\"IPv6\":{"].iter().all(|part| response.contains(part)),
                    "{response}"
                );
            }
            let (mut slice, now) = (slice("web", &["10.42.0.2@w1"]), k8s_openapi::jiff::Timestamp::now().to_string());
            slice.metadata.annotations = Some([("endpoints.kubernetes.io/last-change-trigger-time".to_owned(), now)].into());
            host.set_service(json!({}));
            host.sources.slices.informer().apply(slice);
            let metrics = || tricorn_metrics::encode(&host.registry).unwrap();
            let programmed = "kubeproxy_network_programming_duration_seconds_count{ip_family=\"IPv4\"} 1";
            wait_until(|| Some(metrics()).filter(|text| !text.contains(programmed))).await;
            assert_eq!(servers(outside, FAMILIES[0].cluster_ip, 80).await, "a");
            for line in [
                "kubeproxy_proxy_healthz_total{code=\"200\"} 2",
                "kubeproxy_sync_full_proxy_rules_duration_seconds_count{ip_family=\"IPv6\"} 1",
                "kubeproxy_sync_proxy_rules_iptables_total{ip_family=\"IPv4\",table=\"nat\"} ",
                "kubeproxy_sync_proxy_rules_iptables_restore_failures_total{ip_family=\"IPv4\"} 0",
                "kubeproxy_sync_proxy_rules_service_changes_pending 0",
            ] {
                assert!(metrics().contains(line), "{line}: {}", metrics());
            }
        };
        tokio::select! {
            () = proxy.run(Some(10256), &reporter) => panic!("the proxy stopped"),
            () = test => {}
        }
    });
}
