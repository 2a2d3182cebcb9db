//! Executes a plan's actions against the runtime and the file system.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_proto::cri;

use super::backoff::BackoffEntry;
use super::container::{self, ContainerInputs};
use super::env::{self, Sources};
use super::observed::{ContainerInstance, Failure, Observed, Sandbox, SyncState, Waiting};
use super::spec::{self, PodContainer, Role};
use super::{admission, dns, resources, termination_message};
use crate::cgroup;
use crate::context::Context;
use crate::error::{Error, Result, ignore_not_found};
use crate::prober::action::Action as HookAction;
use crate::volumes::payload::Objects;
use crate::volumes::{self, MountedVolumes};

/// How long a container start waits for the first list of Services.
const SERVICES_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
const POST_START_TIMEOUT: Duration = Duration::from_mins(10);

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
    let group = resources::pod_cgroup(&context.config.cgroup_root(), pod);
    cgroup::ensure(&group, resources::pod_limits(pod)).map_err(|error| failure("FailedCreatePodContainer", error))?;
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
    let downward_values = context.downward_values(addresses, pod);
    let warn = |reason: &str, message| context.recorder.event_about(spec::reference(pod, None), Warning, reason, message);
    context.volumes.set_up(pod, &context.objects, &downward_values, &warn).await.map_err(|error| failure("FailedMount", error))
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
        let links = self.pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
        // A container finds the API server through these variables, and they cannot change after its start.
        if !matches!(
            tokio::time::timeout(SERVICES_SYNC_TIMEOUT, context.services_synced.clone().wait_for(|listed| *listed)).await,
            Ok(Ok(_))
        ) {
            return Err("services have not yet been read at least once, cannot construct envvars".into());
        }
        let services = context.services.state();
        let services = env::service_variables(services.iter().map(|service| &**service), spec::namespace(self.pod), links);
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

/// Runs a container's postStart hook, and returns whether it succeeded. A failure is recorded as an event.
pub async fn post_start(context: &Context, pod: &Pod, pod_container: &PodContainer, id: &str, address: Option<IpAddr>) -> bool {
    let Some(hook) = pod_container.post_start() else { return true };
    let result = match HookAction::of_hook(hook, &pod_container.container, address.unwrap_or(context.config.node_ip)) {
        Ok(action) => action.run(&context.cri, id, POST_START_TIMEOUT).await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        let container = spec::reference(pod, Some(&pod_container.container.name));
        context.recorder.event_about(container, Warning, "FailedPostStartHook", format!("PostStartHook failed: {error}"));
        return false;
    }
    true
}

/// Stops a container: runs its preStop hook, sends its stop signal, and sends SIGKILL at the end of the grace period.
pub async fn kill(
    context: &Context,
    pod: &Pod,
    pod_container: Option<&PodContainer>,
    id: &str,
    grace: Duration,
    address: Option<IpAddr>,
) -> Result<()> {
    let started = tokio::time::Instant::now();
    let hook = pod_container.and_then(|pod_container| pod_container.container.lifecycle.as_ref()?.pre_stop.as_ref());
    if let (Some(hook), Some(pod_container)) = (hook, pod_container) {
        let result = match HookAction::of_hook(hook, &pod_container.container, address.unwrap_or(context.config.node_ip)) {
            Ok(action) => match tokio::time::timeout(grace, action.run(&context.cri, id, grace)).await {
                Ok(result) => result,
                Err(_) => Err("PreStopHook did not finish within the grace period".into()),
            },
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            let container = spec::reference(pod, Some(&pod_container.container.name));
            context.recorder.event_about(container, Warning, "FailedPreStopHook", format!("PreStopHook failed: {error}"));
        }
    }
    // Even if the hook used up the grace period, the container gets two seconds to handle its stop signal.
    let left = grace.saturating_sub(started.elapsed()).max(Duration::from_secs(2));
    ignore_not_found(context.cri.stop_container(id, left).await)
}

/// Removes an exited container with its logs and termination message, with which a crash loop would otherwise fill the disk.
pub async fn remove_container(context: &Context, pod: &Pod, instance: &ContainerInstance) -> Result<()> {
    let request = cri::RemoveContainerRequest { container_id: instance.id.clone() };
    context.cri.remove_container(&instance.id, request).await?;
    let log = Path::new(&instance.log_path);
    let message_file = termination_message::host_path(&context.config, spec::uid(pod), &instance.name, instance.attempt);
    for file in crate::logs::old_files(log).unwrap_or_default().iter().map(AsRef::as_ref).chain([log, &message_file]) {
        // A file that is left here is removed with the pod.
        let _ = std::fs::remove_file(file);
    }
    Ok(())
}

/// Removes everything the pod has on the node: containers, sandboxes, logs, volumes, cgroup.
pub async fn remove(context: &Context, pod: &Pod, observed: &Observed) -> Result<()> {
    for instance in &observed.containers {
        remove_container(context, pod, instance).await?;
    }
    for sandbox in &observed.sandboxes {
        let request = cri::RemovePodSandboxRequest { pod_sandbox_id: sandbox.id.clone() };
        context.cri.remove_pod_sandbox(&sandbox.id, request).await?;
    }
    let uid = spec::uid(pod);
    context.volumes.remove_pod(uid).await?;
    let logs = context.config.pod_log_dir(spec::namespace(pod), spec::name(pod), uid);
    if let Err(error) = volumes::remove_tree(&logs) {
        tracing::warn!(path = %logs.display(), %error, "failed to remove a pod's logs");
    }
    // The QoS class of an orphaned pod is unknown.
    for class in [resources::GUARANTEED, resources::BURSTABLE, resources::BEST_EFFORT] {
        cgroup::remove(&resources::cgroup_in(&context.config.cgroup_root(), class, uid));
    }
    Ok(())
}

/// Records a failed start, and when to retry it.
pub fn record_failure(sync_state: &mut SyncState, name: &str, waiting: Waiting, now: Timestamp) {
    let backoff = BackoffEntry::next(sync_state.restart_backoff.get(name).copied(), now);
    sync_state.restart_backoff.insert(name.to_owned(), backoff);
    sync_state.failures.insert(name.to_owned(), Failure { waiting, retry_at: now.checked_add(backoff.delay()).unwrap_or(now) });
}
