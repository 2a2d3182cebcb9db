//! VolumeBinding, VolumeRestrictions, NodeVolumeLimits and VolumeZone, through the whole scheduler.

use serde_json::{Value, json};

use super::*;
use crate::testing::{Driver, node, on, plugin_args, pod, with};

fn class(provisioner: &str) -> Value {
    json!({"kind": "StorageClass", "metadata": {"name": "late"}, "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer"})
}

fn claim(name: &str) -> Value {
    json!({"kind": "PersistentVolumeClaim", "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"storageClassName": "late", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

fn bound(claim: Value, volume: &str) -> Value {
    let claim = with(with(claim, "/spec/volumeName", json!(volume)), "/status/phase", json!("Bound"));
    with(claim, "/metadata/annotations", json!({volumes::BIND_COMPLETED: "yes"}))
}

fn volume(name: &str, node: &str) -> Value {
    let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": [node]}]}]);
    json!({"kind": "PersistentVolume", "metadata": {"name": name}, "status": {"phase": "Available"}, "spec": {"storageClassName": "late",
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}})
}

fn reserved(volume: Value, claim: &str) -> Value {
    with(volume, "/spec/claimRef", json!({"namespace": "default", "name": claim, "uid": claim}))
}

fn using(pod: Value, claims: &[&str]) -> Value {
    with(pod, "/spec/volumes", claims.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})).collect())
}

fn user(name: &str, claims: &[&str]) -> Value {
    using(pod(name, 0, "1"), claims)
}

/// Does what the persistent volume controller would.
fn complete(driver: &mut Driver, claim_name: &str, volume_name: &str, node: &str) {
    driver.apply(reserved(volume(volume_name, node), claim_name));
    driver.apply(bound(claim(claim_name), volume_name));
}

