//! Runs hooks, and stops and removes containers and pods.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::EventKind::Warning;
use tricorn_proto::cri;

use super::backoff::BackoffEntry;
use super::observed::{ContainerInstance, Failure, Observed, SyncState, Waiting};
use super::spec::{self, PodContainer};
use super::termination_message;
use crate::context::Context;
use crate::error::{Result, ignore_not_found};
use crate::prober::action::Action as HookAction;
use crate::volumes;

const POST_START_TIMEOUT: Duration = Duration::from_mins(10);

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
    context.resources.remove_pod_cgroup(uid).await;
    Ok(())
}

/// Records a failed start, and when to retry it.
pub fn record_failure(sync_state: &mut SyncState, name: &str, waiting: Waiting, now: Timestamp) {
    let backoff = BackoffEntry::next(sync_state.restart_backoff.get(name).copied(), now);
    sync_state.restart_backoff.insert(name.to_owned(), backoff);
    sync_state.failures.insert(name.to_owned(), Failure { waiting, retry_at: now.checked_add(backoff.delay()).unwrap_or(now) });
}
