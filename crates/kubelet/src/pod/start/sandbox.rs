//! Creates a pod's sandbox.

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::EventKind::Warning;
use tricorn_proto::cri;

use super::{failure, runtime_class};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::pod::observed::Waiting;
use crate::pod::{admission, container, dns, security, spec};

/// Creates the pod's directories, cgroup and sandbox. A failure is also recorded as an event.
pub async fn create_sandbox(context: &Context, pod: &Pod, attempt: u32) -> Result<(), Waiting> {
    let warn = |reason: &str, message: String| {
        context.recorder.event_about(spec::reference(pod, None), Warning, reason, message.clone());
        failure(reason, message)
    };
    let failed = |error: Error| warn("FailedCreatePodSandBox", format!("Failed to create pod sandbox: {error}"));
    let uid = spec::uid(pod);
    for path in [context.config.pod_dir(uid), context.config.pod_log_dir(spec::namespace(pod), spec::name(pod), uid)] {
        std::fs::create_dir_all(&path).map_err(Error::io("create", &path)).map_err(failed)?;
    }
    let request = request(context, pod, attempt).await.map_err(failed)?;
    let cgroup = context.resources.ensure_pod_cgroup(pod).await;
    cgroup.map_err(|error| warn("FailedCreatePodContainer", format!("Failed to create the pod's cgroup: {error}")))?;
    context.cri.run_pod_sandbox(&spec::display(pod), request).await.map(drop).map_err(failed)
}

pub(super) async fn request(context: &Context, pod: &Pod, attempt: u32) -> Result<cri::RunPodSandboxRequest> {
    let runtime_handler = runtime_class::resolve(context, pod).await?;
    // Admission did not know the handler, and the runtime may have been replaced since. A runtime ignores the fields that it does not know.
    let checked = admission::check_pod(pod, context.features.handler(&runtime_handler), &context.features);
    checked.map_err(|rejection| Error::Invalid(rejection.message))?;
    let mut config = config(context, pod, attempt, context.user_namespaces.allocate(pod)?)?;
    let (dns_config, warnings) = dns::resolver(&context.config, pod, context.config.host_resolver()?);
    for warning in warnings {
        context.recorder.event_about(spec::reference(pod, None), Warning, "DNSConfigForming", warning);
    }
    config.dns_config = Some(dns_config);
    Ok(cri::RunPodSandboxRequest { config: Some(config), runtime_handler })
}

/// The CRI configuration of a pod's sandbox, without the DNS configuration, which only its creation needs.
pub(super) fn config(context: &Context, pod: &Pod, attempt: u32, users: Option<cri::UserNamespace>) -> Result<cri::PodSandboxConfig> {
    let (namespace, name, uid) = (spec::namespace(pod), spec::name(pod), spec::uid(pod));
    let mut linux = cri::LinuxPodSandboxConfig {
        security_context: Some(security::sandbox(pod, users, context.volumes.supplemental_groups(uid))),
        sysctls: security::sysctls(pod),
        ..Default::default()
    };
    context.resources.configure_sandbox(pod, &mut linux);
    Ok(cri::PodSandboxConfig {
        metadata: Some(cri::PodSandboxMetadata { name: name.to_owned(), uid: uid.to_owned(), namespace: namespace.to_owned(), attempt }),
        hostname: dns::hostname(&context.config, pod).map_err(Error::Invalid)?,
        log_directory: context.config.pod_log_dir(namespace, name, uid).to_string_lossy().into_owned(),
        dns_config: None,
        port_mappings: if spec::host_network(pod) { Vec::new() } else { port_mappings(pod) },
        labels: pod.metadata.labels.clone().into_iter().flatten().chain(container::pod_labels(pod)).collect(),
        annotations: pod.metadata.annotations.clone().into_iter().flatten().collect(),
        linux: Some(linux),
    })
}

/// The host ports of the containers that keep running. Those of other init containers are not reserved for the pod.
fn port_mappings(pod: &Pod) -> Vec<cri::PortMapping> {
    let Some(pod_spec) = &pod.spec else { return Vec::new() };
    let sidecars = pod_spec.init_containers.iter().flatten().filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let ports = sidecars.chain(&pod_spec.containers).flat_map(|container| container.ports.iter().flatten());
    let mappings = ports.filter_map(|port| {
        Some(cri::PortMapping {
            protocol: port.protocol.as_deref().and_then(cri::Protocol::from_str_name).unwrap_or(cri::Protocol::Tcp) as i32,
            container_port: port.container_port,
            host_port: port.host_port.filter(|port| *port > 0)?,
            host_ip: port.host_ip.clone().unwrap_or_default(),
        })
    });
    mappings.collect()
}
