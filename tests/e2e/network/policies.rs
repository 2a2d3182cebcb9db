//! NetworkPolicy on real pods: default deny holds from a pod's first moment, and while its agent is killed and restarted.

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::{Value, json};
use tricorn_e2e::{CommandOutput, TestCluster, binary, run, until};
use tricorn_testbed::ClusterConfig;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Pods in `guarded` accept only friends, and only trusted ones may connect to anything.
const POLICIES: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: guarded}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: default-deny, namespace: guarded}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends, namespace: guarded}
spec:
  podSelector: {}
  ingress: [{from: [{namespaceSelector: {}, podSelector: {matchLabels: {role: friend}}}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: trusted, namespace: guarded}
spec:
  podSelector: {matchLabels: {role: trusted}}
  policyTypes: [Egress]
  egress: [{to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}}]}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: guarded}
spec: {selector: {role: web}, ports: [{port: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: strangers, namespace: default}
spec: {selector: {role: stranger}, ports: [{port: 8080}]}
"#;

/// Serves on port 8080, and connects to each target five times a second without waiting for earlier attempts. It also pings the pods 50
/// times a second, because a sandbox answers pings before it has a container. The targets come from the environment or from a file.
const SCRIPT: &str = r#"
exec >>/tmp/log 2>&1
sweep() {
  for target in $PODS; do ping -i 0.02 -w 600 $target & done
  for round in `seq 3000`; do
    for target in $PODS $SERVICE; do
      { nc -w 2 $target 8080 </dev/null && echo "connected $target $round" || echo "failed $target $round"; } &
    done
    usleep 200000
  done
}
if [ -n "$PODS" ]; then sweep & fi
echo ok >/www/index.html
httpd -p 8080 -h /www
until [ -e /tmp/targets ]; do usleep 100000; done
. /tmp/targets
sweep
"#;

/// A pod that runs [`SCRIPT`].
#[derive(Clone, Copy)]
struct Pod<'a> {
    cluster: &'a TestCluster,
    namespace: &'a str,
    name: &'a str,
}

/// What a pod sends to.
#[derive(Default)]
struct Targets {
    pods: Vec<Ipv4Addr>,
    service: Option<Ipv4Addr>,
}

impl Targets {
    fn variables(&self) -> [(&str, String); 2] {
        let pods: Vec<_> = self.pods.iter().map(ToString::to_string).collect();
        [("PODS", pods.join(" ")), ("SERVICE", self.service.map(|address| address.to_string()).unwrap_or_default())]
    }
}

impl Pod<'_> {
    async fn create(self, role: &str, node: &str, targets: &Targets) {
        let container = json!({
            "name": "main",
            "image": "tricorn.local/busybox:1",
            "command": ["sh", "-c", SCRIPT],
            "env": targets.variables().map(|(name, value)| json!({"name": name, "value": value})),
            "ports": [{"name": "http", "containerPort": 8080}],
            "startupProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "failureThreshold": 90},
            "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5},
        });
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"namespace": self.namespace, "name": self.name, "labels": {"role": role}},
            "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container]},
        });
        until("the pod is created", TIMEOUT, async || self.cluster.apply(&pod.to_string()).await.result()).await;
    }

    /// Waits until the kubelet's probes pass, and returns the pod's address.
    async fn until_ready(self) -> Ipv4Addr {
        let Self { cluster, namespace, name } = self;
        cluster.kubectl(&format!("wait --for=condition=Ready -n {namespace} pod/{name} --timeout=90s")).await.ok();
        cluster.kubectl(&format!("get -n {namespace} pod/{name} -o jsonpath={{.status.podIP}}")).await.ok().parse().unwrap()
    }

    async fn shell(self, script: &str) -> String {
        let arguments = ["exec", "-n", self.namespace, self.name, "--", "sh", "-c", script];
        until(&format!("`{script}` runs in {}", self.name), TIMEOUT, async || self.cluster.kubectl_args(&arguments).await.result()).await
    }

    async fn start_sending(self, targets: &Targets) {
        let variables = targets.variables().map(|(name, value)| format!("{name}='{value}'")).join(" ");
        self.shell(&format!("echo \"{variables}\" >/tmp/next && mv /tmp/next /tmp/targets")).await;
    }

    /// The rounds in which a connection to `target` had this outcome: `connected` or `failed`.
    async fn rounds(self, outcome: &str, target: Ipv4Addr) -> Vec<u32> {
        let lines = self.shell(&format!("grep '^{outcome} {target} ' /tmp/log || true")).await;
        lines.lines().filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect()
    }

    /// Waits for one more attempt with this outcome.
    async fn until_next(self, outcome: &str, target: Ipv4Addr) {
        let before = self.rounds(outcome, target).await.len();
        until(&format!("{} logs `{outcome} {target}`", self.name), TIMEOUT, async || {
            if self.rounds(outcome, target).await.len() > before { Ok(()) } else { Err("no such line") }
        })
        .await;
    }

    /// The first signs that a packet got through: a connection, a ping's reply, or a reset from a pod. A Service without endpoints refuses
    /// connections by itself.
    async fn answers(self, service: Ipv4Addr) -> String {
        self.shell(&format!("grep -E '^connected|bytes from|refused' /tmp/log | grep -vF '({service})' | head")).await
    }
}