#[test]
fn a_pod_with_unusable_volumes_does_not_preempt() {
    let deleting = with(claim("c"), "/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    let zoned_node = with(node("w1"), "/metadata/labels", json!({"host": "w1", "topology.kubernetes.io/zone": "a"}));
    let zoned_volume = with(volume("v", "w1"), "/metadata/labels", json!({"topology.kubernetes.io/zone": "b__c"}));
    let exclusive = with(bound(claim("c"), "v"), "/spec/accessModes", json!(["ReadWriteOncePod"]));
    let in_use = on("w2", using(pod("holder", 99, "0"), &["c"]));
    for (objects, expected) in [
        (
            vec![],
            "0/2 nodes are available: persistentvolumeclaim \"c\" not found. preemption: 0/2 nodes are available: 2 Preemption is not",
        ),
        (vec![claim("c")], "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims. "),
        (vec![class("p"), with(claim("c"), "/spec/volumeName", json!("v"))], UNBOUND_IMMEDIATE),
        (vec![class("p"), deleting], "persistentvolumeclaim \"c\" is being deleted"),
        (vec![with(bound(claim("c"), "v"), "/status/phase", json!("Lost"))], "bound to non-existent persistentvolume \"v\""),
        (vec![bound(claim("c"), "v")], VOLUME_MISSING),
        (vec![bound(claim("c"), "v"), volume("v", "elsewhere")], NODE_CONFLICT),
        (vec![class(volumes::NO_PROVISIONER), claim("c")], BIND_CONFLICT),
        (vec![zoned_node, zoned_volume, bound(claim("c"), "v")], "no available volume zone"),
        (vec![exclusive, volume("v", "w1"), in_use], "ReadWriteOncePod"),
    ] {
        let full = [on("w1", pod("a", 0, "4")), on("w2", pod("b", 0, "4")), using(pod("high", 10, "1"), &["c"])];
        Driver::new(full.into_iter().chain(objects)).expect(&[expected]);
    }
}

#[test]
fn preemption_happens_where_the_volume_is() {
    let pods = [on("w1", pod("cheap", 0, "4")), on("w2", pod("dear", 5, "4")), using(pod("high", 10, "1"), &["c"])];
    Driver::new(pods.into_iter().chain([bound(claim("c"), "v"), volume("v", "w2")])).expect(&["high: preempt dear on w2"]);
}

#[test]
fn no_back_off_delays_a_pod_whose_storage_arrives_late() {
    let mut driver = Driver::new([user("p", &["c"])]);
    driver.expect(&["not found"]);
    driver.apply(claim("unrelated"));
    driver.expect(&[]);
    driver.apply(claim("c"));
    driver.expect(&[UNBOUND_IMMEDIATE]);
    driver.apply(bound(claim("c"), "v"));
    driver.expect(&[VOLUME_MISSING]);
    driver.apply(reserved(volume("v", "w2"), "c"));
    driver.expect(&["p: bind w2"]);
}

fn pre_bind_node(mut driver: Driver) -> String {
    let Some((_, crate::scheduler::Action::PreBind { node, .. })) = driver.next_action() else { panic!("the pod has a claim to bind") };
    node
}

#[test]
fn the_node_with_the_most_free_storage_is_preferred_unless_the_shape_says_otherwise() {
    let free = |node: &str, size: &str| {
        json!({"kind": "CSIStorageCapacity", "metadata": {"name": node, "namespace": "default"}, "storageClassName": "late",
            "nodeTopology": {"matchLabels": {"host": node}}, "capacity": size})
    };
    let driver = json!({"kind": "CSIDriver", "metadata": {"name": "p"}, "spec": {"storageCapacity": true}});
    let large = with(volume("large", "w2"), "/spec/capacity/storage", json!("2Gi"));
    let rising = plugin_args("VolumeBinding", json!({"shape": [{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]}));
    for storage in [vec![driver, free("w1", "2Gi"), free("w2", "10Gi")], vec![volume("exact", "w1"), large]] {
        let objects = || storage.iter().cloned().chain([class("p"), claim("c"), user("p", &["c"])]);
        assert_eq!([pre_bind_node(Driver::new(objects())), pre_bind_node(Driver::configured(rising.clone(), objects()))], ["w2", "w1"]);
    }
}

#[test]
fn the_wait_for_a_claim_ends_after_the_configured_time() {
    let fields = plugin_args("VolumeBinding", json!({"bindTimeoutSeconds": 5}));
    let mut driver = Driver::configured(fields, [class("p"), claim("c"), user("p", &["c"])]);
    driver.expect(&["p: pre-bind"]);
    driver.wait(5);
    driver.expect(&["timed out after 5 seconds"]);
}

#[test]
fn a_preempted_pod_that_waits_for_its_claim_is_not_deleted() {
    let mut driver = Driver::new([on("w2", pod("fixture", 99, "4")), class("p"), claim("c"), user("p", &["c"])]);
    driver.expect(&["p: pre-bind"]);
    driver.apply(pod("high", 10, "4"));
    driver.expect(&["high: preempt  on w1", "p: preempted by pod high"]);
    driver.wait(1);
    driver.expect(&["high: bind w1", "p: 0/2 nodes are available"]);
}

#[test]
fn a_free_volume_is_assumed_for_one_claim_only() {
    let objects = [class(volumes::NO_PROVISIONER), volume("v", "w2"), claim("a"), claim("b"), user("a", &["a"]), user("b", &["b"])];
    let mut driver = Driver::new(objects);
    driver.expect(&["a: pre-bind", BIND_CONFLICT]);
    driver.apply(with(volume("v", "w2"), "/metadata/labels", json!({"unrelated": "update"})));
    driver.expect(&[BIND_CONFLICT]);
    complete(&mut driver, "a", "v", "w2");
    driver.expect(&["a: bind w2"]);
    driver.apply(volume("another", "w1"));
    driver.expect(&["b: pre-bind"]);
}

#[test]
fn two_claims_of_a_pod_need_two_volumes_on_one_node() {
    let objects = [class(volumes::NO_PROVISIONER), volume("v1", "w1"), volume("v2", "w2"), claim("a"), claim("b"), user("p", &["a", "b"])];
    let mut driver = Driver::new(objects);
    driver.expect(&[BIND_CONFLICT]);
    driver.apply(volume("v3", "w2"));
    driver.expect(&["p: pre-bind"]);
    complete(&mut driver, "a", "v2", "w2");
    driver.expect(&[]);
    complete(&mut driver, "b", "v3", "w2");
    driver.expect(&["p: bind w2"]);
}

#[test]
fn pods_that_share_an_unbound_claim_go_to_the_same_node() {
    for storage in [vec![class("p")], vec![class(volumes::NO_PROVISIONER), volume("v", "w1"), volume("spare", "w2")]] {
        let mut driver = Driver::new(storage.into_iter().chain([claim("c"), user("a", &["c"]), user("b", &["c"])]));
        driver.expect(&["a: pre-bind", "b: pre-bind"]);
        complete(&mut driver, "c", "v", "w1");
        driver.expect(&["bind w1", "bind w1"]);
    }
}

#[test]
fn provisioning_follows_allowed_topologies_and_an_earlier_choice() {
    let only_w2 = with(class("p"), "/allowedTopologies", json!([{"matchLabelExpressions": [{"key": "host", "values": ["w2"]}]}]));
    let selected = with(claim("c"), "/metadata/annotations", json!({volumes::SELECTED_NODE: "w2"}));
    for storage in [vec![only_w2, claim("c")], vec![class("p"), selected], vec![class("p"), claim("c"), reserved(volume("v", "w2"), "c")]] {
        let mut driver = Driver::new(storage.into_iter().chain([user("p", &["c"])]));
        driver.expect(&["p: pre-bind"]);
        complete(&mut driver, "c", "v", "w2");
        driver.expect(&["p: bind w2"]);
    }
}

#[test]
fn a_failed_pre_bind_frees_the_node_and_retries() {
    type Break = fn(&mut Driver);
    let cases: [(Break, &str); 4] = [
        (|driver| driver.wait(600), "running PreBind plugin \"VolumeBinding\": timed out after 600 seconds"),
        (|driver| driver.delete(claim("c")), "persistentvolumeclaim \"c\" was deleted"),
        (|driver| driver.delete(node("w1")), "node \"w1\" was deleted"),
        (|driver| complete(driver, "c", "v", "w2"), "pv \"v\" node affinity doesn't match node \"w1\""),
    ];
    for (cause, expected) in cases {
        let mut driver = Driver::new([class("p"), claim("c"), using(pod("p", 0, "4"), &["c"])]);
        driver.expect(&["p: pre-bind"]);
        cause(&mut driver);
        driver.expect(&[expected]);
        driver.apply(node("w1"));
        driver.apply(with(pod("next", 0, "4"), "/spec/nodeSelector", json!({"host": "w1"})));
        driver.expect(&["next: bind w1"]);
        driver.wait(1);
        driver.expect(&["p: "]);
    }
}

#[test]
fn deleting_a_waiting_pod_frees_its_volume() {
    let objects = [class(volumes::NO_PROVISIONER), volume("v", "w2"), claim("a"), claim("b"), user("a", &["a"]), user("b", &["b"])];
    let mut driver = Driver::new(objects);
    driver.expect(&["a: pre-bind", BIND_CONFLICT]);
    driver.delete(user("a", &["a"]));
    driver.expect(&["b: pre-bind"]);
}

#[test]
fn an_ephemeral_volume_needs_the_claim_that_was_created_for_the_pod() {
    let mut driver = Driver::new([class("p"), with(pod("p", 0, "1"), "/spec/volumes", json!([{"name": "tmp", "ephemeral": {}}]))]);
    driver.expect(&["waiting for ephemeral volume controller to create the persistentvolumeclaim \"p-tmp\""]);
    driver.apply(claim("p-tmp"));
    driver.expect(&["PVC default/p-tmp was not created for pod default/p (pod is not owner)"]);
    let owner = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true}]);
    driver.apply(with(claim("p-tmp"), "/metadata/ownerReferences", owner));
    driver.expect(&["p: pre-bind"]);
}

