//! The volume manager against a fake API server and a real file system.

use k8s_openapi::api::core::v1::{ClusterTrustBundleProjection, ConfigMap, Secret};
use serde_json::{Value, json};

use super::*;
use crate::volumes::payload::Credentials;
use crate::volumes::testing::{FakeApi, FakePrograms, bind, mode_and_group, names, pod, pod_with_claim, private_mounts, read, write};
use crate::volumes::{VolumeKind, container, set_mode};

const VOLUME: &str = "pvc-00000000-0000-4000-8000-000000000000";

/// A node, with an API server that has only the objects that it was given.
struct Fixture {
    context: Context,
    api: FakeApi,
    /// What is known about any ConfigMap.
    config_map: Mutex<Result<Option<Value>, String>>,
    events: Mutex<Vec<String>>,
}

#[async_trait::async_trait]
impl Objects for Fixture {
    async fn config_map(&self, _pod: &Pod, _name: &str) -> Result<Option<ConfigMap>, String> {
        Ok(self.config_map.lock().clone()?.map(|found| serde_json::from_value(found).unwrap()))
    }

    async fn secret(&self, _pod: &Pod, _name: &str) -> Result<Option<Secret>, String> {
        Ok(None)
    }

    async fn token(&self, _pod: &Pod, _audience: Option<&str>, _seconds: i64) -> Result<String, String> {
        Err("no tokens".into())
    }

    async fn trust_anchors(&self, _pod: &Pod, _source: &ClusterTrustBundleProjection) -> Result<String, String> {
        Err("no trust bundles".into())
    }

    async fn credentials(&self, _pod: &Pod, _volume: &str, _index: usize) -> Result<Credentials, String> {
        Err("no certificates".into())
    }
}

impl Fixture {
    fn new(root: &Path) -> Self {
        let api = FakeApi::default();
        let context = crate::testing::context(crate::testing::config(root), api.client());
        Self { context, api, config_map: Mutex::new(Err("the API is down".into())), events: Mutex::default() }
    }

    fn with_programs(root: &Path, programs: FakePrograms) -> (Self, Arc<FakePrograms>) {
        let (mut node, programs) = (Self::new(root), Arc::new(programs));
        node.context.volumes.mounter = Mounter::new(programs.clone());
        (node, programs)
    }

    async fn set_up(&self, pod: &Pod) -> Result<MountedVolumes, String> {
        let warn = |reason: &str, message| self.events.lock().push(format!("{reason}: {message}"));
        set_up(&self.context, pod, self, &self.context.downward_values(&[], pod), &warn).await.map_err(|error| error.to_string())
    }

    async fn assert_refused(&self, pod: &Pod, cause: &str) {
        let error = self.set_up(pod).await.unwrap_err();
        assert!(error.contains(cause), "{error}");
        assert!(self.events.lock().drain(..).any(|event| event == format!("FailedMount: {error}")));
    }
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
    let pod = pod(
        "u",
        &json!([{"name": "scratch", "emptyDir": {}}, {"name": "settings", "configMap": {"name": "m", "optional": true}}]),
        &json!({}),
    );
    let mounted = node.set_up(&pod).await.unwrap();
    assert_eq!((read(mounted["scratch"].path.join("file")), mode_and_group(&scratch).0), ("kept".into(), 0o700));
    assert_eq!((read(mounted["settings"].path.join("key")), mounted["settings"].read_only), ("old".into(), true));
    assert_eq!(node.events.lock().len(), 1);

    *node.config_map.lock() = Ok(Some(json!({"data": {"key": "new"}})));
    node.set_up(&pod).await.unwrap();
    assert_eq!((read(settings.join("key")), names(&settings).len()), ("new".into(), 3));

    *node.config_map.lock() = Ok(None);
    node.set_up(&pod).await.unwrap();
    assert_eq!(names(&settings)[1..], ["..data"], "a deleted optional source empties its volume");
}

