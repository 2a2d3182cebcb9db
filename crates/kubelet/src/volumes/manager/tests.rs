//! The volume manager against a fake API server and a real file system.
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;
use crate::object_cache::ObjectCache;
use crate::volumes::testing::{bind, mode_and_group, names, private_mounts, read, write};
use crate::volumes::{VolumeKind, container, set_mode};

const VOLUME: &str = "pvc-00000000-0000-4000-8000-000000000000";

/// A node, with an API server that answers 500 for anything but the objects that it was given.
struct Fixture {
    config: KubeletConfig,
    api: Arc<Mutex<HashMap<String, Value>>>,
    manager: VolumeManager,
    events: Mutex<Vec<String>>,
}

impl Fixture {
    fn new(root: &Path) -> Self {
        let api: Arc<Mutex<HashMap<String, Value>>> = Arc::default();
        let objects = api.clone();
        let server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let found = objects.lock().get(request.uri().path().trim_start_matches("/api/v1/")).cloned();
            let (code, body) = found.map_or((500, json!({"kind": "Status", "status": "Failure", "code": 500})), |object| (200, object));
            std::future::ready(http::Response::builder().status(code).body(kube::client::Body::from(body.to_string().into_bytes())))
        });
        let config = KubeletConfig::new("w1", [127, 0, 0, 1].into(), root);
        let manager = VolumeManager::new(&config, tricorn_client::in_process(server, "default")).unwrap();
        Self { config, api, manager, events: Mutex::default() }
    }

    /// Serves the claim `n/NAME`, owned by the pod `owner`, and the volume `pv` that it is bound to.
    fn serve_claim(&self, name: &str, mut spec: Value) {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "owner", "controller": true});
        let metadata =
            json!({"name": name, "uid": "c", "ownerReferences": [owner], "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        if spec.get("claimRef").is_none() {
            spec["claimRef"] = json!({"uid": "c"});
        }
        self.api.lock().extend([
            (format!("namespaces/n/persistentvolumeclaims/{name}"), json!({"metadata": metadata, "spec": {"volumeName": "pv"}})),
            ("persistentvolumes/pv".to_owned(), json!({"metadata": {"name": "pv"}, "spec": spec})),
            ("nodes/w1".to_owned(), json!({"metadata": {"name": "w1", "labels": {"zone": "a"}}})),
        ]);
    }

    async fn set_up(&self, pod: &Pod) -> Result<MountedVolumes, String> {
        let warn = |reason: &str, message| self.events.lock().push(format!("{reason}: {message}"));
        let objects = ObjectCache::new(&crate::testing::config("/nonexistent".as_ref()), self.manager.client.clone());
        self.manager.set_up(pod, &objects, &DownwardValues::default(), &warn).await.map_err(|error| error.to_string())
    }

    async fn assert_refused(&self, pod: &Pod, cause: &str) {
        let error = self.set_up(pod).await.unwrap_err();
        assert!(error.contains(cause), "{error}");
        assert!(self.events.lock().drain(..).any(|event| event == format!("FailedMount: {error}")));
    }
}

/// A pod that mounts all of its volumes.
fn pod(uid: &str, volumes: &Value, security_context: &Value) -> Pod {
    let mounts: Vec<_> = volumes.as_array().unwrap().iter().map(|volume| json!({"name": volume["name"], "mountPath": "/m"})).collect();
    let spec = json!({"containers": [{"name": "c", "volumeMounts": mounts}], "volumes": volumes, "securityContext": security_context});
    serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": uid}, "spec": spec})).unwrap()
}

fn pod_with_claim(uid: &str, fs_group: Option<u32>) -> Pod {
    pod(uid, &json!([{"name": "data", "persistentVolumeClaim": {"claimName": "claim"}}]), &json!({"fsGroup": fs_group}))
}

#[tokio::test]
async fn volumes_of_an_earlier_kubelet_are_kept_as_they_are_without_an_api_server() {
    let root = tempfile::tempdir().unwrap();
    let volumes = root.path().join("pods/u/volumes");
    let (scratch, settings) = (volumes.join("kubernetes.io~empty-dir/scratch"), volumes.join("kubernetes.io~configmap/settings"));
    write(&scratch.join("file"), "kept");
    write(&scratch.with_extension("ready"), "");
    set_mode(&scratch, 0o700).unwrap();
    write(&settings.join("..2026_01_01_00_00_00.1/key"), "old");
    std::os::unix::fs::symlink("..2026_01_01_00_00_00.1", settings.join("..data")).unwrap();
    std::os::unix::fs::symlink("..data/key", settings.join("key")).unwrap();

    let node = Fixture::new(root.path());
    let pod = pod("u", &json!([{"name": "scratch", "emptyDir": {}}, {"name": "settings", "configMap": {"name": "m"}}]), &json!({}));
    let mounted = node.set_up(&pod).await.unwrap();
    assert_eq!((read(mounted["scratch"].path.join("file")), mode_and_group(&scratch).0), ("kept".into(), 0o700));
    assert_eq!((read(mounted["settings"].path.join("key")), mounted["settings"].read_only), ("old".into(), true));
    assert_eq!(node.events.lock().len(), 1);

    node.api.lock().insert("namespaces/n/configmaps/m".into(), json!({"data": {"key": "new"}}));
    node.set_up(&pod).await.unwrap();
    assert_eq!((read(settings.join("key")), names(&settings).len()), ("new".into(), 3));
}

