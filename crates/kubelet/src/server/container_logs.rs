//! `GET /containerLogs/NAMESPACE/POD/CONTAINER`, which serves `kubectl logs`.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use k8s_openapi::api::core::v1::{ContainerState, Pod};
use k8s_openapi::jiff::Timestamp;
use tokio_stream::wrappers::ReceiverStream;
use tricorn_proto::cri;

use super::error::HttpError;
use super::{QueryPairs, ServerState};
use crate::cri::Cri;
use crate::logs::{self, LogOptions};
use crate::pod::spec;
use crate::{pod_manager, stats};

/// Parts of a log that are read ahead of the client.
const READ_AHEAD_PARTS: usize = 2;

pub(super) async fn get(
    State(state): State<ServerState>,
    Path((namespace, pod_name, container)): Path<(String, String, String)>,
    Query(query): Query<QueryPairs>,
) -> Result<Response, HttpError> {
    let bad_request = |message| HttpError(StatusCode::BAD_REQUEST, message);
    let (options, previous) = parse_options(query).map_err(bad_request)?;
    let worker = pod_manager::find(&state.pods, &namespace, &pod_name).and_then(|pod| state.pods.lock().get(spec::uid(&pod)).cloned());
    let pod = worker.ok_or_else(|| HttpError::not_found(format!("pod \"{pod_name}\" does not exist")))?.local_pod();
    if !spec::all_containers(&pod).iter().any(|pod_container| pod_container.container.name == container) {
        return Err(HttpError::not_found(format!("container \"{container}\" not found in pod \"{pod_name}\"")));
    }
    let qualified_id = choose_instance(&pod, &container, previous).map_err(bad_request)?;
    let id = qualified_id.rsplit('/').next().unwrap_or_default().to_owned();
    let path = match runtime_status(&state.context.cri, &id).await {
        // Upstream too sends this text in place of the log, and clients look for it.
        Err(error) if error.is_runtime_not_found() => {
            return Ok(format!("unable to retrieve container logs for {qualified_id}").into_response());
        }
        status => status?.log_path,
    };
    let open =
        move |_: &_| logs::Reader::open(path.clone().into(), options).map_err(|error| format!("failed to open log file {path:?}: {error}"));
    let reader = stats::blocking(&state.context, open).await.map_err(bad_request)?;
    let is_running: logs::IsRunning = Box::new(move || {
        let (cri, id) = (state.context.cri.clone(), id.clone());
        Box::pin(async move { runtime_status(&cri, &id).await.is_ok_and(|status| status.state() == cri::ContainerState::ContainerRunning) })
    });
    let (sender, parts) = tokio::sync::mpsc::channel(READ_AHEAD_PARTS);
    // The task ends when the client disconnects, which closes the channel.
    tokio::spawn(reader.send(is_running, sender));
    Ok(([(header::CONTENT_TYPE, "text/plain")], Body::from_stream(ReceiverStream::new(parts))).into_response())
}

/// Returns the options, and whether the log of the previous instance is requested.
fn parse_options(query: QueryPairs) -> Result<(LogOptions, bool), String> {
    let (mut options, mut previous) = (LogOptions::default(), false);
    for (key, value) in query {
        let invalid = || format!("{value:?} is not a valid value of {key}");
        let number = || value.parse::<usize>().map_err(|_| invalid());
        let is_true = value != "0" && !value.eq_ignore_ascii_case("false");
        match key.as_str() {
            "follow" => options.follow = is_true,
            "previous" => previous = is_true,
            "timestamps" => options.timestamps = is_true,
            "tail" if value == "all" => options.tail = None,
            "tail" | "tailLines" => options.tail = Some(number()?),
            "limitBytes" => options.limit_bytes = Some(number()?),
            "sinceTime" => options.since = Some(value.parse().map_err(|_| invalid())?),
            "sinceSeconds" => options.since = Timestamp::now().checked_sub(Duration::from_secs(number()? as u64)).ok(),
            "stream" => options.stream = Some(value.to_ascii_lowercase()).filter(|stream| stream != "all"),
            _ => {}
        }
    }
    Ok((options, previous))
}

/// The ID of the instance whose log is meant, as `RUNTIME://ID`. While a container waits for a restart, that is its last instance.
fn choose_instance<'a>(pod: &'a Pod, container: &str, previous: bool) -> Result<&'a str, String> {
    let subject = format!("container \"{container}\" in pod \"{}\"", spec::name(pod));
    let lists = pod.status.iter().flat_map(|it| [&it.container_statuses, &it.init_container_statuses, &it.ephemeral_container_statuses]);
    let status = lists.flatten().flatten().find(|status| status.name == container).ok_or_else(|| format!("{subject} is not available"))?;
    let terminated_id =
        |state: &'a Option<ContainerState>| state.as_ref()?.terminated.as_ref()?.container_id.as_deref().filter(|id| !id.is_empty());
    let last_id = terminated_id(&status.last_state);
    if previous {
        return last_id.ok_or_else(|| format!("previous terminated {subject} not found"));
    }
    let running_id = status.state.as_ref().and_then(|state| state.running.as_ref()).and(status.container_id.as_deref());
    running_id.or(terminated_id(&status.state)).or(last_id).ok_or_else(|| {
        match status.state.as_ref().and_then(|state| state.waiting.as_ref()).map(|waiting| waiting.reason.as_deref().unwrap_or_default()) {
            Some("ErrImagePull") => format!("{subject} is waiting to start: image can't be pulled"),
            Some("ImagePullBackOff") => format!("{subject} is waiting to start: trying and failing to pull image"),
            Some(reason) => format!("{subject} is waiting to start: {reason}"),
            None => format!("{subject} is terminated"),
        }
    })
}

async fn runtime_status(cri: &Cri, id: &str) -> crate::Result<cri::ContainerStatus> {
    let request = cri::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
    Ok(cri.container_status(id, request).await?.status.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_instance_is_chosen_by_the_containers_status() {
        let (running, waiting) = (json!({"running": {}}), json!({"waiting": {"reason": "ErrImagePull"}}));
        let ended = |id| json!({"terminated": {"exitCode": 1, "containerID": id}});
        let none = "previous terminated container \"c\" in pod \"p\" not found";
        for (state, last_state, expected) in [
            (&running, ended("old"), ["new", "old"]),
            (&waiting, ended("old"), ["old", "old"]),
            (&ended("ended"), json!({}), ["ended", none]),
            (&ended(""), json!({}), ["container \"c\" in pod \"p\" is terminated", none]),
            (&waiting, json!({}), ["container \"c\" in pod \"p\" is waiting to start: image can't be pulled", none]),
        ] {
            let status = json!({"name": "c", "containerID": "new", "state": state, "lastState": last_state});
            let pod =
                serde_json::from_value(json!({"metadata": {"name": "p"}, "status": {"ephemeralContainerStatuses": [status]}})).unwrap();
            assert_eq!(
                [false, true].map(|previous| choose_instance(&pod, "c", previous).map_or_else(|error| error, str::to_owned)),
                expected
            );
        }
    }
}
