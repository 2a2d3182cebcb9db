//! Queries against an API server that holds a few objects.

#![allow(clippy::unwrap_used)]

use std::convert::Infallible;

use http::{Request, Response};
use kube::client::Body;
use serde_json::{Value, json};

use super::*;

fn pod(namespace: &str, name: &str, host: u8) -> Value {
    let ports = json!([{"name": "http", "containerPort": 8080}, {"name": "dns", "containerPort": 53, "protocol": "UDP"}]);
    json!({
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
        "spec": {"containers": [{"name": "main", "ports": ports}]},
        "status": {
            "phase": "Running",
            "hostIP": "172.30.0.21",
            "podIP": format!("10.42.0.{host}"),
            "podIPs": [{"ip": format!("10.42.0.{host}")}, {"ip": format!("fd42::{host}")}],
        },
    })
}

fn pods() -> Vec<Value> {
    let mut ended = pod("shop", "job", 3);
    ended["status"]["phase"] = json!("Succeeded");
    let mut pending = pod("shop", "new", 0);
    pending["status"] = json!({"phase": "Pending"});
    let mut on_host = pod("data", "agent", 0);
    on_host["spec"]["hostNetwork"] = json!(true);
    on_host["metadata"]["labels"] = json!({"app": "web"});
    on_host["status"] = json!({"phase": "Running", "hostIP": "172.30.0.22", "podIP": "172.30.0.22"});
    vec![
        ended,
        pending,
        on_host,
        pod("shop", "web", 2),
        pod("data", "db", 3),
        pod("data", "web", 4),
        pod("shop", "cart", 5),
        pod("shop", "till", 6),
    ]
}

fn policies() -> Vec<Value> {
    let policy = |namespace: &str, name: &str, spec: Value| json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
    let (web, shop) = (json!({"matchLabels": {"app": "web"}}), json!({"matchLabels": {"team": "shop"}}));
    let ingress = json!([
        {"from": [{"namespaceSelector": shop, "podSelector": web}], "ports": [{"port": "http"}]},
        {"from": [{"podSelector": web}], "ports": [{"protocol": "SCTP", "port": 100, "endPort": 200}]},
        {"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.42.0.4/32"]}}], "ports": [{"protocol": "UDP"}]},
    ]);
    let dns =
        json!({"namespaceSelector": {"matchLabels": {"team": "kube-system"}}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    vec![
        policy(
            "shop",
            "dns",
            json!({"podSelector": {"matchLabels": {"app": "till"}}, "policyTypes": ["Egress"], "egress": [{"to": [dns]}]}),
        ),
        policy("data", "default-deny", json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]})),
        policy("data", "open", json!({"podSelector": web, "egress": [{}]})),
        policy("data", "to-db", json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": ingress})),
    ]
}

/// Lists come in pages of two objects.
fn respond(path: &str, query: &str) -> Option<Value> {
    let start = query.split('&').find_map(|pair| pair.strip_prefix("continue=")).map_or(0, |token| token.parse().unwrap());
    let page = |all: Vec<Value>| {
        let next = (start + 2 < all.len()).then(|| (start + 2).to_string());
        json!({"metadata": {"continue": next}, "items": all.into_iter().skip(start).take(2).collect::<Vec<_>>()})
    };
    let within = |all: Vec<Value>, namespace: &str| -> Vec<Value> {
        all.into_iter().filter(|object| object["metadata"]["namespace"] == namespace).collect()
    };
    match path.split('/').skip_while(|part| *part != "v1").skip(1).collect::<Vec<_>>()[..] {
        ["pods"] => Some(page(pods())),
        ["services"] => Some(page(vec![json!({"metadata": {"namespace": "data", "name": "db"}, "spec": {"clusterIPs": ["10.43.0.7"]}})])),
        ["namespaces", name] => Some(json!({"metadata": {"name": name, "labels": {"team": name}}})),
        ["namespaces", namespace, "networkpolicies"] => Some(page(within(policies(), namespace))),
        ["namespaces", namespace, "pods", name] => within(pods(), namespace).into_iter().find(|pod| pod["metadata"]["name"] == name),
        _ => None,
    }
}

async fn ask(source: &str, destination: &str) -> Result<Report, ExplainError> {
    let server = tower::service_fn(|request: Request<Body>| {
        let found = respond(request.uri().path(), request.uri().query().unwrap_or_default());
        let (code, body) = found.map_or((404, json!({"status": "Failure", "code": 404})), |body| (200, body));
        std::future::ready(Ok::<_, Infallible>(Response::builder().status(code).body(Body::from(body.to_string().into_bytes())).unwrap()))
    });
    let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
    let query = Query { namespace: "shop".to_owned(), source, destination, dns_address: "10.43.0.10".parse().ok() };
    explain(kube::Client::new(server, "default"), &query).await
}

