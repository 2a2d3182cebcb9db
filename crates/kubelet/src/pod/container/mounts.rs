//! A container's mounts: its volumes, `/etc/hosts` and the termination message.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, VolumeMount};
use tricorn_proto::cri;

use super::{ContainerInputs, termination_path};
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::pod::observed::Observed;
use crate::pod::{dns, spec, start, termination_message};
use crate::volumes;

const HOSTS_PATH: &str = "/etc/hosts";
/// Its source in the pod's directory.
const HOSTS_FILE: &str = "etc-hosts";

/// The files outside its volumes and layers that a pod can write to: `/etc/hosts` and the termination messages.
pub fn writable_files(config: &KubeletConfig, uid: &str, observed: &Observed) -> Vec<PathBuf> {
    let messages = observed.containers.iter().map(|instance| termination_message::host_path(config, uid, &instance.name, instance.attempt));
    messages.chain([config.pod_dir(uid).join(HOSTS_FILE)]).collect()
}

/// Whether the mounts below a volume mount are read-only too.
pub fn is_recursive_read_only(context: &Context, pod: &Pod, mount: &VolumeMount) -> bool {
    mount.read_only == Some(true)
        && matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"))
        && start::handler_features(context, pod).recursive_read_only_mounts
}

/// Adds the container's mounts to `mounts`, and maps the IDs of all of them in a user namespace.
pub(super) fn all(
    inputs: &ContainerInputs<'_>,
    variables: &BTreeMap<String, String>,
    mut mounts: Vec<cri::Mount>,
) -> Result<Vec<cri::Mount>> {
    mounts.extend(volume_mounts(inputs, variables)?);
    let is_free = |path: &str, mounts: &[cri::Mount]| !mounts.iter().any(|mount| Path::new(&mount.container_path) == Path::new(path));
    let file_mount = |container_path: &str, host_path: PathBuf| cri::Mount {
        container_path: container_path.to_owned(),
        host_path: host_path.to_string_lossy().into_owned(),
        selinux_relabel: inputs.context.features.selinux_labels,
        ..Default::default()
    };
    if is_free(HOSTS_PATH, &mounts) {
        mounts.push(file_mount(HOSTS_PATH, write_hosts_file(inputs)?));
    }
    let termination = termination_path(inputs.container);
    if !termination.is_empty() && is_free(termination, &mounts) {
        mounts.push(file_mount(termination, create_termination_file(inputs)?));
    }
    if let Some(users) = inputs.users {
        for mount in &mut mounts {
            (mount.uid_mappings, mount.gid_mappings) = (users.uids.clone(), users.gids.clone());
        }
    }
    Ok(mounts)
}

fn volume_mounts(inputs: &ContainerInputs<'_>, variables: &BTreeMap<String, String>) -> Result<Vec<cri::Mount>> {
    let ContainerInputs { context, pod, container, .. } = *inputs;
    let mut mounts = volumes::container::mounts(container, inputs.volumes, variables, &context.config.pod_dir(spec::uid(pod)))?;
    for wanted in container.volume_mounts.iter().flatten() {
        let container_path = Path::new("/").join(&wanted.mount_path).to_string_lossy().into_owned();
        if let Some(image) = inputs.volume_images.get(&wanted.name) {
            let sub_path = volumes::container::sub_path(wanted, variables)?.unwrap_or_default();
            mounts.push(cri::Mount {
                container_path: container_path.clone(),
                image: Some(image.clone()),
                image_sub_path: sub_path.to_string_lossy().into_owned(),
                readonly: true,
                ..Default::default()
            });
        }
        let may_relabel = inputs.volumes.get(&wanted.name).is_some_and(|volume| volume.selinux_relabel);
        // Validation allows both `data` and `/data` in one container. The later one is the mount on top.
        if let Some(mount) = mounts.iter_mut().rfind(|mount| mount.container_path == container_path) {
            mount.recursive_read_only = is_recursive_read_only(context, pod, wanted);
            mount.selinux_relabel = may_relabel && context.features.selinux_labels;
        }
    }
    Ok(mounts)
}

fn write_hosts_file(inputs: &ContainerInputs<'_>) -> Result<PathBuf> {
    let config = &inputs.context.config;
    let file = config.pod_dir(spec::uid(inputs.pod)).join(HOSTS_FILE);
    let text = dns::hosts(config, inputs.pod, inputs.addresses, || std::fs::read_to_string(HOSTS_PATH).unwrap_or_default());
    // Running containers have this file mounted, and would briefly see it empty if it were rewritten. They can also write to it, so the
    // read is bounded.
    let mut current = Vec::new();
    let read = std::fs::File::open(&file).and_then(|file| file.take(text.len() as u64 + 1).read_to_end(&mut current));
    if read.is_err() || current != text.as_bytes() {
        std::fs::write(&file, text).map_err(Error::io("write", &file))?;
        // Whatever the agent's umask, a container's user must be able to read it.
        volumes::set_mode(&file, 0o644).map_err(Error::io("set mode of", &file))?;
    }
    Ok(file)
}

fn create_termination_file(inputs: &ContainerInputs<'_>) -> Result<PathBuf> {
    let file = termination_message::host_path(&inputs.context.config, spec::uid(inputs.pod), &inputs.container.name, inputs.attempt);
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory).map_err(Error::io("create", directory))?;
    }
    std::fs::write(&file, "").map_err(Error::io("create", &file))?;
    volumes::set_mode(&file, 0o666).map_err(Error::io("set mode of", &file))?;
    Ok(file)
}
