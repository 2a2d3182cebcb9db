//! `delete` in all its ways, and `wait`.

use crate::kubectl::client::Kubectl;

pub async fn all(k: &Kubectl) {
    chosen(k).await;
    owners(k).await;
    ring(k).await;
    pods(k).await;
}

/// Selecting the objects to delete.
async fn chosen(k: &Kubectl) {
    for name in ["a", "b", "c", "d", "e", "f"] {
        let of = if name < "c" { "ab" } else { "rest" };
        k.apply(&format!("{{apiVersion: v1, kind: ReplicationController, metadata: {{name: gone-{name}, labels: {{of: {of}}}}}, spec: {{replicas: 0, selector: {{a: b}}, template: {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: x}}]}}}}}}}}")).await;
    }
    let left = "get replicationcontroller -l of -o name";
    k.file("f.yaml", "{apiVersion: v1, kind: ReplicationController, metadata: {name: gone-f}}");
    let deleted = |name: &str, how: &str| format!("\"{name}\" deleted{} ({how})", k.since(34, " from {ns} namespace", ""));
    k.each(&[
        ("delete rc gone-a gone-b --dry-run=client", &[&deleted("gone-a", "dry run"), &deleted("gone-b", "dry run")]),
        ("delete rc gone-a --dry-run=server", &[&deleted("gone-a", "server dry run")]),
        ("delete rc -l of=ab", &["replicationcontroller \"gone-a\" deleted", "\"gone-b\" deleted", "!gone-c"]),
        ("delete rc --field-selector=metadata.name=gone-c -l of", &["\"gone-c\" deleted", "!gone-d"]),
        ("delete rc/gone-d -o name", &["replicationcontroller/gone-d"]),
        (left, &["replicationcontroller/gone-e", "replicationcontroller/gone-f", "!gone-d"]),
        ("delete rc gone-e --output=name", &["replicationcontroller/gone-e"]),
        ("delete -f {dir}/f.yaml --wait=false", &["\"gone-f\" deleted"]),
        ("delete -f {dir}/f.yaml --ignore-not-found", &["!gone-f"]),
        ("delete rc -l of", &["No resources found"]),
    ])
    .await;
    k.each_fails(&[
        ("delete rc gone-f", &["replicationcontrollers \"gone-f\" not found"]),
        ("delete rc", &[k.since(21, "resource(s) were provided, but no name was specified", "resource(s) were provided, but no name,")]),
        ("delete rc x --all", &["name cannot be provided when a selector is specified"]),
    ])
    .await;
    // No other suite uses PodTemplates, so `--all` is safe.
    for name in ["one", "two"] {
        k.apply(&format!(
            "{{apiVersion: v1, kind: PodTemplate, metadata: {{name: {name}}}, template: {{spec: {{containers: [{{name: c, image: x}}]}}}}}}"
        ))
        .await;
    }
    k.succeeds("create configmap raw", &["created"]).await;
    k.succeeds("delete --raw /api/v1/namespaces/{ns}/configmaps/raw", &["\"status\":\"Success\""]).await;
    k.succeeds("delete podtemplates --all", &["podtemplate \"one\" deleted", "podtemplate \"two\" deleted"]).await;
    // A finalizer blocks the deletion, and `wait --for=delete` returns once it is removed.
    k.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: held, finalizers: [example.com/hold]}}").await;
    k.fails("delete configmap held --timeout=1s", &["timed out waiting for the condition"]).await;
    k.succeeds("get configmap held -o yaml", &["deletionTimestamp:"]).await;
    let mut waiting = k.start("wait -v=6 --for=delete configmap/held --timeout=60s");
    tricorn_e2e::until("kubectl watches", super::TIMEOUT, async || waiting.stderr().find("watch=true").ok_or("not yet")).await;
    k.succeeds("patch configmap held --type=merge -p '{\"metadata\":{\"finalizers\":null}}'", &["patched"]).await;
    waiting.line("condition met").await;
    waiting.succeeds().await;
    k.fails("get configmap held", &["NotFound"]).await;
}

/// A Deployment with one pod that has no grace period.
pub fn sleeper(name: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: {name}}}, spec: {{selector: {{matchLabels: {{app: {name}}}}}, template: \
         {{metadata: {{labels: {{app: {name}}}}}, spec: {{terminationGracePeriodSeconds: 0, containers: [{{name: c, image: \
         'tricorn.local/busybox:1', command: [sleep, '3600']}}]}}}}}}}}"
    )
}

