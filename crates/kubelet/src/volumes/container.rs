//! Turns a container's `volumeMounts` and `volumeDevices` into the runtime's mounts and devices.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, VolumeMount};
use tricorn_proto::cri;

use super::{MountedVolume, MountedVolumes, VolumeKind, atomic, deadline, subpath};
use crate::error::{Error, Result};
use crate::pod::env;
use crate::pod::size_limit::SizeLimit;

/// Files that the kubelet or the runtime mounts into containers, beside the termination log.
const IMPLICIT_FILES: [&str; 3] = ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"];

/// The container's volume mounts, except for images. Bind mounts its subPaths below `pod_dir`, and creates the mount points that the runtime
/// cannot.
pub fn mounts(
    container: &Container,
    volumes: &MountedVolumes,
    environment: &BTreeMap<String, String>,
    pod_dir: &Path,
) -> Result<Vec<cri::Mount>> {
    let (mut mounts, mut targets) = (Vec::new(), BTreeMap::new());
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        let volume = find(volumes, &mount.name, container, false)?;
        if volume.kind == VolumeKind::Image {
            targets.insert(normalize(&mount.mount_path), Target::Image);
            continue;
        }
        let mut source = volume.path.clone();
        if let Some(sub_path) = sub_path(mount, environment)? {
            source = subpath::mount_point(pod_dir, &container.name, index);
            subpath::bind(&volume.path, &sub_path, &source).map_err(|error| {
                let (name, container) = (&mount.name, &container.name);
                tracing::warn!(pod_dir = %pod_dir.display(), container, volume = name, sub_path = %sub_path.display(), %error, "failed to mount a subPath");
                // Other causes could tell the pod's owner what exists on the host.
                let is_harmless = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::TimedOut);
                let cause = if is_harmless { format!(": {error}") } else { String::new() };
                Error::Invalid(format!("failed to prepare subPath for volumeMount \"{name}\" of container \"{container}\"{cause}"))
            })?;
        }
        mounts.push(cri::Mount {
            container_path: Path::new("/").join(&mount.mount_path).to_string_lossy().into_owned(),
            host_path: source.to_string_lossy().into_owned(),
            readonly: volume.read_only || mount.read_only == Some(true),
            propagation: match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => cri::MountPropagation::PropagationHostToContainer,
                Some("Bidirectional") => cri::MountPropagation::PropagationBidirectional,
                _ => cri::MountPropagation::PropagationPrivate,
            } as i32,
            ..Default::default()
        });
        let target = if volume.kind == VolumeKind::Projected { Target::Projected(source) } else { Target::Other(source) };
        targets.insert(normalize(&mount.mount_path), target);
    }
    let devices = container.volume_devices.iter().flatten().map(|device| device.device_path.as_str());
    for file in IMPLICIT_FILES.into_iter().chain(container.termination_message_path.as_deref()).chain(devices) {
        targets.entry(normalize(file)).or_insert(Target::File);
    }
    create_nested_mount_points(&targets)?;
    Ok(mounts)
}

/// The container's raw block devices.
pub fn devices(container: &Container, volumes: &MountedVolumes) -> Result<Vec<cri::Device>> {
    let devices = container.volume_devices.iter().flatten().map(|device| {
        let volume = find(volumes, &device.name, container, true)?;
        Ok(cri::Device {
            container_path: device.device_path.clone(),
            host_path: volume.path.to_string_lossy().into_owned(),
            permissions: if volume.read_only { "r" } else { "mrw" }.into(),
        })
    });
    devices.collect()
}

fn find<'a>(volumes: &'a MountedVolumes, name: &str, container: &Container, as_device: bool) -> Result<&'a MountedVolume> {
    let found = volumes.get(name).filter(|volume| (volume.kind == VolumeKind::Block) == as_device);
    let verb = if as_device { "pass" } else { "mount" };
    found.ok_or_else(|| Error::Invalid(format!("cannot find volume \"{name}\" to {verb} into container \"{}\"", container.name)))
}

/// The mount's `subPath`, or its expanded `subPathExpr`.
pub fn sub_path(mount: &VolumeMount, environment: &BTreeMap<String, String>) -> Result<Option<PathBuf>> {
    let path = match mount.sub_path_expr.as_deref().filter(|expression| !expression.is_empty()) {
        None => mount.sub_path.clone().unwrap_or_default(),
        Some(expression) => {
            // With an empty variable the container would get the parent directory, and so the data of other pods.
            let unescaped = expression.replace("$$", "");
            let mut variables = unescaped.split("$(").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
            if let Some(variable) = variables.find(|variable| environment.get(*variable).is_none_or(String::is_empty)) {
                return Err(Error::Invalid(format!("missing value for {variable}")));
            }
            env::expand(expression, environment, &mut { SizeLimit::SUB_PATH }).map_err(Error::Invalid)?
        }
    };
    let path = PathBuf::from(path);
    if path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err(Error::Invalid(format!("subPath {} of volume \"{}\" must stay within the volume", path.display(), mount.name)));
    }
    Ok((!path.is_empty()).then_some(path))
}

