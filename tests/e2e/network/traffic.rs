//! Pods that answer, and requests to them from pods and hosts.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tricorn_e2e::{CommandOutput, TestCluster, until};

pub const TIMEOUT: Duration = Duration::from_secs(120);
/// The port of the pods of [`start_servers`].
pub const PORT: u16 = 8080;
const SERVER: &str = include_str!("../../manifests/network-server.yaml");

/// Starts the pod `web-NODE` on each node, with the labels `app=web` and `node=NODE`.
pub async fn start_servers(cluster: &TestCluster, nodes: &[&str]) {
    let manifest = nodes.iter().map(|node| SERVER.replace("NODE", node)).collect::<Vec<_>>().join("---\n");
    // The default ServiceAccount may not exist yet.
    until("the pods are created", TIMEOUT, async || cluster.apply(&manifest).await.result()).await;
    cluster.kubectl("wait --for=condition=Ready pod -l app=web --timeout=120s").await.ok();
}

/// Creates a Service from the inside of its `spec`. Its port 80 leads to the pods of [`start_servers`] unless `ports` says otherwise.
pub async fn create_service(cluster: &TestCluster, name: &str, spec: &str) {
    let ports = if spec.contains("ports:") { String::new() } else { format!(", ports: [{{port: 80, targetPort: {PORT}}}]") };
    cluster.apply(&format!("apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec: {{{spec}{ports}}}")).await.ok();
}

/// Gives the load balancer a pool of addresses.
pub async fn create_pool(cluster: &TestCluster, range: &str) {
    cluster.kubectl(&format!("-n kube-system create configmap tricorn-load-balancer --from-literal=addresses={range}")).await.ok();
}

/// Waits until the JSONPath `path` of `object` has `count` addresses, and returns them.
pub async fn addresses(cluster: &TestCluster, object: &str, path: &str, count: usize) -> Vec<IpAddr> {
    until(&format!("{object} has {count} addresses in {path}"), TIMEOUT, async || {
        let text = cluster.kubectl(&format!("get {object} -o jsonpath={{{path}}}")).await.result()?;
        let found: Vec<IpAddr> = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        if found.len() == count { Ok(found) } else { Err(text) }
    })
    .await
}

/// Waits until a Service or an Ingress has `count` load balancer addresses, and returns them.
pub async fn external_addresses(cluster: &TestCluster, object: &str, count: usize) -> Vec<IpAddr> {
    addresses(cluster, object, ".status.loadBalancer.ingress[*].ip", count).await
}

pub async fn in_pod(cluster: &TestCluster, pod: &str, script: &str) -> CommandOutput {
    cluster.kubectl_args(&["exec", pod, "--", "sh", "-c", script]).await
}

pub async fn on_host(cluster: &TestCluster, host: &str, script: &str) -> CommandOutput {
    cluster.on_args(host, &["sh", "-c", script]).await
}

/// One request from a host, with more `options` for curl.
pub async fn curl(cluster: &TestCluster, host: &str, options: &str, target: SocketAddr, path: &str) -> CommandOutput {
    cluster.on(host, &format!("curl --silent --show-error --noproxy * --max-time 2 {options} http://{target}{path}")).await
}

/// Waits until the output of `command` contains `expected`.
pub async fn until_prints(expected: &str, command: impl AsyncFn() -> CommandOutput) {
    until(&format!("a command prints {expected}"), TIMEOUT, async || {
        let output = command().await;
        if output.out.contains(expected) { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
}

/// Waits until a host gets `expected` at `path` of `target`.
pub async fn host_gets(cluster: &TestCluster, host: &str, target: SocketAddr, path: &str, expected: &str) {
    until_prints(expected, async || curl(cluster, host, "", target, path).await).await;
}

/// Waits until a pod gets `expected` at `path` of `target`. It uses nc, because wget in Debian's static busybox segfaults.
pub async fn pod_gets(cluster: &TestCluster, pod: &str, target: SocketAddr, path: &str, expected: &str) {
    let script = format!("printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' | timeout 3 nc {} {}", target.ip(), target.port());
    until_prints(expected, async || in_pod(cluster, pod, &script).await).await;
}

/// Waits until a pod resolves the Service `name` to `address`, with a query of that address's family.
pub async fn pod_resolves(cluster: &TestCluster, pod: &str, name: &str, address: IpAddr) {
    let kind = if address.is_ipv4() { "a" } else { "aaaa" };
    let line = format!("exec {pod} -- nslookup -type={kind} {name}.default.svc.cluster.local");
    cluster.until_output(&line, &[format!("Address: {address}\n").as_str()]).await;
}

/// The end of what /cgi-bin/peer answers to `client`. It puts brackets around an address, and maps an IPv4 address into IPv6.
pub fn seen_as(client: IpAddr) -> String {
    format!("{client}]")
}

pub fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}
