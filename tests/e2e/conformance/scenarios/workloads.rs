//! Workload controller behaviour that needs no node.

use serde_json::{Value, json};

use super::{core, create, create_namespace, gone, group};
use crate::conformance::api::{Api, MERGE};
use crate::conformance::case::Case;

/// StatefulSets with volume claim templates.
pub async fn stateful(api: &Api, case: &Case) {
    let name = create_namespace(api, case, "life-stateful").await;
    let sets = group("apps", &name, "statefulsets");
    let claim = |name: &str| json!({"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let set = |claims: Value| {
        let mounts = json!([{"name": "data", "mountPath": "/data"}]);
        json!({"metadata": {"name": "s"}, "spec": {
            "serviceName": "s", "selector": {"matchLabels": {"a": "b"}}, "volumeClaimTemplates": claims,
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"schedulerName": "nobody", "containers": [{"name": "c", "image": "i", "volumeMounts": mounts}]}},
        }})
    };
    let lacking = api.post(&sets, &set(json!([claim("other")]))).await;
    case.rejected("a mount without a claim", &lacking, 422, "Invalid", "spec.template.spec.containers[0].volumeMounts[0].name: Not found");
    let mut wrong = claim("data");
    wrong["spec"]["accessModes"] = json!([]);
    case.rejected("an invalid claim", &api.post(&sets, &set(json!([wrong]))).await, 422, "Invalid", "at least 1 access mode is required");
    let created = create(api, case, &sets, &set(json!([claim("data")]))).await;
    let defaulted = &created.body["spec"]["volumeClaimTemplates"][0];
    case.equal(
        "its claim has its defaults",
        (&defaulted["kind"], &defaulted["spec"]["volumeMode"]),
        (&json!("PersistentVolumeClaim"), &json!("Filesystem")),
    );
    case.eventually("the first pod has its claim", async || {
        let claim = api.get(&format!("{}/data-s-0", core(&name, "persistentvolumeclaims"))).await;
        let pod = api.get(&format!("{}/s-0", core(&name, "pods"))).await;
        let volumes = pod.body["spec"]["volumes"].as_array().into_iter().flatten();
        let mounted = volumes.filter(|volume| volume["persistentVolumeClaim"]["claimName"] == "data-s-0").count();
        if (claim.code, mounted) == (200, 1) { Ok(()) } else { Err((claim.code, pod.body)) }
    })
    .await;
    let more = json!({"spec": {"volumeClaimTemplates": [claim("data"), claim("more")]}});
    let changed = api.patch(&format!("{sets}/s?dryRun=All"), MERGE, &more).await;
    case.rejected("its claim templates are immutable", &changed, 422, "Invalid", "field is immutable");
    let scaled = api.patch(&format!("{sets}/s"), MERGE, &json!({"spec": {"replicas": 0}})).await;
    case.equal("its replicas are mutable", (scaled.code, scaled.body["spec"]["replicas"].as_i64()), (200, Some(0)));
}

/// An unowned pod has the name of a StatefulSet's first pod.
pub async fn taken(api: &Api, case: &Case) {
    let name = create_namespace(api, case, "life-taken").await;
    let (sets, pods) = (group("apps", &name, "statefulsets"), core(&name, "pods"));
    let spec = json!({"schedulerName": "nobody", "containers": [{"name": "c", "image": "i"}]});
    create(api, case, &pods, &json!({"metadata": {"name": "s-0"}, "spec": spec})).await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": spec});
    create(api, case, &sets, &json!({"metadata": {"name": "s"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}}))
        .await;
    let shows = async |path: String, pointer: &str| api.get(&path).await.body.pointer(pointer).map(drop).ok_or(path);
    case.eventually("the controller has observed the set", async || shows(format!("{sets}/s"), "/status/observedGeneration").await).await;
    api.delete(&format!("{pods}/s-0")).await;
    case.eventually("it has its own pod", async || shows(format!("{pods}/s-0"), "/metadata/ownerReferences").await).await;
}

/// A NoExecute taint without `timeAdded`, as `kubectl taint` creates it.
pub async fn tainted(api: &Api, case: &Case) {
    let name = create_namespace(api, case, "life-tainted").await;
    let taints = json!([{"key": "example.com/leave", "effect": "NoExecute"}]);
    create(api, case, "/api/v1/nodes", &json!({"metadata": {"name": name}, "spec": {"taints": taints}})).await;
    let spec = json!({
        "nodeName": name, "terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "i"}],
        "tolerations": [{"key": "example.com/leave", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}],
    });
    create(api, case, &core(&name, "pods"), &json!({"metadata": {"name": "a"}, "spec": spec})).await;
    gone(api, case, &format!("{}/a", core(&name, "pods"))).await;
    api.delete(&format!("/api/v1/nodes/{name}")).await;
}