#[tokio::test]
async fn a_failing_volume_does_not_hold_up_the_others_and_an_unused_one_is_skipped() {
    let root = tempfile::tempdir().unwrap();
    let node = Fixture::new(root.path());
    let mut pod = pod("u", &json!([{"name": "first", "nfs": {"server": "s", "path": "/"}}, {"name": "last", "emptyDir": {}}]), &json!({}));
    node.assert_refused(&pod, r#"MountVolume.SetUp failed for volume "first" : volumes of type nfs are not supported"#).await;
    assert_eq!(mode_and_group(root.path().join("pods/u/volumes/kubernetes.io~empty-dir/last")).0, 0o777);

    pod.spec.as_mut().unwrap().containers[0].volume_mounts.as_mut().unwrap().remove(0);
    assert_eq!(node.set_up(&pod).await.unwrap().len(), 1);
}

#[tokio::test]
async fn what_the_node_cannot_provide_is_refused_with_an_event() {
    let root = tempfile::tempdir().unwrap();
    let (node, local) = (Fixture::new(root.path()), json!({"path": root.path()}));
    let elsewhere =
        json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["b"]}]}]}});
    for (spec, cause) in [
        (json!({"local": local, "nodeAffinity": elsewhere}), r#"MountVolume.NodeAffinity check failed for volume "pv""#),
        (json!({"local": local, "claimRef": {"uid": "earlier"}}), "does not point to this claim"),
        (json!({"local": local, "mountOptions": ["noexec"]}), r#"mountOptions: "noexec" is not supported"#),
        (json!({"local": local, "volumeMode": "Block"}), "has volumeMode Block, but is specified in volumeMounts"),
        (json!({"local": {"path": root.path().join("missing")}}), "does not exist on this node"),
        (json!({"hostPath": {"path": root.path(), "type": "File"}}), "hostPath type check failed"),
        (json!({"capacity": {"storage": "1"}, "csi": {"driver": "d", "volumeHandle": "h"}}), "of type csi are not supported"),
    ] {
        node.serve_claim("claim", spec);
        node.assert_refused(&pod_with_claim("u", None), cause).await;
    }
    let huge_pages = json!([{"name": "v", "emptyDir": {"medium": "HugePages"}}]);
    node.assert_refused(&pod("u", &huge_pages, &json!({})), "emptyDir.medium").await;
}

#[tokio::test]
async fn an_ephemeral_volume_needs_a_claim_that_the_pod_owns() {
    let root = tempfile::tempdir().unwrap();
    let node = Fixture::new(root.path());
    node.serve_claim("p-data", json!({"local": {"path": root.path()}, "mountOptions": ["ro"]}));
    let volumes = json!([{"name": "data", "ephemeral": {}}]);
    node.assert_refused(&pod("other", &volumes, &json!({})), "pod is not owner").await;
    assert!(node.set_up(&pod("owner", &volumes, &json!({}))).await.unwrap()["data"].read_only);
}

#[tokio::test]
async fn read_write_once_pod_holds_across_a_restart_until_teardown() {
    let root = tempfile::tempdir().unwrap();
    let spec = json!({"local": {"path": root.path()}, "accessModes": ["ReadWriteOncePod"]});
    let node = Fixture::new(root.path());
    node.serve_claim("claim", spec.clone());
    let mounted = node.set_up(&pod_with_claim("first", None)).await.unwrap();

    let node = Fixture::new(root.path());
    assert_eq!(node.set_up(&pod_with_claim("first", None)).await.unwrap(), mounted, "it needs no API server");
    node.serve_claim("claim", spec);
    node.assert_refused(&pod_with_claim("second", None), "ReadWriteOncePod").await;
    node.manager.tear_down("first").await.unwrap();
    node.set_up(&pod_with_claim("second", None)).await.unwrap();
}

#[tokio::test]
async fn fs_group_is_applied_once_and_not_under_another_pod() {
    let Some(root) = private_mounts() else { return };
    let (node, data) = (Fixture::new(root.path()), root.path().join("data"));
    let file = data.join("file");
    write(&file, "");
    node.serve_claim("claim", json!({"hostPath": {"path": data}}));
    node.set_up(&pod_with_claim("host", Some(1))).await.unwrap();
    assert_eq!(mode_and_group(&file).1, 0, "a hostPath keeps its group");
    node.manager.remove_pod("host").await.unwrap();

    node.serve_claim("claim", json!({"local": {"path": data}}));
    node.set_up(&pod_with_claim("first", Some(1))).await.unwrap();
    set_mode(&file, 0o600).unwrap();
    node.set_up(&pod_with_claim("first", Some(1))).await.unwrap();
    node.set_up(&pod_with_claim("second", Some(2))).await.unwrap();
    assert_eq!(mode_and_group(&file), (0o600, 1));
    assert!(node.events.lock()[0].starts_with("AlreadyMountedVolume: "));
}

#[tokio::test]
async fn a_block_volume_becomes_a_device_and_is_never_formatted() {
    use nix::sys::stat::{Mode, SFlag, mknod};
    let Some(root) = private_mounts() else { return };
    let (node, device) = (Fixture::new(root.path()), root.path().join("device"));
    // No driver has major number 0.
    mknod(&device, SFlag::S_IFBLK, Mode::S_IRUSR, 0).unwrap();
    node.serve_claim("claim", json!({"local": {"path": device}}));
    let mut pod = pod_with_claim("u", None);
    node.assert_refused(&pod, "is a block device").await;

    let user = serde_json::from_value(json!({"name": "c", "volumeDevices": [{"name": "data", "devicePath": "/dev/data"}]})).unwrap();
    pod.spec.as_mut().unwrap().containers = vec![Clone::clone(&user)];
    node.assert_refused(&pod, "has volumeMode Filesystem, but is specified in volumeDevices").await;
    node.serve_claim("claim", json!({"local": {"path": device}, "volumeMode": "Block"}));
    let mounted = node.set_up(&pod).await.unwrap();
    assert_eq!(mounted["data"].kind, VolumeKind::Block);
    assert_eq!(container::devices(&user, &mounted).unwrap()[0].host_path, device.to_str().unwrap());
}

#[tokio::test]
async fn teardown_keeps_data_that_is_mounted_in_the_pods_directory() {
    let Some(root) = private_mounts() else { return };
    let (node, data) = (Fixture::new(root.path()), root.path().join("data"));
    write(&data.join("sub/row"), "kept");
    let mounted = node.set_up(&pod("u", &json!([{"name": "v", "emptyDir": {"medium": "Memory"}}]), &json!({}))).await.unwrap();
    bind(&data, &mounted["v"].path.join("propagated"));
    subpath::bind(&data, Path::new("sub"), &subpath::mount_point(&node.config.pod_dir("u"), "c", 0)).unwrap();

    node.manager.remove_pod("").await.unwrap_err();
    node.manager.remove_pod("u").await.unwrap();
    assert_eq!((read(data.join("sub/row")), names(&node.config.pods_dir()).len()), ("kept".into(), 0));
}

#[tokio::test]
async fn local_path_deletes_only_its_own_unused_directories() {
    let root = tempfile::tempdir().unwrap();
    let node = Fixture::new(root.path());
    let (storage, other) = (&node.manager.local_path, root.path().join("other"));
    let path = storage.create(VOLUME).await.unwrap();
    assert_eq!([&path, &path.join("..")].map(|path| mode_and_group(path).0), [0o777, 0o700]);
    write(&path.join("row"), "kept");
    write(&other.join("row"), "kept");
    assert_eq!(storage.create(VOLUME).await.unwrap(), path);

    node.serve_claim("claim", json!({"local": {"path": path}}));
    let pod = pod_with_claim("u", None);
    node.set_up(&pod).await.unwrap();
    for (name, path, cause) in [("../other", &other, "not the name"), (VOLUME, &other, "is not in"), (VOLUME, &path, "still in use")] {
        let (_, error) = storage.delete(name, path).await.unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!([read(path.join("row")), read(other.join("row"))], ["kept", "kept"]);

    std::fs::rename(&path, root.path().join("moved")).unwrap();
    node.assert_refused(&pod, "does not exist on this node").await;
    assert!(!path.exists(), "a volume that has vanished does not come back empty");
    std::fs::rename(root.path().join("moved"), &path).unwrap();

    node.manager.remove_pod("u").await.unwrap();
    for _ in 0..2 {
        storage.delete(VOLUME, &path).await.unwrap();
    }
    assert!(names(&node.config.local_storage_dir).is_empty());
}
