//! The leader dies while writes wait for a webhook.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config, ResourceExt};
use serde_json::{from_value, json};
use tokio::sync::RwLock;
use tricorn_bench::api::{ADMITTED_LABEL, Webhook};
use tricorn_e2e::{TestCluster, until};
use tricorn_testbed::{Mode, kill};

const TIMEOUT: Duration = Duration::from_secs(60);
const WRITES: usize = 10;

/// A client of one server that does not lead.
async fn follower(cluster: &TestCluster, leader: &str) -> Client {
    let address = cluster.status().await.hosts.into_iter().find(|host| host.name != leader).unwrap().address;
    let kubeconfig = Kubeconfig::read_from(cluster.testbed.kubeconfig()).unwrap();
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.unwrap();
    config.cluster_url = format!("https://{address}:6443").parse().unwrap();
    config.default_retry = false;
    config.try_into().unwrap()
}

fn map(name: &str) -> ConfigMap {
    from_value(json!({"metadata": {"name": name, "labels": {"hooked": "true"}}})).unwrap()
}

#[tokio::test]
async fn writes_under_admission_survive_the_leaders_death() {
    let Some(cluster) = TestCluster::start(|config| (config.mode, config.workers) = (Mode::Loopback, 0)).await else { return };
    let (gate, calls) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
    let (held, counted) = (gate.clone(), calls.clone());
    let delay = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        let held = held.clone();
        async move { drop(held.read().await) }
    };
    let webhook = Webhook::delayed_by(Ipv4Addr::LOCALHOST.into(), delay).await.unwrap();
    let leader = cluster.leader().await;
    let client = follower(&cluster, &leader).await;
    let configuration = json!({"metadata": {"name": "label"}, "webhooks": [{
        "name": "label.tricorn.example", "clientConfig": webhook.client_config(), "timeoutSeconds": 30, "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "objectSelector": {"matchLabels": {"hooked": "true"}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["CREATE"]}],
    }]});
    let params = PostParams::default();
    Api::<MutatingWebhookConfiguration>::all(client.clone()).create(&params, &from_value(configuration).unwrap()).await.unwrap();

    let maps = Api::<ConfigMap>::namespaced(client, "default");
    let closed = gate.write().await;
    let writes = join_all((0..WRITES).map(async |number| maps.create(&params, &map(&format!("during-{number}"))).await.unwrap()));
    let fault = async {
        until("all writes wait", TIMEOUT, async || Some(()).filter(|()| calls.load(Ordering::Relaxed) == WRITES).ok_or("some do not"))
            .await;
        kill(cluster.file(), &leader).await.unwrap();
        // A write that is sent to the dead leader is indeterminate, as in etcd, so the webhook answers only after the election.
        until("the follower reaches a new leader", TIMEOUT, async || maps.list(&ListParams::default()).await.map(drop)).await;
        drop(closed);
    };
    join(writes, fault).await;
    maps.create(&params, &map("after")).await.unwrap();

    let stored = maps.list(&ListParams::default().labels("hooked=true")).await.unwrap().items;
    assert!(stored.iter().all(|map| map.labels().contains_key(ADMITTED_LABEL)), "{stored:?}");
    assert_eq!((stored.len(), calls.load(Ordering::Relaxed)), (WRITES + 1, WRITES + 1));
    cluster.down().await;
}
