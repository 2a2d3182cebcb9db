//! Garbage collection and finalizers.

use serde_json::{Value, json};

use super::custom::DEFINITIONS;
use super::{config_map, core, create, create_namespace, gone, group};
use crate::conformance::api::{Api, MERGE};
use crate::conformance::case::Case;

fn owned(name: &str, owner: &Value, blocks: bool) -> Value {
    let mut object = config_map(name, json!({}));
    object["metadata"]["ownerReferences"] = json!([{
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"], "blockOwnerDeletion": blocks,
    }]);
    object
}

pub async fn owners(api: &Api, case: &Case) {
    let namespace = create_namespace(api, case, "life-owners").await;
    let all = core(&namespace, "configmaps");
    let pair = async |name: &str, blocks: bool| {
        let owner = create(api, case, &all, &config_map(name, json!({}))).await.body;
        create(api, case, &all, &owned(&format!("{name}-child"), &owner, blocks)).await;
        (format!("{all}/{name}"), format!("{all}/{name}-child"))
    };
    let (owner, child) = pair("background", false).await;
    case.code("a deletion", &api.delete_with(&owner, &json!({"propagationPolicy": "Background"})).await, 200);
    case.code("the owner is deleted at once", &api.get(&owner).await, 404);
    gone(api, case, &child).await;

    let (owner, child) = pair("orphan", false).await;
    api.delete_with(&owner, &json!({"propagationPolicy": "Orphan"})).await;
    gone(api, case, &owner).await;
    let left = api.get(&child).await;
    case.check(
        "an orphan stays and has no owner",
        left.code == 200 && left.body["metadata"].get("ownerReferences").is_none_or(|owners| owners == &json!([])),
        &left.body,
    );

    let (owner, child) = pair("foreground", true).await;
    api.patch(&child, MERGE, &json!({"metadata": {"finalizers": ["example.com/wait"]}})).await;
    let waiting = api.delete_with(&owner, &json!({"propagationPolicy": "Foreground"})).await;
    case.check(
        "the owner waits for its dependent",
        waiting.code == 200 && waiting.body["metadata"]["finalizers"] == json!(["foregroundDeletion"]),
        &waiting.body,
    );
    case.eventually("the dependent is being deleted", async || {
        let child = api.get(&child).await.body;
        if child["metadata"]["deletionTimestamp"].is_string() { Ok(()) } else { Err(child) }
    })
    .await;
    case.code("and the owner is still there", &api.get(&owner).await, 200);
    api.patch(&child, MERGE, &json!({"metadata": {"finalizers": null}})).await;
    gone(api, case, &child).await;
    gone(api, case, &owner).await;

    // An owner that never existed.
    let ghost =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ghost", "uid": "11111111-2222-3333-4444-555555555555"}});
    create(api, case, &all, &owned("of-a-ghost", &ghost, false)).await;
    gone(api, case, &format!("{all}/of-a-ghost")).await;

    // Deleting one object of an ownership cycle deletes all of them.
    let mut circle: Vec<Value> = Vec::new();
    for name in ["one", "two", "three"] {
        circle.push(create(api, case, &all, &config_map(name, json!({}))).await.body);
    }
    for at in 0..3 {
        let references = owned("x", &circle[(at + 1) % 3], true)["metadata"]["ownerReferences"].clone();
        let name = circle[at]["metadata"]["name"].as_str().unwrap_or_default();
        api.patch(&format!("{all}/{name}"), MERGE, &json!({"metadata": {"ownerReferences": references}})).await;
    }
    api.delete(&format!("{all}/one")).await;
    for name in ["one", "two", "three"] {
        gone(api, case, &format!("{all}/{name}")).await;
    }
    by_default(api, case, &namespace).await;
}

