//! The servers' metrics, and the files of `deploy/monitoring` in a real Prometheus.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tricorn_e2e::{CommandOutput, SingleServer, binary, free_ports, run, single_server, spawn, until};

const ALERTS: &str = include_str!("../../../deploy/monitoring/alerts.yaml");
const ALERT_TESTS: &str = include_str!("../../../deploy/monitoring/alerts-test.yaml");
const DASHBOARD: &str = include_str!("../../../deploy/monitoring/dashboard.json");
const CONFIG: &str = include_str!("../../../deploy/monitoring/prometheus.yaml");
const IN_CLUSTER_CONFIG: &str = include_str!("../../../deploy/monitoring/prometheus-in-cluster.yaml");
const RBAC: &str = include_str!("../../../deploy/monitoring/rbac.yaml");

const DEADLINE: Duration = Duration::from_secs(60);
/// Servers on loopback can have no virtual IP. A unit test covers this metric.
const NEEDS_VIP: &str = "tricorn_vip_held";
/// The control plane's metrics in the rules and dashboards of kube-prometheus, except those that docs/monitoring.md lists as not applicable,
/// and `aggregator_unavailable_apiservice_total`, which the aggregator's tests cover.
const KUBE_PROMETHEUS: &str = "
    aggregator_unavailable_apiservice apiserver_client_certificate_expiration_seconds_bucket
    apiserver_request_sli_duration_seconds_bucket apiserver_request_terminations_total apiserver_request_total kubernetes_build_info
    process_cpu_seconds_total process_resident_memory_bytes process_start_time_seconds rest_client_request_duration_seconds_bucket
    rest_client_requests_total scheduler_pod_scheduling_sli_duration_seconds_bucket scheduler_scheduling_algorithm_duration_seconds_bucket
    scheduler_scheduling_attempt_duration_seconds_bucket workqueue_adds_total workqueue_depth workqueue_queue_duration_seconds_bucket";
