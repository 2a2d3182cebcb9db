//! Subscribes to containerd's task events, so that pod workers react at once when a container exits. Any other runtime is listed every
//! second instead: CRI's own event stream is optional, and off by default.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use containerd_client::services::v1::SubscribeRequest;
use containerd_client::services::v1::events_client::EventsClient;
use containerd_client::tonic::Request;
use prost::Message;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::api::{NAMESPACE, connect};
use crate::context::Context;

/// How often the containers are listed while there is no stream.
const RELIST_INTERVAL: Duration = Duration::from_secs(1);
const EXIT_TOPIC: &str = "/tasks/exit";
const OOM_TOPIC: &str = "/tasks/oom";

/// The fields that are needed from containerd's `TaskExit` and `TaskOOM` events.
#[derive(Clone, PartialEq, Message)]
struct TaskEvent {
    #[prost(string, tag = "1")]
    container_id: String,
    #[prost(string, tag = "2")]
    process: String,
}

/// An event for the pod manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// The container or sandbox has run out of memory.
    Changed(String),
    /// The container or sandbox has exited. CRI learns this from the same stream, and may briefly still report it as running.
    Exited(String),
    /// There is no stream, so events may have been lost.
    Interrupted,
}

/// Forwards events, and reconnects after errors, until cancelled.
pub async fn subscribe(context: Arc<Context>, events: mpsc::Sender<RuntimeEvent>, stop: CancellationToken) {
    let socket = context.config.runtime_socket();
    let forward = async {
        loop {
            if context.runtime.name == "containerd"
                && let Err(error) = stream(&socket, &events).await
            {
                tracing::debug!(error, "containerd's event stream failed; reconnecting");
            }
            tokio::time::sleep(RELIST_INTERVAL).await;
            // After the pause, so that the relist covers it.
            if events.send(RuntimeEvent::Interrupted).await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(forward).await;
}

async fn stream(socket: &Path, events: &mpsc::Sender<RuntimeEvent>) -> Result<(), String> {
    let channel = connect(socket).await.map_err(|error| error.to_string())?;
    let request =
        SubscribeRequest { filters: [EXIT_TOPIC, OOM_TOPIC].map(|topic| format!("namespace=={NAMESPACE},topic=={topic:?}")).into() };
    let mut stream =
        EventsClient::new(channel).subscribe(Request::new(request)).await.map_err(|status| status.message().to_owned())?.into_inner();
    while let Some(envelope) = stream.message().await.map_err(|status| status.message().to_owned())? {
        let Some(event) = envelope.event.and_then(|event| TaskEvent::decode(event.value.as_slice()).ok()) else { continue };
        let event = match envelope.topic.as_str() {
            // Probe and exec processes have exit events too.
            EXIT_TOPIC if event.process == event.container_id => RuntimeEvent::Exited(event.container_id),
            OOM_TOPIC => RuntimeEvent::Changed(event.container_id),
            _ => continue,
        };
        if events.send(event).await.is_err() {
            break;
        }
    }
    Ok(())
}
