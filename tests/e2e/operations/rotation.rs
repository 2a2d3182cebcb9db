//! The rotation of the certificate authorities and the service account key, under load.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tricorn_e2e::{CommandOutput, TestCluster, binary, run, until};
use tricorn_testbed::{kill, start};

use super::load::{assert_stored, current_kubeconfig, write};

const TIMEOUT: Duration = Duration::from_secs(60);
const IN_POD: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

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

    assert_stored(&cluster, &written).await;
    cluster.until_output("exec bystander -- echo reached", &["reached"]).await;
    assert_eq!(container().await, before);
    drop(diagnostics);
    cluster.down().await;
}
