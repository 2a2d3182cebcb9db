//! The scheduler in a server: its writes to claims and volumes under its own identity, its configuration file, and an extender.

mod devices;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, ServiceAccount};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tricorn_e2e::{SingleServer, until};

const DEADLINE: Duration = Duration::from_secs(60);
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

async fn create<K: Resource + Clone + Serialize + DeserializeOwned + std::fmt::Debug>(api: &Api<K>, object: Value) -> K {
    api.create(&PostParams::default(), &serde_json::from_value(object).unwrap()).await.unwrap()
}

fn volume(name: &str, class: &str, node: &str, claim_ref: &Value) -> Value {
    let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": [node]}]}]);
    json!({"metadata": {"name": name}, "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "local": {"path": "/mnt/disk"}, "claimRef": claim_ref, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_are_bound_on_the_node_of_their_first_pod() {
    let server = SingleServer::start().await;
    let client = server.client().await;
    let (pods, claims) = (Api::<Pod>::default_namespaced(client.clone()), Api::<PersistentVolumeClaim>::default_namespaced(client.clone()));
    let (volumes, classes) = (Api::<PersistentVolume>::all(client.clone()), Api::<StorageClass>::all(client.clone()));
    for name in ["w1", "w2"] {
        let node = json!({"metadata": {"name": name, "labels": {"host": name}}, "status": {"allocatable": {"pods": "10"}}});
        create(&Api::<Node>::all(client.clone()), node).await;
    }
    until("the service account exists", DEADLINE, async || Api::<ServiceAccount>::default_namespaced(client.clone()).get("default").await)
        .await;

    // Each pod is created before its claim, and each claim before its class.
    for (name, provisioner) in [("static", "kubernetes.io/no-provisioner"), ("dynamic", "example.com/test")] {
        let spec = json!({"containers": [{"name": "a", "image": "a"}], "tolerations": [{"operator": "Exists"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]});
        create(&pods, json!({"metadata": {"name": name}, "spec": spec})).await;
        let spec = json!({"storageClassName": name, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        create(&claims, json!({"metadata": {"name": name}, "spec": spec})).await;
        create(&classes, json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer"}))
            .await;
    }
    let node_of = async |name: &str| pods.get(name).await.unwrap().spec.unwrap().node_name.ok_or("it has no node");
    let selected = async || claims.get("dynamic").await.unwrap().annotations().get(SELECTED_NODE).cloned().ok_or("it has no annotation");

    create(&volumes, volume("disk", "static", "w2", &Value::Null)).await;
    assert_eq!(until("the pod follows the free volume", DEADLINE, async || node_of("static").await).await, "w2");

    // The test acts as a provisioner that refuses the first node.
    until("a node is selected", DEADLINE, &selected).await;
    let refusal = Patch::Merge(json!({"metadata": {"annotations": {SELECTED_NODE: null}}}));
    let claim = claims.patch("dynamic", &PatchParams::default(), &refusal).await.unwrap();
    let node = until("a node is selected again", DEADLINE, &selected).await;
    assert!(node_of("dynamic").await.is_err(), "the pod must wait for its volume");
    create(&volumes, volume("provisioned", "dynamic", &node, &json!(claim.object_ref(&())))).await;
    assert_eq!(until("the pod is bound", DEADLINE, async || node_of("dynamic").await).await, node);
    let conditions = pods.get("dynamic").await.unwrap().status.unwrap().conditions.unwrap();
    assert!(conditions.iter().any(|condition| condition.type_ == "PodScheduled" && condition.status == "True"), "{conditions:?}");
}

/// An extender that accepts only the node `w2`, and binds pods itself. Returns its URL.
async fn start_extender(client: Arc<OnceLock<kube::Client>>) -> String {
    let filter = async || Json(json!({"NodeNames": ["w2"]}));
    let bind = async |State(client): State<Arc<OnceLock<kube::Client>>>, Json(request): Json<Value>| {
        let metadata = json!({"name": request["PodName"], "uid": request["PodUID"], "annotations": {"bound-by": "extender"}});
        let binding =
            json!({"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"kind": "Node", "name": request["Node"]}});
        let (pods, name) = (Api::<Pod>::default_namespaced(client.get().unwrap().clone()), request["PodName"].as_str().unwrap());
        pods.create_subresource::<Value, Value>("binding", name, &PostParams::default(), &binding).await.unwrap();
        Json(json!({}))
    };
    let routes = Router::new().route("/filter", post(filter)).route("/bind", post(bind)).with_state(client);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, routes).into_future());
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_profiles_and_an_extender_decide_where_pods_go() {
    let guide = include_str!("../../../docs/scheduler-profiles.md");
    let profiles = guide.split_once("```yaml\n").unwrap().1.split_once("```").unwrap().0;
    let for_extender = Arc::new(OnceLock::new());
    let extenders = json!([{"urlPrefix": start_extender(for_extender.clone()).await, "filterVerb": "filter", "bindVerb": "bind",
        "nodeCacheCapable": true, "managedResources": [{"name": "example.com/gpu", "ignoredByScheduler": true}]}]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("{profiles}extenders: {extenders}\n")).unwrap();
    let server = SingleServer::with(&[&format!("--scheduler-config={}", file.path().display())]).await;
    let client = server.client().await;
    for_extender.get_or_init(|| client.clone());
    for name in ["w1", "w2"] {
        let node = json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": "8", "pods": "10"}}});
        create(&Api::<Node>::all(client.clone()), node).await;
    }
    until("the service account exists", DEADLINE, async || Api::<ServiceAccount>::default_namespaced(client.clone()).get("default").await)
        .await;
    let pods = Api::<Pod>::default_namespaced(client);
    let place = async |name: &str, scheduler: &str, limits: Value, affinity: Value| {
        let spec = json!({"schedulerName": scheduler, "affinity": affinity, "tolerations": [{"operator": "Exists"}],
            "containers": [{"name": "a", "image": "a", "resources": {"limits": limits}}]});
        create(&pods, json!({"metadata": {"name": name}, "spec": spec})).await;
        until("the pod is bound", DEADLINE, async || pods.get(name).await.unwrap().spec.unwrap().node_name.ok_or("it has no node")).await
    };

    let terms = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["w2"]}]}]);
    let on_w2 = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
    assert_eq!(place("first", "default-scheduler", json!({"cpu": "2"}), on_w2).await, "w2");
    assert_eq!(place("packed", "bin-packing", json!({"cpu": "1"}), Value::Null).await, "w2");
    assert_eq!(place("spread", "default-scheduler", json!({"cpu": "1"}), Value::Null).await, "w1");
    assert_eq!(place("extended", "default-scheduler", json!({"example.com/gpu": "1"}), Value::Null).await, "w2");
    assert!(pods.get("extended").await.unwrap().annotations().contains_key("bound-by"));
}