/// A node without an agent, a pod that fits on it, one that does not, and a Secret.
const OBJECTS: &str = "---
{apiVersion: v1, kind: Node, metadata: {name: w}, status: {allocatable: {cpu: '1', memory: 1Gi, pods: '9'}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: fits}, spec: {tolerations: [{operator: Exists}], containers: [{name: c, image: i}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: waits}, spec: {nodeSelector: {a: b}, containers: [{name: c, image: i}]}}
---
{apiVersion: v1, kind: Secret, metadata: {name: hunter2}, stringData: {hunter2: hunter2}}";

fn flag(port: &str) -> String {
    format!("--server-metrics-bind-address=127.0.0.1:{port}")
}

/// The body of a response, or the error with its status code.
async fn get(port: &str, path: &str, query: &[&str]) -> Result<String, String> {
    let url = format!("http://127.0.0.1:{port}{path}");
    let mut arguments = vec!["--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "10", "--get", &url];
    arguments.extend(query.iter().flat_map(|pair| ["--data-urlencode", pair]));
    run("curl", &arguments, &[]).await.result()
}

async fn until_lines(port: &str, lines: &[&str]) -> String {
    until("the metrics have their values", DEADLINE, async || {
        let text = get(port, "/metrics", &[]).await?;
        let missing = lines.iter().find(|line| !text.lines().any(|other| other == **line));
        missing.map_or(Ok(text), |line| Err(format!("no line {line}")))
    })
    .await
}

async fn kubectl(server: &SingleServer, line: &str) -> CommandOutput {
    run("kubectl", &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", &server.kubeconfig())]).await
}

async fn apply(server: &SingleServer, yaml: &str) {
    let file = server.scratch("objects.yaml");
    std::fs::write(&file, yaml).unwrap();
    let line = format!("apply --validate=false -f {}", file.display());
    // A pod is refused until its namespace has a service account.
    until("the objects are applied", DEADLINE, async || kubectl(server, &line).await.result()).await;
}

/// All values of the key `expr`.
fn expressions(document: &Value) -> Vec<&str> {
    match document {
        Value::Object(fields) => {
            fields.get("expr").and_then(Value::as_str).into_iter().chain(fields.values().flat_map(expressions)).collect()
        }
        Value::Array(items) => items.iter().flat_map(expressions).collect(),
        _ => Vec::new(),
    }
}

/// The metrics in a query: the words with an underscore that are not functions.
fn metric_names(expression: &str) -> impl Iterator<Item = &str> {
    let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';
    let words = expression.split_inclusive(is_separator).filter(|word| !word.ends_with('('));
    words.map(move |word| word.trim_end_matches(is_separator)).filter(|word| word.contains('_'))
}

/// A Prometheus on loopback, which is killed when dropped.
struct Prometheus {
    port: String,
    _process: Child,
}

impl Prometheus {
    /// Runs the sample configurations against `ports` and, with the service account, against the API of `server`. Alerts fire at once.
    async fn start(server: &SingleServer, ports: &[String]) -> Self {
        let write = |name: &str, text: &str| {
            std::fs::write(server.scratch(name), text).unwrap();
            server.scratch(name).display().to_string()
        };
        write("alerts.yaml", &ALERTS.lines().filter(|line| !line.trim().starts_with("for:")).collect::<Vec<_>>().join("\n"));
        let mut config: Value = serde_saphyr::from_str(CONFIG).unwrap();
        config["global"] = json!({"scrape_interval": "1s", "evaluation_interval": "1s"});
        config["scrape_configs"][0]["static_configs"][0]["targets"] = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();

        // Debian builds Prometheus without Kubernetes discovery.
        let mut job = serde_saphyr::from_str::<Value>(IN_CLUSTER_CONFIG).unwrap()["scrape_configs"][0].take();
        job.as_object_mut().unwrap().retain(|key, _| !["kubernetes_sd_configs", "relabel_configs"].contains(&key.as_str()));
        let api_port = server.arguments().iter().skip_while(|word| *word != "--api-port").nth(1).unwrap();
        job["static_configs"] = json!([{"targets": [format!("127.0.0.1:{api_port}")]}]);
        job["job_name"] = "service-account".into();
        job["authorization"]["credentials_file"] =
            write("token", &kubectl(server, "create token prometheus -n monitoring").await.ok()).into();
        job["tls_config"]["ca_file"] = json!(server.scratch("d/pki/ca.crt"));
        config["scrape_configs"].as_array_mut().unwrap().push(job);

        let [port] = free_ports();
        let process = Command::new("prometheus")
            .arg(format!("--config.file={}", write("prometheus.yaml", &config.to_string())))
            .arg(format!("--storage.tsdb.path={}", server.scratch("tsdb").display()))
            .args([&format!("--web.listen-address=127.0.0.1:{port}"), "--log.level=error"])
            .kill_on_drop(true)
            .spawn()
            .expect("prometheus, from deploy/setup test");
        Self { port, _process: process }
    }

    async fn query(&self, expression: &str) -> Result<Vec<Value>, String> {
        let response = get(&self.port, "/api/v1/query", &[&format!("query={expression}")]).await?;
        Ok(serde_json::from_str::<Value>(&response).unwrap()["data"]["result"].as_array().unwrap().clone())
    }

    async fn until_data(&self, expression: &str) {
        until(expression, DEADLINE, async || self.query(expression).await?.pop().ok_or("no data".to_owned())).await;
    }

    async fn until_firing(&self, alert: &str, labels: &str) {
        self.until_data(&format!(r#"ALERTS{{alertname="{alert}", alertstate="firing", {labels}}}"#)).await;
    }
}

fn join(first: &SingleServer, name: &str, port: &str) -> Child {
    let mut arguments = first.joining(&first.scratch(name));
    let at = arguments.iter().position(|word| word == "--name").unwrap();
    arguments[at + 1] = name.to_owned();
    arguments.push(flag(port));
    spawn(&arguments, &first.scratch(&format!("{name}.log")))
}

#[tokio::test]
async fn promtool_accepts_the_rules_and_each_fires_after_its_time() {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("alerts.yaml", ALERTS), ("alerts-test.yaml", ALERT_TESTS), ("prometheus.yaml", CONFIG)] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    for [verb, what, file] in
        [["check", "rules", "alerts.yaml"], ["check", "config", "prometheus.yaml"], ["test", "rules", "alerts-test.yaml"]]
    {
        run("promtool", &[Path::new(verb), Path::new(what), &dir.path().join(file)], &[]).await.ok();
    }
    for alert in ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(ALERT_TESTS.contains(&format!("\"{alert}\"")), "alerts-test.yaml never fires {alert}");
    }
}

#[tokio::test]
async fn prometheus_finds_every_metric_and_alerts_when_servers_are_killed() {
    let ports: [String; 3] = free_ports();
    let mut a = SingleServer::with(&[&flag(&ports[0]), "--backup-interval=3s"]).await;
    apply(&a, RBAC).await;
    let prometheus = Prometheus::start(&a, &ports).await;
    workload_is_counted(&a, &ports[0]).await;
    let mut b = join(&a, "b", &ports[1]);
    until_lines(&ports[1], &["tricorn_server_ready 1", "tricorn_cluster_voters 2"]).await;
    let mut c = join(&a, "c", &ports[2]);
    until_lines(&ports[2], &["tricorn_server_ready 1", "tricorn_cluster_failure_tolerance 1"]).await;

    every_query_has_data(&prometheus).await;
    prometheus.until_data(r#"etcd_server_has_leader{job="service-account"} and on (job) scheduler_pending_pods"#).await;
    kubectl(&a, "get secrets -A --as system:serviceaccount:monitoring:prometheus").await.fails(1, &["Forbidden"]);
    prometheus.until_data(r#"absent(ALERTS{alertname=~"Tricorn(ServerDown|QuorumAtRisk|NoLeader|.*ExpiresSoon)"})"#).await;

    c.kill().await.unwrap();
    prometheus.until_firing("TricornServerDown", r#"peer="c""#).await;
    prometheus.until_firing("TricornQuorumAtRisk", "").await;

    b.kill().await.unwrap();
    prometheus.until_firing("TricornNoLeader", "").await;
    let without_quorum = ["etcd_server_has_leader 0", "tricorn_server_ready 0", "tricorn_cluster_failure_tolerance -1"];
    until_lines(&ports[0], &[without_quorum.as_slice(), &[r#"leader_election_master_status{name="kube-scheduler"} 0"#]].concat()).await;
    assert!(get(&ports[0], "/readyz", &[]).await.unwrap_err().contains("503"));

    a.kill().await;
    let _restarted = spawn(a.arguments(), &a.scratch("log"));
    until_lines(&ports[0], &without_quorum).await;
    assert_eq!(get(&ports[0], "/livez", &[]).await.unwrap(), "ok");
}

async fn workload_is_counted(server: &SingleServer, port: &str) {
    apply(server, OBJECTS).await;
    kubectl(server, "get --raw /api/v1/namespaces?resourceVersion=999999999&timeout=10ms").await.fails(1, &["Timeout"]);
    let lines = [
        r#"scheduler_schedule_attempts_total{profile="default-scheduler",result="scheduled"} 1"#,
        r#"scheduler_pending_pods{queue="unschedulable"} 1"#,
        r#"leader_election_master_status{name="kube-scheduler"} 1"#,
        r#"tricorn_node_ready{node="w"} 0"#,
    ];
    let text = until_lines(port, &lines).await;
    assert!(!text.contains("hunter2"), "{text}");
    let mut declared = BTreeSet::new();
    for name in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(declared.insert(name), "two components export {name}");
    }
    assert_eq!(get(port, "/readyz", &[]).await.unwrap(), "ok");
    assert!(get(port, "/api/v1/secrets", &[]).await.unwrap_err().contains("404"));
}

async fn every_query_has_data(prometheus: &Prometheus) {
    let (alerts, dashboard): (Value, Value) = (serde_saphyr::from_str(ALERTS).unwrap(), serde_json::from_str(DASHBOARD).unwrap());
    let mut names: BTreeSet<&str> = expressions(&alerts).into_iter().flat_map(metric_names).collect();
    assert!(names.remove(NEEDS_VIP), "{names:?}");
    for name in names.into_iter().chain(KUBE_PROMETHEUS.split_whitespace()) {
        prometheus.until_data(&format!(r#"{name}{{job="tricorn"}}"#)).await;
    }
    let queries = expressions(&dashboard);
    assert!(queries.len() > 20, "{queries:?}");
    for query in queries {
        prometheus.until_data(&query.replace("$instance", ".*").replace("$__rate_interval", "1m")).await;
    }
}

#[tokio::test]
async fn a_taken_metrics_port_stops_a_server_only_if_it_was_chosen() {
    let (taken, dir) = (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), tempfile::tempdir().unwrap());
    let (mut arguments, _) = single_server::arguments(&dir.path().join("d"));
    arguments.push(flag(&taken.local_addr().unwrap().port().to_string()));
    run(binary(), &arguments, &[]).await.fails(1, &["--server-metrics-bind-address", "in use"]);
    assert!(!dir.path().join("d").exists());

    let first = SingleServer::start().await;
    let second = first.other_cluster().await;
    let is_without_port = |server: &SingleServer| server.log().contains("running without a metrics port");
    until("one of them says so", DEADLINE, async || (is_without_port(&first) || is_without_port(&second)).ok_or("neither does")).await;
}