#[test]
fn a_read_write_once_pod_claim_has_one_user() {
    let exclusive = with(bound(claim("c"), "v"), "/spec/accessModes", json!(["ReadWriteOncePod"]));
    let shared_volume = with(volume("v", ""), "/spec/nodeAffinity", Value::Null);
    let mut driver = Driver::new([exclusive, shared_volume, user("first", &["c"]), user("second", &["c"])]);
    driver.expect(&["first: bind w1", "2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode"]);
    driver.apply(using(pod("high", 10, "1"), &["c"]));
    driver.expect(&["high: preempt first on w1"]);
    driver.delete(on("w1", user("first", &["c"])));
    driver.wait(1);
    driver.expect(&["high: bind", "ReadWriteOncePod"]);
}

#[test]
fn a_disk_is_shared_on_a_node_only_if_both_pods_read_it() {
    let disk = |pod: Value, read_only: bool| {
        with(pod, "/spec/volumes", json!([{"name": "d", "iscsi": {"iqn": "a", "lun": 0, "targetPortal": "t", "readOnly": read_only}}]))
    };
    for (read_only, expected) in [(true, "p: bind w1"), (false, "1 node(s) had no available disk")] {
        let pods = [on("w1", disk(pod("reader", 0, "1"), true)), on("w2", pod("full", 0, "4")), disk(pod("p", 0, "1"), read_only)];
        Driver::new(pods).expect(&[expected]);
    }
}