#[tokio::test]
async fn each_verdict_has_its_reason() {
    for (source, destination, allowed, words) in [
        ("web", "cart:1", true, "ingress: allowed: no policy isolates shop/cart"),
        ("web", "data/db:8080", true, "ingress: allowed by data/to-db (spec.ingress[0])"),
        ("web", "data/db:8081", false, "ingress: denied: data/db is isolated by data/default-deny, data/to-db, and no rule matches"),
        ("web", "data/db:8080/sctp", false, "ingress: denied"),
        // Two selectors in one peer must both match, and a pod selector alone means the policy's namespace.
        ("cart", "data/db:http", false, "ingress: denied"),
        ("data/web", "data/db:http", false, "egress:  allowed by data/open (spec.egress[0])"),
        ("web", "data/db:100/sctp", false, "ingress: denied"),
        ("data/web", "data/db:100/sctp", true, "spec.ingress[1]"),
        ("data/web", "data/db:200/sctp", true, "spec.ingress[1]"),
        ("data/web", "data/db:201/sctp", false, "ingress: denied"),
        ("10.9.9.9", "data/db:dns", true, "egress:  allowed: 10.9.9.9 is not a pod"),
        ("10.42.0.4", "data/db:dns", false, "UDP from data/web (10.42.0.4) to data/db (10.42.0.3:53)"),
        ("data/db", "192.0.2.1:443", false, "egress:  denied: data/db is isolated by data/default-deny, and"),
        // The built-in DNS server stands in for a pod, but only on its own port.
        ("till", "10.43.0.10:53/udp", true, "egress:  allowed by shop/dns (spec.egress[0])"),
        ("till", "10.43.0.10:22", false, "egress:  denied"),
        ("data/db", "10.43.0.10:53/udp", false, "egress:  denied"),
        ("data/db", "data/db:1", true, "a pod can always reach itself"),
        ("172.30.0.21", "data/db:1", true, "a node can always reach its own pods"),
        // A pod in another node's network is neither isolated nor selected.
        ("data/agent", "data/db:100/sctp", false, "egress:  allowed: data/agent uses the host's network"),
        // The pod that had this address before has ended.
        ("web", "[fd42::3]:http", true, "from shop/web (fd42::2) to data/db ([fd42::3]:8080)"),
    ] {
        let report = ask(source, destination).await.unwrap();
        assert!(report.allowed == allowed && report.to_string().contains(words), "{source} {destination}:\n{report}");
    }
}

#[tokio::test]
async fn a_connection_that_one_family_denies_is_denied() {
    let report = ask("web", "data/db:dns").await.unwrap();
    let expected = "\
allowed: UDP from shop/web (10.42.0.2) to data/db (10.42.0.3:53)
  egress:  allowed: no policy isolates shop/web
  ingress: allowed by data/to-db (spec.ingress[2])
denied: UDP from shop/web (fd42::2) to data/db ([fd42::3]:53)
  egress:  allowed: no policy isolates shop/web
  ingress: denied: data/db is isolated by data/default-deny, data/to-db, and no rule matches
";
    assert_eq!((report.allowed, report.to_string().as_str()), (false, expected));
}

#[tokio::test]
async fn the_report_is_also_json() {
    let connection = json!({
        "allowed": true,
        "source": {"address": "10.9.9.9"},
        "destination": {"address": "10.42.0.3", "pod": "data/db"},
        "protocol": "UDP",
        "port": 53,
        "egress": {"reason": "NotAPod"},
        "ingress": {"reason": "Allowed", "rules": [{"policy": "data/to-db", "rule": 2}]},
    });
    let report = ask("10.9.9.9", "data/db:dns").await.unwrap();
    assert_eq!(serde_json::to_value(report).unwrap(), json!({"allowed": true, "connections": [connection]}));
}

#[tokio::test]
async fn a_query_without_an_answer_says_why() {
    for (source, destination, words) in [
        ("web", "db:80", "pod shop/db not found"),
        ("new", "web:80", "pod shop/new has no address: its phase is Pending"),
        ("web", "job:80", "pod shop/job has no address: its phase is Succeeded"),
        ("web", "cart:sql", "pod shop/cart has no port named sql: use a number, or one of http/TCP, dns/UDP"),
        ("web", "cart:dns/tcp", "no port named dns/TCP"),
        ("web", "192.0.2.1:http", "no pod has the address 192.0.2.1"),
        ("web", "10.43.0.7:80", "10.43.0.7 is the address of Service data/db"),
        ("data/agent", "[2001:db8::1]:80", "172.30.0.22 and 2001:db8::1 have no IP family in common"),
    ] {
        let error = ask(source, destination).await.unwrap_err().to_string();
        assert!(error.contains(words), "{source} {destination}: {error}");
    }
}
