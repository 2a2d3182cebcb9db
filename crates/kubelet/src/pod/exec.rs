//! Carries out a plan's actions: the thin, impure side of a pod's worker.

use std::io::{Read, Seek, SeekFrom};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_proto::cri;

use super::backoff::Backoff;
use super::container::{self, Ingredients};
use super::env::{self, Sources};
use super::observed::{Failure, Instance, Memory, Observed, Sandbox, State, Waiting};
use super::spec::{self, Member, Role};
use super::{admission, dns, labels, resources};
use crate::cgroup;
use crate::context::Context;
use crate::error::{Error, Result, unless_gone};
use crate::probe::action::Action as HookAction;
use crate::volumes::payload::Objects;
use crate::volumes::{self, MountedVolumes};

/// Longest termination message, bytes.
const TERMINATION_MESSAGE_LIMIT_BYTES: usize = 4096;
/// Termination message taken from the log: lines and bytes.
const FALLBACK_LINES: usize = 80;
/// So long a start waits for the first list of Services.
const SERVICES_LIMIT: Duration = Duration::from_secs(30);
const FALLBACK_LIMIT_BYTES: usize = 2048;

fn failure(reason: &str, message: impl std::fmt::Display) -> Waiting {
    Waiting { reason: reason.into(), message: message.to_string() }
}

/// Nanoseconds since the epoch as a time; zero is the epoch.
pub fn timestamp(nanoseconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// What the runtime has of the pod. Statuses of containers that have ended are taken from `known`.
pub async fn observe(context: &Context, uid: &str, known: &Observed) -> Result<Observed> {
    let selector = std::collections::HashMap::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
    let filter = cri::PodSandboxFilter { label_selector: selector.clone(), ..Default::default() };
    let sandboxes = context.cri.list_pod_sandbox(uid, cri::ListPodSandboxRequest { filter: Some(filter) }).await?.items;
    let filter = cri::ContainerFilter { label_selector: selector, ..Default::default() };
    let containers = context.cri.list_containers(uid, cri::ListContainersRequest { filter: Some(filter) }).await?.containers;
    let mut observed = Observed::default();
    for sandbox in sandboxes {
        let ready = sandbox.state == cri::PodSandboxState::SandboxReady as i32;
        let before = known.sandboxes.iter().find(|before| before.id == sandbox.id && before.ready == ready);
        observed.sandboxes.push(match before {
            Some(before) => before.clone(),
            None => describe_sandbox(context, sandbox, ready).await?,
        });
    }
    for found in containers {
        let before = known.containers.iter().find(|before| before.id == found.id && same_state(&before.state, found.state));
        match before {
            Some(before) => observed.containers.push(before.clone()),
            None => observed.containers.extend(describe_container(context, uid, &found).await?),
        }
    }
    observed.sort();
    Ok(observed)
}

fn same_state(known: &State, now: i32) -> bool {
    matches!(
        (known, cri::ContainerState::try_from(now)),
        (State::Running { .. }, Ok(cri::ContainerState::ContainerRunning))
            | (State::Exited { .. }, Ok(cri::ContainerState::ContainerExited))
    )
}

async fn describe_sandbox(context: &Context, sandbox: cri::PodSandbox, ready: bool) -> Result<Sandbox> {
    let mut addresses = Vec::new();
    if ready {
        let request = cri::PodSandboxStatusRequest { pod_sandbox_id: sandbox.id.clone(), verbose: false };
        let status = context.cri.pod_sandbox_status(&sandbox.id, request).await?;
        if let Some(network) = status.status.and_then(|status| status.network).filter(|network| !network.ip.is_empty()) {
            addresses.push(network.ip);
            addresses.extend(network.additional_ips.into_iter().map(|ip| ip.ip));
        }
    }
    let attempt = sandbox.metadata.map_or(0, |metadata| metadata.attempt);
    Ok(Sandbox { id: sandbox.id, attempt, ready, created: timestamp(sandbox.created_at), addresses })
}

async fn describe_container(context: &Context, uid: &str, found: &cri::Container) -> Result<Option<Instance>> {
    let request = cri::ContainerStatusRequest { container_id: found.id.clone(), verbose: false };
    let status = match context.cri.container_status(&found.id, request).await {
        Ok(answer) => answer.status,
        Err(error) if error.is_runtime_not_found() => None,
        Err(error) => return Err(error),
    };
    let Some(status) = status else { return Ok(None) };
    let metadata = status.metadata.clone().unwrap_or_default();
    let state = match cri::ContainerState::try_from(status.state) {
        Ok(cri::ContainerState::ContainerCreated) => State::Created,
        Ok(cri::ContainerState::ContainerRunning) => State::Running { started: timestamp(status.started_at) },
        Ok(cri::ContainerState::ContainerExited) => State::Exited {
            started: timestamp(status.started_at),
            finished: timestamp(status.finished_at),
            code: status.exit_code,
            reason: status.reason.clone(),
            message: termination_message(context, uid, &status, &metadata).await,
        },
        _ => State::Unknown,
    };
    Ok(Some(Instance {
        id: status.id,
        name: metadata.name,
        sandbox: found.pod_sandbox_id.clone(),
        attempt: metadata.attempt,
        created: timestamp(status.created_at),
        state,
        image: status.image.map(|image| image.image).unwrap_or_default(),
        image_ref: status.image_ref,
        hash: status.annotations.get(labels::CONTAINER_HASH).cloned().unwrap_or_default(),
        log_path: status.log_path,
    }))
}

/// What the container left as its last words, or what the runtime says about its end.
async fn termination_message(context: &Context, uid: &str, status: &cri::ContainerStatus, metadata: &cri::ContainerMetadata) -> String {
    let file = container::termination_file(&context.config, uid, &metadata.name, metadata.attempt);
    let mut message = last_words(&file).unwrap_or_default();
    let policy = status.annotations.get(labels::TERMINATION_POLICY).map(String::as_str);
    if message.is_empty() && policy == Some("FallbackToLogsOnError") && status.exit_code != 0 {
        let lines = crate::logs::last_lines(Path::new(&status.log_path), FALLBACK_LINES).unwrap_or_default();
        message = tail(&lines, FALLBACK_LIMIT_BYTES);
    }
    if message.is_empty() { status.message.clone() } else { message }
}

/// The end of a termination message. The container may have made the file as long as it likes.
fn last_words(path: &Path) -> std::io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TERMINATION_MESSAGE_LIMIT_BYTES as u64)))?;
    let mut bytes = Vec::new();
    file.take(TERMINATION_MESSAGE_LIMIT_BYTES as u64).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn tail(bytes: &[u8], limit: usize) -> String {
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(limit)..]).into_owned()
}

