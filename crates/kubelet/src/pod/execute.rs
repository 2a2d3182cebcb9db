//! Runs hooks, and stops and removes containers and pods.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use tokio::time::Instant;
use tricorn_client::EventKind::Warning;
use tricorn_proto::cri;

use super::observed::{ContainerInstance, Observed};
use super::plan::MIN_GRACE_PERIOD;
use super::spec::{self, PodContainer};
use super::termination_message;
use crate::context::Context;
use crate::error::{Error, Result, ignore_not_found};
use crate::prober::action::Action as HookAction;
use crate::prober::http::PLAIN_RESPONSE;
use crate::volumes;

/// The longest time for a postStart hook other than `sleep`.
const POST_START_TIMEOUT: Duration = Duration::from_mins(10);

/// The address that a pod's probes and hooks connect to.
pub fn pod_address(context: &Context, pod: &Pod, observed: &Observed) -> Option<IpAddr> {
    if spec::host_network(pod) { Some(context.config.node_ip) } else { observed.addresses().first()?.parse().ok() }
}

/// The running container that a hook is for.
pub struct HookTarget<'a> {
    /// The kubelet's shared state.
    pub context: &'a Context,
    /// The pod.
    pub pod: &'a Pod,
    /// The container's spec.
    pub pod_container: &'a PodContainer,
    /// The runtime's id of the container.
    pub id: &'a str,
    /// The pod's address.
    pub address: Option<IpAddr>,
}

impl HookTarget<'_> {
    /// Runs the postStart hook, and returns whether it succeeded. A failure is recorded as an event.
    pub async fn post_start(&self) -> bool {
        let Some(hook) = self.pod_container.post_start() else { return true };
        let sleep = Duration::from_secs(hook.sleep.as_ref().map_or(0, |sleep| sleep.seconds.unsigned_abs()));
        let result = self.run(hook, POST_START_TIMEOUT.saturating_add(sleep)).await;
        result.inspect_err(|error| self.warn("FailedPostStartHook", format!("PostStartHook failed: {error}"))).is_ok()
    }

    /// Runs the preStop hook for at most `grace`. A failure is recorded as an event.
    pub async fn pre_stop(&self, grace: Duration) {
        let Some(hook) = self.pod_container.pre_stop() else { return };
        let result = tokio::time::timeout(grace, self.run(hook, grace)).await;
        if let Err(error) = result.unwrap_or_else(|_| Err("it did not finish within the grace period".into())) {
            self.warn("FailedPreStopHook", format!("PreStopHook failed: {error}"));
        }
    }

    async fn run(&self, hook: &LifecycleHandler, timeout: Duration) -> Result<(), String> {
        let action = HookAction::of_hook(hook, self.container(), self.address)?;
        let result = action.run(&self.context.cri, self.id, timeout).await;
        // As upstream, since kubelets before 1.26 ignored a hook's scheme.
        if let (Err(error), HookAction::HttpHook(get)) = (&result, &action)
            && error.ends_with(PLAIN_RESPONSE)
            && HookAction::HttpHook(get.without_tls()).run(&self.context.cri, self.id, timeout).await.is_ok()
        {
            let host = get.url.authority();
            self.warn(
                "LifecycleHTTPFallback",
                format!("request to HTTPS lifecycle hook {host} got HTTP response, retry with HTTP succeeded"),
            );
            return Ok(());
        }
        result
    }

    fn container(&self) -> &Container {
        &self.pod_container.container
    }

    fn warn(&self, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(self.pod, Some(&self.container().name)), Warning, reason, message);
    }
}

/// Runs a container's preStop hook, and then stops it.
pub async fn kill(
    context: &Context,
    pod: &Pod,
    pod_container: Option<&PodContainer>,
    id: &str,
    grace: Duration,
    address: Option<IpAddr>,
) -> Result<()> {
    let began = Instant::now();
    if let Some(pod_container) = pod_container.filter(|_| !grace.is_zero()) {
        HookTarget { context, pod, pod_container, id, address }.pre_stop(grace).await;
    }
    stop(context, id, grace, began).await
}

/// Sends a container its stop signal, and SIGKILL at the end of the grace period that `began` then.
pub async fn stop(context: &Context, id: &str, grace: Duration, began: Instant) -> Result<()> {
    // Even if the hook used up the grace period, the container gets a moment to handle its stop signal.
    let left = grace.saturating_sub(Duration::from_secs(began.elapsed().as_secs())).max(MIN_GRACE_PERIOD.min(grace));
    ignore_not_found(context.cri.stop_container(id, left).await)
}

/// Removes an exited container with its logs and termination message, with which a crash loop would otherwise fill the disk.
pub async fn remove_container(context: &Context, pod: &Pod, instance: &ContainerInstance) -> Result<()> {
    let request = cri::RemoveContainerRequest { container_id: instance.id.clone() };
    ignore_not_found(context.cri.remove_container(&instance.id, request).await)?;
    crate::logs::unlink(&context.config, pod, &instance.name, &instance.id);
    let log = Path::new(&instance.log_path);
    let message_file = termination_message::host_path(&context.config, spec::uid(pod), &instance.name, instance.attempt);
    for file in crate::logs::old_files(log).unwrap_or_default().iter().map(AsRef::as_ref).chain([log, &message_file]) {
        // A file that is left here is removed with the pod.
        let _ = std::fs::remove_file(file);
    }
    Ok(())
}

/// Removes a sandbox that has been stopped.
pub async fn remove_sandbox(context: &Context, id: &str) -> Result<()> {
    ignore_not_found(context.cri.remove_pod_sandbox(id, cri::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() }).await)
}

/// Removes a finished pod's containers, sandboxes and logs.
pub async fn remove_containers_and_logs(context: &Context, pod: &Pod, observed: &Observed) -> Result<()> {
    for instance in &observed.containers {
        remove_container(context, pod, instance).await?;
    }
    for sandbox in &observed.sandboxes {
        remove_sandbox(context, &sandbox.id).await?;
    }
    let logs = context.config.pod_log_dir(spec::namespace(pod), spec::name(pod), spec::uid(pod));
    let failed = Error::io("remove", &logs);
    let removed = tokio::task::spawn_blocking(move || volumes::remove_tree(&logs)).await;
    if let Err(error) = removed.unwrap_or_else(|error| Err(error.into())).map_err(failed) {
        tracing::warn!(pod = spec::display(pod), %error, "failed to remove a pod's logs");
    }
    Ok(())
}
