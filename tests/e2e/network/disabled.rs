//! `--disable network,proxy` leaves the node's network to other programs.

use std::net::SocketAddr;

use tricorn_e2e::TestCluster;
use tricorn_testbed::ClusterConfig;

use super::traffic::{PORT, addresses, create_service, host_gets, start_servers};

const OTHER_NETWORK: &str = r#"{"cniVersion": "1.0.0", "name": "other", "plugins": [
    {"type": "bridge", "bridge": "other0", "isGateway": true, "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.88.0.0/24"}]]}}
]}"#;

#[tokio::test(flavor = "multi_thread")]
async fn another_cni_plugin_gets_a_node_without_our_rules() {
    let change = |config: &mut ClusterConfig| {
        (config.servers, config.workers) = (1, 1);
        config.disabled = vec!["network".into(), "proxy".into()];
        let conf_dir = config.data_dir.join("net.d");
        std::fs::create_dir_all(&conf_dir).unwrap();
        config.agent_args = vec![format!("--cni-conf-dir={}", conf_dir.display()), "--cni-bin-dir=/usr/lib/cni".into()];
    };
    let Some(cluster) = TestCluster::start(change).await else { return };
    let diagnostics = cluster.dump_on_failure();
    create_service(&cluster, "web", "type: NodePort, selector: {app: web}").await;
    cluster.until_output("get node w1", &["NotReady"]).await;

    std::fs::write(cluster.testbed.dir().join("net.d/10-other.conflist"), OTHER_NETWORK).unwrap();
    cluster.testbed.node_ready("w1", true).await.unwrap();
    start_servers(&cluster, &["w1"]).await;

    let pod = addresses(&cluster, "pod/web-w1", ".status.podIPs[*].ip", 1).await[0];
    assert!(pod.to_string().starts_with("10.88.0."), "{pod}");
    host_gets(&cluster, "w1", SocketAddr::new(pod, PORT), "/hostname", "web-w1").await;
    for program in ["iptables-save", "ip6tables-save"] {
        let rules = cluster.on("w1", program).await.ok();
        assert!(!rules.contains("KUBE-") && !rules.contains("TRICORN-"), "{rules}");
    }
    let links = cluster.on("w1", "ip link").await.ok();
    assert!(!links.contains("cni0") && !links.contains("tricorn-"), "{links}");
    drop(diagnostics);
    cluster.down().await;
}
