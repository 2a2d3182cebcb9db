//! A pod's volumes: made before its first container, kept up to date while it runs, taken down after its last.

pub mod atomic;
pub mod payload;
pub mod subpath;

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, Volume};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::error::{Error, Result};
use crate::pod::env::Facts;
use crate::pod::resources;
use crate::room::Room;
use payload::Objects;

/// Directory names of the plugins, as upstream has them below a pod's directory.
fn plugin(volume: &Volume) -> &'static str {
    if volume.empty_dir.is_some() {
        "kubernetes.io~empty-dir"
    } else if volume.config_map.is_some() {
        "kubernetes.io~configmap"
    } else if volume.secret.is_some() {
        "kubernetes.io~secret"
    } else if volume.downward_api.is_some() {
        "kubernetes.io~downward-api"
    } else {
        "kubernetes.io~projected"
    }
}

/// The host directory (or file) behind each volume, by the volume's name.
pub type Paths = BTreeMap<String, PathBuf>;

/// Why a volume cannot be mounted; becomes a FailedMount event.
pub fn failed(volume: &str, error: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("MountVolume.SetUp failed for volume \"{volume}\" : {error}"))
}

/// Makes all volumes, or brings those with contents up to date. One that fails is told to `failed`, and keeps none of the others from it: a token would
/// run out. It is an error only if it has never had contents.
pub async fn set_up(pod: &Pod, pod_dir: &Path, objects: &dyn Objects, facts: &Facts, failed: impl Fn(&Error)) -> Result<Paths> {
    let (mut paths, mut room) = (Vec::new(), Room::FILES);
    let Some(pod_spec) = &pod.spec else { return Ok(Paths::new()) };
    for volume in pod_spec.volumes.iter().flatten() {
        let own = pod_dir.join("volumes").join(plugin(volume)).join(&volume.name);
        let made = set_up_one(pod, own.clone(), volume, objects, facts, &mut room).await.inspect_err(&failed);
        let usable = made.or_else(|error| if volume.empty_dir.is_none() && atomic::is_written(&own) { Ok(own) } else { Err(error) });
        paths.push(usable.map(|path| (volume.name.clone(), path)));
    }
    paths.into_iter().collect()
}

/// The pod without those of its volumes that hold no token.
pub fn with_tokens_only(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| {
            volume.projected.iter().flat_map(|it| it.sources.iter().flatten()).any(|source| source.service_account_token.is_some())
        });
    }
    pod
}

async fn set_up_one(pod: &Pod, path: PathBuf, volume: &Volume, objects: &dyn Objects, facts: &Facts, room: &mut Room) -> Result<PathBuf> {
    let name = &volume.name;
    if let Some(host_path) = &volume.host_path {
        let path = PathBuf::from(&host_path.path);
        check_host_path(&path, host_path.type_.as_deref().unwrap_or_default()).map_err(|error| failed(name, error))?;
        return Ok(path);
    }
    let group = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()).and_then(|context| context.fs_group);
    if let Some(empty) = &volume.empty_dir {
        make_empty(&path, empty, group).map_err(|error| failed(name, error))?;
        return Ok(path);
    }
    let Some(files) = payload::files(pod, volume, objects, facts, room).await.map_err(|error| failed(name, error))? else {
        return Err(failed(name, format!("volume type of \"{name}\" is not implemented")));
    };
    std::fs::create_dir_all(&path).map_err(|error| failed(name, error))?;
    // Secrets and tokens live in memory only.
    let secret = volume.secret.is_some() || volume.projected.is_some();
    if secret {
        mount_memory(&path, None).map_err(|error| failed(name, error))?;
    }
    set_mode(&path, if secret { 0o1777 } else { 0o777 }).map_err(|error| failed(name, error))?;
    atomic::write(&path, &files, group).map_err(|error| failed(name, error))?;
    Ok(path)
}

