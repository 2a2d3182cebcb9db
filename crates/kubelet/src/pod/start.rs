//! Creates a pod's sandbox, and starts its containers.

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_proto::cri;

use super::container::{self, ContainerInputs};
use super::env::{self, Sources};
use super::observed::{Observed, Sandbox, Waiting};
use super::spec::{self, PodContainer, Role};
use super::{admission, dns};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::volumes::payload::Objects;
use crate::volumes::{self, MountedVolumes};

fn failure(reason: &str, message: impl std::fmt::Display) -> Waiting {
    Waiting { reason: reason.into(), message: message.to_string() }
}

/// Creates the pod's directories, volumes, cgroup and sandbox.
pub async fn create_sandbox(context: &Context, pod: &Pod, attempt: u32) -> Result<(), Waiting> {
    let uid = spec::uid(pod);
    let pod_dir = context.config.pod_dir(uid);
    let log_dir = context.config.pod_log_dir(spec::namespace(pod), spec::name(pod), uid);
    for path in [&pod_dir, &log_dir] {
        std::fs::create_dir_all(path).map_err(|error| failure("FailedCreatePodSandBox", Error::io("create", path)(error)))?;
    }
    set_up_volumes(context, pod, &[]).await?;
    context.resources.ensure_pod_cgroup(pod).await.map_err(|error| failure("FailedCreatePodContainer", error))?;
    run_sandbox(context, pod, attempt).await.map_err(|error| {
        let message = format!("Failed to create pod sandbox: {error}");
        context.recorder.event_about(spec::reference(pod, None), Warning, "FailedCreatePodSandBox", message.clone());
        failure("FailedCreatePodSandBox", message)
    })
}

async fn run_sandbox(context: &Context, pod: &Pod, attempt: u32) -> Result<()> {
    let (dns_config, warnings) = dns::resolver(&context.config, pod, context.config.host_resolver()?);
    for warning in warnings {
        context.recorder.event_about(spec::reference(pod, None), Warning, "DNSConfigForming", warning);
    }
    let config = cri::PodSandboxConfig { dns_config: Some(dns_config), ..container::sandbox_config(&context.config, pod, attempt)? };
    let request = cri::RunPodSandboxRequest { config: Some(config), runtime_handler: String::new() };
    context.cri.run_pod_sandbox(&spec::display(pod), request).await.map(drop)
}

/// Sets up or refreshes the pod's volumes. A failure is also recorded as an event.
pub async fn set_up_volumes(context: &Context, pod: &Pod, addresses: &[String]) -> Result<MountedVolumes, Waiting> {
    volumes::set_up(context, pod, addresses).await.map_err(|error| failure("FailedMount", error))
}

/// One start of a container.
pub struct ContainerStart<'a> {
    /// The kubelet's shared state.
    pub context: &'a Context,
    /// The pod.
    pub pod: &'a Pod,
    /// The container and its role.
    pub pod_container: &'a PodContainer,
    /// The restart count.
    pub attempt: u32,
    /// The pod's state in the runtime.
    pub observed: &'a Observed,
}

