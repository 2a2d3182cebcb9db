//! Graceful node shutdown: delays the host's shutdown until the pods have stopped.

mod logind;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::pod::execute;
use crate::pod::observed::Waiting;
use crate::pod::spec::{self, Role};
use crate::pod::worker::{Termination, WorkerHandle};
use logind::Logind;
use plan::Schedule;

const RECONNECT_INTERVAL: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the host is shutting down.
#[derive(Debug, Default)]
pub struct ShutdownManager {
    is_shutting_down: AtomicBool,
}

impl ShutdownManager {
    /// Whether a shutdown has begun. The node is then not ready, and starts no container.
    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Ordering::SeqCst)
    }

    /// Rejects a new pod during a shutdown.
    pub fn admit(&self) -> Result<(), Waiting> {
        if self.is_shutting_down() {
            return Err(Waiting { reason: "NodeShutdown".into(), message: "Pod was rejected as the node is shutting down.".into() });
        }
        Ok(())
    }
}

/// Waits for a shutdown of the host, until cancelled.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    if context.config.shutdown_grace_period.is_zero() {
        return;
    }
    let following = async {
        let mut is_logged = false;
        loop {
            let bus = zbus::connection::Builder::system();
            let Err(error) = async { follow(&context, Logind::connect(bus).await?, Path::new(logind::DROP_IN)).await }.await;
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!(%error, "systemd-logind is not available, so a shutdown of the host does not wait for pods");
            }
            sleep(RECONNECT_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(following).await;
}

/// Holds up each shutdown until the pods have stopped. Returns when the connection fails.
async fn follow(context: &Context, mut logind: Logind, drop_in: &Path) -> zbus::Result<std::convert::Infallible> {
    let wanted = Schedule::new(context.config.shutdown_grace_period, context.config.shutdown_grace_period_critical_pods);
    let schedule = wanted.within(logind.raise_max_delay(wanted.total(), drop_in).await?);
    let mut is_preparing = logind.is_preparing().await?;
    loop {
        // logind refuses an inhibitor during a shutdown.
        let mut inhibitor = None;
        if !is_preparing {
            set_shutting_down(context, false);
            inhibitor = Some(logind.inhibit().await?);
            logind.wait_for_preparing(true).await?;
        }
        set_shutting_down(context, true);
        let stopping = async {
            stop_pods(context, schedule).await;
            tracing::info!("the host's shutdown goes on");
            drop(inhibitor);
            std::future::pending().await
        };
        tokio::select! {
            cancelled = logind.wait_for_preparing(false) => cancelled?,
            () = stopping => {}
        }
        is_preparing = false;
    }
}

fn set_shutting_down(context: &Context, is_shutting_down: bool) {
    if context.shutdown.is_shutting_down.swap(is_shutting_down, Ordering::SeqCst) == is_shutting_down {
        return;
    }
    if is_shutting_down {
        tracing::info!("the host is shutting down; stopping the pods");
    } else {
        tracing::info!("the host's shutdown was cancelled");
        context.pods.lock().values().for_each(|handle| handle.wake());
    }
    context.node_status_changed.notify_one();
}

/// Stops the ordinary pods, then the critical ones, and waits for their statuses to be written.
async fn stop_pods(context: &Context, schedule: Schedule) {
    let handles: Vec<_> = context.pods.lock().values().cloned().collect();
    let handles: Vec<_> = handles.into_iter().filter(|handle| handle.is_active()).collect();
    let (critical, ordinary): (Vec<_>, Vec<_>) = handles.iter().partition(|handle| plan::is_critical(&handle.pod()));
    let mut stopped = Vec::new();
    for (group, period) in [(ordinary, schedule.ordinary), (critical, schedule.critical)] {
        let mut stopping = Box::pin(join_all(group.into_iter().map(|handle| stop_pod(context, handle, period))));
        // The containers that are killed at the end of the period still need a moment.
        if timeout(period, &mut stopping).await.is_err() {
            stopped.push(stopping);
        }
    }
    let reported = async {
        join_all(stopped).await;
        join_all(handles.iter().map(|handle| handle.status_written())).await;
    };
    if timeout(schedule.statuses, reported).await.is_err() {
        tracing::warn!("not all pods have stopped and reported their status before the shutdown");
    }
}

async fn stop_pod(context: &Context, handle: &WorkerHandle, period: Duration) {
    if plan::returns_after_reboot(&handle.pod()) {
        return stop_containers(context, handle, period).await;
    }
    handle.terminate(Termination {
        reason: "Terminated".into(),
        message: "Pod was terminated in response to imminent node shutdown.".into(),
        max_grace_period: Some(period),
        is_disruption: true,
    });
    handle.stopped().await;
}

/// Stops a pod's containers without ending the pod: sidecars last, in reverse order. Its worker restarts none during the shutdown.
async fn stop_containers(context: &Context, handle: &WorkerHandle, period: Duration) {
    let (pod, mut killed) = (handle.pod(), HashSet::new());
    let pod_containers = spec::all_containers(&pod);
    let deadline = Instant::now() + plan::grace_period(&pod, period);
    loop {
        let observed = handle.observed();
        let running = || observed.containers.iter().filter(|instance| instance.running());
        if running().next().is_none() {
            return;
        }
        let position = |name: &str| pod_containers.iter().position(|pod_container| pod_container.container.name == name);
        // `None` for a regular container, which sorts first.
        let rank = |name: &str| position(name).filter(|index| pod_containers[*index].role == Role::Sidecar).map(std::cmp::Reverse);
        let first = running().map(|instance| rank(&instance.name)).min();
        let due: Vec<_> = running().filter(|instance| Some(rank(&instance.name)) == first && killed.insert(instance.id.clone())).collect();
        let address = execute::pod_address(context, &pod, &observed);
        let grace = deadline.saturating_duration_since(Instant::now());
        let kills = due.into_iter().map(|instance| {
            let pod_container = position(&instance.name).map(|index| &pod_containers[index]);
            execute::kill(context, &pod, pod_container, &instance.id, grace, address)
        });
        for error in join_all(kills).await.into_iter().filter_map(Result::err) {
            tracing::warn!(pod = spec::display(&pod), %error, "failed to stop a container before the shutdown");
        }
        handle.wake();
        sleep(STOP_POLL_INTERVAL).await;
    }
}