#[tokio::test]
async fn a_failing_volume_does_not_hold_up_the_others_and_an_unused_one_is_skipped() {
    let root = tempfile::tempdir().unwrap();
    let node = Fixture::new(root.path());
    let mut pod = pod("u", &json!([{"name": "first", "fc": {}}, {"name": "last", "emptyDir": {}}]), &json!({}));
    node.assert_refused(&pod, r#"MountVolume.SetUp failed for volume "first" : volumes of type fc are not supported"#).await;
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
        (json!({"local": local, "mountOptions": ["discard"]}), r#"mountOptions: "discard" does not apply to a directory"#),
        (json!({"hostPath": local, "mountOptions": ["noexec"]}), r#"mountOptions: "noexec" is not supported"#),
        (json!({"local": local, "volumeMode": "Block"}), "has volumeMode Block, but is specified in volumeMounts"),
        (json!({"local": {"path": root.path().join("missing")}}), "does not exist on this node"),
        (json!({"hostPath": {"path": root.path(), "type": "File"}}), "hostPath type check failed"),
        (json!({"capacity": {"storage": "1"}, "fc": {}}), "of type fc are not supported"),
    ] {
        node.api.serve_claim("claim", spec);
        node.assert_refused(&pod_with_claim("u", None), cause).await;
    }
    let huge_pages = json!([{"name": "v", "emptyDir": {"medium": "HugePages"}}]);
    node.assert_refused(&pod("u", &huge_pages, &json!({})), "emptyDir.medium").await;
}

#[tokio::test]
async fn an_ephemeral_volume_needs_a_claim_that_the_pod_owns() {
    let root = tempfile::tempdir().unwrap();
    let node = Fixture::new(root.path());
    node.api.serve_claim("p-data", json!({"local": {"path": root.path()}, "mountOptions": ["ro"]}));
    let volumes = json!([{"name": "data", "ephemeral": {}}]);
    node.assert_refused(&pod("other", &volumes, &json!({})), "pod is not owner").await;
    assert!(node.set_up(&pod("owner", &volumes, &json!({}))).await.unwrap()["data"].read_only);
}

#[tokio::test]
async fn read_write_once_pod_holds_across_a_restart_until_teardown() {
    let root = tempfile::tempdir().unwrap();
    let spec = json!({"local": {"path": root.path()}, "accessModes": ["ReadWriteOncePod"]});
    let node = Fixture::new(root.path());
    node.api.serve_claim("claim", spec.clone());
    let mounted = node.set_up(&pod_with_claim("first", None)).await.unwrap();

    let node = Fixture::new(root.path());
    assert_eq!(node.set_up(&pod_with_claim("first", None)).await.unwrap(), mounted, "it needs no API server");
    node.api.serve_claim("claim", spec);
    node.assert_refused(&pod_with_claim("second", None), "ReadWriteOncePod").await;
    node.context.volumes.tear_down("first").await.unwrap();
    node.set_up(&pod_with_claim("second", None)).await.unwrap();
}

#[tokio::test]
async fn fs_group_is_applied_once_and_not_under_another_pod() {
    let Some(root) = private_mounts() else { return };
    let (node, data) = (Fixture::new(root.path()), root.path().join("data"));
    let file = data.join("file");
    write(&file, "");
    node.api.serve_claim("claim", json!({"hostPath": {"path": data}}));
    node.set_up(&pod_with_claim("host", Some(1))).await.unwrap();
    assert_eq!(mode_and_group(&file).1, 0, "a hostPath keeps its group");
    node.context.volumes.remove_pod("host").await.unwrap();

    node.api.serve_claim("claim", json!({"local": {"path": data}}));
    node.set_up(&pod_with_claim("first", Some(1))).await.unwrap();
    set_mode(&file, 0o600).unwrap();
    node.set_up(&pod_with_claim("first", Some(1))).await.unwrap();
    node.set_up(&pod_with_claim("second", Some(2))).await.unwrap();
    assert_eq!(mode_and_group(&file), (0o600, 1));
    assert!(node.events.lock()[0].starts_with("AlreadyMountedVolume: "));
}

#[tokio::test]
async fn a_block_volume_becomes_a_device() {
    use nix::sys::stat::{Mode, SFlag, mknod};
    let Some(root) = private_mounts() else { return };
    let (node, device) = (Fixture::new(root.path()), root.path().join("device"));
    // No driver has major number 0.
    mknod(&device, SFlag::S_IFBLK, Mode::S_IRUSR, 0).unwrap();
    node.api.serve_claim("claim", json!({"local": {"path": device}}));
    let mut pod = pod_with_claim("u", None);
    let user = serde_json::from_value(json!({"name": "c", "volumeDevices": [{"name": "data", "devicePath": "/dev/data"}]})).unwrap();
    pod.spec.as_mut().unwrap().containers = vec![Clone::clone(&user)];
    node.assert_refused(&pod, "has volumeMode Filesystem, but is specified in volumeDevices").await;
    node.api.serve_claim("claim", json!({"local": {"path": device}, "volumeMode": "Block"}));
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
    subpath::bind(&data, Path::new("sub"), &subpath::mount_point(&node.context.config.pod_dir("u"), "c", 0)).unwrap();

    node.context.volumes.remove_pod("").await.unwrap_err();
    node.context.volumes.remove_pod("u").await.unwrap();
    assert_eq!((read(data.join("sub/row")), names(&node.context.config.pods_dir()).len()), ("kept".into(), 0));
}

#[tokio::test]
async fn local_path_deletes_only_its_own_unused_directories() {
    let root = tempfile::tempdir().unwrap();
    let node = Fixture::new(root.path());
    let (storage, other) = (&node.context.volumes.local_path, root.path().join("other"));
    let path = storage.create(VOLUME).await.unwrap();
    assert_eq!([&path, &path.join("..")].map(|path| mode_and_group(path).0), [0o777, 0o700]);
    write(&path.join("row"), "kept");
    write(&other.join("row"), "kept");
    assert_eq!(storage.create(VOLUME).await.unwrap(), path);

    node.api.serve_claim("claim", json!({"local": {"path": path}}));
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

    node.context.volumes.remove_pod("u").await.unwrap();
    for _ in 0..2 {
        storage.delete(VOLUME, &path).await.unwrap();
    }
    assert!(names(&node.context.config.local_storage_dir).is_empty());
}

#[tokio::test]
async fn a_local_path_volume_is_over_capacity_until_it_is_expanded() {
    let root = tempfile::tempdir().unwrap();
    let (node, persistent) = (Fixture::new(root.path()), format!("persistentvolumes/{VOLUME}"));
    let path = node.context.volumes.local_path.create(VOLUME).await.unwrap();
    node.api.serve_claim("claim", json!({"local": {"path": path}, "capacity": {"storage": "1Mi"}}));
    node.api.put(&persistent, node.api.get("persistentvolumes/pv"));
    node.api.merge("namespaces/n/persistentvolumeclaims/claim", &json!({"spec": {"volumeName": VOLUME}}));
    let writer = pod_with_claim("u", None);
    let reader = pod("r", &json!([{"name": "data", "persistentVolumeClaim": {"claimName": "claim", "readOnly": true}}]), &json!({}));
    let over = async |pod: &Pod| {
        node.set_up(pod).await.unwrap();
        let volume = crate::volumes::over_capacity(&node.context, pod, &mut Duration::default()).await?;
        Some((volume.claim, volume.used_bytes >> 20, volume.capacity.to_string()))
    };
    assert_eq!(over(&writer).await, None);

    write(&path.join("rows"), &"x".repeat(2 << 20));
    assert_eq!(over(&writer).await, Some(("claim".into(), 2, "1Mi".into())));
    assert_eq!(over(&reader).await, None);

    node.api.merge(&persistent, &json!({"spec": {"capacity": {"storage": "4Mi"}}}));
    assert_eq!(over(&writer).await, None);
    let usage = node.context.volumes.usage(&writer).await.remove(0);
    assert_eq!([usage.used_bytes, usage.available_bytes, usage.capacity_bytes].map(|bytes| bytes >> 20), [2, 1, 4]);
}

#[tokio::test]
async fn nfs_is_mounted_once_and_again_after_a_reboot_without_the_api() {
    let Some(root) = private_mounts() else { return };
    let inline = pod("inline", &json!([{"name": "v", "nfs": {"server": "nas", "path": "/a b", "readOnly": true}}]), &json!({}));
    let (node, _) = Fixture::with_programs(root.path(), FakePrograms { missing: "mount.nfs", ..Default::default() });
    node.assert_refused(&inline, "mount.nfs is not installed").await;

    let (node, programs) = Fixture::with_programs(root.path(), FakePrograms::default());
    node.api.serve_claim("claim", json!({"nfs": {"server": "nas", "path": "/data"}, "mountOptions": ["hard", "vers=4.2"]}));
    let claiming = pod_with_claim("u", Some(7));
    let paths = [node.set_up(&inline).await.unwrap()["v"].path.clone(), node.set_up(&claiming).await.unwrap()["data"].path.clone()];
    node.set_up(&claiming).await.unwrap();
    let expected = [
        ["mount", "-t", "nfs", "-o", "ro", "--", "nas:/a b", paths[0].to_str().unwrap()],
        ["mount", "-t", "nfs", "-o", "hard,vers=4.2", "--", "nas:/data", paths[1].to_str().unwrap()],
    ];
    assert_eq!(*programs.calls.lock(), expected);
    assert_eq!(mode_and_group(&paths[1]).1, 0, "fsGroup does not apply");
    assert_eq!(node.context.volumes.counts()["kubernetes.io/nfs"], VolumeCount { desired: 2, actual: 2 });

    mount::unmount(&paths[1]).unwrap();
    let (node, programs) = Fixture::with_programs(root.path(), FakePrograms::default());
    node.set_up(&claiming).await.unwrap();
    assert_eq!(*programs.calls.lock(), expected[1..]);

    let server = root.path().join("server");
    bind(&paths[1], &server);
    write(&paths[1].join("row"), "kept");
    node.context.volumes.remove_pod("u").await.unwrap();
    assert_eq!((read(server.join("row")), paths[1].exists()), ("kept".into(), false));
}

#[tokio::test]
async fn a_local_directory_gets_its_mount_options_and_its_group_annotation() {
    let Some(root) = private_mounts() else { return };
    let (node, data) = (Fixture::new(root.path()), root.path().join("data"));
    write(&data.join("row"), "kept");
    node.api.serve_claim("claim", json!({"local": {"path": data}, "mountOptions": ["noexec"]}));
    node.api.merge("persistentvolumes/pv", &json!({"metadata": {"annotations": {"pv.beta.kubernetes.io/gid": "55"}}}));
    let path = node.set_up(&pod_with_claim("u", Some(7))).await.unwrap()["data"].path.clone();

    assert!(nix::sys::statvfs::statvfs(&path).unwrap().flags().contains(nix::sys::statvfs::FsFlags::ST_NOEXEC));
    assert_eq!(node.context.volumes.supplemental_groups("u"), [55]);
    node.context.volumes.remove_pod("u").await.unwrap();
    assert_eq!((read(data.join("row")), mode_and_group(data.join("row")).1, path.exists()), ("kept".into(), 7, false));
}

#[tokio::test]
async fn a_memory_volume_has_the_smallest_limit_and_only_disk_counts_as_ephemeral_storage() {
    let Some(root) = private_mounts() else { return };
    let node = Fixture::new(root.path());
    let volumes = json!([
        {"name": "small", "emptyDir": {"medium": "Memory", "sizeLimit": "2Mi"}},
        {"name": "large", "emptyDir": {"medium": "Memory", "sizeLimit": "1Gi"}},
        {"name": "disk", "emptyDir": {}},
        {"name": "host", "hostPath": {"path": root.path()}},
    ]);
    let mut pod = pod("u", &volumes, &json!({}));
    pod.spec.as_mut().unwrap().containers[0].resources = serde_json::from_value(json!({"limits": {"memory": "8Mi"}})).unwrap();
    for name in ["small", "disk"] {
        write(&node.set_up(&pod).await.unwrap()[name].path.join("file"), &"x".repeat(1 << 20));
    }

    let usage = node.context.volumes.usage(&pod).await;
    let summary: Vec<_> = usage.iter().map(|it| (it.name.as_str(), it.used_bytes >> 20, it.is_ephemeral_storage)).collect();
    assert_eq!(summary, [("small", 1, false), ("large", 0, false), ("disk", 1, true)]);
    assert_eq!([usage[0].capacity_bytes, usage[1].capacity_bytes], [2 << 20, 8 << 20]);
}
