//! Disruption budgets and evictions.

use serde_json::json;

use super::{core, create, create_namespace, group, pod};
use crate::conformance::api::{Api, MERGE};
use crate::conformance::case::Case;

pub async fn run(api: &Api, case: &Case) {
    let name = create_namespace(api, case, "life-budgets").await;
    let (budgets, pods) = (group("policy", &name, "poddisruptionbudgets"), core(&name, "pods"));
    create(
        api,
        case,
        &budgets,
        &json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "x"}}}}),
    )
    .await;
    create(api, case, &pods, &pod("p", json!({"app": "x"}))).await;
    let running = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
    case.code("a pod runs", &api.patch(&format!("{pods}/p/status"), MERGE, &running).await, 200);
    let evict = async || {
        api.post(
            &format!("{pods}/p/eviction"),
            &json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p", "namespace": name}}),
        )
        .await
    };
    let allows = async |disruptions: i64| {
        case.eventually(&format!("the budget counts the pod and allows {disruptions}"), async || {
            let status = api.get(&format!("{budgets}/b")).await.body["status"].take();
            if status["currentHealthy"] == 1 && status["disruptionsAllowed"] == disruptions { Ok(()) } else { Err(status) }
        })
        .await
    };
    allows(0).await;
    let rejected = evict().await;
    case.rejected("an eviction against the budget", &rejected, 429, "TooManyRequests", "would violate the pod's disruption budget");
    case.code("the pod is still there", &api.get(&format!("{pods}/p")).await, 200);
    case.code("the budget is relaxed", &api.patch(&format!("{budgets}/b"), MERGE, &json!({"spec": {"minAvailable": 0}})).await, 200);
    allows(1).await;
    case.code("an eviction within the budget", &evict().await, 201);
    super::gone(api, case, &format!("{pods}/p")).await;
    case.code("an eviction of a missing pod", &evict().await, 404);
    for (what, spec) in [
        ("both bounds", json!({"minAvailable": 1, "maxUnavailable": 1})),
        ("a negative bound", json!({"minAvailable": -1})),
        ("a bound above 100%", json!({"minAvailable": "101%"})),
    ] {
        case.code(what, &api.post(&budgets, &json!({"metadata": {"name": "c"}, "spec": spec})).await, 422);
    }
    let percent = create(api, case, &budgets, &json!({"metadata": {"name": "d"}, "spec": {"maxUnavailable": "50%", "selector": {}}})).await;
    case.equal("a bound in percent", percent.text("/spec/maxUnavailable"), "50%");
}
