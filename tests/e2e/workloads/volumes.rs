//! Volumes on a real worker: the lifecycle of a `local-path` claim, ephemeral volumes, and mounts inside a ConfigMap.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tricorn_e2e::{TestCluster, until};

pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

fn claim_spec() -> Value {
    json!({"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Gi"}}})
}

/// A pod of user 1000 and group 2000.
pub(super) fn pod(name: &str, volumes: &Value, mounts: &Value) -> String {
    let container = json!({"name": "c", "image": "tricorn.local/busybox:1", "command": ["sleep", "3600"], "volumeMounts": mounts});
    let user = json!({"runAsUser": 1000, "fsGroup": 2000});
    let spec = json!({"terminationGracePeriodSeconds": 1, "securityContext": user, "containers": [container], "volumes": volumes});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

fn writer() -> String {
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    pod("writer", &volumes, &json!([{"name": "data", "mountPath": "/data", "subPath": "rows"}]))
}

/// Runs a script in a pod, as soon as that succeeds.
pub(super) async fn shell(cluster: &TestCluster, pod: &str, script: &str) -> String {
    until(script, TIMEOUT, async || cluster.kubectl_args(&["exec", pod, "--", "sh", "-ec", script]).await.result()).await
}

/// The directory of the volume that a claim is bound to.
async fn directory_of(cluster: &TestCluster, claim: &str) -> PathBuf {
    let volume = cluster.kubectl(&format!("get pvc {claim} -o jsonpath={{.spec.volumeName}}")).await.ok();
    cluster.kubectl(&format!("get pv {volume} -o jsonpath={{.spec.local.path}}")).await.ok().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn data_lives_as_long_as_its_claim() {
    let Some(cluster) = TestCluster::start(|config| (config.servers, config.workers) = (1, 1)).await else { return };
    let diagnostics = cluster.dump_on_failure();
    cluster.until_output("get storageclass", &["local-path (default)"]).await;
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": claim_spec()});
    cluster.apply(&claim.to_string()).await.ok();
    cluster.apply(&writer()).await.ok();
    tokio::join!(
        nested_and_ephemeral(&cluster),
        outgrown_and_expanded(&cluster),
        Box::pin(super::pod_certificates::issued_and_trusted(&cluster))
    );

    assert_eq!(shell(&cluster, "writer", "echo first > /data/row; sync; stat -c %u:%g /data/row").await, "1000:2000\n");
    let directory = directory_of(&cluster, "data").await;
    cluster.kubectl("delete pod writer").await.ok();

    // A directory that has vanished is reported, not created again.
    let aside = directory.with_extension("aside");
    std::fs::rename(&directory, &aside).unwrap();
    cluster.apply(&writer()).await.ok();
    cluster.until_output("get events --field-selector reason=FailedMount", &["does not exist on this node"]).await;
    assert!(!directory.exists());
    std::fs::rename(&aside, &directory).unwrap();
    assert_eq!(shell(&cluster, "writer", "cat /data/row").await, "first\n");

    // The volume outlives its claim while the node is down.
    tricorn_testbed::stop(cluster.file(), "w1", TIMEOUT).await.unwrap();
    cluster.kubectl("delete pod writer --force").await.ok();
    cluster.kubectl("delete pvc data").await.ok();
    cluster.until_output("get events --field-selector reason=VolumeFailedDelete", &["on node w1"]).await;
    assert!(directory.join("rows/row").exists());
    tricorn_testbed::start(cluster.file(), "w1").await.unwrap();
    until("all volumes are deleted", TIMEOUT, async || {
        let left = cluster.kubectl("get pv -o name").await.ok();
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
    assert_eq!(std::fs::read_dir(cluster.testbed.dir().join("w1/storage")).unwrap().count(), 0);
    drop(diagnostics);
    cluster.down().await;
}

/// A StatefulSet's pod is evicted for outgrowing its claim, and runs on with its data once the claim is expanded.
async fn outgrown_and_expanded(cluster: &TestCluster) {
    let script = "test -e /data/rows || dd if=/dev/zero of=/data/rows bs=1M count=3; exec sleep 3600";
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let container = json!({"name": "c", "image": "tricorn.local/busybox:1", "command": ["sh", "-c", script], "volumeMounts": mounts});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Mi"}}});
    let spec = json!({
        "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
    });
    cluster
        .apply(&json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec}).to_string())
        .await
        .ok();
    let patch = r#"{"spec":{"resources":{"requests":{"storage":"8Mi"}}}}"#;
    cluster.until_output("get events --field-selector reason=Evicted", &["\"2Mi\"", "patch pvc data-db-0", patch]).await;
    cluster.kubectl_args(&["patch", "pvc", "data-db-0", "-p", patch]).await.ok();
    cluster.until_output("get pvc data-db-0 -o jsonpath={.status.capacity.storage}", &["8Mi"]).await;
    assert_eq!(shell(cluster, "db-0", "stat -c %s /data/rows").await, "3145728\n");
    cluster.kubectl("delete statefulset db --wait=false").await.ok();
}

/// A directory, a single file and the service account token, each mounted inside a read-only volume.
async fn nested_and_ephemeral(cluster: &TestCluster) {
    cluster.kubectl("create configmap settings --from-literal=app.ini=outer").await.ok();
    cluster.kubectl("create secret generic keys --from-literal=key=inner").await.ok();
    let volumes = json!([
        {"name": "settings", "configMap": {"name": "settings"}},
        {"name": "keys", "secret": {"secretName": "keys"}},
        {"name": "cache", "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec()}}},
    ]);
    let mounts = json!([
        {"name": "settings", "mountPath": "/etc/app"},
        {"name": "cache", "mountPath": "/etc/app/cache"},
        {"name": "keys", "mountPath": "/etc/app/tls/key", "subPath": "key"},
        {"name": "keys", "mountPath": "/var/run/secrets"},
    ]);
    cluster.apply(&pod("nested", &volumes, &mounts)).await.ok();
    let script = "cd /etc/app; touch cache/file; cat app.ini tls/key; test -s /var/run/secrets/kubernetes.io/serviceaccount/token";
    assert_eq!(shell(cluster, "nested", script).await, "outerinner");
    assert!(directory_of(cluster, "nested-cache").await.join("file").exists());
    cluster.kubectl("delete pod nested --wait=false").await.ok();
}
