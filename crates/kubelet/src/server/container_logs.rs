//! `GET /containerLogs/NAMESPACE/POD/CONTAINER`, which serves `kubectl logs`.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use k8s_openapi::jiff::Timestamp;
use tokio_stream::wrappers::ReceiverStream;
use tricorn_proto::cri;

use super::error::HttpError;
use super::{QueryPairs, ServerState};
use crate::cri::Cri;
use crate::logs::{self, LogOptions};
use crate::pod::spec;
use crate::pod_manager;

/// Lines of a log that are read ahead of the client.
const READ_AHEAD_LINES: usize = 32;

pub(super) async fn get(
    State(state): State<ServerState>,
    Path((namespace, pod_name, container)): Path<(String, String, String)>,
    Query(query): Query<QueryPairs>,
) -> Result<Response, HttpError> {
    let Some(pod) = pod_manager::find(&state.pods, &namespace, &pod_name) else {
        return Err(HttpError::not_found(format!("pod \"{pod_name}\" not found in namespace \"{namespace}\"")));
    };
    if !spec::all_containers(&pod).iter().any(|pod_container| pod_container.container.name == container) {
        return Err(HttpError::not_found(format!("container \"{container}\" not found in pod \"{pod_name}\"")));
    }
    let (options, previous) = parse_options(query);
    let id = choose_instance(&state, &pod, &container, previous).await?;
    let path = runtime_status(&state.context.cri, &id).await?.log_path;
    let is_running: logs::IsRunning = Box::new(move || {
        let (cri, id) = (state.context.cri.clone(), id.clone());
        Box::pin(async move { runtime_status(&cri, &id).await.is_ok_and(|status| status.state() == cri::ContainerState::ContainerRunning) })
    });
    let (sender, lines) = tokio::sync::mpsc::channel(READ_AHEAD_LINES);
    // The task ends when the client disconnects, which closes the channel.
    tokio::spawn(logs::send(path.into(), options, is_running, sender));
    Ok(([(header::CONTENT_TYPE, "text/plain")], Body::from_stream(ReceiverStream::new(lines))).into_response())
}

/// Returns the options, and whether the log of the previous instance is requested.
fn parse_options(query: QueryPairs) -> (LogOptions, bool) {
    let (mut options, mut previous) = (LogOptions::default(), false);
    for (key, value) in query {
        match key.as_str() {
            "follow" => options.follow = value == "true",
            "previous" => previous = value == "true",
            "timestamps" => options.timestamps = value == "true",
            "tailLines" => options.tail = value.parse().ok(),
            "limitBytes" => options.limit_bytes = value.parse().ok(),
            "sinceTime" => options.since = value.parse().ok(),
            "sinceSeconds" => options.since = Timestamp::now().checked_sub(Duration::from_secs(value.parse().unwrap_or_default())).ok(),
            "stream" => options.stream = Some(value.to_ascii_lowercase()).filter(|stream| stream != "all"),
            _ => {}
        }
    }
    (options, previous)
}

/// The ID of the container's current or previous instance.
async fn choose_instance(state: &ServerState, pod: &Pod, container: &str, previous: bool) -> Result<String, HttpError> {
    let instances = state.container_instances(spec::uid(pod), container).await?;
    let mut started = instances.into_iter().filter(|instance| instance.state != cri::ContainerState::ContainerCreated as i32);
    // While a container waits for a restart, its newest instance is also the previous one.
    let newest = started.next();
    let is_previous = newest.as_ref().is_some_and(|newest| last_terminated_id(pod, container).is_some_and(|id| id.ends_with(&newest.id)));
    let chosen = if previous && !is_previous { started.next() } else { newest };
    chosen.map(|instance| instance.id).ok_or_else(|| {
        let pod_name = spec::name(pod);
        let message = if previous {
            format!("previous terminated container \"{container}\" in pod \"{pod_name}\" not found")
        } else {
            format!("container \"{container}\" in pod \"{pod_name}\" is waiting to start: {}", waiting_reason(pod, container))
        };
        HttpError(StatusCode::BAD_REQUEST, message)
    })
}

async fn runtime_status(cri: &Cri, id: &str) -> crate::Result<cri::ContainerStatus> {
    let request = cri::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
    Ok(cri.container_status(id, request).await?.status.unwrap_or_default())
}

fn status_of<'a>(pod: &'a Pod, container: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    status.container_statuses.iter().chain(&status.init_container_statuses).flatten().find(|status| status.name == container)
}

fn waiting_reason<'a>(pod: &'a Pod, container: &str) -> &'a str {
    status_of(pod, container).and_then(|status| status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()).unwrap_or("ContainerCreating")
}

/// The id of the instance in a container's `lastState`.
fn last_terminated_id<'a>(pod: &'a Pod, container: &str) -> Option<&'a str> {
    status_of(pod, container)?.last_state.as_ref()?.terminated.as_ref()?.container_id.as_deref()
}