/// Directories, volumes, cgroup, sandbox.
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

/// Makes the volumes or refreshes them; a failure is an event.
pub async fn set_up_volumes(context: &Context, pod: &Pod, addresses: &[String]) -> Result<MountedVolumes, Waiting> {
    let facts = context.facts(addresses, pod);
    let warn = |reason: &str, message| context.recorder.event_about(spec::reference(pod, None), Warning, reason, message);
    context.volumes.set_up(pod, &context.objects, &facts, &warn).await.map_err(|error| failure("FailedMount", error))
}

/// Everything that a container start needs to know.
pub struct Start<'a> {
    /// The node.
    pub context: &'a Context,
    /// The pod.
    pub pod: &'a Pod,
    /// The container and its place.
    pub member: &'a Member,
    /// How many of its name were before it.
    pub attempt: u32,
    /// What is there.
    pub observed: &'a Observed,
}

impl Start<'_> {
    /// Volumes and environment: what may take long, and may be given up at any point.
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

    /// Creates the container and starts it; answers with its id. To be awaited to its end: the runtime goes on with a call that was given
    /// up, and what it makes then appears after the pod was looked at.
    pub async fn launch(&self, request: cri::CreateContainerRequest) -> Result<String, Waiting> {
        let (context, name) = (self.context, &self.member.container.name);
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
        // What is left here goes with the pod's volumes.
        if let Err(error) = volumes::subpath::release(&context.config.pod_dir(spec::uid(self.pod)), name) {
            tracing::warn!(pod = spec::display(self.pod), container = name, %error, "take down subMountedVolumes");
        }
        Ok(created.container_id)
    }

    fn normal(&self, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(self.pod, Some(&self.member.container.name)), Normal, reason, message);
    }

    fn warning(&self, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(self.pod, Some(&self.member.container.name)), Warning, reason, message);
    }

    async fn config(&self, image: &cri::Image, volumes: &MountedVolumes, sandbox: &Sandbox) -> Result<cri::ContainerConfig, String> {
        let context = self.context;
        let container = &self.member.container;
        if self.member.role == Role::Ephemeral {
            admission::check_container(self.pod, container, &context.features).map_err(|rejection| rejection.message)?;
        }
        let sources = self.sources().await?;
        let links = self.pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
        // A container keeps the variables that it has begun with, and finds the API by them.
        if !matches!(tokio::time::timeout(SERVICES_LIMIT, context.services_listed.clone().wait_for(|listed| *listed)).await, Ok(Ok(_))) {
            return Err("services have not yet been read at least once, cannot construct envvars".into());
        }
        let services = context.services.state();
        let services = env::service_variables(services.iter().map(|service| &**service), spec::namespace(self.pod), links);
        let facts = context.facts(&sandbox.addresses, self.pod);
        let environment = env::environment(self.pod, container, &sources, &facts, &services)?;
        let target = self.target();
        container::container_config(&Ingredients {
            config: &context.config,
            pod: self.pod,
            member: self.member,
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

    /// The container whose processes an ephemeral container is to see.
    fn target(&self) -> Option<String> {
        if self.member.role != Role::Ephemeral {
            return None;
        }
        let ephemeral = self.pod.spec.as_ref()?.ephemeral_containers.as_ref()?;
        let target = ephemeral.iter().find(|other| other.name == self.member.container.name)?.target_container_name.as_ref()?;
        self.observed.latest(target).map(|instance| instance.id.clone())
    }

    async fn sources(&self) -> Result<Sources, String> {
        let (config_maps, secrets) = env::references(&self.member.container);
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

/// Runs a postStart hook. An error is an event and the container's end.
pub async fn post_start(context: &Context, pod: &Pod, member: &Member, id: &str, address: Option<IpAddr>) -> bool {
    let Some(hook) = member.post_start() else { return true };
    let limit = Duration::from_mins(10);
    let result = match HookAction::of_hook(hook, &member.container, address.unwrap_or(context.config.node_ip)) {
        Ok(action) => action.run(&context.cri, id, limit).await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        let container = spec::reference(pod, Some(&member.container.name));
        context.recorder.event_about(container, Warning, "FailedPostStartHook", format!("PostStartHook failed: {error}"));
        return false;
    }
    true
}

/// Ends a container: its preStop hook, its stop signal, SIGKILL when the grace period is over.
pub async fn kill(context: &Context, pod: &Pod, member: Option<&Member>, id: &str, grace: Duration, address: Option<IpAddr>) -> Result<()> {
    let started = tokio::time::Instant::now();
    let hook = member.and_then(|member| member.container.lifecycle.as_ref()?.pre_stop.as_ref());
    if let (Some(hook), Some(member)) = (hook, member) {
        let result = match HookAction::of_hook(hook, &member.container, address.unwrap_or(context.config.node_ip)) {
            Ok(action) => match tokio::time::timeout(grace, action.run(&context.cri, id, grace)).await {
                Ok(result) => result,
                Err(_) => Err("PreStopHook did not finish within the grace period".into()),
            },
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            let container = spec::reference(pod, Some(&member.container.name));
            context.recorder.event_about(container, Warning, "FailedPreStopHook", format!("PreStopHook failed: {error}"));
        }
    }
    // However long the hook took, the container's own signal gets a moment.
    let left = grace.saturating_sub(started.elapsed()).max(Duration::from_secs(2));
    unless_gone(context.cri.stop_container(id, left).await)
}

/// Removes a container that has ended, with its logs and last words: one that crashes for ever would fill the disk with them.
pub async fn remove_container(context: &Context, pod: &Pod, instance: &Instance) -> Result<()> {
    let request = cri::RemoveContainerRequest { container_id: instance.id.clone() };
    context.cri.remove_container(&instance.id, request).await?;
    let log = Path::new(&instance.log_path);
    let last_words = container::termination_file(&context.config, spec::uid(pod), &instance.name, instance.attempt);
    for file in crate::logs::old_files(log).unwrap_or_default().iter().map(AsRef::as_ref).chain([log, &last_words]) {
        // What stays goes with the pod.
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
    // Of a pod that was deleted while no kubelet watched, the class is not known.
    for class in [resources::GUARANTEED, resources::BURSTABLE, resources::BEST_EFFORT] {
        cgroup::remove(&resources::cgroup_in(&context.config.cgroup_root(), class, uid));
    }
    Ok(())
}

/// Remembers a failed start and when to try again.
pub fn remember_failure(memory: &mut Memory, name: &str, waiting: Waiting, now: Timestamp) {
    let backoff = Backoff::next(memory.restarts.get(name).copied(), now);
    memory.restarts.insert(name.to_owned(), backoff);
    memory.failures.insert(name.to_owned(), Failure { waiting, retry_at: now.checked_add(backoff.delay).unwrap_or(now) });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;

    use super::*;

    #[test]
    fn of_a_termination_message_without_end_only_the_end_is_read() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 36).unwrap();
        file.seek(SeekFrom::End(0)).unwrap();
        file.write_all(b"out of memory").unwrap();
        let words = last_words(file.path()).unwrap();
        assert!(words.ends_with("out of memory"));
        assert_eq!(words.len(), TERMINATION_MESSAGE_LIMIT_BYTES);
        file.as_file().set_len(0).unwrap();
        assert_eq!(last_words(file.path()).unwrap(), "");
    }
}
