//! Subscribes to containerd's task events, so that pod workers react at once when a container starts or exits. The pod manager's periodic
//! relist covers the events that are lost.

use std::path::Path;
use std::time::Duration;

use containerd_client::services::v1::SubscribeRequest;
use containerd_client::services::v1::events_client::EventsClient;
use containerd_client::tonic::Request;
use prost::Message;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::api::{NAMESPACE, connect};

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The fields that are needed from containerd's `TaskStart`, `TaskExit` and `TaskOOM` events. Only in `TaskExit` is field 2 a process ID.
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
    /// The container or sandbox has started, or has run out of memory.
    Changed(String),
    /// The container or sandbox has exited. CRI learns this from the same stream, and may briefly still report it as running.
    Exited(String),
    /// The stream was interrupted, so events may have been lost.
    Interrupted,
}

/// Forwards events, and reconnects after errors, until cancelled.
pub async fn subscribe(context: std::sync::Arc<crate::context::Context>, events: mpsc::Sender<RuntimeEvent>, stop: CancellationToken) {
    let socket = context.config.containerd_socket();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            result = stream(&socket, &events) => {
                if let Err(error) = result {
                    tracing::debug!(error, "containerd's event stream failed; reconnecting");
                }
            }
        }
        if events.send(RuntimeEvent::Interrupted).await.is_err() {
            return;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(RECONNECT_DELAY) => {}
        }
    }
}

async fn stream(socket: &Path, events: &mpsc::Sender<RuntimeEvent>) -> Result<(), String> {
    let channel = connect(socket).await.map_err(|error| error.to_string())?;
    let request = SubscribeRequest { filters: vec![format!(r#"namespace=={NAMESPACE},topic~="^/tasks/""#)] };
    let mut stream =
        EventsClient::new(channel).subscribe(Request::new(request)).await.map_err(|status| status.message().to_owned())?.into_inner();
    while let Some(envelope) = stream.message().await.map_err(|status| status.message().to_owned())? {
        if !matches!(envelope.topic.as_str(), "/tasks/start" | "/tasks/exit" | "/tasks/oom") {
            continue;
        }
        let Some(event) = envelope.event else { continue };
        let Ok(event) = TaskEvent::decode(event.value.as_slice()) else { continue };
        // Probe and exec processes have exit events too.
        if envelope.topic == "/tasks/exit" && event.process != event.container_id {
            continue;
        }
        let event = match envelope.topic.as_str() {
            "/tasks/exit" => RuntimeEvent::Exited(event.container_id),
            _ => RuntimeEvent::Changed(event.container_id),
        };
        if events.send(event).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}
