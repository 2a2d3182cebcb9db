//! Large inputs through kubectl: a CRD of half a megabyte, and an application of 300 objects that is upgraded with client-side and
//! server-side apply.

use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Service};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DynamicObject, ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::runtime::wait::{await_condition, conditions};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tricorn_e2e::{CommandOutput, SingleServer, run_within, until, within};

const TIMEOUT: Duration = Duration::from_secs(60);
/// kubectl applies hundreds of objects one by one.
const KUBECTL_TIMEOUT: Duration = Duration::from_mins(10);
/// The number of objects of each of the five kinds.
const PARTS: usize = 60;

/// A server, and files for kubectl.
struct Fixture {
    server: SingleServer,
    client: Client,
}

impl Fixture {
    async fn start() -> Self {
        let server = SingleServer::start().await;
        let client = server.client().await;
        Self { server, client }
    }

    async fn kubectl(&self, line: &str) -> CommandOutput {
        run_within(KUBECTL_TIMEOUT, "kubectl", &line.split_whitespace().collect::<Vec<_>>(), &[("KUBECONFIG", &self.server.kubeconfig())])
            .await
    }

    /// Writes a manifest of one object, or of a list of them.
    fn manifest(&self, name: &str, object: &Value) -> PathBuf {
        let path = self.server.scratch(name);
        std::fs::write(&path, object.to_string()).unwrap();
        path
    }

    async fn namespace(&self, name: &str) {
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        let namespaces: Api<Namespace> = Api::all(self.client.clone());
        namespaces.create(&PostParams::default(), &Namespace { metadata, ..Namespace::default() }).await.unwrap();
    }
}

/// The definition of a kind with two thousand fields.
fn large(kind: &str, remark: &str) -> Value {
    let about = "What it is for, when it counts, what it is when nothing is said, and what else has to be said where it is. ".repeat(2);
    let sections: serde_json::Map<String, Value> = (0..80)
        .map(|section| {
            let fields: serde_json::Map<String, Value> = (0..25)
                .map(|field| {
                    let about = format!("Field {field} of section {section}. {about}");
                    (format!("field{field}"), json!({"type": "integer", "minimum": 0, "maximum": 100, "description": about}))
                })
                .collect();
            (
                format!("section{section}"),
                json!({"type": "object", "description": format!("Section {section}. {remark}"), "properties": fields}),
            )
        })
        .collect();
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": sections}}});
    let (plural, group) = (format!("{}s", kind.to_lowercase()), "large.tricorn.test");
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"plural": plural, "singular": kind.to_lowercase(), "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn crd_of_half_a_megabyte_works() {
    let fixture = Fixture::start().await;
    let definition = large("Colossus", "As it was.");
    let bytes = definition.to_string().len();
    assert!((450_000..650_000).contains(&bytes), "{bytes}");
    let definitions: Api<CustomResourceDefinition> = Api::all(fixture.client.clone());
    let name = definition["metadata"]["name"].as_str().unwrap();
    let apply = async |definition: &Value| {
        let params = PatchParams::apply("installer");
        within("the definition is applied", TIMEOUT, definitions.patch(name, &params, &Patch::Apply(definition))).await.unwrap()
    };
    apply(&definition).await;
    within("the kind is served", TIMEOUT, await_condition(definitions.clone(), name, conditions::is_crd_established())).await.unwrap();
    let stored = definitions.get(name).await.unwrap();
    assert_eq!(apply(&definition).await.resource_version(), stored.resource_version());

    // Its objects are validated and explained by the schema.
    let kind = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk("large.tricorn.test", "v1", "Colossus"), "colossuss");
    let objects: Api<DynamicObject> = Api::default_namespaced_with(fixture.client.clone(), &kind);
    let object = |field: i64| {
        let mut object = DynamicObject::new("c", &kind);
        object.data = json!({"spec": {"section79": {"field24": field}}});
        object
    };
    let refused = objects.create(&PostParams::default(), &object(101)).await.unwrap_err().to_string();
    assert!(refused.contains("spec.section79.field24"), "{refused}");
    objects.create(&PostParams::default(), &object(100)).await.unwrap();
    let explained = fixture.kubectl("explain colossuss.spec.section79.field24").await.ok();
    assert!(explained.contains("Field 24 of section 79."), "{explained}");

    // kubectl needs `--force-conflicts` to apply a new version over the installer's.
    let path = fixture.manifest("colossus.yaml", &large("Colossus", "As it is now."));
    let line = format!("apply --server-side -f {}", path.display());
    fixture.kubectl(&line).await.fails(1, &["conflict with \"installer\"", ".spec.versions"]);
    fixture.kubectl(&format!("{line} --force-conflicts")).await.ok();
    // The published schema follows the changed definition.
    until("kubectl explains the new state", TIMEOUT, async || {
        let explained = fixture.kubectl("explain colossuss.spec.section79").await.ok();
        if explained.contains("As it is now.") { Ok(()) } else { Err(explained) }
    })
    .await;
    assert_eq!(objects.get("c").await.unwrap().data["spec"]["section79"]["field24"], 100);

    // Without --server-side it does not fit into the annotation that kubectl keeps.
    let path = fixture.manifest("titan.yaml", &large("Titan", "Too large."));
    let applied = fixture.kubectl(&format!("apply -f {}", path.display())).await;
    applied.fails(1, &["metadata.annotations: Too long: may not be more than 262144 bytes"]);
}

