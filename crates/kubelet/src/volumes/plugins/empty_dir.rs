//! `emptyDir` volumes: on disk, in memory or in huge pages.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};

use super::{EMPTY_DIR_DIRECTORY, Plugin, SetUp, set_up_failed};
use crate::pod::resources;
use crate::volumes::ownership::FsGroup;
use crate::volumes::{MountedVolume, VolumeKind, io_failed, mount, set_mode};

pub(super) struct EmptyDir<'a>(pub &'a EmptyDirVolumeSource);

enum Medium {
    Disk,
    Memory { size_bytes: Option<i64> },
    HugePages { page_bytes: i64 },
}

#[async_trait::async_trait]
impl Plugin for EmptyDir<'_> {
    fn directory_name(&self) -> &'static str {
        EMPTY_DIR_DIRECTORY
    }

    async fn set_up(&self, request: &SetUp<'_>) -> Result<MountedVolume, String> {
        let path = request.directory.clone();
        self.create(request, &path).map_err(|cause| set_up_failed(&request.volume.name, cause))?;
        Ok(MountedVolume { path, kind: VolumeKind::Filesystem, read_only: false, selinux_relabel: true })
    }
}

impl EmptyDir<'_> {
    /// Sets the mode and group only once: after that they are up to the containers.
    fn create(&self, request: &SetUp<'_>, path: &Path) -> Result<(), String> {
        let medium = self.0.medium.as_deref().unwrap_or_default();
        // Volume names contain no dots.
        let ready = path.with_extension("ready");
        let exists = if medium.is_empty() { path.is_dir() } else { mount::is_mount_point(path).map_err(io_failed("inspect", path))? };
        if exists && ready.exists() {
            return Ok(());
        }
        let medium = match medium {
            "" => Medium::Disk,
            "Memory" => {
                let allocatable = request.context.resources.allocatable().get("memory").map(resources::whole);
                let limits = [allocatable, resources::pod_limit(request.pod, "memory"), self.0.size_limit.as_ref().map(resources::whole)];
                Medium::Memory { size_bytes: limits.into_iter().flatten().filter(|bytes| *bytes > 0).min() }
            }
            other => Medium::HugePages { page_bytes: page_bytes(other, request.pod)? },
        };
        make(path, &medium, FsGroup::of(request.pod)).and_then(|()| std::fs::write(ready, "")).map_err(io_failed("create", path))
    }
}

fn make(path: &Path, medium: &Medium, group: Option<FsGroup>) -> io::Result<()> {
    std::fs::create_dir_all(path)?;
    match *medium {
        Medium::Disk => {}
        Medium::Memory { size_bytes } => mount::mount_tmpfs(path, size_bytes)?,
        Medium::HugePages { page_bytes } => mount::mount_huge_pages(path, page_bytes)?,
    }
    // As upstream, a tmpfs keeps its sticky bit.
    set_mode(path, if matches!(medium, Medium::Memory { .. }) { 0o1777 } else { 0o777 })?;
    group.map_or(Ok(()), |group| group.apply(path))
}

/// The page size of the medium `HugePages` or `HugePages-SIZE`. It must be one that the pod requests.
fn page_bytes(medium: &str, pod: &Pod) -> Result<i64, String> {
    let parse = |size: &str| size.parse::<tricorn_meta::Quantity>().ok().map(tricorn_meta::Quantity::value);
    let requirements = resources::containers(pod).flat_map(|container| &container.resources).chain(resources::pod_level(pod));
    let names = requirements.flat_map(|it| it.requests.iter().chain(&it.limits)).flat_map(|list| list.keys());
    let mut sizes: BTreeSet<i64> = names.filter_map(|name| parse(name.strip_prefix("hugepages-")?)).collect();
    match medium.strip_prefix("HugePages-").and_then(parse) {
        Some(size) => sizes.retain(|requested| *requested == size),
        None if medium == "HugePages" => {}
        None => return Err(format!("emptyDir.medium {medium:?} is unknown; use \"Memory\", \"HugePages\", \"HugePages-SIZE\" or none")),
    }
    match sizes.first() {
        Some(size) if sizes.len() == 1 => Ok(*size),
        Some(_) => {
            Err("emptyDir.medium \"HugePages\" is ambiguous in a pod that requests several page sizes; use \"HugePages-SIZE\"".into())
        }
        None => Err(format!("emptyDir.medium {medium:?} needs a request for huge pages of that size")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volumes::testing::{mode_and_group, private_mounts};

    #[test]
    fn only_a_volume_in_memory_is_sticky() {
        let Some(root) = private_mounts() else { return };
        for (name, medium, mode) in [("disk", Medium::Disk, 0o777), ("memory", Medium::Memory { size_bytes: None }, 0o1777)] {
            make(&root.path().join(name), &medium, None).unwrap();
            assert_eq!(mode_and_group(root.path().join(name)).0, mode, "{name}");
        }
    }

    #[test]
    fn the_page_size_is_one_that_the_pod_requests() {
        let pod = |sizes: &[&str]| -> Pod {
            let containers: Vec<_> =
                sizes.iter().map(|size| json!({"name": "c", "resources": {"requests": {format!("hugepages-{size}"): "2Gi"}}})).collect();
            serde_json::from_value(json!({"spec": {"containers": containers}})).unwrap()
        };
        assert_eq!(page_bytes("HugePages", &pod(&["2Mi", "2Mi"])), Ok(2 << 20));
        assert_eq!(page_bytes("HugePages-1Gi", &pod(&["2Mi", "1Gi"])), Ok(1 << 30));
        for (medium, sizes) in [("HugePages", &["2Mi", "1Gi"][..]), ("HugePages", &[]), ("HugePages-1Gi", &["2Mi"]), ("Tape", &["2Mi"])] {
            page_bytes(medium, &pod(sizes)).unwrap_err();
        }
    }
}