/// Gives a file these permissions, unless it has them.
pub fn set_mode(path: &Path, mode: u32) -> std::io::Result<()> {
    if std::fs::metadata(path)?.mode() & 0o7777 != mode {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Makes an emptyDir, of the pod's group if it has one. After that its mode is the containers' affair.
fn make_empty(path: &Path, empty: &EmptyDirVolumeSource, group: Option<i64>) -> std::io::Result<()> {
    // No volume has a dot in its name.
    let (ready, is_memory) = (path.with_extension("ready"), empty.medium.as_deref() == Some("Memory"));
    if ready.exists() && (!is_memory || is_mount_point(path)) {
        return Ok(());
    }
    std::fs::create_dir_all(path)?;
    if is_memory {
        mount_memory(path, empty.size_limit.as_ref().map(resources::whole))?;
    }
    std::os::unix::fs::chown(path, None, group.map(|group| group as u32))?;
    // The group sticks to what is made in it.
    set_mode(path, if group.is_some() { 0o2777 } else { 0o777 })?;
    std::fs::write(ready, "")
}

fn mount_memory(path: &Path, size: Option<i64>) -> std::io::Result<()> {
    if is_mount_point(path) {
        return Ok(());
    }
    let options = size.filter(|size| *size > 0).map(|size| format!("size={size}"));
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), options.as_deref()).map_err(std::io::Error::from)
}

fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
    path.parent().is_some_and(|parent| device(path) != device(parent))
}

fn check_host_path(path: &Path, kind: &str) -> Result<(), String> {
    use std::os::unix::fs::FileTypeExt;
    let found = std::fs::metadata(path).ok();
    let text = path.display();
    let is = |test: fn(&std::fs::Metadata) -> bool, what: &str| match &found {
        Some(metadata) if test(metadata) => Ok(()),
        _ => Err(format!("hostPath type check failed: {text} is not a {what}")),
    };
    match kind {
        "" => Ok(()),
        "Directory" => is(|metadata| metadata.is_dir(), "directory"),
        "File" => is(|metadata| metadata.is_file(), "file"),
        "Socket" => is(|metadata| metadata.file_type().is_socket(), "socket file"),
        "CharDevice" => is(|metadata| metadata.file_type().is_char_device(), "character device"),
        "BlockDevice" => is(|metadata| metadata.file_type().is_block_device(), "block device"),
        "DirectoryOrCreate" if found.is_none() => {
            std::fs::create_dir_all(path).map_err(|error| format!("create {text}: {error}"))?;
            set_mode(path, 0o755).map_err(|error| format!("set mode of {text}: {error}"))
        }
        "DirectoryOrCreate" => is(|metadata| metadata.is_dir(), "directory"),
        "FileOrCreate" if found.is_none() => std::fs::write(path, "").map_err(|error| format!("create {text}: {error}")),
        "FileOrCreate" => is(|metadata| metadata.is_file(), "file"),
        other => Err(format!("unknown hostPath type {other}")),
    }
}

/// Whether containers can only read a volume, whatever they ask for: the kubelet keeps its files up to date, as root, and must
/// not meet links that a container has put there.
pub fn read_only(pod: &Pod, name: &str) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.find(|volume| volume.name == name).is_some_and(|volume| {
        volume.config_map.is_some() || volume.secret.is_some() || volume.downward_api.is_some() || volume.projected.is_some()
    })
}

/// Unmounts the pod's volumes and removes them. What hostPath volumes point at is not below the pod's directory, but a part of
/// it may still be mounted there.
pub fn tear_down(pod_dir: &Path) -> Result<()> {
    subpath::release_all(pod_dir).map_err(Error::io("take down subPaths in", pod_dir))?;
    remove(&pod_dir.join("volumes"))
}

/// Removes a directory of the kubelet's own with all that is mounted in it.
pub fn remove(directory: &Path) -> Result<()> {
    for path in crate::runtime::cleanup::mounts_below(directory) {
        umount2(&path, MntFlags::MNT_DETACH).map_err(|error| Error::io("unmount", &path)(error.into()))?;
    }
    match remove_tree(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Error::io("remove", directory)(error)),
        _ => Ok(()),
    }
}

/// Removes what containers that have ended left. It may be as deep as they liked, so it is not descended into, which takes stack and a
/// descriptor for each level: what lies further down is moved to the top.
fn remove_tree(top: &Path) -> std::io::Result<()> {
    while std::fs::read_dir(top)?.next().is_some() {
        for entry in std::fs::read_dir(top)? {
            remove_or(entry?, |directory| {
                for inner in std::fs::read_dir(directory)? {
                    remove_or(inner?, |deeper| std::fs::rename(deeper, top.join(format!("{:x}", rand::random::<u128>()))))?;
                }
                std::fs::remove_dir(directory)
            })?;
        }
    }
    std::fs::remove_dir(top)
}

