//! The rules that Services compile to.

use std::collections::BTreeSet;

use k8s_openapi::api::discovery::v1::EndpointPort;
use kube::ResourceExt;

use super::*;

fn model_of(service: Service, endpoints: &[&str]) -> Model {
    let mut model = Model::new(&sources(), IpFamily::V4);
    model.sources.slices.informer().apply(slice(&service.name_any(), endpoints));
    model.sources.services.apply(service);
    model.sync();
    model
}

fn web(spec: Value, endpoints: &[&str]) -> Model {
    model_of(service("web", "10.43.0.5", spec), endpoints)
}

/// The last bytes of the endpoints that the chains named `prefix` choose from.
fn chosen(model: &Model, prefix: &str) -> Vec<u8> {
    let rules = model.find(Table::Nat, " -> ").into_iter().filter(|rule| rule.starts_with(prefix));
    rules.map(|rule| rule.split_once(":8080").unwrap().0.rsplit('.').next().unwrap().parse().unwrap()).collect()
}

#[test]
fn a_cluster_ip_is_balanced_evenly_in_chains_with_the_names_of_kube_proxy() {
    let service = service("kubernetes", "10.43.0.1", json!({ "ports": [{ "name": "https", "port": 443 }] }));
    let mut model = model_of(service, &[]);
    let mut slice = slice("kubernetes", &["10.42.0.2@w1", "10.42.1.2@w2", "10.42.1.3@w2"]);
    slice.ports.as_mut().unwrap()[0].name = Some("https".to_owned());
    model.sources.slices.informer().apply(slice);
    model.sync();

    let chain = "KUBE-SVC-NPX46M4PTMTKRN6Y";
    assert_eq!(model.find(Table::Nat, &format!("-d 10.43.0.1 -p tcp -m tcp --dport 443 -j {chain}")).len(), 1);
    let rules: Vec<&str> = model.chains[&(Table::Nat, chain.to_owned())].iter().map(|rule| rule.rsplit_once("\" ").unwrap().1).collect();
    assert_eq!(rules[0], "-d 10.43.0.1 ! -s 10.42.0.0/16 -j KUBE-MARK-MASQ");
    assert!(rules[1].starts_with("-m statistic --mode random --probability 0.3333333333 -j KUBE-SEP-"), "{rules:?}");
    assert_eq!(rules[2], "-m statistic --mode random --probability 0.5000000000 -p tcp -j DNAT --to-destination 10.42.1.2:8080");
    assert_eq!(rules[3..], ["-p tcp -j DNAT --to-destination 10.42.1.3:8080"]);
    assert!(model.find(Table::Filter, "REJECT").is_empty());
}

#[test]
fn terminating_endpoints_are_used_only_when_none_is_ready() {
    assert_eq!(chosen(&web(json!({}), &["10.42.0.2@w1 terminating", "10.42.1.3@w2"]), "KUBE-SVC-"), [3]);
    assert_eq!(chosen(&web(json!({}), &["10.42.0.2@w1 terminating", "10.42.1.3@w2 unready"]), "KUBE-SVC-"), [2]);
    let local = web(json!({ "internalTrafficPolicy": "Local" }), &["10.42.0.2@w1 terminating", "10.42.1.3@w2"]);
    assert_eq!(chosen(&local, "KUBE-SV"), [2]);
}

#[test]
fn a_local_policy_without_local_endpoints_drops_and_no_endpoints_at_all_reject() {
    let ports = json!([{ "name": "http", "port": 80, "nodePort": 30080 }]);
    let spec = json!({ "type": "NodePort", "internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local", "ports": ports });
    let remote = web(spec.clone(), &["10.42.1.2@w2"]);
    assert_eq!(remote.find(Table::Filter, "80 -j DROP").len(), 2);
    assert_eq!((remote.state.no_local_endpoints.internal, remote.state.no_local_endpoints.external), (1, 1));
    assert_eq!(web(spec, &[]).find(Table::Filter, "80 -j REJECT").len(), 2);
}

#[test]
fn hints_count_if_all_ready_endpoints_have_them_and_follow_the_zone_of_the_node() {
    let in_zone = |zone: &str, endpoints: &[&str]| {
        let mut model = web(json!({}), endpoints);
        model.sources.nodes.apply(node("w1", &[], json!({ "labels": { "topology.kubernetes.io/zone": zone } })));
        model.sync();
        chosen(&model, "KUBE-SVC-")
    };
    let zoned = ["10.42.1.2@w2 zone=a", "10.42.1.3@w3 zone=b", "10.42.1.4@w3 unready"];
    assert_eq!([in_zone("a", &zoned), in_zone("b", &zoned), in_zone("c", &zoned)], [vec![2], vec![3], vec![2, 3]]);
    assert_eq!(in_zone("a", &["10.42.1.2@w2 zone=a", "10.42.1.3@w3"]), [2, 3]);
    assert_eq!(in_zone("a", &["10.42.0.2@w1 zone=a node=w1", "10.42.1.3@w2 zone=a node=w2"]), [2]);
    assert_eq!(in_zone("a", &["10.42.1.2@w2 zone=a node=w2", "10.42.1.3@w3 zone=b node=w3"]), [2]);
    assert_eq!(in_zone("a", &["10.42.1.2@w2 zone=a terminating", "10.42.1.3@w3 zone=b terminating"]), [2, 3]);
}

