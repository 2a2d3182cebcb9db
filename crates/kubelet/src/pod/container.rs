//! Builds the CRI configurations of a pod's sandbox and containers. Its only side effects are in the pod's own directories: the hosts file,
//! termination message files, subPath mounts and log directories.

use std::collections::{BTreeMap, HashMap};
use std::io::Read;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod};
use tricorn_proto::cri;

use super::spec::{self, PodContainer};
use super::{dns, env, labels, resources, security, termination_message};
use crate::config::KubeletConfig;
use crate::error::{Error, Result};
use crate::size_limit::SizeLimit;
use crate::volumes::{self, MountedVolumes};

fn pod_labels(pod: &Pod) -> HashMap<String, String> {
    HashMap::from([
        (labels::POD_NAME.to_owned(), spec::name(pod).to_owned()),
        (labels::POD_NAMESPACE.to_owned(), spec::namespace(pod).to_owned()),
        (labels::POD_UID.to_owned(), spec::uid(pod).to_owned()),
    ])
}

/// The CRI configuration of a pod's sandbox, without the DNS configuration, which only its creation needs.
pub fn sandbox_config(config: &KubeletConfig, pod: &Pod, attempt: u32) -> Result<cri::PodSandboxConfig> {
    let mut labels = pod_labels(pod);
    for (key, value) in pod.metadata.labels.iter().flatten() {
        labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    let mut port_mappings = Vec::new();
    if !spec::host_network(pod) {
        for port in spec::all_containers(pod).iter().flat_map(|pod_container| pod_container.container.ports.iter().flatten()) {
            if let Some(host_port) = port.host_port.filter(|port| *port > 0) {
                port_mappings.push(cri::PortMapping {
                    protocol: match port.protocol.as_deref() {
                        Some("UDP") => cri::Protocol::Udp,
                        Some("SCTP") => cri::Protocol::Sctp,
                        _ => cri::Protocol::Tcp,
                    } as i32,
                    container_port: port.container_port,
                    host_port,
                    host_ip: port.host_ip.clone().unwrap_or_default(),
                });
            }
        }
    }
    Ok(cri::PodSandboxConfig {
        metadata: Some(cri::PodSandboxMetadata {
            name: spec::name(pod).to_owned(),
            uid: spec::uid(pod).to_owned(),
            namespace: spec::namespace(pod).to_owned(),
            attempt,
        }),
        hostname: dns::hostname(config, pod).map_err(Error::Invalid)?,
        log_directory: config.pod_log_dir(spec::namespace(pod), spec::name(pod), spec::uid(pod)).to_string_lossy().into_owned(),
        dns_config: None,
        port_mappings,
        labels,
        annotations: pod.metadata.annotations.clone().unwrap_or_default().into_iter().collect(),
        linux: Some(cri::LinuxPodSandboxConfig {
            cgroup_parent: resources::pod_cgroup(&config.cgroup_root(), pod),
            security_context: Some(security::sandbox(pod)),
            sysctls: security::sysctls(pod),
            ..Default::default()
        }),
    })
}

/// The inputs of [`container_config`].
pub struct ContainerInputs<'a> {
    /// The node's configuration.
    pub config: &'a KubeletConfig,
    /// The pod.
    pub pod: &'a Pod,
    /// The container and its role.
    pub pod_container: &'a PodContainer,
    /// The restart count.
    pub attempt: u32,
    /// Its image.
    pub image: &'a cri::Image,
    /// Its environment.
    pub environment: Vec<(String, String)>,
    /// Host paths of the pod's volumes.
    pub volumes: &'a MountedVolumes,
    /// The pod's addresses.
    pub addresses: &'a [String],
    /// The ID of the container whose PID namespace an ephemeral container joins.
    pub target: Option<String>,
    /// Whether the node can apply AppArmor profiles.
    pub apparmor: bool,
    /// Memory of the node, bytes.
    pub node_memory_bytes: i64,
}

