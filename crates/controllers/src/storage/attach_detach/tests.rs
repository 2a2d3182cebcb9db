//! The attach/detach controller against an API server. The tests play the attacher and the kubelets.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::CSIDriver;

use super::*;
use crate::framework::harness::Harness;

const NAME: &str = "kubernetes.io/csi/d^h";

/// Two managed nodes that are not ready, and the claim `c` with a CSI volume.
async fn start(access_mode: &str) -> Harness {
    let h = Harness::start(&["attachdetach-controller", "persistent-volume-binder"]).await;
    for name in ["w1", "w2"] {
        let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        h.create::<Node>(json!({"metadata": {"name": name, "annotations": annotations}})).await;
    }
    let (modes, size) = ([access_mode], json!({"storage": "1Gi"}));
    let spec = json!({"accessModes": modes, "capacity": size, "csi": {"driver": "d", "volumeHandle": "h"}});
    h.create::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": spec})).await;
    let spec = json!({"accessModes": modes, "resources": {"requests": size}});
    h.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": spec})).await;
    h
}

async fn add_pod(h: &Harness, name: &str, node: &str) {
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}]);
    let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}], "volumes": volumes});
    h.create::<Pod>(json!({"metadata": {"name": name}, "spec": spec})).await;
}

async fn attached_nodes(h: &Harness) -> Vec<String> {
    h.wait_idle().await;
    let mut nodes: Vec<String> = h.list::<VolumeAttachment>().await.into_iter().map(|attachment| attachment.spec.node_name).collect();
    nodes.sort();
    nodes
}

/// Attaches and mounts the volume on a node, and returns the attachment's name.
async fn mount(h: &Harness, node: &str) -> String {
    let name = VolumeId::parse(NAME).unwrap().attachment_name(node);
    h.wait_for::<VolumeAttachment>(&name, |_| true).await;
    h.patch_status::<VolumeAttachment>(&name, json!({"status": {"attached": true}})).await;
    h.wait_for::<Node>(node, |node| volume::reported(node).eq([NAME])).await;
    h.patch_status::<Node>(node, json!({"status": {"volumesInUse": [NAME]}})).await;
    name
}

#[test]
fn attachments_have_upstreams_names() {
    assert_eq!(
        VolumeId::parse(NAME).unwrap().attachment_name("w1"),
        "csi-c0222a78b9986caac7bdb2305d09d8202e42197f0ed21725dbca367551cd7119"
    );
}

#[tokio::test]
async fn a_volume_moves_only_after_it_is_unmounted_and_detached_or_its_node_is_given_up() {
    let mut h = start("ReadWriteOnce").await;
    add_pod(&h, "old", "w1").await;
    let attachment = mount(&h, "w1").await;
    h.patch::<VolumeAttachment>(&attachment, json!({"metadata": {"finalizers": ["external-attacher/d"]}})).await;
    h.wait_event("SuccessfulAttachVolume").await;
    add_pod(&h, "new", "w2").await;
    assert!(h.wait_event("FailedAttachVolume").await.message.unwrap().ends_with("Volume is already used by pod(s) old"));

    h.stop().await;
    h.delete::<Pod>("old").await;
    h.resume();
    h.wait_idle().await;
    assert!(volume::is_attached(&h.get(&attachment).await.unwrap()), "it is still mounted");

    h.patch_status::<Node>("w1", json!({"status": {"volumesInUse": null}})).await;
    h.wait_for::<VolumeAttachment>(&attachment, |attachment| attachment.metadata.deletion_timestamp.is_some()).await;
    assert_eq!(volume::reported(&h.get("w1").await.unwrap()).count(), 0);
    assert_eq!(attached_nodes(&h).await, ["w1"], "the attacher has not finished");
    h.patch::<VolumeAttachment>(&attachment, json!({"metadata": {"finalizers": null}})).await;
    mount(&h, "w2").await;

    h.delete::<Pod>("new").await;
    h.advance(plan::FORCE_DETACH_AFTER / 2).await;
    assert_eq!(attached_nodes(&h).await, ["w2"]);
    h.advance(plan::FORCE_DETACH_AFTER / 2).await;
    h.wait_list::<VolumeAttachment>(<[_]>::is_empty).await;
}

#[tokio::test]
async fn a_deleted_node_keeps_only_the_volumes_that_it_used() {
    let h = start("ReadWriteMany").await;
    add_pod(&h, "mounted", "w1").await;
    add_pod(&h, "waiting", "w2").await;
    mount(&h, "w1").await;
    assert_eq!(attached_nodes(&h).await, ["w1", "w2"]);
    h.delete::<Node>("w1").await;
    h.delete::<Node>("w2").await;
    h.wait_list::<VolumeAttachment>(|all| all.len() < 2).await;
    assert_eq!(attached_nodes(&h).await, ["w1"]);
}

#[tokio::test]
async fn a_shared_volume_is_attached_to_each_managed_node_if_its_driver_requires_that() {
    let h = start("ReadWriteMany").await;
    h.create::<CSIDriver>(json!({"metadata": {"name": "d"}, "spec": {"attachRequired": false}})).await;
    h.create::<Node>(json!({"metadata": {"name": "unmanaged"}})).await;
    h.wait_idle().await;
    for node in ["w1", "w2", "unmanaged"] {
        add_pod(&h, node, node).await;
    }
    assert_eq!(attached_nodes(&h).await, [""; 0]);

    h.delete::<CSIDriver>("d").await;
    let attachments = h.wait_list::<VolumeAttachment>(|all| all.len() >= 2).await;
    assert_eq!(attached_nodes(&h).await, ["w1", "w2"]);
    let status = json!({"status": {"attached": false, "attachError": {"message": "no slot"}}});
    h.patch_status::<VolumeAttachment>(&attachments[0].name_any(), status).await;
    assert_eq!(h.wait_event("FailedAttachVolume").await.message.unwrap(), "AttachVolume.Attach failed for volume \"v\" : no slot");
}
