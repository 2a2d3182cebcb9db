//! The official Python and JavaScript clients and kube-rs, and the errors for invalid input.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{Api, ApiResource, AttachParams, DeleteParams, DynamicObject, GroupVersionKind, LogParams, Patch, PatchParams, PostParams};
use kube::runtime::{WatchStreamExt, watcher};
use serde_json::json;
use tokio::io::AsyncReadExt;
use tricorn_e2e::{TestCluster, javascript, python, run, run_within, until, within};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a client script.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);

#[tokio::test(flavor = "multi_thread")]
async fn client_libraries_work_and_invalid_input_is_rejected() {
    let Some(cluster) = TestCluster::start(|config| config.workers = 1).await else { return };
    let diagnostics = cluster.dump_on_failure();
    kube_rs(&cluster).await;
    invalid_input(&cluster).await;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/people.py");
    let text = run_within(
        SCRIPT_TIMEOUT,
        python("kubernetes", &["kubernetes"]).await,
        &[script],
        &[("KUBECONFIG", &cluster.testbed.kubeconfig())],
    )
    .await
    .ok();
    assert!(text.contains("all well"), "{text}");
    let text =
        run_within(SCRIPT_TIMEOUT, "node", &[javascript("kubernetes").await], &[("KUBECONFIG", &cluster.testbed.kubeconfig())]).await.ok();
    assert!(text.contains("all well"), "{text}");
    drop(diagnostics);
    cluster.down().await;
}

async fn kube_rs(cluster: &TestCluster) {
    let client = cluster.client().await;
    let version = client.apiserver_version().await.unwrap();
    assert_eq!((version.major.as_str(), version.minor.as_str()), ("1", "37"));

    // A watcher sees the result of server-side apply, and a second manager of the same field conflicts.
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let config = watcher::Config::default().fields("metadata.name=applied");
    let mut seen = watcher(maps.clone(), config).applied_objects().boxed();
    let wanted = |value: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "applied"}, "data": {"a": value}});
    maps.patch("applied", &PatchParams::apply("one"), &Patch::Apply(wanted("1"))).await.unwrap();
    let first = within("the watcher sees the object", TIMEOUT, seen.try_next()).await.unwrap().unwrap();
    assert_eq!(first.data.unwrap()["a"], "1");
    let refused = maps.patch("applied", &PatchParams::apply("two"), &Patch::Apply(wanted("2"))).await.unwrap_err();
    assert!(matches!(&refused, kube::Error::Api(status) if status.code == 409), "{refused}");
    maps.patch("applied", &PatchParams::apply("two").force(), &Patch::Apply(wanted("2"))).await.unwrap();
    let second = within("the watcher sees the change", TIMEOUT, seen.try_next()).await.unwrap().unwrap();
    assert_eq!(second.data.unwrap()["a"], "2");

    // The same object through the dynamic client.
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "ConfigMap"));
    let dynamic: Api<DynamicObject> = Api::namespaced_with(client.clone(), "default", &kind);
    assert_eq!(dynamic.get("applied").await.unwrap().data["data"]["a"], "2");
    maps.delete("applied", &DeleteParams::default()).await.unwrap();

    // Pod logs and exec.
    let pods: Api<Pod> = Api::namespaced(client, "default");
    let pod = serde_json::from_value(json!({
        "metadata": {"name": "rust"},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": "tricorn.local/busybox:1", "command": ["sh", "-c", "echo ready; sleep 3600"]}],
        },
    }));
    pods.create(&PostParams::default(), &pod.unwrap()).await.unwrap();
    until("the pod writes its log", TIMEOUT, async || match pods.logs("rust", &LogParams::default()).await {
        Ok(log) if log.trim() == "ready" => Ok(()),
        Ok(log) => Err(log),
        Err(error) => Err(error.to_string()),
    })
    .await;
    let mut attached = pods.exec("rust", ["cat", "/etc/hostname"], &AttachParams::default().stderr(false)).await.unwrap();
    let mut text = String::new();
    attached.stdout().unwrap().read_to_string(&mut text).await.unwrap();
    assert_eq!(text.trim(), "rust");
    pods.delete("rust", &DeleteParams::default()).await.unwrap();
}

/// Invalid manifests and credentials, each with fragments of the expected error.
async fn invalid_input(cluster: &TestCluster) {
    let deployment = |spec: &str| format!("apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: bad}}\nspec: {spec}\n");
    let template = "template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: x}]}}";
    let cases = [
        (deployment(&format!("{{selector: {{matchLabels: {{a: c}}}}, {template}}}")), vec!["spec.template.metadata.labels", "selector"]),
        (
            deployment(&format!("{{replicas: -1, selector: {{matchLabels: {{a: b}}}}, {template}}}")),
            vec!["spec.replicas", "greater than or equal to 0"],
        ),
        ("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: Not_A_Name}\n".to_owned(), vec!["metadata.name", "RFC 1123"]),
        ("apiVersion: v1\nkind: Pod\nmetadata: {name: bad}\nspec: {containers: [{name: c, imagee: x}]}\n".to_owned(), vec!["imagee"]),
        ("apiVersion: v1\nkind: Service\nmetadata: {name: bad}\nspec: {ports: [{port: 70000}]}\n".to_owned(), vec!["spec.ports[0].port"]),
        ("apiVersion: v1\nkind: Nonsense\nmetadata: {name: bad}\n".to_owned(), vec!["Nonsense"]),
    ];
    for (manifest, words) in cases {
        cluster.apply(&manifest).await.fails(1, &words);
    }
    let wrong_token = cluster.scratch("stranger.kubeconfig");
    let server = format!("https://{}", cluster.testbed.api());
    let config = format!(
        "apiVersion: v1\nkind: Config\nclusters: [{{name: c, cluster: {{server: '{server}', certificate-authority: {}}}}}]\n\
         users: [{{name: u, user: {{token: wrong}}}}]\ncontexts: [{{name: c, context: {{cluster: c, user: u}}}}]\ncurrent-context: c\n",
        cluster.testbed.dir().join("pki/ca.crt").display()
    );
    std::fs::write(&wrong_token, config).unwrap();
    let refused = run("kubectl", &["get", "pods"], &[("KUBECONFIG", wrong_token.as_path())]).await;
    refused.fails(1, &["nauthorized"]);
}
