#![allow(clippy::unwrap_used)]

mod dual_stack;

use super::release::repair_once;
use super::*;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::rest::options::WriteParameters;
use crate::rest::pipeline::Write;
use crate::testing::{TestApi, within};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tricorn_meta::UserInfo;
use tricorn_registry::{ListOutcome, ListQuery, UpdateAction, WriteOptions};

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn node_port(name: &str, node_port: i64) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": node_port}]}})
}

/// The names of all allocations of a resource.
async fn allocated(api: &TestApi, resource: &StoredResource) -> Vec<String> {
    match api.server.storage.registry.list(resource, &ListQuery::default()).await.unwrap() {
        ListOutcome::Page(listing) => listing.objects.iter().map(|one| one.name().to_owned()).collect(),
        other => panic!("{other:?}"),
    }
}

async fn ports(api: &TestApi) -> Vec<String> {
    allocated(api, &api.server.pipeline.allocator.ports).await
}

fn context() -> RequestContext {
    RequestContext::internal(UserInfo::new("admin", ["system:masters"]))
}

fn target(handler: &ResourceHandler) -> Target<'_> {
    Target { handler, subresource: "", namespace: "default", name: "a" }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_create_releases_its_allocations() {
    let api = TestApi::start().await;
    api.create(SERVICES, &node_port("a", 30001)).await;
    let (mut duplicate, mut invalid) = (node_port("a", 30002), node_port("b", 30003));
    invalid["spec"]["ports"][0]["port"] = json!(0);
    duplicate["spec"]["clusterIP"] = json!("10.43.0.77");
    for (service, expected) in [(duplicate, 409), (invalid, 422), (node_port("b", 30001), 422), (node_port("b", 80), 422)] {
        assert_eq!(api.post(SERVICES, &service).await.0, expected, "{service}");
        assert_eq!(ports(&api).await, ["30001"], "{service}");
        assert_eq!(allocated(&api, &api.server.pipeline.allocator.addresses).await.len(), 1, "{service}");
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_with_an_unknown_outcome_keeps_its_allocations_until_repair() {
    let api = TestApi::start().await;
    let server = &api.server;
    let handler = server.storage.handler("", "v1", "services").unwrap();
    let write = ServiceWrite { target: target(&handler), options: WriteOptions::default() };
    let mut held = HeldAllocations::default();
    let mut service = node_port("a", 30001);
    service["metadata"]["uid"] = json!("u");
    server.pipeline.allocator.allocate(write, None, &mut service, &mut held).await.unwrap();
    server.pipeline.allocator.release(&held, &Status::timeout("etcdserver: request timed out", 1)).await;
    assert_eq!(ports(&api).await, ["30001"]);
    // The write may still commit, so the repair waits until it no longer can.
    for (later, left) in [(60, 1), (3600, 0)] {
        repair_once(&server.pipeline.allocator, object_meta::now().plus_seconds(later)).await.unwrap();
        assert_eq!(ports(&api).await.len(), left, "{later}");
        assert_eq!(allocated(&api, &server.pipeline.allocator.addresses).await.len(), left, "{later}");
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_releases_what_a_service_does_not_use() {
    let api = TestApi::start().await;
    let server = &api.server;
    let service = api.create(SERVICES, &node_port("a", 30001)).await;
    let stray = ports::allocation("default", "a", service["metadata"]["uid"].as_str().unwrap(), "30002");
    server.storage.registry.create(&server.pipeline.allocator.ports, "", "30002", stray, WriteOptions::default()).await.unwrap();
    repair_once(&server.pipeline.allocator, object_meta::now().plus_seconds(3600)).await.unwrap();
    assert_eq!(ports(&api).await, ["30001"]);
    assert_eq!(allocated(&api, &server.pipeline.allocator.addresses).await.len(), 1);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_releases_what_it_replaces() {
    let api = TestApi::start().await;
    api.create(SERVICES, &node_port("a", 30001)).await;
    let path = format!("{SERVICES}/a");
    let address = api.get(&path, "").await.1["spec"]["clusterIP"].take();
    let (_, kept) = api.patch(&path, &json!({"spec": {"clusterIP": null, "clusterIPs": null}})).await;
    assert!(address.is_string() && kept["spec"]["clusterIP"] == address, "an address that is left out is not replaced: {kept}");
    let cases = [
        (json!({"spec": {"ports": [{"port": 80, "nodePort": 30002}]}}), 200, vec!["30002"]),
        (json!({"spec": {"ports": [{"port": 80, "nodePort": 30003}, {"name": "!", "port": 81}]}}), 422, vec!["30002"]),
        (json!({"spec": {"ports": [{"port": 80, "nodePort": 30003}], "clusterIP": "10.43.0.5"}}), 422, vec!["30002"]),
        (json!({"spec": {"type": "ClusterIP"}}), 200, vec![]),
    ];
    for (patch, code, expected) in cases {
        let (found, response) = api.patch(&path, &patch).await;
        assert_eq!(found, code, "{response}");
        assert_eq!(ports(&api).await, expected, "{patch}");
    }
    assert_eq!(api.delete(&path).await.0, 200);
    assert!(allocated(&api, &api.server.pipeline.allocator.addresses).await.is_empty());
    api.stop().await;
}

/// Changes the Service between an attempt and its write, as a concurrent client would.
async fn interfere(api: &TestApi) {
    let stored = StoredResource::builtin("", "services", true);
    let change = |old: Arc<tricorn_registry::Object>| async move {
        let mut next = old.value().clone();
        next["metadata"]["annotations"]["at"] = json!(old.revision().to_string());
        Ok(UpdateAction::Put(next))
    };
    api.server.storage.registry.guaranteed_update(&stored, "default", "a", WriteOptions::default(), change).await.unwrap();
}

/// The ports that each attempt requests, and the node ports that the Service ends up with.
type Race = (fn(usize) -> Value, &'static [&'static str]);

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_reuses_or_releases_its_own_allocations() {
    let api = TestApi::start().await;
    let server = &api.server;
    let handler = server.storage.handler("", "v1", "services").unwrap();
    let (context, parameters) = (context(), WriteParameters::internal());
    let write = Write::new(&context, target(&handler), &parameters);
    let cases: [Race; 4] = [
        (|_| json!([{"port": 80, "protocol": "TCP", "nodePort": 30010}]), &["30010"]),
        (|attempt| json!([{"port": 80, "protocol": "TCP", "nodePort": if attempt == 0 { 30020 } else { 30021 }}]), &["30021"]),
        // An unspecified node port reuses the first attempt's.
        (|attempt| json!([{"name": "new", "port": 90, "protocol": "TCP", "nodePort": if attempt == 0 { 30030 } else { 0 }}]), &["30030"]),
        (|attempt| if attempt == 0 { json!([{"port": 80, "protocol": "TCP", "nodePort": 30040}]) } else { json!(null) }, &["30001"]),
    ];
    for (ports_of, expected) in cases {
        api.create(SERVICES, &node_port("a", 30001)).await;
        let (api, attempts) = (&api, &AtomicUsize::new(0));
        let create = |old: Arc<Value>| async move {
            let attempt = attempts.fetch_add(1, Ordering::Relaxed);
            let mut new = Value::clone(&old);
            let ports = ports_of(attempt);
            if attempt == 0 {
                interfere(api).await;
            }
            if !ports.is_null() {
                new["spec"]["ports"] = ports;
            }
            if let Some(metadata) = object_meta::metadata(&mut new) {
                metadata.shift_remove("resourceVersion");
            }
            Ok(Some(new))
        };
        let object = server.pipeline.update_object(write, create).await.unwrap();
        assert!(attempts.load(Ordering::Relaxed) > 1, "there was no conflict");
        assert_eq!(service_spec::used_ports(object.value()).iter().map(i64::to_string).collect::<Vec<_>>(), expected);
        assert_eq!(ports(api).await, expected);
        api.delete(&format!("{SERVICES}/a")).await;
        assert!(ports(api).await.is_empty());
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_keeps_its_address() {
    let api = TestApi::start().await;
    let server = &api.server;
    let handler = server.storage.handler("", "v1", "services").unwrap();
    let write = ServiceWrite { target: target(&handler), options: WriteOptions::default() };
    let external = json!({"spec": {"type": "ExternalName", "externalName": "x"}});
    for (first, second) in [("10.43.0.9", "10.43.0.9"), ("10.43.0.9", ""), ("", "")] {
        let mut held = HeldAllocations::default();
        let mut results = Vec::new();
        for wanted in [first, second] {
            let mut new =
                json!({"metadata": {"name": "a", "uid": "u"}, "spec": {"type": "ClusterIP", "clusterIP": wanted, "ports": [{"port": 80}]}});
            tricorn_schema::kinds::prepare_for_update("", "Service", &mut new, &external, None);
            server.pipeline.allocator.allocate(write, Some(&external), &mut new, &mut held).await.unwrap();
            results.push(new["spec"]["clusterIP"].clone());
        }
        assert_eq!(results[0], results[1], "{first} {second}");
        assert_eq!(allocated(&api, &server.pipeline.allocator.addresses).await, [results[0].as_str().unwrap()]);
        server.pipeline.allocator.release(&held, &Status::modified("", "services", "a")).await;
        assert!(allocated(&api, &server.pipeline.allocator.addresses).await.is_empty());
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_on_a_recreated_service_inherits_nothing() {
    let api = TestApi::start().await;
    let server = &api.server;
    let handler = server.storage.handler("", "v1", "services").unwrap();
    let mut held = HeldAllocations::default();
    for uid in ["earlier", "later"] {
        let mut service = node_port("a", 30001);
        service["metadata"]["uid"] = json!(uid);
        server
            .pipeline
            .allocator
            .allocate(ServiceWrite { target: target(&handler), options: WriteOptions::default() }, None, &mut service, &mut held)
            .await
            .unwrap();
        let port = server.storage.registry.read(&server.pipeline.allocator.ports, "", "30001").await.unwrap();
        assert_eq!((port.label(OWNER_LABEL), allocated(&api, &server.pipeline.allocator.addresses).await.len()), (Some(uid), 1));
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_create_finishes_after_its_client_disconnects() {
    let api = TestApi::start().await;
    let services = api.server.storage.registry.cache(&StoredResource::builtin("", "services", true));
    let taken = api.server.storage.registry.cache(&api.server.pipeline.allocator.ports);
    let (mut made, mut taking) = (services.subscribe(), taken.subscribe());
    let many = with_ports("a", 100);
    tokio::select! {
        _ = api.post(SERVICES, &many) => {}
        _ = taking.wait_for(|_| !taken.all().is_empty()) => {}
    }
    within(made.wait_for(|_| !services.all().is_empty())).await.unwrap();
    assert_eq!(ports(&api).await.len(), 100);
    api.stop().await;
}

/// A status update removes the last finalizer of a LoadBalancer Service.
#[tokio::test(flavor = "multi_thread")]
async fn deletion_through_a_status_update_releases_allocations() {
    let api = TestApi::start().await;
    let mut service = node_port("a", 30001);
    service["metadata"]["finalizers"] = json!(["example.com/keep"]);
    api.create(SERVICES, &service).await;
    let path = format!("{SERVICES}/a");
    assert_eq!(api.delete(&path).await.0, 200);
    assert_eq!(ports(&api).await, ["30001"]);
    let (code, response) = api.patch(&format!("{path}/status"), &json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(code, 200, "{response}");
    assert_eq!(api.get(&path, "").await.0, 404);
    assert!(ports(&api).await.is_empty());
    assert!(allocated(&api, &api.server.pipeline.allocator.addresses).await.is_empty());
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn allocations_are_released_through_any_server() {
    let api = TestApi::start().await;
    let other = api.another_server();
    // Repeat, so that one server's cache sometimes lags.
    for _ in 0..50 {
        api.create(SERVICES, &node_port("a", 30001)).await;
        assert_eq!(other.delete(&format!("{SERVICES}/a")).await.0, 200);
        assert!(ports(&api).await.is_empty());
        assert!(allocated(&api, &api.server.pipeline.allocator.addresses).await.is_empty());
    }
    other.server.storage.registry.shutdown().await;
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_does_not_release_what_a_later_write_allocated() {
    let api = TestApi::start().await;
    let server = &api.server;
    let handler = server.storage.handler("", "v1", "services").unwrap();
    let write = ServiceWrite { target: target(&handler), options: WriteOptions::default() };
    let read = || server.storage.registry.read(&handler.stored, "default", "a");
    // The first write leaves the port unchanged.
    api.create(SERVICES, &node_port("a", 30001)).await;
    let written = read().await.unwrap();
    let mut held = HeldAllocations::default();
    held.begin(written.uid(), server.pipeline.allocator.of(written.value()));
    // Before it cleans up, a second write changes the port, and a third allocates the first port again.
    let ports_of = |port: i64| json!({"spec": {"ports": [{"port": 80, "nodePort": port}]}});
    assert_eq!(api.patch(&format!("{SERVICES}/a"), &ports_of(30002)).await.0, 200);
    let current = read().await.unwrap();
    let mut next = current.value().clone();
    next["spec"]["ports"][0]["nodePort"] = json!(30001);
    server.pipeline.allocator.allocate(write, Some(current.value()), &mut next, &mut HeldAllocations::default()).await.unwrap();
    server.pipeline.allocator.release_unused(write.target, &written, &held).await;
    assert_eq!(ports(&api).await, ["30001", "30002"]);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_service_leaves_stray_allocations_to_repair() {
    let api = TestApi::start().await;
    let server = &api.server;
    let service = api.create(SERVICES, &node_port("a", 30001)).await;
    let stray = ports::allocation("default", "a", service["metadata"]["uid"].as_str().unwrap(), "30002");
    server.storage.registry.create(&server.pipeline.allocator.ports, "", "30002", stray, WriteOptions::default()).await.unwrap();
    assert_eq!(api.delete(&format!("{SERVICES}/a")).await.0, 200);
    assert_eq!(ports(&api).await, ["30002"]);
    repair_once(&server.pipeline.allocator, object_meta::now().plus_seconds(3600)).await.unwrap();
    assert!(ports(&api).await.is_empty());
    api.stop().await;
}

const RANGES: &str = "/apis/networking.k8s.io/v1/servicecidrs";

/// Creates a ServiceCIDR with a finalizer and the given `Ready` status.
async fn range(api: &TestApi, name: &str, cidr: &str, ready: &str) {
    let metadata = json!({"name": name, "finalizers": ["example.com/keep"]});
    api.create(RANGES, &json!({"metadata": metadata, "spec": {"cidrs": [cidr, "fd00::/112"]}})).await;
    let condition = json!({"type": "Ready", "status": ready, "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let (code, response) = api.patch(&format!("{RANGES}/{name}/status"), &json!({"status": {"conditions": [condition]}})).await;
    assert_eq!(code, 200, "{response}");
}

/// A Service with a generated name and this cluster IP, which may be empty.
fn unnamed(address: &str) -> Value {
    json!({"metadata": {"generateName": "s-"}, "spec": {"clusterIP": address, "ports": [{"port": 80}]}})
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_come_only_from_ready_ranges() {
    let api = TestApi::start().await;
    range(&api, "open", "10.60.0.0/29", "True").await;
    range(&api, "closed", "10.61.0.0/29", "False").await;
    range(&api, "going", "10.62.0.0/29", "True").await;
    api.create(SERVICES, &unnamed("10.62.0.1")).await;
    assert_eq!(api.delete(&format!("{RANGES}/going")).await.0, 200);
    for (address, open) in [
        ("10.60.0.1", true),
        ("10.43.0.1", true),
        ("10.60.0.0", false),
        ("10.60.0.7", false),
        ("10.61.0.1", false),
        ("10.62.0.2", false),
        ("10.63.0.1", false),
    ] {
        let (code, response) = api.post(SERVICES, &unnamed(address)).await;
        let words = format!("failed to allocate IP {address}: the provided network does not match the current range");
        let refused = code == 422 && response["message"].as_str().unwrap().ends_with(&words);
        assert_eq!((code == 201, refused), (open, !open), "{response}");
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_range_spills_into_the_next() {
    let api = TestApi::start().await;
    // Replaces the default range.
    range(&api, "kubernetes", "10.60.0.0/30", "True").await;
    range(&api, "more", "10.61.0.0/30", "True").await;
    let mut last = Value::Null;
    for given in [1, 2, 3, 4] {
        last = api.create(SERVICES, &unnamed("")).await;
        let expected = if given <= 2 { "10.60.0." } else { "10.61.0." };
        assert!(last["spec"]["clusterIP"].as_str().unwrap().starts_with(expected), "{given} {last}");
    }
    let (code, response) = api.post(SERVICES, &unnamed("")).await;
    assert_eq!(code, 500, "{response}");
    assert!(response["message"].as_str().unwrap().ends_with("range is full"), "{response}");
    assert_eq!(api.delete(&format!("{SERVICES}/{}", last["metadata"]["name"].as_str().unwrap())).await.0, 200);
    assert_eq!(api.create(SERVICES, &unnamed("")).await["spec"]["clusterIP"], last["spec"]["clusterIP"]);
    api.stop().await;
}

fn with_ports(name: &str, count: u32) -> Value {
    let ports: Vec<Value> = (1..=count).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    json!({"metadata": {"name": name}, "spec": {"type": "NodePort", "ports": ports}})
}

/// Three hundred independent random ports would almost certainly collide.
#[tokio::test(flavor = "multi_thread")]
async fn no_port_is_given_twice_to_one_service() {
    let api = TestApi::start().await;
    for query in ["?dryRun=All", ""] {
        let (code, service) = api.post(&format!("{SERVICES}{query}"), &with_ports("a", 300)).await;
        assert_eq!((code, service_spec::used_ports(&service).len()), (201, 300), "{query} {}", service["message"]);
        assert!(service_spec::used_ports(&service).iter().all(|port| *port >= 30086), "{query}");
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_free_ports_are_found_and_a_failed_create_keeps_none() {
    let api = TestApi::start().await;
    let (server, free) = (&api.server, [30005, 31000]);
    let others = (30000..=32767).filter(|port| !free.contains(port)).map(|port: i64| async move {
        let name = port.to_string();
        let object = ports::allocation("default", "other", "u", &name);
        server.storage.registry.create(&server.pipeline.allocator.ports, "", &name, object, WriteOptions::default()).await.unwrap();
    });
    futures::StreamExt::for_each_concurrent(futures::stream::iter(others), 256, |taking| taking).await;
    let (code, response) = api.post(SERVICES, &with_ports("a", 3)).await;
    assert!(code == 500 && response["message"].as_str().unwrap().ends_with("failed to allocate a nodePort: range is full"), "{response}");
    assert!(allocated(&api, &server.pipeline.allocator.addresses).await.is_empty());
    assert_eq!(service_spec::used_ports(&api.create(SERVICES, &with_ports("a", 2)).await), free);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_in_use_stays_allocated() {
    let api = TestApi::start().await;
    let addresses = &api.server.pipeline.allocator.addresses;
    let service = api.create(SERVICES, &node_port("a", 30001)).await;
    let address = service["spec"]["clusterIP"].as_str().unwrap();
    let path = format!("/apis/networking.k8s.io/v1/ipaddresses/{address}");
    // A client deletes the IPAddress.
    assert_eq!(api.delete(&path).await.0, 200);
    assert_eq!(allocated(&api, addresses).await, [address]);
    // The allocations are missing from the store.
    for (resource, name) in [(addresses, address), (&api.server.pipeline.allocator.ports, "30001")] {
        api.server
            .storage
            .registry
            .guaranteed_update(resource, "", name, WriteOptions::default(), |_| async { Ok(UpdateAction::Delete) })
            .await
            .unwrap();
        assert!(allocated(&api, resource).await.is_empty());
    }
    repair_once(&api.server.pipeline.allocator, object_meta::now()).await.unwrap();
    assert_eq!(ports(&api).await, ["30001"]);
    let (_, found) = api.get(&path, "application/json").await;
    assert_eq!(found["spec"]["parentRef"], json!({"resource": "services", "namespace": "default", "name": "a"}));
    assert_eq!(api.delete(&format!("{SERVICES}/a")).await.0, 200);
    assert!(allocated(&api, addresses).await.is_empty());
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_in_use_is_never_free() {
    let api = TestApi::start().await;
    let service = api.create(SERVICES, &node_port("a", 30001)).await;
    let path = format!("/apis/networking.k8s.io/v1/ipaddresses/{}", service["spec"]["clusterIP"].as_str().unwrap());
    let (_, before) = api.get(&path, "application/json").await;
    let last = api.create("/api/v1/namespaces/default/configmaps", &json!({"metadata": {"name": "m"}})).await;
    let (code, response) = api.delete(&path).await;
    assert_eq!((code, &response["details"]["uid"]), (200, &before["metadata"]["uid"]));
    let (_, releasable_after) = api.get(&path, "application/json").await;
    assert_ne!(releasable_after["metadata"]["uid"], before["metadata"]["uid"]);
    // It was replaced in a single write.
    let revision = |object: &Value| object["metadata"]["resourceVersion"].as_str().unwrap().parse::<i64>().unwrap();
    assert_eq!(revision(&releasable_after), revision(&last) + 1);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_range_is_recreated_after_deletion() {
    let api = TestApi::start().await;
    let keeping = tokio::spawn(default_range::maintain(api.server.pipeline.allocator.clone()));
    let cache = api.server.storage.registry.cache(&api.server.pipeline.allocator.ranges);
    let (path, mut changes, mut last) = (format!("{RANGES}/kubernetes"), cache.subscribe(), String::new());
    for _ in 0..3 {
        within(changes.wait_for(|_| cache.all().iter().any(|range| range.uid() != last))).await.unwrap();
        let (code, range) = api.get(&path, "application/json").await;
        assert_eq!((code, &range["spec"]["cidrs"]), (200, &json!(["10.43.0.0/16"])));
        assert_eq!(range["status"]["conditions"][0]["status"], "True");
        last = range["metadata"]["uid"].as_str().unwrap().to_owned();
        assert_eq!(api.delete(&path).await.0, 200);
    }
    keeping.abort();
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mismatched_default_range_is_reported_once() {
    let api = TestApi::start().await;
    let server = &api.server;
    range(&api, "kubernetes", "10.60.0.0/24", "True").await;
    let found = server.storage.registry.read(&server.pipeline.allocator.ranges, "", "kubernetes").await.unwrap();
    let mut warned = false;
    for _ in 0..2 {
        default_range::reconcile(&server.pipeline.allocator, Some(found.as_ref()), &mut warned).await.unwrap();
    }
    let (_, events) = api.get("/api/v1/namespaces/default/events", "application/json").await;
    let messages: Vec<_> =
        events["items"].as_array().unwrap().iter().map(|event| (&event["involvedObject"]["uid"], &event["message"])).collect();
    let words = "The default ServiceCIDR [10.60.0.0/24 fd00::/112] does not match the controller flag configurations [10.43.0.0/16]";
    assert_eq!(messages, [(&json!(found.uid()), &json!(words))]);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_addresses_are_released_with_their_services() {
    let api = TestApi::start().await;
    let (server, addresses) = (&api.server, &api.server.pipeline.allocator.addresses);
    let mut service = node_port("a", 30001);
    service["spec"]["clusterIP"] = json!("10.43.0.7");
    api.create(SERVICES, &service).await;
    server
        .storage
        .registry
        .guaranteed_update(addresses, "", "10.43.0.7", WriteOptions::default(), async |_| Ok(UpdateAction::Delete))
        .await
        .unwrap();
    for (address, manager) in [("10.43.0.7", "ipallocator.k8s.io"), ("10.43.0.8", "ipallocator.k8s.io"), ("10.43.0.9", "hand")] {
        let mut imported = ip_address("default", "a", "", address);
        imported["metadata"]["labels"] = json!({"ipaddress.kubernetes.io/managed-by": manager});
        server.storage.registry.create(addresses, "", address, imported, WriteOptions::default()).await.unwrap();
    }
    repair_once(&server.pipeline.allocator, object_meta::now().plus_seconds(3600)).await.unwrap();
    assert_eq!(allocated(&api, addresses).await, ["10.43.0.7", "10.43.0.9"]);
    assert_eq!(api.delete(&format!("{SERVICES}/a")).await.0, 200);
    assert_eq!(allocated(&api, addresses).await, ["10.43.0.9"]);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_dns_address_goes_only_to_a_system_service_that_names_it() {
    let api = TestApi::with(|config| {
        // The range has only this address and that of the Service `kubernetes`.
        config.service_ranges = vec!["10.43.0.0/30".parse().unwrap()];
        (config.cluster_dns, config.reserve_cluster_dns) = (Some([10, 43, 0, 2].into()), true);
    })
    .await;
    let service = |name: &str, address: &str| json!({"metadata": {"name": name}, "spec": {"clusterIP": address, "ports": [{"port": 53}]}});
    // Whether or not the server has created that Service yet, its address is taken after this.
    api.post(SERVICES, &service("first", "10.43.0.1")).await;
    for (address, cause) in [("", "range is full"), ("10.43.0.2", "cluster DNS address")] {
        let (_, err) = api.post(SERVICES, &service("a", address)).await;
        assert!(err["message"].as_str().is_some_and(|message| message.contains(cause)), "{err}");
    }
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "kube-system"}})).await;
    api.create("/api/v1/namespaces/kube-system/services", &service("kube-dns", "10.43.0.2")).await;
    api.stop().await;
}