fn list(objects: Vec<Value>) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": objects})
}

/// The first or second version of the application: 300 objects of five kinds.
fn release(namespace: &str, second: bool) -> Vec<Value> {
    let state = |first: Value, then: Value| if second { then } else { first };
    (0..PARTS).flat_map(|part| {
        let name = format!("part-{part}");
        let labels = state(json!({"release": "r", "app": name, "old": "yes"}), json!({"release": "r", "app": name, "new": "yes"}));
        let metadata = json!({"name": name, "namespace": namespace, "labels": labels});
        let variable = |name: &str, value: &str| json!({"name": name, "value": value});
        let container = state(
            json!({"name": "main", "image": "i:1", "args": ["--old"], "env": [variable("KEPT", "1"), variable("DROPPED", "1")],
                "ports": [{"name": "http", "containerPort": 80}, {"name": "old", "containerPort": 81}], "resources": {"limits": {"cpu": "1"}}}),
            json!({"name": "main", "image": "i:2", "env": [variable("KEPT", "2"), variable("ADDED", "2")],
                "ports": [{"name": "http", "containerPort": 80}]}),
        );
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"serviceAccountName": name, "containers": [container]}});
        let port = |number: u16| json!({"name": format!("p{number}"), "port": number});
        [
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}),
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": state(json!({"kept": "1", "dropped": "1"}), json!({"kept": "2"}))}),
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": state(json!({"a": "1"}), json!({"a": "2"}))}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {
                "selector": {"app": name}, "ports": state(json!([port(80), port(81)]), json!([port(80), port(82)]))}}),
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {
                "replicas": 0, "selector": {"matchLabels": {"app": name}}, "template": template}}),
        ]
    }).collect()
}

/// Every object of a namespace that the release has.
async fn of_release<K>(fixture: &Fixture, namespace: &str) -> Vec<K>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>
        + Clone
        + std::fmt::Debug
        + serde::de::DeserializeOwned,
{
    let all: Api<K> = Api::namespaced(fixture.client.clone(), namespace);
    let found = all.list(&ListParams::default().labels("release=r")).await.unwrap().items;
    assert_eq!(found.len(), PARTS);
    found
}

/// Asserts that all objects have the second version's fields and none of the first's, and that other managers' fields remain.
async fn upgraded(fixture: &Fixture, namespace: &str, others: &str) {
    for map in of_release::<ConfigMap>(fixture, namespace).await {
        assert_eq!(json!(map.data), json!({"kept": "2"}), "{map:?}");
        assert_eq!((map.labels().get("old"), map.labels().get("new").map(String::as_str)), (None, Some("yes")), "{map:?}");
    }
    for service in of_release::<Service>(fixture, namespace).await {
        let ports: Vec<i32> = service.spec.as_ref().unwrap().ports.iter().flatten().map(|port| port.port).collect();
        assert_eq!(ports, [80, 82], "{service:?}");
        assert!(service.spec.as_ref().unwrap().cluster_ip.is_some(), "{service:?}");
    }
    for deployment in of_release::<Deployment>(fixture, namespace).await {
        let containers = deployment.spec.template.spec.as_ref().unwrap().containers.clone();
        let main = containers.iter().find(|container| container.name == "main").unwrap();
        let environment: Vec<_> =
            main.env.iter().flatten().map(|one| (one.name.as_str(), one.value.as_deref().unwrap_or_default())).collect();
        assert_eq!((main.image.as_deref(), main.args.as_ref()), (Some("i:2"), None), "{deployment:?}");
        assert!(environment.contains(&("KEPT", "2")) && environment.contains(&("ADDED", "2")) && environment.len() == 2, "{environment:?}");
        assert_eq!(
            (main.ports.as_ref().map(Vec::len), json!(main.resources.as_ref().and_then(|all| all.limits.as_ref()))),
            (Some(1), Value::Null)
        );
        assert!(containers.iter().any(|container| container.name == "sidecar"), "{containers:?}");
        assert_eq!(deployment.annotations().get("example.com/mark").map(String::as_str), Some(others), "{deployment:?}");
    }
}