/// Builds the container's CRI configuration, and creates the files that it mounts from the pod's directory.
pub fn container_config(inputs: &ContainerInputs<'_>) -> Result<cri::ContainerConfig> {
    let container = &inputs.pod_container.container;
    let known: BTreeMap<String, String> = inputs.environment.iter().cloned().collect();
    let mut size_limit = SizeLimit::COMMAND;
    let mut expand = |list: &Option<Vec<String>>| {
        list.iter().flatten().map(|text| env::expand(text, &known, &mut size_limit).map_err(Error::Invalid)).collect::<Result<Vec<_>>>()
    };
    let mut labels = pod_labels(inputs.pod);
    labels.insert(labels::CONTAINER_NAME.into(), container.name.clone());
    let log_path = format!("{}/{}.log", container.name, inputs.attempt);
    let log_dir = config_log_dir(inputs).join(&container.name);
    std::fs::create_dir_all(&log_dir).map_err(Error::io("create", &log_dir))?;
    Ok(cri::ContainerConfig {
        metadata: Some(cri::ContainerMetadata { name: container.name.clone(), attempt: inputs.attempt }),
        image: Some(cri::ImageSpec { image: inputs.image.id.clone(), ..Default::default() }),
        command: expand(&container.command)?,
        args: expand(&container.args)?,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: inputs.environment.iter().map(|(key, value)| cri::KeyValue { key: key.clone(), value: value.clone() }).collect(),
        mounts: mounts(inputs, &known)?,
        devices: volumes::container::devices(container, inputs.volumes)?,
        labels,
        annotations: annotations(inputs),
        log_path,
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        tty: container.tty == Some(true),
        linux: Some(cri::LinuxContainerConfig {
            resources: Some(resources::container_resources(inputs.pod, container, inputs.node_memory_bytes)),
            security_context: Some(cri::LinuxContainerSecurityContext {
                // Only a pod from before kubelet admission can have a profile on a node without AppArmor.
                apparmor: security::apparmor(inputs.pod, container).filter(|_| inputs.apparmor),
                ..security::container(inputs.pod, inputs.pod_container, inputs.image, inputs.target.clone(), &inputs.config.seccomp_dir())?
            }),
        }),
        ..Default::default()
    })
}

fn config_log_dir(inputs: &ContainerInputs<'_>) -> PathBuf {
    inputs.config.pod_log_dir(spec::namespace(inputs.pod), spec::name(inputs.pod), spec::uid(inputs.pod))
}

fn termination_path(container: &Container) -> &str {
    container.termination_message_path.as_deref().unwrap_or("/dev/termination-log")
}

fn annotations(inputs: &ContainerInputs<'_>) -> HashMap<String, String> {
    let container = &inputs.pod_container.container;
    let grace = inputs.pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(30);
    HashMap::from([
        (labels::CONTAINER_HASH.to_owned(), spec::container_hash(container)),
        (labels::RESTART_COUNT.to_owned(), inputs.attempt.to_string()),
        (labels::TERMINATION_PATH.to_owned(), termination_path(container).to_owned()),
        (labels::TERMINATION_POLICY.to_owned(), container.termination_message_policy.clone().unwrap_or_else(|| "File".into())),
        (labels::GRACE_PERIOD.to_owned(), grace.to_string()),
    ])
}

fn mounts(inputs: &ContainerInputs<'_>, known: &BTreeMap<String, String>) -> Result<Vec<cri::Mount>> {
    let container = &inputs.pod_container.container;
    let pod_dir = inputs.config.pod_dir(spec::uid(inputs.pod));
    let mut mounts = volumes::container::mounts(container, inputs.volumes, known, &pod_dir)?;
    let is_mounted = |path: &str, mounts: &[cri::Mount]| mounts.iter().any(|mount| mount.container_path == path);
    if !is_mounted("/etc/hosts", &mounts) {
        let file = pod_dir.join("etc-hosts");
        let text = dns::hosts(inputs.config, inputs.pod, inputs.addresses, || std::fs::read_to_string("/etc/hosts").unwrap_or_default());
        // Running containers have this file mounted, and would briefly see it empty if it were rewritten. They can also write to it, so the
        // read is bounded.
        let mut current = Vec::new();
        let read = std::fs::File::open(&file).and_then(|file| file.take(text.len() as u64 + 1).read_to_end(&mut current));
        if read.is_err() || current != text.as_bytes() {
            std::fs::write(&file, text).map_err(Error::io("write", &file))?;
            // Whatever the agent's umask, a container's user must be able to read it.
            crate::volumes::set_mode(&file, 0o644).map_err(Error::io("set mode of", &file))?;
        }
        mounts.push(plain_mount("/etc/hosts", &file));
    }
    let termination = termination_path(container);
    if !termination.is_empty() && !is_mounted(termination, &mounts) {
        let file = termination_message::host_path(inputs.config, spec::uid(inputs.pod), &container.name, inputs.attempt);
        if let Some(directory) = file.parent() {
            std::fs::create_dir_all(directory).map_err(Error::io("create", directory))?;
        }
        std::fs::write(&file, "").map_err(Error::io("create", &file))?;
        let writable = std::os::unix::fs::PermissionsExt::from_mode(0o666);
        std::fs::set_permissions(&file, writable).map_err(Error::io("set mode of", &file))?;
        mounts.push(plain_mount(termination, &file));
    }
    Ok(mounts)
}

fn plain_mount(container_path: &str, host_path: &Path) -> cri::Mount {
    cri::Mount { container_path: container_path.to_owned(), host_path: host_path.to_string_lossy().into_owned(), ..Default::default() }
}