async fn cluster_ip(cluster: &TestCluster, namespace: &str, name: &str) -> Ipv4Addr {
    cluster.kubectl(&format!("get -n {namespace} service/{name} -o jsonpath={{.spec.clusterIP}}")).await.ok().parse().unwrap()
}

/// The packets that w1 has dropped in this direction.
async fn dropped(cluster: &TestCluster, direction: &str) -> Result<f64, String> {
    let metrics = cluster.on("w1", "curl -sSf --noproxy * http://127.0.0.1:10249/metrics").await.result()?;
    let label = format!("direction=\"{direction}\"");
    let lines = metrics.lines().filter(|line| line.starts_with("tricorn_network_policy_dropped_packets_total{") && line.contains(&label));
    Ok(lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum())
}

async fn explain(cluster: &TestCluster, line: &str) -> CommandOutput {
    let arguments: Vec<_> = ["network", "explain"].into_iter().chain(line.split(' ')).collect();
    run(binary(), &arguments, &[("KUBECONFIG", &cluster.testbed.kubeconfig())]).await
}

async fn assert_explain_agrees(cluster: &TestCluster) {
    explain(cluster, "friend guarded/web:http").await.fails(0, &["allowed by guarded/friends (spec.ingress[0])"]);
    explain(cluster, "near guarded/web:8080").await.fails(1, &["ingress: denied", "guarded/default-deny"]);
    explain(cluster, "-n guarded caller default/far:8080").await.fails(1, &["egress:  denied", "guarded/default-deny"]);
    explain(cluster, "guarded/caller 10.43.0.10:53/udp").await.fails(1, &["egress:  denied"]);
    explain(cluster, "nobody guarded/web:8080").await.fails(2, &["pod default/nobody not found"]);
    explain(cluster, "near guarded/web").await.fails(2, &["expected a port"]);
    let report: Value = serde_json::from_str(&explain(cluster, "guarded/trusted far:8080/tcp -o json").await.ok()).unwrap();
    assert_eq!(report["connections"][0]["egress"], json!({"reason": "Allowed", "rules": [{"policy": "guarded/trusted", "rule": 0}]}));
}