/// The object without what its controller may write at any time: the status, its owner, and the version that this makes.
fn without_status(deployment: &Deployment) -> Value {
    let mut object = json!(deployment);
    object["status"] = Value::Null;
    object["metadata"]["resourceVersion"] = Value::Null;
    object["metadata"]["managedFields"].as_array_mut().unwrap().retain(|entry| entry["subresource"] != "status");
    object
}

/// Adds a container and an annotation to every Deployment, as another manager.
async fn add_sidecar(fixture: &Fixture, namespace: &str, params: &PatchParams, patch: fn(Value) -> Patch<Value>) {
    let all: Api<Deployment> = Api::namespaced(fixture.client.clone(), namespace);
    let (all, params) = (&all, params);
    let patched = futures::stream::iter(0..PARTS).map(|part| async move {
        let addition = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"annotations": {"example.com/mark": "other"}},
            "spec": {"template": {"spec": {"containers": [{"name": "sidecar", "image": "s:1"}]}}}});
        all.patch(&format!("part-{part}"), params, &patch(addition)).await.unwrap()
    });
    patched.buffer_unordered(8).collect::<Vec<_>>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_of_three_hundred_objects_is_upgraded() {
    let fixture = Fixture::start().await;
    fixture.namespace("merged").await;
    let (first, second) =
        (fixture.manifest("first.yaml", &list(release("merged", false))), fixture.manifest("second.yaml", &list(release("merged", true))));
    let apply = async |path: &PathBuf| fixture.kubectl(&format!("apply -f {}", path.display())).await.ok();
    let count = |text: &str, word: &str| text.lines().filter(|line| line.ends_with(word)).count();
    assert_eq!(count(&apply(&first).await, " created"), 5 * PARTS);
    add_sidecar(&fixture, "merged", &PatchParams::default(), Patch::Strategic).await;
    assert_eq!(count(&apply(&second).await, " configured"), 5 * PARTS);
    upgraded(&fixture, "merged", "other").await;
    // A repeated apply changes nothing, although kubectl reports a change because it sends the container order.
    until("the controller has noted all Deployments' revisions", TIMEOUT, async || {
        let deployments = of_release::<Deployment>(&fixture, "merged").await;
        let seen = |one: &Deployment| one.status.as_ref().and_then(|status| status.observed_generation) == one.metadata.generation;
        deployments.into_iter().find(|one| !seen(one)).map_or(Ok(()), |late| Err(format!("{late:?}")))
    })
    .await;
    let deployments = async || of_release::<Deployment>(&fixture, "merged").await.iter().map(without_status).collect::<Vec<_>>();
    let before = deployments().await;
    assert_eq!(count(&apply(&second).await, " unchanged"), 3 * PARTS);
    assert_eq!(deployments().await, before);
    fixture.kubectl(&format!("delete --wait=false -f {}", second.display())).await.ok();

    // The same by server-side apply, while another applies as well.
    fixture.namespace("applied").await;
    let (first, second) = (
        fixture.manifest("first.yaml", &list(release("applied", false))),
        fixture.manifest("second.yaml", &list(release("applied", true))),
    );
    let apply = async |path: &PathBuf, more: &str| {
        fixture.kubectl(&format!("apply --server-side --field-manager=helm {more} -f {}", path.display())).await
    };
    assert_eq!(count(&apply(&first, "").await.ok(), " serverside-applied"), 5 * PARTS);
    add_sidecar(&fixture, "applied", &PatchParams::apply("mesh"), Patch::Apply).await;
    apply(&second, "").await.ok();
    upgraded(&fixture, "applied", "other").await;

    // Two managers set the same field. The second conflicts and forces it, and from then on the first conflicts.
    let wanted = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "part-0", "namespace": "applied"}, "spec": {"replicas": 1}});
    let scaled = fixture.manifest("scaled.yaml", &wanted);
    // Old kubectl versions reject a partial object in client-side validation.
    let scale = format!("apply --server-side --validate=false --field-manager=scaler -f {}", scaled.display());
    fixture.kubectl(&scale).await.fails(1, &["conflict with \"helm\"", ".spec.replicas"]);
    fixture.kubectl(&format!("{scale} --force-conflicts")).await.ok();
    apply(&second, "").await.fails(1, &["conflict with \"scaler\"", ".spec.replicas"]);
    let left: Vec<Value> = release("applied", true)
        .into_iter()
        .map(|mut object| {
            object.pointer_mut("/spec").and_then(Value::as_object_mut).map(|spec| spec.remove("replicas"));
            object
        })
        .collect();
    let left = fixture.manifest("left.yaml", &list(left));
    apply(&left, "").await.ok();
    let deployments = of_release::<Deployment>(&fixture, "applied").await;
    let of = |name: &str| deployments.iter().find(|deployment| deployment.name_any() == name).and_then(|found| found.spec.replicas);
    // The other Deployments' replicas have no manager left, so they return to the default.
    assert_eq!((of("part-0"), of("part-1")), (Some(1), Some(1)));
}
