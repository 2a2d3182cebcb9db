//! Cluster DNS through a real agent, asked by a pod and by its node.

use std::time::Duration;

use tricorn_e2e::{Lab, until};
use tricorn_testbed::{ClusterConfig, kill, restart};

const SOON: Duration = Duration::from_secs(120);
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
async fn until_on_worker(lab: &Lab, command: &str, word: &str, present: bool) {
    until(&format!("`{command}` says {word}: {present}"), SOON, async || {
        let ran = lab.on("w1", command).await;
        if ran.out.contains(word) == present { Ok(()) } else { Err(format!("{}{}", ran.out, ran.err)) }
    })
    .await;
}

async fn until_node_resolves(lab: &Lab, name: &str, answer: &str) {
    until_on_worker(lab, &format!("busybox nslookup -type=a {name} {ADDRESS}"), answer, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_and_nodes_resolve_names_also_without_servers() {
    let change = |config: &mut ClusterConfig| {
        (config.servers, config.workers) = (1, 1);
        config.server_args.push("--service-cidr=10.96.0.0/16".into());
    };
    let Some(lab) = Lab::start(change).await else { return };
    let guard = lab.watch_over();
    until("the application is created", SOON, async || lab.apply(APPLICATION).await.result()).await;

    // A pod finds Services, its own name and outside names, through its search path.
    lab.until_says("exec db-0 -- wget -qO- http://db-0.db:8080/hostname", &["db-0"]).await;
    lab.until_says("exec db-0 -- nslookup -type=a kubernetes.default.svc.cluster.local", &[ADDRESS, "10.96.0.1\n"]).await;
    lab.until_says("exec db-0 -- nslookup -type=srv _http._tcp.db.default.svc.cluster.local", &["8080 db-0.db.default.svc"]).await;
    lab.until_says("exec db-0 -- nslookup -type=a alias.default.svc.cluster.local", &["s1.tricorn.test", "172.30.0.11"]).await;

    // Another machine gets no answer, even with a route to the address.
    lab.on("s1", &format!("ip route add {ADDRESS} via 172.30.0.21")).await.ok();
    let stranger = lab.on("s1", &format!("busybox nslookup -type=a -timeout=1 s1.tricorn.test {ADDRESS}")).await;
    assert!(stranger.out.contains("timed out"), "{stranger:?}");

    // A bad ConfigMap is reported, and the last good one stays.
    lab.apply(&hosts("192.0.2.7 legacy.corp.test")).await.ok();
    until_node_resolves(&lab, "legacy.corp.test", "192.0.2.7").await;
    lab.apply(&hosts("legacy.corp.test 192.0.2.8")).await.ok();
    lab.until_says("get events -n kube-system", &["InvalidConfiguration", "line 1", "is not an IP address"]).await;

    // The agent yields to a Service at its address.
    lab.apply(OTHER_DNS).await.ok();
    until_on_worker(&lab, "ip address show lo", ADDRESS, false).await;
    lab.kubectl("delete service -n kube-system kube-dns").await.ok();
    until_node_resolves(&lab, "kubernetes.default.svc.cluster.local", "10.96.0.1\n").await;

    // Without a server it answers what it knows. After a restart it denies no cluster name, and still has its extra hosts.
    kill(lab.file(), "s1").await.unwrap();
    until_node_resolves(&lab, "db-0.db.default.svc.cluster.local", "10.42.").await;
    restart(lab.file(), "w1", SOON).await.unwrap();
    until_node_resolves(&lab, "db-0.db.default.svc.cluster.local", "SERVFAIL").await;
    until_node_resolves(&lab, "legacy.corp.test", "192.0.2.7").await;
    drop(guard);
    lab.down().await;
}