#[tokio::test(flavor = "multi_thread")]
async fn default_deny_holds_while_a_pod_starts_and_while_its_agent_restarts() {
    let change = |config: &mut ClusterConfig| (config.servers, config.workers, config.restart) = (1, 2, true);
    let Some(cluster) = TestCluster::start(change).await else { return };
    let diagnostics = cluster.dump_on_failure();
    cluster.apply(POLICIES).await.ok();
    let (web_service, strangers) = (cluster_ip(&cluster, "guarded", "web").await, cluster_ip(&cluster, "default", "strangers").await);
    let [near, far, friend] = ["near", "far", "friend"].map(|name| Pod { cluster: &cluster, namespace: "default", name });
    let [web, caller, trusted, late] =
        ["web", "caller", "trusted", "late"].map(|name| Pod { cluster: &cluster, namespace: "guarded", name });

    // Clients on both nodes send to the addresses that the next pods of w1 will get: host-local hands them out in order.
    for (pod, role, node) in [(near, "stranger", "w1"), (far, "stranger", "w2"), (friend, "friend", "w1")] {
        pod.create(role, node, &Targets::default()).await;
    }
    let outside = Targets { pods: vec![near.until_ready().await, far.until_ready().await], service: Some(strangers) };
    let last = outside.pods[0].max(friend.until_ready().await).to_bits();
    let inside = Targets { pods: (last + 1..=last + 4).map(Ipv4Addr::from_bits).collect(), service: Some(web_service) };
    for pod in [near, far, friend] {
        pod.start_sending(&inside).await;
    }
    for pod in [near, far] {
        pod.until_next("failed", inside.pods[0]).await;
    }

    // The guarded pods start, and two of them send from their first instruction. The allowed clients show that the probing works.
    web.create("web", "w1", &Targets::default()).await;
    caller.create("caller", "w1", &outside).await;
    trusted.create("trusted", "w1", &outside).await;
    let web_address = web.until_ready().await;
    assert!(inside.pods.contains(&web_address), "{web_address} is not among {:?}", inside.pods);
    caller.until_ready().await;
    trusted.until_ready().await;
    let assert_isolation = async || {
        for target in [web_address, web_service] {
            friend.until_next("connected", target).await;
        }
        for target in [outside.pods[0], outside.pods[1], strangers] {
            trusted.until_next("connected", target).await;
        }
        friend.shell("grep -q 'bytes from' /tmp/log").await;
        for (pod, service) in [(near, web_service), (far, web_service), (caller, strangers)] {
            pod.until_next("failed", service).await;
            assert_eq!(pod.answers(service).await, "", "{} got through", pod.name);
        }
    };
    assert_isolation().await;
    assert_explain_agrees(&cluster).await;

    // The agent is killed. A pod that starts afterwards shows that the new one has written its rules.
    let before_kill = friend.rounds("connected", web_address).await.into_iter().max();
    let agent = cluster.pid_of("w1").await;
    run("kill", &["-KILL", &agent.to_string()], &[]).await.ok();
    late.create("late", "w1", &Targets::default()).await;
    late.until_ready().await;
    assert_ne!(cluster.pid_of("w1").await, agent);
    assert_isolation().await;
    assert_eq!(web.until_ready().await, web_address);
    let last_failed = friend.rounds("failed", web_address).await.into_iter().max();
    assert!(last_failed < before_kill, "an allowed client was cut off in round {last_failed:?}");

    let count = async |direction: &str| until("w1 serves metrics", TIMEOUT, async || dropped(&cluster, direction).await).await;
    for (direction, before) in [("ingress", count("ingress").await), ("egress", count("egress").await)] {
        until(&format!("the count of dropped {direction} packets rises above {before}"), TIMEOUT, async || {
            let now = dropped(&cluster, direction).await?;
            if now > before { Ok(()) } else { Err(now.to_string()) }
        })
        .await;
    }

    // Only the policy kept the strangers out.
    cluster.kubectl("label pods near far role=friend --overwrite").await.ok();
    for pod in [near, far] {
        pod.until_next("connected", web_address).await;
        pod.until_next("connected", web_service).await;
    }
    drop(diagnostics);
    cluster.down().await;
}
