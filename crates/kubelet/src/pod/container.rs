//! Builds the CRI configuration of a container. Its only side effects are in the pod's own directories: the hosts file, termination message
//! files, subPath mounts and log directories.

mod mounts;

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{Container, Pod};
use tricorn_proto::cri;

pub use mounts::{is_recursive_read_only, writable_files};

use super::{env, labels, security, spec};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::pod::size_limit::SizeLimit;
use crate::volumes::{self, MountedVolumes};

/// The labels that name the pod, on its sandboxes and containers.
pub(super) fn pod_labels(pod: &Pod) -> HashMap<String, String> {
    HashMap::from([
        (labels::POD_NAME.to_owned(), spec::name(pod).to_owned()),
        (labels::POD_NAMESPACE.to_owned(), spec::namespace(pod).to_owned()),
        (labels::POD_UID.to_owned(), spec::uid(pod).to_owned()),
    ])
}

/// The inputs of [`container_config`].
pub struct ContainerInputs<'a> {
    /// The kubelet's shared state.
    pub context: &'a Context,
    /// The pod.
    pub pod: &'a Pod,
    /// The container.
    pub container: &'a Container,
    /// The restart count.
    pub attempt: u32,
    /// Its image.
    pub image: &'a cri::Image,
    /// Its environment.
    pub environment: &'a BTreeMap<String, String>,
    /// Host paths of the pod's volumes.
    pub volumes: &'a MountedVolumes,
    /// The images of its image volumes, by the volume's name.
    pub volume_images: &'a BTreeMap<String, cri::ImageSpec>,
    /// The pod's addresses.
    pub addresses: &'a [String],
    /// The ID of the container whose PID namespace an ephemeral container joins.
    pub target: Option<&'a str>,
    /// The sandbox's user namespace.
    pub users: Option<&'a cri::UserNamespace>,
}

/// Builds the container's CRI configuration, and creates the files that it mounts from the pod's directory. It extends `from_devices`, which
/// has what device plugins give the container; the spec and the kubelet win a conflict.
pub fn container_config(inputs: &ContainerInputs<'_>, from_devices: cri::ContainerConfig) -> Result<cri::ContainerConfig> {
    let ContainerInputs { context, pod, container, .. } = *inputs;
    let mut security_context = security::container(inputs, &context.config.seccomp_dir())?;
    // Only a pod from before kubelet admission can have a profile on a node without AppArmor.
    security_context.apparmor.take_if(|_| !context.features.apparmor);
    let device_variables = from_devices.envs.into_iter().map(|variable| (variable.key, variable.value));
    let variables: BTreeMap<String, String> = device_variables.chain(inputs.environment.clone()).collect();
    let mut size_limit = SizeLimit::COMMAND;
    let mut expand = |list: &Option<Vec<String>>| {
        let expanded = list.iter().flatten().map(|text| env::expand(text, &variables, &mut size_limit).map_err(Error::Invalid));
        expanded.collect::<Result<Vec<_>>>()
    };
    let mut labels = pod_labels(pod);
    labels.insert(labels::CONTAINER_NAME.into(), container.name.clone());
    let log_dir = context.config.pod_log_dir(spec::namespace(pod), spec::name(pod), spec::uid(pod)).join(&container.name);
    std::fs::create_dir_all(&log_dir).map_err(Error::io("create", &log_dir))?;
    let user_specified_image = container.image.clone().unwrap_or_default();
    Ok(cri::ContainerConfig {
        metadata: Some(cri::ContainerMetadata { name: container.name.clone(), attempt: inputs.attempt }),
        image: Some(cri::ImageSpec { image: inputs.image.id.clone(), user_specified_image, ..Default::default() }),
        command: expand(&container.command)?,
        args: expand(&container.args)?,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        mounts: mounts::all(inputs, &variables, from_devices.mounts)?,
        envs: variables.into_iter().map(|(key, value)| cri::KeyValue { key, value }).collect(),
        devices: [from_devices.devices, volumes::container::devices(container, inputs.volumes)?].concat(),
        labels,
        annotations: from_devices.annotations.into_iter().chain(annotations(inputs)).collect(),
        log_path: format!("{}/{}.log", container.name, inputs.attempt),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        tty: container.tty == Some(true),
        linux: Some(cri::LinuxContainerConfig {
            resources: Some(context.resources.container_resources(pod, container)),
            security_context: Some(security_context),
        }),
        ..from_devices
    })
}

fn termination_path(container: &Container) -> &str {
    container.termination_message_path.as_deref().unwrap_or("/dev/termination-log")
}

fn annotations(inputs: &ContainerInputs<'_>) -> HashMap<String, String> {
    let container = inputs.container;
    let grace = inputs.pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(30);
    HashMap::from([
        (labels::CONTAINER_HASH.to_owned(), spec::container_hash(container)),
        (labels::RESTART_COUNT.to_owned(), inputs.attempt.to_string()),
        (labels::TERMINATION_PATH.to_owned(), termination_path(container).to_owned()),
        (labels::TERMINATION_POLICY.to_owned(), container.termination_message_policy.clone().unwrap_or_else(|| "File".into())),
        (labels::GRACE_PERIOD.to_owned(), grace.to_string()),
    ])
}
