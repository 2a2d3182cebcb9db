//! Who may write which part of a ResourceClaim's status. The scheduler and the drivers all write it, and one must not change another's part.

use std::collections::BTreeSet;

use serde_json::Value;
use tricorn_authz::Attributes;
use tricorn_meta::json::{equal, list, text};
use tricorn_meta::{FieldError, FieldPath, Status, UserInfo};

use super::{Authorization, attributes};
use crate::context::RequestContext;

/// The node of the pod that a service account's token is bound to.
const NODE_NAME_EXTRA: &str = "authentication.kubernetes.io/node-name";

impl Authorization {
    /// The errors of an update of a claim's status that changes more than its user may. Other writes have none.
    pub(crate) async fn check_claim_status(
        &self,
        context: &RequestContext,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<Vec<FieldError>, Status> {
        let info = &context.info;
        match old {
            Some(old) if info.subresource == "status" && info.resource == "resourceclaims" && info.group == "resource.k8s.io" => {
                Box::pin(self.check_parts(context, &old["status"], &new["status"])).await
            }
            _ => Ok(Vec::new()),
        }
    }

    async fn check_parts(&self, context: &RequestContext, old: &Value, new: &Value) -> Result<Vec<FieldError>, Status> {
        let (verb, mut errors) = (context.info.verb.as_str(), Vec::new());
        if !equal(&old["allocation"], &new["allocation"]) || list(old, "reservedFor") != list(new, "reservedFor") {
            let binding = Attributes { subresource: "binding", namespace: "", name: "", ..attributes(context) };
            if let Some(denial) = self.denial(&binding).await? {
                let needed = format!(r#"resource="resourceclaims/binding", verb="{verb}" permission"#);
                let why = format!("changing status.allocation or status.reservedFor requires {needed}: {denial}");
                errors.push(FieldError::forbidden(&FieldPath::new("status.allocation"), why));
            }
        }
        // Deallocation drops the statuses of all drivers.
        if new["allocation"].is_null() {
            return Ok(errors);
        }
        let is_local = is_on_allocated_node(&context.user, &new["allocation"]);
        let prefixes = is_local.then_some("associated-node").into_iter().chain(["arbitrary-node"]);
        let verbs: Vec<String> = prefixes.map(|prefix| format!("{prefix}:{verb}")).collect();
        'drivers: for driver in changed_drivers(old, new) {
            let mut first = None;
            for verb in &verbs {
                let Some(denial) = self.denial(&Attributes { verb, subresource: "driver", name: driver, ..attributes(context) }).await?
                else {
                    continue 'drivers;
                };
                first.get_or_insert(denial);
            }
            let needed = format!(r#"resource="resourceclaims/driver", verb="[{}]" permission"#, verbs.join(" "));
            let why = format!("changing status.devices requires {needed}: {}", first.unwrap_or_default());
            errors.push(FieldError::forbidden(&FieldPath::new("status.devices"), why));
            // One is enough to refuse the write, and each further driver could cost a call to a webhook.
            break;
        }
        Ok(errors)
    }

    /// Why the request is not allowed, if it is not.
    async fn denial(&self, attributes: &Attributes<'_>) -> Result<Option<String>, Status> {
        let outcome = self.authorize(attributes).await?;
        Ok((!outcome.allowed()).then(|| attributes.forbidden(outcome.reason()).message().to_owned()))
    }
}

/// The drivers of the device statuses that were added, changed or removed.
fn changed_drivers<'a>(old: &'a Value, new: &'a Value) -> BTreeSet<&'a str> {
    let (old, new) = (list(old, "devices"), list(new, "devices"));
    let only_in = |these: &'a [Value], those: &'a [Value]| these.iter().filter(move |one| !those.iter().any(|other| equal(one, other)));
    only_in(old, new).chain(only_in(new, old)).map(|device| text(device, "driver")).collect()
}

/// Whether the user is a service account in a pod on the one node that the allocation is for.
fn is_on_allocated_node(user: &UserInfo, allocation: &Value) -> bool {
    let [term] = list(allocation, "nodeSelector.nodeSelectorTerms") else { return false };
    let ([field], []) = (list(term, "matchFields"), list(term, "matchExpressions")) else { return false };
    let ([node], Some([own])) = (list(field, "values"), user.extra.get(NODE_NAME_EXTRA).map(Vec::as_slice)) else { return false };
    user.name.starts_with("system:serviceaccount:") && field["key"] == "metadata.name" && field["operator"] == "In" && node == own
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_changed_statuses_need_their_drivers() {
        let device = |driver: &str, data: i64| json!({"driver": driver, "data": {"n": data}});
        let old = json!({"devices": [device("kept", 1), device("changed", 1), device("removed", 1)]});
        let new = json!({"devices": [device("added", 1), device("changed", 2), device("kept", 1)]});
        assert_eq!(changed_drivers(&old, &new), ["added", "changed", "removed"].into());
    }

    #[test]
    fn a_service_account_is_associated_with_its_own_node_only() {
        let on = |nodes: Value| json!({"nodeSelector": {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": nodes}]}]}});
        let mut user = UserInfo::service_account("default", "driver");
        assert!(!is_on_allocated_node(&user, &on(json!(["w1"]))));
        user.extra.insert(NODE_NAME_EXTRA.into(), vec!["w1".into()]);
        let allocations = [on(json!(["w1"])), on(json!(["w2"])), on(json!(["w1", "w2"])), json!({})];
        assert_eq!(allocations.map(|allocation| is_on_allocated_node(&user, &allocation)), [true, false, false, false]);
    }
}
