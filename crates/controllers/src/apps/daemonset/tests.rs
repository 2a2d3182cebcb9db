#![allow(clippy::unwrap_used)]

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::plan::target_node;
use crate::apps::history::REVISION_HASH_LABEL;
use crate::apps::testing::{active_pods, assert_backs_off, run_pods, with_image, workload};
use crate::framework::harness::Harness;
use crate::framework::owners::controller_reference;
use crate::framework::templates;

async fn add_node(h: &Harness, name: &str) {
    h.create::<Node>(json!({"metadata": {"name": name, "labels": {"pool": "a"}}})).await;
    h.patch::<Node>(name, json!({"spec": {"taints": null}})).await;
}

/// A cluster of one node.
async fn cluster() -> Harness {
    let h = Harness::start(&["daemon-set-controller"]).await;
    add_node(&h, "w1").await;
    h
}

/// A revision of `set` with this hash and template.
fn revision(set: &DaemonSet, hash: &str, template: Value) -> Value {
    let labels = json!({"app": "web", REVISION_HASH_LABEL: hash});
    let metadata = json!({"name": format!("web-{hash}"), "labels": labels, "ownerReferences": [controller_reference(set)]});
    json!({"metadata": metadata, "revision": 1, "data": {"spec": {"template": template}}})
}

#[tokio::test]
async fn a_revision_holds_the_bytes_that_go_writes() {
    let h = cluster().await;
    h.create::<DaemonSet>(workload(json!({}))).await;

    let revisions = h.wait_list::<ControllerRevision>(|all| all.len() == 1).await;

    let expected = concat!(
        r#"{"spec":{"template":{"$patch":"replace","metadata":{"labels":{"app":"web"}},"spec":{"containers":[{"image":"v1","#,
        r#""imagePullPolicy":"Always","name":"c","resources":{},"terminationMessagePath":"/dev/termination-log","#,
        r#""terminationMessagePolicy":"File"}],"dnsPolicy":"ClusterFirst","restartPolicy":"Always","schedulerName":"default-scheduler","#,
        r#""securityContext":{},"terminationGracePeriodSeconds":30}}}}"#,
    );
    assert_eq!(revisions[0].data.0.to_string(), expected);
}

#[tokio::test]
async fn a_revision_with_other_bytes_and_another_hash_keeps_its_pods() {
    let mut h = cluster().await;
    h.stop().await;
    let set: DaemonSet = h.create(workload(json!({}))).await;
    let template = &set.spec.template;
    h.create::<ControllerRevision>(revision(&set, "earlier", json!(template))).await;
    let mut pod = templates::pod_from(&super::plan::pin_to_node(template, "w1"), "default", controller_reference(&set));
    pod.labels_mut().insert(REVISION_HASH_LABEL.into(), "earlier".into());
    let pod: Pod = h.create(json!(pod)).await;

    h.resume();

    h.wait_for::<DaemonSet>("web", |set| set.status.as_ref().unwrap().updated_number_scheduled == Some(1)).await;
    assert_eq!(Vec::from_iter(active_pods(&h).await.iter().map(Pod::uid)), [pod.uid()]);
    assert_eq!(h.list::<ControllerRevision>().await.len(), 1);
}

#[tokio::test]
async fn a_hash_collision_is_counted_and_a_rollback_renumbers_its_revision() {
    let mut h = cluster().await;
    h.stop().await;
    let set: DaemonSet = h.create(workload(json!({}))).await;
    h.create::<ControllerRevision>(revision(&set, &templates::hash(&set.spec.template, None), json!({}))).await;
    h.resume();
    h.wait_for::<DaemonSet>("web", |set| set.status.as_ref().unwrap().collision_count == Some(1)).await;
    let first = run_pods(&h).await[0].labels()[REVISION_HASH_LABEL].clone();

    for (image, is_first) in [("v2", false), ("v1", true)] {
        h.patch::<DaemonSet>("web", with_image(image)).await;
        h.wait_list::<Pod>(|all| all.len() == 1 && (all[0].labels()[REVISION_HASH_LABEL] == first) == is_first).await;
    }

    h.wait_for::<ControllerRevision>(&format!("web-{first}"), |revision| revision.revision == Some(4)).await;
}

#[tokio::test]
async fn pods_follow_the_node_selector() {
    let h = cluster().await;
    add_node(&h, "w2").await;
    let mut set = workload(json!({}));
    set["spec"]["template"]["spec"]["nodeSelector"] = json!({"pool": "a"});
    h.create::<DaemonSet>(set).await;
    h.wait_list::<Pod>(|all| all.len() == 2).await;

    h.patch::<Node>("w1", json!({"metadata": {"labels": {"pool": "b"}}})).await;

    h.wait_list::<Pod>(|all| all.len() == 1 && target_node(&all[0]).unwrap() == "w2").await;
}

#[tokio::test]
async fn a_node_that_refuses_its_pod_backs_off_alone() {
    let h = cluster().await;
    h.create::<DaemonSet>(workload(json!({}))).await;
    assert_backs_off(&h, async |pod| drop(h.set_phase(pod, "Failed").await)).await;
    h.set_phase(&active_pods(&h).await[0].name_any(), "Failed").await;

    add_node(&h, "w2").await;

    assert_eq!(active_pods(&h).await.iter().filter_map(target_node).collect::<Vec<_>>(), ["w2"]);
}
