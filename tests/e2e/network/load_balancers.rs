//! Services of type LoadBalancer, on the nodes' addresses and from a pool, as a client outside the cluster sees them.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use tricorn_e2e::{TestCluster, binary, run, traefik, until};
use tricorn_testbed::{CLIENT, ClusterConfig, build_program_image, kill};

use super::traffic::{
    TIMEOUT, at, create_pool, create_service, curl, external_addresses, host_gets, on_host, seen_as, start_servers, until_prints,
};

const W1: &str = "172.30.0.21";
const W2: &str = "172.30.0.22";
const CLIENT_ADDRESS: &str = "172.30.0.100";
const INGRESS: &str = include_str!("../../manifests/traefik.yaml");

#[tokio::test(flavor = "multi_thread")]
async fn load_balancers_serve_a_client_outside_the_cluster() {
    let traefik = traefik().await;
    let change = |config: &mut ClusterConfig| (config.servers, config.workers) = (1, 2);
    let Some(cluster) = TestCluster::start(change).await else { return };
    let diagnostics = cluster.dump_on_failure();
    start_servers(&cluster, &["w1", "w2"]).await;
    cluster.on(CLIENT, &format!("kubectl --kubeconfig={} get nodes", cluster.testbed.kubeconfig().display())).await.ok();

    the_nodes_addresses_are_the_default(&cluster).await;
    a_port_of_the_host_is_not_captured(&cluster).await;
    source_ranges_keep_others_out(&cluster).await;
    the_local_policy_keeps_the_clients_address(&cluster).await;
    cluster.kubectl("delete service open ssh guarded local").await.ok();
    if let Some(traefik) = traefik {
        an_ingress_outlives_the_announcing_node(&cluster, &traefik).await;
    }
    drop(diagnostics);
    cluster.down().await;
}

async fn the_nodes_addresses_are_the_default(cluster: &TestCluster) {
    create_service(cluster, "open", "type: LoadBalancer, selector: {node: w1}").await;
    let mut given = external_addresses(cluster, "service/open", 2).await;
    given.sort();
    assert_eq!(given, [W1, W2].map(|address| address.parse::<IpAddr>().unwrap()));
    for node in [W1, W2] {
        host_gets(cluster, CLIENT, at(node, 80), "/hostname", "web-w1").await;
    }
}

async fn a_port_of_the_host_is_not_captured(cluster: &TestCluster) {
    let listen = "mkdir /run/www && echo the host > /run/www/hostname && busybox httpd -p 2222 -h /run/www > /dev/null 2>&1";
    for node in ["w1", "w2"] {
        on_host(cluster, node, listen).await.ok();
        // A Service that is created before the report gets the port, and loses only the nodes that report it later.
        cluster.until_output(&format!("get node {node} --output=jsonpath={{.metadata.annotations}}"), &["2222/TCP"]).await;
    }
    create_service(cluster, "ssh", "type: LoadBalancer, selector: {app: web}, ports: [{port: 2222, targetPort: 8080}]").await;

    cluster.until_output("get events --field-selector=involvedObject.name=ssh", &["PortInUse", "2222"]).await;
    assert!(cluster.kubectl("get service ssh").await.ok().contains("<pending>"));
    for node in [W1, W2] {
        assert_eq!(curl(cluster, CLIENT, "", at(node, 2222), "/hostname").await.ok(), "the host\n");
    }
}

async fn source_ranges_keep_others_out(cluster: &TestCluster) {
    let ranges = format!("loadBalancerSourceRanges: [{CLIENT_ADDRESS}/32]");
    let spec = format!("type: LoadBalancer, selector: {{app: web}}, {ranges}, ports: [{{port: 81, targetPort: 8080}}]");
    create_service(cluster, "guarded", &spec).await;
    for node in [W1, W2] {
        host_gets(cluster, CLIENT, at(node, 81), "/hostname", "web-").await;
        host_gets(cluster, "s1", at(node, 80), "/hostname", "web-").await;
        let outsider = curl(cluster, "s1", "", at(node, 81), "/hostname").await;
        assert_ne!(outsider.code, Some(0), "{outsider:?}");
    }
}

async fn the_local_policy_keeps_the_clients_address(cluster: &TestCluster) {
    let spec = "type: LoadBalancer, selector: {node: w1}, externalTrafficPolicy: Local, healthCheckNodePort: 30999, \
        ports: [{port: 82, targetPort: 8080}]";
    create_service(cluster, "local", spec).await;
    host_gets(cluster, CLIENT, at(W1, 82), "/cgi-bin/peer", &seen_as(CLIENT_ADDRESS.parse().unwrap())).await;
    for (node, status) in [(W1, "HTTP/1.1 200"), (W2, "HTTP/1.1 503")] {
        until_prints(status, async || curl(cluster, CLIENT, "--include", at(node, 30999), "/healthz").await).await;
    }
    let without_endpoint = curl(cluster, CLIENT, "", at(W2, 82), "/hostname").await;
    assert_ne!(without_endpoint.code, Some(0), "{without_endpoint:?}");
}

async fn an_ingress_outlives_the_announcing_node(cluster: &TestCluster, traefik: &Path) {
    let dir = cluster.testbed.dir();
    build_program_image(dir, "traefik.tar", "tricorn.local/traefik:3", traefik).unwrap();
    let archive = dir.join("traefik.tar");
    run(binary(), &["image", "import", "--data-dir", dir.to_str().unwrap(), archive.to_str().unwrap()], &[]).await.ok();
    create_pool(cluster, "172.30.0.200-172.30.0.250").await;
    cluster.apply(INGRESS).await.ok();
    cluster.kubectl("rollout status daemonset/traefik --timeout=180s").await.ok();

    // Traefik copies its Service's address into the Ingress.
    let address = external_addresses(cluster, "ingress/shop", 1).await[0];
    assert!((at("172.30.0.200", 0).ip()..=at("172.30.0.250", 0).ip()).contains(&address), "{address}");
    let get = async || curl(cluster, CLIENT, "--header Host:shop.example", SocketAddr::new(address, 80), "/hostname").await;
    until_prints("web-", &get).await;

    let announcer = until_one_announces(cluster, &["w1", "w2"], address).await;
    let survivor = if announcer == "w1" { "w2" } else { "w1" };
    kill(cluster.file(), &announcer).await.unwrap();

    until_one_announces(cluster, &[survivor], address).await;
    until_prints(&format!("web-{survivor}"), &get).await;
}

/// Waits until exactly one of `nodes` has `address`, and returns its name.
async fn until_one_announces(cluster: &TestCluster, nodes: &[&str], address: IpAddr) -> String {
    until(&format!("one of {nodes:?} has {address}"), TIMEOUT, async || {
        let mut holders = Vec::new();
        for node in nodes {
            if cluster.on(node, "ip -oneline address").await.ok().contains(&format!(" {address}/")) {
                holders.push((*node).to_owned());
            }
        }
        if holders.len() == 1 { Ok(holders.remove(0)) } else { Err(format!("{holders:?} have it")) }
    })
    .await
}