/// The cascade modes.
async fn owners(k: &Kubectl) {
    let left = "get replicasets,pods -l app=owner -o name";
    k.apply(&sleeper("owner")).await;
    k.succeeds("wait --for=condition=Available deployment/owner --timeout=60s", &["deployment.apps/owner condition met"]).await;
    k.succeeds("delete deployment owner --cascade=orphan", &["\"owner\" deleted"]).await;
    let orphans = k.succeeds(left, &["replicaset.apps/owner-", "pod/owner-"]).await;
    k.apply(&sleeper("owner")).await;
    k.succeeds("wait --for=condition=Available deployment/owner --timeout=60s", &["condition met"]).await;
    k.is(left, &orphans).await;
    k.succeeds("delete deployment owner --cascade=foreground --timeout=60s", &["deleted"]).await;
    k.is("get replicasets -l app=owner -o name", "").await;
    k.apply(&sleeper("owner")).await;
    k.succeeds("wait --for=condition=Available deployment/owner --timeout=60s", &["condition met"]).await;
    k.succeeds("delete deployment owner --cascade=background", &["deleted"]).await;
    k.until("get replicasets,pods -l app=owner -o name", &["!owner"]).await;
}

/// Foreground deletion of an ownership cycle must not deadlock.
async fn ring(k: &Kubectl) {
    for name in ["ring-a", "ring-b"] {
        k.succeeds(&format!("create configmap {name}"), &["created"]).await;
    }
    for (name, owner) in [("ring-a", "ring-b"), ("ring-b", "ring-a")] {
        let uid = k.succeeds(&format!("get configmap {owner} -o jsonpath={{.metadata.uid}}"), &[]).await;
        let reference = format!("{{apiVersion: v1, kind: ConfigMap, name: {owner}, uid: '{}', blockOwnerDeletion: true}}", uid.trim());
        k.apply(&format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, ownerReferences: [{reference}]}}}}")).await;
    }
    k.succeeds("delete configmap ring-a --cascade=foreground --timeout=60s", &["deleted"]).await;
    k.until("get configmaps -o name", &["!ring-"]).await;
}

async fn pods(k: &Kubectl) {
    // These pods ignore SIGTERM, so the default grace period would take 30 seconds.
    for name in ["now", "forced", "awaited"] {
        k.succeeds(&format!("run deaf-{name} --image=tricorn.local/busybox:1 --labels=app=deaf --command -- sleep 3600"), &["created"])
            .await;
    }
    k.succeeds(
        "wait --for=condition=Ready pod -l app=deaf --timeout=60s",
        &["pod/deaf-now condition met", "pod/deaf-awaited condition met"],
    )
    .await;
    k.fails("wait --for=condition=Ready=false pod/deaf-now --timeout=1s", &["timed out waiting for the condition"]).await;
    k.fails("wait --for=condition=Ready pod/nobody --timeout=1s", &["pods \"nobody\" not found"]).await;
    if k.supports(23, "wait --for=jsonpath") {
        k.succeeds("wait --for=jsonpath={.status.phase}=Running pod/deaf-now --timeout=60s", &["condition met"]).await;
        k.fails("wait --for=jsonpath={.status.phase}=Failed pod/deaf-now --timeout=1s", &["timed out waiting for the condition"]).await;
    }
    if k.supports(31, "wait --for=create") {
        let waiting = k.succeeds("wait --for=create configmap/awaited --timeout=60s", &["configmap/awaited condition met"]);
        let making = k.succeeds("create configmap awaited", &["created"]);
        tokio::join!(waiting, making);
        k.succeeds("delete configmap awaited", &["deleted"]).await;
    }
    k.succeeds("delete pod deaf-now --now --timeout=20s", &["pod \"deaf-now\" deleted"]).await;
    let forced = "delete pod deaf-forced --grace-period=0 --force";
    k.succeeds(forced, &["mmediate deletion does not wait for confirmation", "pod \"deaf-forced\" force deleted"]).await;
    let waiting = k.succeeds("wait --for=delete pod/deaf-awaited --timeout=60s", &[]);
    let deleting = k.succeeds("delete pod -l app=deaf --grace-period=1 --wait=false", &["pod \"deaf-awaited\" deleted"]);
    tokio::join!(waiting, deleting);
    k.fails("get pod deaf-awaited", &["NotFound"]).await;
}
