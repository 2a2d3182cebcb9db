//! Sets the rules of each aggregated ClusterRole to the union of the rules of the roles that it selects.

use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use serde_json::json;
use tricorn_client::{Informer, Key, Next, Objects, RequestError};

use crate::framework::{Builder, Context, ControllerError};

/// The only value of the index of aggregated roles.
const AGGREGATED: &str = "aggregated";

struct Controller {
    roles: Informer<ClusterRole>,
    objects: Objects,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "ClusterRoleAggregator");
    let this = Controller { roles: builder.watches(), objects: context.objects() };
    let aggregated = builder.index(|role: &ClusterRole| Vec::from_iter(role.aggregation_rule.as_ref().map(|_| AGGREGATED.to_owned())));
    builder.on_change(&this.roles, move |change, queue| {
        for role in aggregated.get(AGGREGATED) {
            if change.old().into_iter().chain([change.latest()]).any(|changed| selects(&role, changed)) {
                queue.add(Key::of(role.as_ref()));
            }
        }
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(role) = self.roles.get(&key).filter(|role| role.aggregation_rule.is_some()) else { return Ok(Next::Done) };
        let rules = aggregate(&role, &self.roles.all());
        // Order is ignored, or roles that select each other would keep copying each other's order.
        let current = role.rules.as_deref().unwrap_or_default();
        if current.len() != rules.len() || !rules.iter().all(|rule| current.contains(rule)) {
            let patch = json!({"metadata": {"resourceVersion": role.metadata.resource_version}, "rules": rules});
            self.objects.merge::<ClusterRole>(None, &key.name, patch).await?;
        }
        Ok(Next::Done)
    }
}

fn selects(role: &ClusterRole, other: &ClusterRole) -> bool {
    let rule = role.aggregation_rule.as_ref();
    let selectors = rule.and_then(|rule| rule.cluster_role_selectors.as_deref()).unwrap_or_default();
    let mut parsed = selectors.iter().filter_map(|selector| Selector::try_from(selector.clone()).ok());
    role.metadata.name != other.metadata.name && parsed.any(|selector| selector.matches(other.labels()))
}

/// The rules of all selected roles, in the order of their names, each rule once.
fn aggregate(role: &ClusterRole, all: &[Arc<ClusterRole>]) -> Vec<PolicyRule> {
    let mut rules: Vec<PolicyRule> = Vec::new();
    for rule in all.iter().filter(|other| selects(role, other)).flat_map(|other| other.rules.iter().flatten()) {
        if !rules.contains(rule) {
            rules.push(rule.clone());
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn aggregated_rules_are_deduplicated() {
        let role = |value: serde_json::Value| -> Arc<ClusterRole> { Arc::new(serde_json::from_value(value).unwrap()) };
        let rule = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]});
        let sum =
            role(json!({"metadata": {"name": "view"}, "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "view"}}]}}));
        let all = [
            role(json!({"metadata": {"name": "a", "labels": {"to": "view"}}, "rules": [rule]})),
            role(json!({"metadata": {"name": "b", "labels": {"to": "view"}}, "rules": [rule, {"verbs": ["list"]}]})),
            role(json!({"metadata": {"name": "c"}, "rules": [{"verbs": ["delete"]}]})),
            sum.clone(),
        ];
        let verbs: Vec<_> = aggregate(&sum, &all).iter().map(|rule| rule.verbs[0].clone()).collect();
        assert_eq!(verbs, ["get", "list"]);
    }
}