/// Removes a file or a link; a directory is left to `otherwise`.
fn remove_or(entry: std::fs::DirEntry, otherwise: impl FnOnce(&Path) -> std::io::Result<()>) -> std::io::Result<()> {
    if entry.file_type()?.is_dir() { otherwise(&entry.path()) } else { std::fs::remove_file(entry.path()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_only_read_what_the_kubelet_writes() {
        for (source, only) in [
            (json!({"emptyDir": {}}), false),
            (json!({"hostPath": {"path": "/"}}), false),
            (json!({"configMap": {"name": "m"}}), true),
            (json!({"secret": {"secretName": "s"}}), true),
            (json!({"downwardAPI": {}}), true),
            (json!({"projected": {}}), true),
        ] {
            let mut volume = source.clone();
            volume["name"] = "one".into();
            let pod = json!({"spec": {"containers": [], "volumes": [{"name": "other", "emptyDir": {}}, volume]}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert_eq!(read_only(&pod, "one"), only, "{source}");
            assert!(!read_only(&pod, "other"));
        }
    }

    #[test]
    fn a_tree_goes_however_deep_it_is_and_what_its_links_name_stays() {
        let directory = tempfile::tempdir().unwrap();
        let [tree, above, other] = ["tree", "above", "other"].map(|name| directory.path().join(name));
        std::fs::create_dir_all(other.join("kept")).unwrap();
        std::fs::create_dir(&tree).unwrap();
        std::os::unix::fs::symlink(&other, tree.join("link")).unwrap();
        for _ in 0..2000 {
            std::fs::create_dir(&above).unwrap();
            std::fs::rename(&tree, above.join("below")).unwrap();
            std::fs::rename(&above, &tree).unwrap();
        }
        // On a stack that has no room for so many levels.
        let removing = std::thread::Builder::new().stack_size(64 << 10).spawn(move || remove(&tree).map(|()| tree.exists()));
        assert!(!removing.unwrap().join().unwrap().unwrap());
        assert!(other.join("kept").exists());
    }

    /// Sets up these volumes while the API is away. Also says how many have failed.
    async fn alone(dir: &Path, volumes: serde_json::Value) -> (Result<Paths>, usize) {
        let away = tower::service_fn(async |_| Err::<http::Response<kube::client::Body>, _>(std::io::Error::other("away")));
        let (objects, failures) = (crate::objects::ApiObjects::new(kube::Client::new(away, "default")), std::cell::Cell::new(0));
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [], "volumes": volumes}})).unwrap();
        (set_up(&pod, dir, &objects, &Facts::default(), |_| failures.set(failures.get() + 1)).await, failures.get())
    }

    #[tokio::test]
    async fn an_empty_dir_keeps_the_mode_that_a_container_gives_it() {
        let dir = tempfile::tempdir().unwrap();
        let made = async || alone(dir.path(), json!([{"name": "data", "emptyDir": {}}])).await.0.unwrap()["data"].clone();
        let mode = |path: PathBuf| path.metadata().unwrap().mode() & 0o7777;
        assert_eq!(mode(made().await), 0o777);
        set_mode(&made().await, 0o700).unwrap();
        assert_eq!(mode(made().await), 0o700);
    }

    #[tokio::test]
    async fn a_volume_that_cannot_be_brought_up_to_date_serves_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("volumes/kubernetes.io~configmap/first");
        std::fs::create_dir_all(&own).unwrap();
        atomic::write(&own, &[("a".to_owned(), atomic::File { bytes: vec![1], mode: 0o644, owner: None })].into(), None).unwrap();
        let (paths, failures) = alone(dir.path(), json!([{"name": "first", "configMap": {"name": "m"}}])).await;
        assert_eq!((&paths.unwrap()["first"], failures), (&own, 1));
    }

    #[tokio::test]
    async fn a_volume_that_fails_keeps_none_behind_it() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = json!([{"name": "first", "configMap": {"name": "m"}}, {"name": "last", "emptyDir": {}}]);
        let error = alone(dir.path(), volumes).await.0.unwrap_err();
        assert!(error.to_string().contains(r#"volume "first""#), "{error}");
        assert!(dir.path().join("volumes/kubernetes.io~empty-dir/last").is_dir());
    }
}
