//! A client that keeps writing while the cluster changes under it, and retries across the servers.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use kube::api::{Api, ListParams, ObjectMeta, PostParams};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tricorn_e2e::TestCluster;

/// The writer tries another server after this long.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// It gives up after this many attempts at one write.
const MAX_ATTEMPTS: usize = 6;
/// It connects again after this many writes, so that every phase sees handshakes.
const WRITES_PER_CONNECTION: usize = 5;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// The kubeconfig that server s1 keeps up to date, pointed at the forwarder, which takes the servers in turn.
pub fn current_kubeconfig(cluster: &TestCluster) -> String {
    let text = std::fs::read_to_string(cluster.testbed.dir().join("s1/kubeconfig")).unwrap();
    let mut config: Value = serde_saphyr::from_str(&text).unwrap();
    config["clusters"][0]["cluster"]["server"] = json!(format!("https://{}", cluster.testbed.api()));
    config.to_string()
}

async fn config_maps(cluster: &TestCluster) -> Api<ConfigMap> {
    Api::default_namespaced(kube::Client::try_from(client_config(&current_kubeconfig(cluster)).await).unwrap())
}

async fn client_config(kubeconfig: &str) -> kube::Config {
    kube::Config::from_custom_kubeconfig(serde_json::from_str(kubeconfig).unwrap(), &Default::default()).await.unwrap()
}

/// Creates ConfigMaps until `stop` is cancelled, and returns their names. Panics if a write fails on every attempt.
pub async fn write(cluster: &TestCluster, stop: &CancellationToken) -> BTreeSet<String> {
    let (mut names, mut api) = (BTreeSet::new(), config_maps(cluster).await);
    while stop.run_until_cancelled(tokio::time::sleep(WRITE_INTERVAL)).await.is_some() {
        let name = format!("write-{}", names.len());
        let object = ConfigMap { metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() }, ..ConfigMap::default() };
        for attempt in 1.. {
            if attempt > 1 || names.len().is_multiple_of(WRITES_PER_CONNECTION) {
                api = config_maps(cluster).await;
            }
            match tokio::time::timeout(ATTEMPT_TIMEOUT, api.create(&PostParams::default(), &object)).await {
                Ok(Ok(_)) => break,
                Ok(Err(kube::Error::Api(status))) if status.code == 409 => break,
                failure => {
                    assert!(attempt < MAX_ATTEMPTS, "{name}: {failure:?}");
                    eprintln!("retrying {name}: {failure:?}");
                }
            }
        }
        names.insert(name);
    }
    names
}

/// Checks that no acknowledged write is lost.
pub async fn assert_stored(cluster: &TestCluster, written: &BTreeSet<String>) {
    let stored = config_maps(cluster).await.list(&ListParams::default()).await.unwrap();
    let stored: BTreeSet<String> = stored.iter().map(ResourceExt::name_any).collect();
    eprintln!("{} writes", written.len());
    assert!(written.len() > 20 && written.is_subset(&stored), "{} writes, {} stored", written.len(), stored.len());
}
