//! The directory of manifests that a server keeps applied.

use std::time::Duration;

use tricorn_e2e::{CommandOutput, SingleServer, run, until};

const DEADLINE: Duration = Duration::from_secs(30);

/// An object comes before its CRD and its namespace.
const WIDGETS: &str = "
{apiVersion: example.org/v1, kind: Widget, metadata: {name: w, namespace: shop}, size: 1}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}}]
";

fn settings(colour: &str) -> String {
    format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: settings}}, data: {{colour: {colour}}}}}")
}

fn write(server: &SingleServer, file: &str, text: &str) {
    std::fs::create_dir_all(server.scratch("d/apply")).unwrap();
    std::fs::write(server.scratch("d/apply").join(file), text).unwrap();
}

async fn kubectl(server: &SingleServer, line: &str) -> CommandOutput {
    run("kubectl", &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", &server.kubeconfig())]).await
}

async fn until_prints(server: &SingleServer, line: &str, expected: &str) {
    until(&format!("`kubectl {line}` prints {expected}"), DEADLINE, async || {
        let found = kubectl(server, line).await.result()?;
        if found == expected { Ok(()) } else { Err(format!("{found}\n{}", server.log())) }
    })
    .await;
}

async fn until_logged(server: &SingleServer, words: [&str; 2]) {
    until(&format!("the server logs {words:?}"), DEADLINE, async || {
        let log = server.log();
        if log.lines().any(|line| words.iter().all(|word| line.contains(word))) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manifests_stay_applied_and_the_newest_file_of_two_servers_wins() {
    let mut first = SingleServer::start().await;
    let (data, size) = ("get configmap settings -o jsonpath={.data}", "-n shop get widgets.example.org w -o jsonpath={.size}");
    first.kill().await;
    write(&first, "a-broken.yaml", "kind: [");
    write(&first, "b-refused.json", r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "b"}, "dada": {}}"#);
    write(&first, "settings.yaml", &settings("red"));
    write(&first, "widgets.yaml", WIDGETS);
    first.restart(&[]).await;
    until_prints(&first, data, r#"{"colour":"red"}"#).await;
    until_prints(&first, size, "1").await;
    until_logged(&first, ["a-broken.yaml", "line 1"]).await;
    until_logged(&first, ["b-refused.json", "dada"]).await;

    kubectl(&first, r#"patch configmap settings -p {"data":{"colour":"pink","other":"kept"}}"#).await.ok();
    kubectl(&first, "-n shop delete widgets.example.org w --wait=false").await.ok();
    until_prints(&first, data, r#"{"colour":"red","other":"kept"}"#).await;
    until_prints(&first, size, "1").await;

    std::fs::remove_file(first.scratch("d/apply/widgets.yaml")).unwrap();
    write(&first, "settings.yaml", &settings("green"));
    until_prints(&first, data, r#"{"colour":"green","other":"kept"}"#).await;
    kubectl(&first, r#"-n shop patch widgets.example.org w --type merge -p {"size":2}"#).await.ok();

    let second = first.follower().await;
    write(&second, "other-name.yaml", &settings("blue"));
    until_logged(&first, ["settings.yaml", "another server has applied a newer manifest"]).await;
    assert_eq!(kubectl(&first, data).await.ok(), r#"{"colour":"blue","other":"kept"}"#);
    assert_eq!(kubectl(&first, size).await.ok(), "2", "the object of a removed file is left alone");
}
