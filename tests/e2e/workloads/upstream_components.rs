//! Upstream's scheduler, controller manager, kube-proxy and kubelet in the place of Tricorn's.

mod guide;

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Api;
use kube::api::Patch;
use serde_json::{Value, json};
use tricorn_e2e::{SingleServer, TestCluster, binary, run, until, upstream};
use tricorn_testbed::CLIENT;

use super::guestbook::{Guestbook, run_example};
use guide::Guide;

const TIMEOUT: Duration = Duration::from_secs(60);
const SCHEDULER: &str = "kube-scheduler";
const CONTROLLERS: &str = "kube-controller-manager";

#[tokio::test(flavor = "multi_thread")]
async fn built_in_components_stay_off_while_disabled_or_while_upstream_holds_their_lease() {
    let mut server = SingleServer::start().await;
    let client = server.client().await;
    let leases = Api::<Lease>::namespaced(client.clone(), "kube-system");
    let (pods, classes) = (Api::<Pod>::default_namespaced(client.clone()), Api::<StorageClass>::all(client.clone()));
    let wait_for = async |name: &str, holder: Option<&str>, status: u8| {
        until(&format!("{name} is held by {holder:?} and has the status {status}"), TIMEOUT, async || {
            let found = leases.get(name).await.map_err(|error| error.to_string())?.spec.unwrap().holder_identity;
            let metrics = client.request_text(http::Request::get("/metrics").body(Vec::new()).unwrap()).await.unwrap();
            let has_status = metrics.contains(&format!("leader_election_master_status{{name=\"{name}\"}} {status}"));
            if has_status && found.as_deref() == holder { Ok(()) } else { Err(format!("the holder is {found:?}")) }
        })
        .await;
    };
    let set_scheduler_lease = async |spec: Value| {
        leases.patch(SCHEDULER, &Default::default(), &Patch::Merge(json!({"spec": spec}))).await.unwrap();
    };
    wait_for(SCHEDULER, Some("a"), 1).await;
    wait_for(CONTROLLERS, Some("a"), 1).await;

    server.restart(&["--disable=scheduler,controllers"]).await;
    wait_for(SCHEDULER, None, 0).await;
    wait_for(CONTROLLERS, None, 0).await;
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": labels}, "template": template}});
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    deployments.create(&Default::default(), &serde_json::from_value(deployment).unwrap()).await.unwrap();
    // The signer and the local-path provisioner still run.
    run(binary(), &["kubeconfig", "--user", "system:kube-controller-manager"], &[("KUBECONFIG", &server.kubeconfig())]).await.ok();
    until("the class local-path exists", TIMEOUT, async || classes.get("local-path").await).await;
    assert_eq!(deployments.get("web").await.unwrap().status.and_then(|status| status.observed_generation), None);

    let holder = "host_0b6f6c1e-5b1d-4c57-9a0e-3f2d8c7b6a59";
    set_scheduler_lease(json!({"holderIdentity": holder, "leaseDurationSeconds": 3600})).await;
    server.restart(&[]).await;
    wait_for(CONTROLLERS, Some("a"), 1).await;
    let first_pod = async || pods.list(&Default::default()).await.unwrap().items.pop().ok_or("no pod");
    until("the controllers create a pod", TIMEOUT, first_pod).await;
    wait_for(SCHEDULER, Some(holder), 0).await;
    assert_eq!(first_pod().await.unwrap().status.unwrap().conditions, None);
    assert!(server.log().contains("another program holds the Lease"));

    set_scheduler_lease(json!({"leaseDurationSeconds": 1})).await;
    wait_for(SCHEDULER, Some("a"), 1).await;
    until("the scheduler tries the pod", TIMEOUT, async || first_pod().await?.status.unwrap().conditions.ok_or("no condition")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn the_example_answers_with_kube_scheduler() {
    run_example_with(&["scheduler"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn the_example_answers_with_kube_controller_manager() {
    run_example_with(&["controllers"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn the_example_answers_with_kube_proxy() {
    run_example_with(&["proxy"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn the_example_answers_with_kubelet() {
    run_example_with(&["kubelet"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn the_example_answers_with_all_four() {
    run_example_with(&["scheduler", "controllers", "proxy", "kubelet"]).await;
}

/// Swaps `parts` in as the guide says, installs the example chart, and writes and reads a row through the worker's node port.
async fn run_example_with(parts: &[&str]) {
    let (Some(kubelet), Some(helm)) = (upstream("kubelet").await, upstream("helm").await) else { return };
    let disabled = parts.iter().filter(|part| **part != "kubelet").map(ToString::to_string).collect();
    let Some(cluster) = TestCluster::start(|config| (config.servers, config.workers, config.disabled) = (1, 1, disabled)).await else {
        return;
    };
    let diagnostics = cluster.dump_on_failure();
    let guide = Guide::new(&cluster, kubelet.parent().unwrap()).await;
    for (part, program) in [("scheduler", SCHEDULER), ("controllers", CONTROLLERS)] {
        if parts.contains(&part) {
            guide.start("s1", program).await;
            cluster.until_output(&format!("-n kube-system get lease {program} -o jsonpath={{.spec.holderIdentity}}"), &["s1_"]).await;
        }
    }
    guide.run("s1", "--user system:kube-proxy").await;
    if parts.contains(&"proxy") {
        guide.start("w1", "kube-proxy").await;
    }
    cluster.testbed.node_ready("w1", true).await.unwrap();
    if parts.contains(&"kubelet") {
        join_kubelet(&cluster, &guide).await;
        pods_of_both_nodes_reach_each_other(&cluster).await;
        // The whole chart then runs on upstream's kubelet.
        cluster.kubectl("cordon w1").await.ok();
        for name in ["data", "dumps"] {
            create_local_volume(&cluster, name, &cluster.scratch(name)).await;
        }
    }

    run_example(&cluster, &helm).await;

    let guestbook = Guestbook::through(&cluster, "w1");
    guestbook.write("swapped").await;
    assert!(guestbook.messages().await.iter().any(|message| message == "swapped"));
    cluster.until_output("-n guestbook logs statefulset/guestbook-database", &["ready to accept connections"]).await;
    let rules = cluster.on("w1", "iptables-save").await.ok();
    assert_eq!(rules.contains("written by the Tricorn proxy"), !parts.contains(&"proxy"), "{rules}");
    guide.finish().await;
    drop(diagnostics);
    cluster.down().await;
}

async fn join_kubelet(cluster: &TestCluster, guide: &Guide<'_>) {
    guide.start_containerd().await;
    guide.run("s1", "kubelet-bootstrap").await;
    guide.run("s1", "bootstrap-token").await;
    guide.start(CLIENT, "kube-proxy").await;
    guide.start(CLIENT, "kubelet").await;
    let request = cluster.until_output("get csr --field-selector spec.signerName=kubernetes.io/kubelet-serving -o name", &["csr-"]).await;
    cluster.kubectl(&format!("certificate approve {request}")).await.ok();
    cluster.until_output("get nodes -o name", &[CLIENT]).await;
    guide.run(CLIENT, "ip route").await;
    cluster.kubectl(&format!("wait node {CLIENT} --for condition=Ready --timeout 50s")).await.ok();
}

/// This needs `exec`, DNS, the Service rules and the routes of both nodes.
async fn pods_of_both_nodes_reach_each_other(cluster: &TestCluster) {
    cluster.until_output("get serviceaccounts", &["default"]).await;
    for node in ["w1", CLIENT] {
        let overrides = json!({"spec": {"nodeName": node}});
        cluster.kubectl(&format!("run on-{node} --image tricorn.local/web:v1 --overrides {overrides} --expose --port 8080")).await.ok();
    }
    for (from, to) in [("w1", CLIENT), (CLIENT, "w1")] {
        cluster.until_output(&format!("exec on-{from} -- timeout 5 wget -qO- on-{to}:8080/hostname"), &[&format!("on-{to}")]).await;
    }
}

/// Upstream's kubelet creates no `local-path` volumes.
async fn create_local_volume(cluster: &TestCluster, name: &str, dir: &Path) {
    std::fs::create_dir(dir).unwrap();
    let on_node = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [CLIENT]}]});
    let spec = json!({
        "storageClassName": "local-path", "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "local": {"path": dir}, "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
    });
    cluster
        .apply(&json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}).to_string())
        .await
        .ok();
}