/// What is mounted at a path in the container.
enum Target {
    File,
    Image,
    /// A path on the host, in a volume that the kubelet writes.
    Projected(PathBuf),
    /// Any other path on the host.
    Other(PathBuf),
}

impl Target {
    fn is_directory(&self) -> std::io::Result<bool> {
        match self {
            Self::File => Ok(false),
            Self::Image => Ok(true),
            Self::Projected(source) => Ok(source.is_dir()),
            Self::Other(source) => {
                let path = source.clone();
                // The runtime creates a missing hostPath as a directory.
                deadline::run_in_place(source, move || Ok(path.is_dir() || !path.exists()))
            }
        }
    }
}

/// Creates a mount point for each mount whose closest enclosing mount is a projected volume.
fn create_nested_mount_points(targets: &BTreeMap<PathBuf, Target>) -> Result<()> {
    for (path, target) in targets {
        let enclosing = path.ancestors().skip(1).find_map(|outer| Some((outer, targets.get(outer)?, path.strip_prefix(outer).ok()?)));
        if let Some((outer, Target::Projected(directory), relative)) = enclosing
            && directory.is_dir()
        {
            target.is_directory().and_then(|is_directory| atomic::create_mount_point(directory, relative, is_directory)).map_err(
                |error| {
                    Error::Invalid(format!(
                        "failed to create the mount point {} in the volume at {}: {error}",
                        path.display(),
                        outer.display()
                    ))
                },
            )?;
        }
    }
    Ok(())
}

/// An absolute path without `.` and `..`. In most images `/var/run` links to `/run`, so a Secret at `/run/secrets` encloses the service
/// account token.
fn normalize(mount_path: &str) -> PathBuf {
    let mut path = PathBuf::from("/");
    for part in Path::new(mount_path).components() {
        match part {
            Component::Normal(name) if name == "run" && path == Path::new("/var") => path = PathBuf::from("/run"),
            Component::Normal(name) => path.push(name),
            Component::ParentDir => drop(path.pop()),
            _ => {}
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volumes::testing::{names, private_mounts, write};

    #[test]
    fn mounts_inside_a_projected_volume_get_mount_points() {
        let Some(directory) = private_mounts() else { return };
        let volume = |name: &str, kind| {
            write(&directory.path().join(name).join("key"), "");
            (
                name.to_owned(),
                MountedVolume { path: directory.path().join(name), kind, read_only: kind == VolumeKind::Projected, selinux_relabel: false },
            )
        };
        let kinds = [
            ("etc", VolumeKind::Projected),
            ("run", VolumeKind::Projected),
            ("data", VolumeKind::Filesystem),
            ("image", VolumeKind::Image),
        ];
        let volumes: MountedVolumes = kinds.map(|(name, kind)| volume(name, kind)).into();
        let container = json!({"name": "c", "volumeMounts": [
            {"name": "data", "mountPath": "/etc/./cache/"},
            {"name": "etc", "mountPath": "etc"},
            {"name": "image", "mountPath": "/etc/image", "subPath": "in/the/image"},
            {"name": "data", "mountPath": "/etc/cache/enclosed-by-a-writable-volume"},
            {"name": "data", "mountPath": "/etc/../etcetera"},
            {"name": "data", "mountPath": "/etc/one-file", "subPathExpr": "$(FILE)"},
            {"name": "run", "mountPath": "/run/secrets"},
            {"name": "data", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"},
        ]});
        let environment = [("FILE".to_owned(), "key".to_owned())].into();
        let mounts = mounts(&serde_json::from_value(container).unwrap(), &volumes, &environment, &directory.path().join("pod")).unwrap();

        assert_eq!(mounts.iter().map(|mount| mount.readonly).collect::<Vec<_>>(), [false, true, false, false, false, true, false]);
        let etc = &volumes["etc"].path;
        assert_eq!(names(etc), ["cache", "hostname", "hosts", "image", "key", "one-file", "resolv.conf"]);
        assert!(etc.join("one-file").is_file() && names(&etc.join("cache")).is_empty());
        assert!(volumes["run"].path.join("kubernetes.io/serviceaccount").is_dir());
        assert_eq!(names(&volumes["data"].path), ["key"]);
    }

    #[test]
    fn a_sub_path_expression_cannot_be_empty_or_leave_the_volume() {
        let mount = VolumeMount { sub_path_expr: Some("pods/$(NAME)".into()), ..Default::default() };
        let expand = |value: &str| sub_path(&mount, &[("NAME".to_owned(), value.to_owned())].into()).map_err(|error| error.to_string());
        assert_eq!(expand("web-0"), Ok(Some("pods/web-0".into())));
        assert_eq!(expand(""), Err("missing value for NAME".into()));
        assert!(expand("../..").unwrap_err().contains("must stay within the volume"));
    }
}
