//! Cluster DNS through a real agent, asked by a pod and by its node.

use std::time::Duration;

use tricorn_e2e::{TestCluster, until};
use tricorn_testbed::{ClusterConfig, kill, restart};

const TIMEOUT: Duration = Duration::from_secs(120);
const ADDRESS: &str = "10.96.0.10";

const APPLICATION: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{name: http, port: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: alias}
spec: {type: ExternalName, externalName: s1.tricorn.test}
---
apiVersion: v1
kind: Pod
metadata: {name: db-0, labels: {app: db}}
spec:
  hostname: db-0
  subdomain: db
  containers: [{name: web, image: "tricorn.local/web:v1"}]
"#;

const OTHER_DNS: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec: {clusterIP: 10.96.0.10, ports: [{port: 53, protocol: UDP}]}
"#;

fn hosts(lines: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: tricorn-dns, namespace: kube-system}}\ndata: {{hosts: '{lines}'}}")
}

/// Waits until the output of `command` on the worker has `word`, or no longer has it.
async fn until_on_worker(cluster: &TestCluster, command: &str, word: &str, present: bool) {
    until(&format!("`{command}` says {word}: {present}"), TIMEOUT, async || {
        let output = cluster.on("w1", command).await;
        if output.out.contains(word) == present { Ok(()) } else { Err(format!("{}{}", output.out, output.err)) }
    })
    .await;
}

async fn until_node_resolves(cluster: &TestCluster, name: &str, expected: &str) {
    until_on_worker(cluster, &format!("busybox nslookup -type=a {name} {ADDRESS}"), expected, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_and_nodes_resolve_names_also_without_servers() {
    let change = |config: &mut ClusterConfig| {
        (config.servers, config.workers) = (1, 1);
        config.server_args.push("--service-cidr=10.96.0.0/16".into());
    };
    let Some(cluster) = TestCluster::start(change).await else { return };
    let diagnostics = cluster.dump_on_failure();
    until("the application is created", TIMEOUT, async || cluster.apply(APPLICATION).await.result()).await;

    // A pod finds Services, its own name and outside names, through its search path.
    cluster.until_output("exec db-0 -- wget -qO- http://db-0.db:8080/hostname", &["db-0"]).await;
    cluster.until_output("exec db-0 -- nslookup -type=a kubernetes.default.svc.cluster.local", &[ADDRESS, "10.96.0.1\n"]).await;
    cluster.until_output("exec db-0 -- nslookup -type=srv _http._tcp.db.default.svc.cluster.local", &["8080 db-0.db.default.svc"]).await;
    cluster.until_output("exec db-0 -- nslookup -type=a alias.default.svc.cluster.local", &["s1.tricorn.test", "172.30.0.11"]).await;

    // Another machine gets no answer, even with a route to the address.
    cluster.on("s1", &format!("ip route add {ADDRESS} via 172.30.0.21")).await.ok();
    let external = cluster.on("s1", &format!("busybox nslookup -type=a -timeout=1 s1.tricorn.test {ADDRESS}")).await;
    assert!(external.out.contains("timed out"), "{external:?}");

    // A bad ConfigMap is reported, and the last good one stays.
    cluster.apply(&hosts("192.0.2.7 legacy.corp.test")).await.ok();
    until_node_resolves(&cluster, "legacy.corp.test", "192.0.2.7").await;
    cluster.apply(&hosts("legacy.corp.test 192.0.2.8")).await.ok();
    cluster.until_output("get events -n kube-system", &["InvalidConfiguration", "line 1", "is not an IP address"]).await;

    // The agent yields to a Service at its address.
    cluster.apply(OTHER_DNS).await.ok();
    until_on_worker(&cluster, "ip address show lo", ADDRESS, false).await;
    cluster.kubectl("delete service -n kube-system kube-dns").await.ok();
    until_node_resolves(&cluster, "kubernetes.default.svc.cluster.local", "10.96.0.1\n").await;

    // Without a server it answers from its cache. After a restart it returns SERVFAIL instead of NXDOMAIN for cluster names, and keeps its
    // extra hosts.
    kill(cluster.file(), "s1").await.unwrap();
    until_node_resolves(&cluster, "db-0.db.default.svc.cluster.local", "10.42.").await;
    restart(cluster.file(), "w1", TIMEOUT).await.unwrap();
    until_node_resolves(&cluster, "db-0.db.default.svc.cluster.local", "SERVFAIL").await;
    until_node_resolves(&cluster, "legacy.corp.test", "192.0.2.7").await;
    drop(diagnostics);
    cluster.down().await;
}