#[test]
fn zone_labels_of_a_volume_select_nodes() {
    let zoned = |name: &str, zone: &str| with(node(name), "/metadata/labels", json!({"topology.kubernetes.io/zone": zone}));
    for (zones, expected) in [("b", "p: bind w2"), ("c__b", "p: bind w2"), ("c", "2 node(s) had no available volume zone")] {
        let labels = json!({"failure-domain.beta.kubernetes.io/zone": zones});
        let volume = with(with(volume("v", ""), "/spec/nodeAffinity", Value::Null), "/metadata/labels", labels);
        Driver::new([zoned("w1", "a"), zoned("w2", "b"), volume, bound(claim("c"), "v"), user("p", &["c"])]).expect(&[expected]);
    }
}

#[test]
fn a_volume_is_provisioned_only_where_its_driver_reports_enough_storage() {
    let capacity = |node: &str, size: &str| {
        json!({"kind": "CSIStorageCapacity", "metadata": {"name": node, "namespace": "csi"},
            "storageClassName": "late", "capacity": size, "nodeTopology": {"matchLabels": {"host": node}}})
    };
    let csi_driver = json!({"kind": "CSIDriver", "metadata": {"name": "d"}, "spec": {"storageCapacity": true}});
    let fragmented = with(capacity("w1", "9Gi"), "/maximumVolumeSize", json!("1Mi"));
    let mut driver = Driver::new([class("d"), csi_driver, fragmented, capacity("w2", "1023Mi"), claim("c"), user("p", &["c"])]);
    driver.expect(&["2 node(s) did not have enough free storage"]);
    driver.apply(capacity("w2", "1Gi"));
    driver.wait(1);
    driver.expect(&["p: pre-bind"]);
    complete(&mut driver, "c", "v", "w2");
    driver.expect(&["p: bind w2"]);
}

#[test]
fn a_drivers_volume_limit_counts_shared_volumes_once_and_until_they_are_detached() {
    let limit = |count: i32| {
        let drivers = json!([{"name": "d", "nodeID": "w1", "allocatable": {"count": count}}]);
        json!({"kind": "CSINode", "metadata": {"name": "w1"}, "spec": {"drivers": drivers}})
    };
    let storage = ["a", "b", "c"]
        .map(|name| [with(volume(name, "w1"), "/spec/csi", json!({"driver": "d", "volumeHandle": name})), bound(claim(name), name)]);
    let attachment = json!({"kind": "VolumeAttachment", "metadata": {"name": "x"},
        "spec": {"attacher": "d", "nodeName": "w1", "source": {"persistentVolumeName": "a"}}});
    let mut driver = Driver::new(storage.into_iter().flatten().chain([limit(1), attachment.clone(), user("b", &["b"])]));
    driver.expect(&["1 node(s) exceed max volume count"]);
    driver.delete(attachment);
    driver.wait(1);
    driver.expect(&["b: bind w1"]);
    driver.apply(user("also-b", &["b"]));
    driver.expect(&["also-b: bind w1"]);
    driver.apply(user("c", &["c"]));
    driver.expect(&["1 node(s) exceed max volume count"]);
    driver.apply(limit(2));
    driver.wait(1);
    driver.expect(&["c: bind w1"]);
}

#[test]
fn a_driver_can_keep_pods_from_nodes_that_lack_it() {
    let csi_driver = json!({"kind": "CSIDriver", "metadata": {"name": "d"}, "spec": {"preventPodSchedulingIfMissing": true}});
    let volume = with(volume("v", "w1"), "/spec/csi", json!({"driver": "d", "volumeHandle": "h"}));
    let mut driver = Driver::new([csi_driver, volume, bound(claim("c"), "v"), user("p", &["c"])]);
    driver.expect(&["2 d CSI driver is not installed on the node"]);
    driver.apply(json!({"kind": "CSINode", "metadata": {"name": "w1"}, "spec": {"drivers": [{"name": "d", "nodeID": "w1"}]}}));
    driver.wait(1);
    driver.expect(&["p: bind w1"]);
}
