//! `kubectl drain` against a PodDisruptionBudget, with real pods.

use tricorn_e2e::Lab;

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
    let Some(lab) = Lab::start(|config| config.servers = 1).await else { return };
    let watch = lab.watch_over();
    lab.kubectl("cordon w2").await.ok();
    lab.apply(APPLICATION).await.ok();
    lab.kubectl("create poddisruptionbudget web --selector=app=web --max-unavailable=1").await.ok();
    let counts = "get poddisruptionbudget web -o jsonpath=healthy={.status.currentHealthy},allowed={.status.disruptionsAllowed}";
    lab.until_says(counts, &["healthy=2,allowed=1"]).await;

    // The first pod's replacement has no node to go to, so the second pod must stay.
    lab.kubectl("drain w1 --timeout=4s").await.fails(1, &["would violate the pod's disruption budget"]);
    lab.until_says(counts, &["healthy=1,allowed=0"]).await;

    lab.kubectl("uncordon w2").await.ok();
    lab.kubectl("drain w1 --timeout=60s").await.ok();
    lab.until_says(counts, &["healthy=2,allowed=1"]).await;
    assert_eq!(lab.kubectl("get pods -o jsonpath={.items[*].spec.nodeName}").await.ok(), "w2 w2");
    drop(watch);
    lab.down().await;
}