#[test]
fn some_services_get_no_rules() {
    let labelled = |label: &str| {
        let mut service = service("web", "10.43.0.5", json!({}));
        service.labels_mut().insert(format!("service.kubernetes.io/{label}"), String::new());
        service
    };
    let external_name = service("web", "10.43.0.5", json!({ "type": "ExternalName" }));
    let unserved = [labelled("headless"), labelled("service-proxy-name"), external_name];
    for service in unserved.into_iter().chain(["None", "fd43::5"].map(|address| service("web", address, json!({})))) {
        let model = model_of(service, &["10.42.0.2@w1"]);
        assert!(model.find(Table::Nat, "default/web").is_empty() && model.find(Table::Filter, "default/web").is_empty());
    }
}

#[test]
fn no_service_takes_the_address_of_another_or_of_dns() {
    let spec = json!({ "type": "LoadBalancer", "externalIPs": ["10.43.0.6", "10.43.0.10"], "ingress": ["10.43.0.6", "127.0.0.1"] });
    let mut model = web(spec, &["10.42.0.2@w1"]);
    assert_eq!(model.find(Table::Nat, " IP\" -d 10.43.0.6 ").len(), 1);
    model.sources.services.apply(service("other", "10.43.0.6", json!({ "ports": [{ "port": 81 }] })));
    model.sync();
    assert!(model.find(Table::Nat, "-j KUBE-EXT-").is_empty());
    assert_eq!(model.find(Table::Nat, "-d 10.43.0.10 -j RETURN").len(), 1);
    model.sources.services.apply(service("coredns", "10.43.0.10", json!({})));
    model.sync();
    assert!(model.find(Table::Nat, "-d 10.43.0.10 -j RETURN").is_empty());
}

#[test]
fn a_load_balancer_leaves_other_nodes_proxies_and_the_ports_of_the_host_alone() {
    let mut service = service("web", "10.43.0.5", json!({ "type": "LoadBalancer", "ingress": ["192.0.2.1", "192.0.2.2", "192.0.2.3"] }));
    service.status.as_mut().unwrap().load_balancer.as_mut().unwrap().ingress.as_mut().unwrap()[2].ip_mode = Some("Proxy".to_owned());
    let mut model = model_of(service, &["10.42.0.2@w1"]);
    let mut captured_after = |node| {
        model.sources.nodes.apply(node);
        model.sync();
        ["192.0.2.1", "192.0.2.2", "192.0.2.3"].map(|address| model.find(Table::Nat, &format!("-d {address} ")).len())
    };
    let listening = |ports: &str| node("w1", &[], json!({ "annotations": { "tricorn.dev/listening-ports": ports } }));
    assert_eq!(captured_after(listening("22/TCP,80/UDP")), [1, 1, 0]);
    assert_eq!(captured_after(node("w2", &["192.0.2.2"], json!({}))), [1, 0, 0]);
    assert_eq!(captured_after(listening("80/TCP")), [0, 0, 0]);
}

#[test]
fn source_ranges_without_one_of_the_family_close_the_load_balancer() {
    let allowed = |ranges: Value, annotation: &str| {
        let spec = json!({ "type": "LoadBalancer", "ingress": ["203.0.113.9"], "loadBalancerSourceRanges": ranges });
        let mut service = service("web", "10.43.0.5", spec);
        service.annotations_mut().insert("service.beta.kubernetes.io/load-balancer-source-ranges".to_owned(), annotation.to_owned());
        let model = model_of(service, &["10.42.0.2@w1"]);
        let rules = model.find(Table::Nat, "loadbalancer IP\" -s ");
        let sources: Vec<&str> = rules.iter().map(|rule| rule.rsplit(' ').nth(2).unwrap()).collect();
        if model.find(Table::Nat, "-j KUBE-FW-").is_empty() { "all".to_owned() } else { sources.join(" ") }
    };
    assert_eq!(allowed(json!([]), ""), "all");
    assert_eq!(allowed(json!([" 198.51.100.7/24", "2001:db8::/32"]), "0.0.0.0/0"), "198.51.100.0/24");
    assert_eq!(allowed(json!([]), "198.51.100.0/24, 192.0.2.0/24"), "198.51.100.0/24 192.0.2.0/24 203.0.113.9");
    assert_eq!([allowed(json!(["::/0"]), ""), allowed(json!(["0.0.0.0/0 -j ACCEPT"]), "")], ["", ""]);
}

#[test]
fn a_huge_service_is_served_with_a_subset_of_its_endpoints() {
    let ports: Vec<Value> = (1..=5000).map(|port| json!({ "name": format!("p{port}"), "port": port })).collect();
    let endpoints: Vec<String> = (1..=250).map(|n| format!("10.42.1.{n}@w2{}", if n > 200 { "" } else { " unready" })).collect();
    let mut slice = slice("web", &endpoints);
    let target = |port| EndpointPort { name: Some(format!("p{port}")), port: Some(8080), ..Default::default() };
    slice.ports = Some((1..=3).map(target).collect());
    let mut model = web(json!({ "ports": ports }), &[]);
    model.sources.slices.informer().apply(slice);
    model.sync();
    let chosen = chosen(&model, "KUBE-SVC-");
    assert_eq!((chosen.len(), BTreeSet::from_iter(&chosen).len()), (3 * 20, 20));
    assert!(chosen.iter().all(|last_byte| *last_byte > 200));
}
