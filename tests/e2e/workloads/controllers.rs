//! The controllers as the server wires them: identities, the leader's Leases and metrics. Their behaviour is tested in their crate.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use serde_json::json;
use std::time::Duration;
use tricorn_e2e::{SingleServer, until};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn controllers_act_within_their_roles_and_report_metrics() {
    let server = SingleServer::start().await;
    let client = server.client().await;
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": labels}, "template": template}});
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    deployments.create(&Default::default(), &serde_json::from_value(deployment).unwrap()).await.unwrap();

    let pods = Api::<Pod>::default_namespaced(client.clone());
    until("the pod is created", TIMEOUT, async || pods.list(&Default::default()).await.unwrap().items.pop().ok_or("no pod")).await;
    let leases = Api::<Lease>::namespaced(client.clone(), "kube-system");
    for name in ["kube-controller-manager", "kube-scheduler"] {
        let lease = until("the leader has its Lease", TIMEOUT, async || leases.get(name).await).await;
        assert_eq!(lease.spec.unwrap().holder_identity.as_deref(), Some("a"));
    }
    let metrics = client.request_text(http::Request::get("/metrics").body(Vec::new()).unwrap()).await.unwrap();
    let adds = metrics.lines().find_map(|line| line.strip_prefix(r#"workqueue_adds_total{name="deployment"} "#));
    assert!(adds.unwrap().parse::<u64>().unwrap() > 0);

    // Without its binding a controller can do nothing: it has no other privileges.
    let binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:controller:replicaset-controller";
    client.request_text(http::Request::delete(binding).body(Vec::new()).unwrap()).await.unwrap();
    let refusal = r#"User \"system:serviceaccount:kube-system:replicaset-controller\" cannot"#;
    until("the controller is refused", TIMEOUT, async || {
        pods.delete_collection(&Default::default(), &Default::default()).await.unwrap();
        server.log().contains(refusal).then_some(()).ok_or("no refusal in the log")
    })
    .await;
}
