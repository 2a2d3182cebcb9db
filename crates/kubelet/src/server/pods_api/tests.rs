//! A gRPC client on the socket, with the pod manager and real workers behind it.

use serde_json::{Value, json};
use tonic::{Code, Streaming};
use tricorn_proto::pods::pods_client::PodsClient;
use tricorn_schema::protobuf;

use super::*;
use crate::pod_manager::tests::{Host, pod};
use crate::sources::fake_api::until;
use crate::testing;

const TIMEOUT: Duration = Duration::from_secs(20);

fn decode(raw: &[u8]) -> Value {
    if raw.is_empty() { Value::Null } else { protobuf::decode(&protobuf::wrap_in_envelope("v1", "Pod", raw)).unwrap() }
}

async fn next(watch: &mut Streaming<WatchPodsEvent>) -> Result<(EventType, Value), Status> {
    let event = tokio::time::timeout(TIMEOUT, watch.message()).await.unwrap()?.unwrap();
    Ok((event.r#type(), decode(&event.pod)))
}

/// Reads events up to the first that `is_awaited`, and returns its pod.
async fn skip_to(watch: &mut Streaming<WatchPodsEvent>, is_awaited: impl Fn(EventType, &Value) -> bool) -> Value {
    loop {
        let (kind, pod) = next(watch).await.unwrap();
        if is_awaited(kind, &pod) {
            return pod;
        }
    }
}

#[tokio::test]
async fn a_client_gets_lists_and_watches_the_pods() {
    let (host, stop) = (Host::new(), CancellationToken::new());
    host.api.put("pods", pod("a"));
    let kubelet = host.start().await;
    let server = tokio::spawn(run(kubelet.context.clone(), stop.clone()));
    let path = kubelet.context.config.kubelet_dir.join("pods-api/pods-api.sock");
    host.running("a").await;
    until("the pods are served", || path.exists() && kubelet.context.sources.is_synced()).await;
    let mut client = PodsClient::new(crate::runtime::api::connect(&path).await.unwrap());

    let [listed] = &client.list_pods(ListPodsRequest {}).await.unwrap().into_inner().pods[..] else { panic!("one pod runs") };
    assert_eq!(decode(listed)["status"]["phase"], "Running");
    let found = client.get_pod(GetPodRequest { pod_uid: "uid-a".into() }).await.unwrap().into_inner();
    assert_eq!(decode(&found.pod)["spec"]["containers"][0]["image"], "app:1");
    assert_eq!(client.get_pod(GetPodRequest { pod_uid: "other".into() }).await.unwrap_err().code(), Code::NotFound);

    let mut watch = client.watch_pods(WatchPodsRequest {}).await.unwrap().into_inner();
    assert_eq!([next(&mut watch).await.unwrap().0, next(&mut watch).await.unwrap().0], [EventType::Added, EventType::InitialSyncComplete]);
    host.api.put("pods", pod("b"));
    assert_eq!(skip_to(&mut watch, |kind, _| kind == EventType::Added).await["metadata"]["name"], "b");
    let mut labelled = host.running("b").await;
    labelled["metadata"]["labels"] = json!({"colour": "red"});
    host.api.put("pods", labelled);
    skip_to(&mut watch, |kind, pod| kind == EventType::Modified && pod["metadata"]["labels"]["colour"] == "red").await;
    host.api.delete("pods", "a");
    assert_eq!(skip_to(&mut watch, |kind, _| kind == EventType::Deleted).await["metadata"]["uid"], "uid-a");

    stop.cancel();
    kubelet.stop().await;
    while let Ok((kind, _)) = next(&mut watch).await {
        assert_ne!(kind, EventType::Deleted, "a stopping kubelet deletes no pod");
    }
    server.await.unwrap();
}

#[tokio::test]
async fn nothing_is_served_before_all_pods_are_known() {
    let root = tempfile::tempdir().unwrap();
    let context = testing::context(testing::config(root.path()), testing::unreachable_api());
    assert_eq!(current(&context).unwrap_err().code(), Code::FailedPrecondition);
}
