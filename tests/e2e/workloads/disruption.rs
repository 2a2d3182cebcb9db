//! `kubectl drain` against a PodDisruptionBudget, with real pods.

use tricorn_e2e::TestCluster;

const APPLICATION: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: c, image: 'tricorn.local/busybox:1', command: [sleep, '3600']}]
";

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_evicts_only_as_fast_as_replacements_become_ready() {
    let Some(cluster) = TestCluster::start(|config| config.servers = 1).await else { return };
    let diagnostics = cluster.dump_on_failure();
    cluster.kubectl("cordon w2").await.ok();
    cluster.apply(APPLICATION).await.ok();
    cluster.kubectl("create poddisruptionbudget web --selector=app=web --max-unavailable=1").await.ok();
    let counts = "get poddisruptionbudget web -o jsonpath=healthy={.status.currentHealthy},allowed={.status.disruptionsAllowed}";
    cluster.until_output(counts, &["healthy=2,allowed=1"]).await;

    // The first pod's replacement has no node to go to, so the second pod must stay.
    cluster.kubectl("drain w1 --timeout=4s").await.fails(1, &["would violate the pod's disruption budget"]);
    cluster.until_output(counts, &["healthy=1,allowed=0"]).await;

    cluster.kubectl("uncordon w2").await.ok();
    cluster.kubectl("drain w1 --timeout=60s").await.ok();
    cluster.until_output(counts, &["healthy=2,allowed=1"]).await;
    assert_eq!(cluster.kubectl("get pods -o jsonpath={.items[*].spec.nodeName}").await.ok(), "w2 w2");
    drop(diagnostics);
    cluster.down().await;
}