impl ContainerStart<'_> {
    /// Sets up the volumes and builds the CRI request. This can be slow, and is cancel-safe.
    pub async fn prepare(&self, image: &cri::Image) -> Result<cri::CreateContainerRequest, Waiting> {
        let context = self.context;
        let Some(sandbox) = self.observed.sandbox() else { return Err(failure("RunContainerError", "the pod has no sandbox")) };
        let volumes = set_up_volumes(context, self.pod, &sandbox.addresses)
            .await
            .map_err(|failed| failure("CreateContainerConfigError", failed.message))?;
        let config = self.config(image, &volumes, sandbox).await.map_err(|message| {
            self.warning("Failed", format!("Error: {message}"));
            failure("CreateContainerConfigError", message)
        })?;
        let sandbox_config = container::sandbox_config(&context.config, self.pod, sandbox.attempt);
        let sandbox_config = sandbox_config.map_err(|error| failure("CreateContainerConfigError", error))?;
        Ok(cri::CreateContainerRequest { pod_sandbox_id: sandbox.id.clone(), config: Some(config), sandbox_config: Some(sandbox_config) })
    }

    /// Creates and starts the container, and returns its ID. Not cancel-safe: the runtime completes a cancelled call, and the container
    /// would appear after the worker has observed the pod.
    pub async fn launch(&self, request: cri::CreateContainerRequest) -> Result<String, Waiting> {
        let (context, name) = (self.context, &self.pod_container.container.name);
        let created = context.cri.create_container(name, request).await.map_err(|error| {
            self.warning("Failed", format!("Error: {error}"));
            failure("CreateContainerError", error)
        })?;
        self.normal("Created", "Container created".into());
        let start = cri::StartContainerRequest { container_id: created.container_id.clone() };
        context.cri.start_container(name, start).await.map_err(|error| {
            self.warning("Failed", format!("Error: {error}"));
            failure("RunContainerError", error)
        })?;
        self.normal("Started", "Container started".into());
        // Mounts that are left here are removed with the pod's volumes.
        if let Err(error) = volumes::subpath::release(&context.config.pod_dir(spec::uid(self.pod)), name) {
            tracing::warn!(pod = spec::display(self.pod), container = name, %error, "failed to remove subPath mounts");
        }
        Ok(created.container_id)
    }

    fn normal(&self, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(self.pod, Some(&self.pod_container.container.name)), Normal, reason, message);
    }

    fn warning(&self, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(self.pod, Some(&self.pod_container.container.name)), Warning, reason, message);
    }

    async fn config(&self, image: &cri::Image, volumes: &MountedVolumes, sandbox: &Sandbox) -> Result<cri::ContainerConfig, String> {
        let context = self.context;
        let container = &self.pod_container.container;
        if self.pod_container.role == Role::Ephemeral {
            admission::check_container(self.pod, container, &context.features).map_err(|rejection| rejection.message)?;
        }
        let sources = self.sources().await?;
        let services = context.sources.service_variables(self.pod).await?;
        let downward_values = context.downward_values(&sandbox.addresses, self.pod);
        let environment = env::environment(self.pod, container, &sources, &downward_values, &services)?;
        let target = self.target();
        container::container_config(&ContainerInputs {
            config: &context.config,
            pod: self.pod,
            pod_container: self.pod_container,
            attempt: self.attempt,
            image,
            environment,
            volumes,
            addresses: &sandbox.addresses,
            target,
            apparmor: context.features.apparmor,
            node_memory_bytes: context.machine.memory_bytes,
        })
        .map_err(|error| error.to_string())
    }

    /// The ID of an ephemeral container's target container.
    fn target(&self) -> Option<String> {
        if self.pod_container.role != Role::Ephemeral {
            return None;
        }
        let ephemeral = self.pod.spec.as_ref()?.ephemeral_containers.as_ref()?;
        let target = ephemeral.iter().find(|other| other.name == self.pod_container.container.name)?.target_container_name.as_ref()?;
        self.observed.latest(target).map(|instance| instance.id.clone())
    }

    async fn sources(&self) -> Result<Sources, String> {
        let (config_maps, secrets) = env::references(&self.pod_container.container);
        let mut sources = Sources::default();
        let text = |data: std::collections::BTreeMap<String, Vec<u8>>| {
            data.into_iter().map(|(key, bytes)| (key, String::from_utf8_lossy(&bytes).into_owned())).collect()
        };
        for name in config_maps {
            let found = self.context.objects.config_map(self.pod, &name).await?;
            sources.config_maps.insert(name, found.map(|found| found.data.unwrap_or_default()));
        }
        for name in secrets {
            let found = self.context.objects.secret(self.pod, &name).await?;
            sources.secrets.insert(name, found.map(volumes::payload::secret_data).map(text));
        }
        Ok(sources)
    }
}