/// Kinds that orphan their dependents by default, for compatibility with old clients.
async fn by_default(api: &Api, case: &Case, namespace: &str) {
    let template = json!({"metadata": {"labels": {"of": "rc"}}, "spec": {"schedulerName": "nobody", "restartPolicy": "Always", "containers": [{"name": "c", "image": "i"}]}});
    let controllers = core(namespace, "replicationcontrollers");
    create(
        api,
        case,
        &controllers,
        &json!({"metadata": {"name": "rc"}, "spec": {"replicas": 1, "selector": {"of": "rc"}, "template": template}}),
    )
    .await;
    let pods = format!("{}?labelSelector=of%3Drc", core(namespace, "pods"));
    case.eventually("it has its pod", async || if api.get(&pods).await.names().is_empty() { Err(()) } else { Ok(()) }).await;
    api.delete(&format!("{controllers}/rc")).await;
    gone(api, case, &format!("{controllers}/rc")).await;
    let left = api.get(&pods).await;
    let owner = left.body["items"][0]["metadata"].get("ownerReferences").cloned();
    case.check(
        "a replication controller leaves its pods",
        left.names().len() == 1 && owner.as_ref().is_none_or(|one| one == &json!([])),
        &left.body,
    );

    let jobs = group("batch", namespace, "jobs");
    let job = |name: &str| json!({"metadata": {"name": name}, "spec": {"template": {"spec": {"schedulerName": "nobody", "restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}});
    create(api, case, &jobs, &job("j")).await;
    let deleted = api.delete(&format!("{jobs}/j")).await;
    case.check(
        "deleting a Job warns that its pods are orphaned",
        deleted.warnings().iter().any(|text| text.contains("child pods are preserved by default")),
        deleted.warnings(),
    );
    gone(api, case, &format!("{jobs}/j")).await;
    create(api, case, &jobs, &job("k")).await;
    let deleted = api.delete_with(&format!("{jobs}/k"), &json!({"propagationPolicy": "Background"})).await;
    case.check("there is no warning with an explicit policy", deleted.warnings().is_empty(), deleted.warnings());
}

/// Finalizers block a deletion.
pub async fn finalizers(api: &Api, case: &Case) {
    let all = core(&create_namespace(api, case, "life-finalizers").await, "configmaps");
    let one = format!("{all}/f");
    create(api, case, &all, &json!({"metadata": {"name": "f", "finalizers": ["example.com/a", "example.com/b"]}})).await;
    let deleted = api.delete(&one).await;
    case.check("it waits", deleted.code == 200 && deleted.body["metadata"]["deletionTimestamp"].is_string(), &deleted.body);
    case.code("a second deletion", &api.delete(&one).await, 200);
    let added = api.patch(&one, MERGE, &json!({"metadata": {"finalizers": ["example.com/a", "example.com/b", "example.com/c"]}})).await;
    case.code("adding a finalizer during deletion", &added, 422);
    let less = api.patch(&one, MERGE, &json!({"metadata": {"finalizers": ["example.com/b"]}})).await;
    case.code("removing one finalizer", &less, 200);
    case.code("it is still there", &api.get(&one).await, 200);
    case.code("none", &api.patch(&one, MERGE, &json!({"metadata": {"finalizers": []}})).await, 200);
    case.code("it is gone", &api.get(&one).await, 404);
    let unqualified = api.post(&all, &json!({"metadata": {"name": "g", "finalizers": ["a b"]}})).await;
    case.code("an invalid finalizer name", &unqualified, 422);
}

/// Garbage collection of a kind that is not served in its group's preferred version.
pub async fn kinds(api: &Api, case: &Case) {
    const GROUP: &str = "harbour.example.com";
    let only = |name: &str| json!({"name": name, "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    for (plural, kind, version) in [("anchors", "Anchor", "v1"), ("buoys", "Buoy", "v1alpha1")] {
        let spec = json!({"group": GROUP, "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": [only(version)]});
        create(api, case, DEFINITIONS, &json!({"metadata": {"name": format!("{plural}.{GROUP}")}, "spec": spec})).await;
    }
    let (staying, going) = (create_namespace(api, case, "life-kinds").await, create_namespace(api, case, "life-kinds-going").await);
    let (definition, maps) = (format!("{DEFINITIONS}/buoys.{GROUP}"), core(&staying, "configmaps"));
    let buoys = |version: &str, namespace: &str| format!("/apis/{GROUP}/{version}/namespaces/{namespace}/buoys");
    let (old, new) = (buoys("v1alpha1", &staying), buoys("v1beta1", &staying));
    let buoy = |name: &str| json!({"kind": "Buoy", "metadata": {"name": name}});
    for name in ["first", "second", "third", "fourth"] {
        let owner = create(api, case, &old, &buoy(name)).await.body;
        create(api, case, &maps, &owned(name, &owner, true)).await;
    }
    // Foreground deletion completes only if the collector watches the kind.
    let foreground = json!({"propagationPolicy": "Foreground"});
    api.delete_with(&format!("{old}/first"), &foreground).await;
    gone(api, case, &format!("{old}/first")).await;

    let unserved = json!({"name": "v1alpha1", "served": false, "storage": false, "schema": only("")["schema"]});
    case.code("another version", &api.patch(&definition, MERGE, &json!({"spec": {"versions": [unserved, only("v1beta1")]}})).await, 200);
    api.delete_with(&format!("{new}/second"), &foreground).await;
    gone(api, case, &format!("{new}/second")).await;
    api.delete(&format!("{new}/third")).await;
    gone(api, case, &format!("{maps}/third")).await;

    create(api, case, &buoys("v1beta1", &going), &buoy("inside")).await;
    api.delete(&format!("/api/v1/namespaces/{going}")).await;
    gone(api, case, &format!("/api/v1/namespaces/{going}")).await;
    case.equal("a namespace's objects are deleted with it", api.get(&buoys("v1beta1", &going)).await.names(), Vec::new());

    api.delete(&definition).await;
    gone(api, case, &format!("{maps}/fourth")).await;
}
