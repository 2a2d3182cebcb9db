//! The rotation of the certificate authorities and the service account key, under load.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use kube::api::{Api, ListParams, ObjectMeta, PostParams};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tricorn_e2e::{CommandOutput, TestCluster, binary, run, until};
use tricorn_testbed::{kill, start};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The writer tries another server after this long.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// It gives up after this many attempts at one write.
const MAX_ATTEMPTS: usize = 6;
/// It connects again after this many writes, so that every phase sees handshakes.
const WRITES_PER_CONNECTION: usize = 5;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const IN_POD: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The kubeconfig that server s1 keeps up to date, pointed at the forwarder, which takes the servers in turn.
fn current_kubeconfig(cluster: &TestCluster) -> String {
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
async fn write(cluster: &TestCluster, stop: &CancellationToken) -> BTreeSet<String> {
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

async fn rotate_keys(cluster: &TestCluster, action: &str) -> CommandOutput {
    run(binary(), &["certs", "rotate-keys", action], &[("KUBECONFIG", &cluster.testbed.kubeconfig())]).await
}

async fn whoami(kubeconfig: &Path) -> CommandOutput {
    run("kubectl", &["auth", "whoami", "--request-timeout=10s"], &[("KUBECONFIG", kubeconfig)]).await
}

/// A client like a pod's that has loaded the CA of `kubeconfig`, and uses `token`.
fn with_token(cluster: &TestCluster, kubeconfig: &str, name: &str, token: &str) -> PathBuf {
    let mut config: Value = serde_json::from_str(kubeconfig).unwrap();
    config["users"][0]["user"] = json!({"token": token.trim()});
    std::fs::write(cluster.scratch(name), config.to_string()).unwrap();
    cluster.scratch(name)
}

async fn until_secret_token(cluster: &TestCluster, other_than: &str) -> String {
    until("the Secret has a new token", TIMEOUT, async || {
        let token = cluster.kubectl("get secret robot -o go-template={{.data.token|base64decode}}").await.result()?;
        if token == other_than { Err("it is unchanged".to_owned()) } else { Ok(token) }
    })
    .await
}

async fn rotate(cluster: &TestCluster) {
    let (old, old_admin) = (current_kubeconfig(cluster), cluster.scratch("old-admin"));
    std::fs::write(&old_admin, &old).unwrap();
    let in_pod = async |file: &str| cluster.kubectl(&format!("exec bystander -- cat {IN_POD}/{file}")).await.result();
    let (old_ca, secret_token) = (in_pod("ca.crt").await.unwrap(), until_secret_token(cluster, "").await);
    let pod_token = in_pod("token").await.unwrap();
    let old_pod = with_token(cluster, &old, "old-pod", &pod_token);
    let old_secret = with_token(cluster, &old, "old-secret", &secret_token);
    let old_credentials = [old_admin, old_pod, old_secret];

    let started = rotate_keys(cluster, "start").await.ok();
    assert!(started.contains("All servers and workers use the new keys"), "{started}");
    let new_secret = with_token(cluster, &old, "new-secret", &until_secret_token(cluster, &secret_token).await);
    let renewed = until("the pod has a new token", TIMEOUT, async || {
        Some(in_pod("token").await?).filter(|token| *token != pod_token).ok_or_else(|| "it is unchanged".to_owned())
    });
    let new_pod = with_token(cluster, &old, "new-pod", &renewed.await);
    for kubeconfig in &old_credentials {
        whoami(kubeconfig).await.ok();
    }

    // One server misses the last phase, and catches up when it returns.
    std::fs::write(cluster.testbed.kubeconfig(), current_kubeconfig(cluster)).unwrap();
    kill(cluster.file(), "s3").await.unwrap();
    cluster.leader().await;
    rotate_keys(cluster, "finish").await.fails(1, &["the old keys are dropped", "Waiting for these servers: s3"]);
    std::fs::write(cluster.testbed.kubeconfig(), current_kubeconfig(cluster)).unwrap();
    start(cluster.file(), "s3").await.unwrap();
    until("s3 has dropped the old keys", TIMEOUT, async || rotate_keys(cluster, "finish").await.result()).await;

    for kubeconfig in &old_credentials {
        // The forwarder takes the servers in turn.
        for _ in 0..3 {
            let refused = whoami(kubeconfig).await.result().unwrap_err();
            assert!(!refused.contains("x509"), "the client still trusts the server: {refused}");
        }
    }
    for kubeconfig in [&new_pod, &new_secret] {
        whoami(kubeconfig).await.ok();
    }
    let read = |path: &str| std::fs::read_to_string(cluster.testbed.dir().join(path)).unwrap();
    let new_ca = read("s1/pki/ca.crt");
    assert!(new_ca != old_ca && new_ca.matches("BEGIN").count() == 1);
    until("everything trusts only the new CA", TIMEOUT, async || {
        let line = "get configmap -n kube-system extension-apiserver-authentication -o jsonpath={.data.client-ca-file}";
        let trusted = [in_pod("ca.crt").await?, cluster.kubectl(line).await.out, read("w1/pki/ca.crt"), read("s3/pki/ca.crt")];
        if trusted.iter().all(|pem| *pem == new_ca) { Ok(()) } else { Err(format!("{trusted:?}")) }
    })
    .await;
    assert_eq!(cluster.kubectl("get --raw /openid/v1/jwks").await.ok().matches("\"kid\"").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_keys_are_rotated_under_load_and_the_old_ones_are_refused() {
    let Some(cluster) = TestCluster::start(|config| config.workers = 1).await else { return };
    let diagnostics = cluster.dump_on_failure();
    cluster.until_output("get serviceaccounts", &["default"]).await;
    let metadata = json!({"name": "robot", "annotations": {"kubernetes.io/service-account.name": "default"}});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": "kubernetes.io/service-account-token"});
    cluster.apply(&secret.to_string()).await.ok();
    cluster.kubectl("run bystander --image=tricorn.local/busybox:1 --command -- sleep 3600").await.ok();
    cluster.kubectl("wait --for=condition=Ready pod/bystander --timeout=60s").await.ok();
    let container = async || cluster.kubectl("get pod bystander -o jsonpath={.status.containerStatuses[0].containerID}").await.ok();
    let (before, stop) = (container().await, CancellationToken::new());

    let (written, ()) = tokio::join!(write(&cluster, &stop), async {
        Box::pin(rotate(&cluster)).await;
        stop.cancel();
    });

    let stored = config_maps(&cluster).await.list(&ListParams::default()).await.unwrap();
    let stored: BTreeSet<String> = stored.iter().map(ResourceExt::name_any).collect();
    eprintln!("{} writes", written.len());
    assert!(written.len() > 20 && written.is_subset(&stored), "{} writes, {} stored", written.len(), stored.len());
    cluster.until_output("exec bystander -- echo reached", &["reached"]).await;
    assert_eq!(container().await, before);
    drop(diagnostics);
    cluster.down().await;
}
