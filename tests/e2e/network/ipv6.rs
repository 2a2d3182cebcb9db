//! A cluster whose hosts, pods and Services have no IPv4 address.

use std::net::SocketAddr;

use tricorn_e2e::TestCluster;
use tricorn_testbed::{CLIENT, ClusterConfig, IpFamilies, Layout};

use super::traffic::{
    PORT, addresses, create_pool, create_service, external_addresses, host_gets, pod_gets, pod_resolves, seen_as, start_servers,
};

#[tokio::test(flavor = "multi_thread")]
async fn an_ipv6_only_cluster_works_across_subnets() {
    let change = |config: &mut ClusterConfig| {
        (config.servers, config.workers) = (1, 2);
        config.layout = Layout { subnets: 2, families: IpFamilies::Ipv6, ..Layout::default() };
    };
    let Some(cluster) = TestCluster::start(change).await else { return };
    let diagnostics = cluster.dump_on_failure();
    create_pool(&cluster, "fd00:30::200-fd00:30::250").await;
    start_servers(&cluster, &["w1", "w2"]).await;
    create_service(&cluster, "web", "type: LoadBalancer, selector: {node: w2}").await;

    let first = addresses(&cluster, "pod/web-w1", ".status.podIPs[*].ip", 1).await[0];
    let second = addresses(&cluster, "pod/web-w2", ".status.podIPs[*].ip", 1).await[0];
    let cluster_ip = addresses(&cluster, "service/web", ".spec.clusterIPs[*]", 1).await[0];
    let external = external_addresses(&cluster, "service/web", 1).await[0];
    assert!(first.is_ipv6() && second.is_ipv6() && cluster_ip.is_ipv6(), "{first} {second} {cluster_ip}");
    assert!(external.to_string().starts_with("fd00:30::2"), "{external}");

    pod_gets(&cluster, "web-w1", SocketAddr::new(second, PORT), "/cgi-bin/peer", &seen_as(first)).await;
    pod_resolves(&cluster, "web-w1", "web", cluster_ip).await;
    pod_gets(&cluster, "web-w1", SocketAddr::new(cluster_ip, 80), "/hostname", "web-w2").await;
    host_gets(&cluster, CLIENT, SocketAddr::new(external, 80), "/hostname", "web-w2").await;
    // nc succeeds if the API's own Service accepts a connection.
    cluster.until_output("exec web-w2 -- nc -w 2 fd00:43::1 443 -e true", &[]).await;
    drop(diagnostics);
    cluster.down().await;
}
