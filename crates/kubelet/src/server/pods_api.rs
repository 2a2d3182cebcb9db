//! The pods API: programs on the node get, list and watch its pods over gRPC, with the status that the kubelet last computed.
//!
//! Only root can reach the socket, so requests are not authenticated.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tricorn_proto::pods::pods_server::{self, PodsServer};
use tricorn_proto::pods::{EventType, GetPodRequest, GetPodResponse, ListPodsRequest, ListPodsResponse, WatchPodsEvent, WatchPodsRequest};

use super::socket;
use crate::context::Context;
use crate::pod::spec;
use crate::pod::worker::WorkerHandle;
use crate::stats;

const DIRECTORY: &str = "pods-api";
const SOCKET_NAME: &str = "pods-api.sock";
/// How long a stopping kubelet waits for its clients to disconnect.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Pods by UID.
type PodSet = BTreeMap<String, Arc<Pod>>;

/// Serves until `stop`.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    let directory = context.config.kubelet_dir.join(DIRECTORY);
    let Some(listener) = stop.run_until_cancelled(socket::listen(&directory, SOCKET_NAME)).await else { return };
    let connections = UnixListenerStream::new(listener).filter_map(|accepted| async {
        if accepted.is_err() {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
        accepted.is_ok().then_some(accepted)
    });
    let service = PodsServer::new(Service { context, stop: stop.clone() });
    let drained = async {
        stop.cancelled().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        () = drained => {}
        result = tonic::transport::Server::builder().serve_with_incoming_shutdown(service, connections, stop.cancelled()) => {
            if let Err(error) = result {
                tracing::warn!(%error, "failed to serve the pods API");
            }
        }
    }
}

struct Service {
    context: Arc<Context>,
    stop: CancellationToken,
}

#[tonic::async_trait]
impl pods_server::Pods for Service {
    type WatchPodsStream = BoxStream<'static, Result<WatchPodsEvent, Status>>;

    async fn list_pods(&self, _: Request<ListPodsRequest>) -> Result<Response<ListPodsResponse>, Status> {
        let pods = current(&self.context)?.values().map(|pod| encode(pod)).collect::<Result<_, _>>()?;
        Ok(Response::new(ListPodsResponse { pods }))
    }

    async fn get_pod(&self, request: Request<GetPodRequest>) -> Result<Response<GetPodResponse>, Status> {
        let uid = request.into_inner().pod_uid;
        let pod = current(&self.context)?.remove(&uid).ok_or_else(|| Status::not_found(format!("pod with UID {uid} not found")))?;
        Ok(Response::new(GetPodResponse { pod: encode(&pod)? }))
    }

    /// Sends the difference from what the client has, whenever it can take more. So a slow client needs no queue, and only skips states.
    async fn watch_pods(&self, _: Request<WatchPodsRequest>) -> Result<Response<Self::WatchPodsStream>, Status> {
        // Subscribed first, so that no change is missed.
        let changes = WatchStream::from_changes(self.context.pod_changes.subscribe());
        let (context, mut sent) = (self.context.clone(), current(&self.context)?);
        let mut initial = events(&PodSet::new(), &sent);
        initial.push(Ok(WatchPodsEvent { r#type: EventType::InitialSyncComplete.into(), pod: Bytes::new() }));
        let later = changes.map(move |()| {
            let before = std::mem::replace(&mut sent, current(&context)?);
            Ok::<_, Status>(stream::iter(events(&before, &sent)))
        });
        let stopping = stream::iter([Err(Status::unavailable("the kubelet is stopping"))]);
        let all = stream::iter(initial).chain(later.try_flatten()).take_until(self.stop.clone().cancelled_owned()).chain(stopping);
        Ok(Response::new(all.boxed()))
    }
}

/// The node's pods. Fails unless all are known, since a client would take the others for deleted.
fn current(context: &Context) -> Result<PodSet, Status> {
    let was_synced = context.sources.is_synced();
    let workers = stats::workers(context).into_iter().filter(|worker| !worker.is_removed());
    let pods = workers.map(|worker| reported(&worker)).map(|pod| (spec::uid(&pod).to_owned(), pod)).collect();
    // Checked again, because the workers of a stopping kubelet end although their pods go on.
    if was_synced && context.sources.is_synced() { Ok(pods) } else { Err(Status::failed_precondition("Kubelet is initializing")) }
}

/// A pod that this kubelet has not looked at yet is not ready, whatever the API says.
fn reported(worker: &WorkerHandle) -> Arc<Pod> {
    if worker.has_status() {
        return worker.local_pod();
    }
    let mut pod = worker.pod();
    let status = Arc::make_mut(&mut pod).status.get_or_insert_default();
    status.phase.get_or_insert_with(|| "Pending".to_owned());
    for ready in status.conditions.iter_mut().flatten().filter(|condition| condition.type_ == "Ready" && condition.status == "True") {
        "False".clone_into(&mut ready.status);
        ready.reason = Some("ContainersNotReady".to_owned());
        ready.message = Some("Kubelet is initializing pod containers".to_owned());
    }
    pod
}

/// The events that lead from one set to the other. A deleted pod has only its name, namespace and UID.
fn events(before: &PodSet, after: &PodSet) -> Vec<Result<WatchPodsEvent, Status>> {
    let event = |kind: EventType, pod: &Pod| Ok(WatchPodsEvent { r#type: kind.into(), pod: encode(pod)? });
    let deleted = before.iter().filter(|(uid, _)| !after.contains_key(*uid)).map(|(_, pod)| {
        let ObjectMeta { name, namespace, uid, .. } = pod.metadata.clone();
        event(EventType::Deleted, &Pod { metadata: ObjectMeta { name, namespace, uid, ..Default::default() }, ..Default::default() })
    });
    let changed = after.iter().filter_map(|(uid, pod)| match before.get(uid) {
        None => Some(event(EventType::Added, pod)),
        Some(old) if Arc::ptr_eq(old, pod) || old == pod => None,
        Some(_) => Some(event(EventType::Modified, pod)),
    });
    deleted.chain(changed).collect()
}

fn encode(pod: &Pod) -> Result<Bytes, Status> {
    let failed = |error: &dyn std::fmt::Display| Status::internal(format!("failed to encode the pod {}: {error}", spec::display(pod)));
    let object = serde_json::to_value(pod).map_err(|error| failed(&error))?;
    tricorn_schema::protobuf::encode_raw(&object).map(Bytes::from).map_err(|error| failed(&error))
}
