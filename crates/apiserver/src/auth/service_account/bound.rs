//! Tokens from the TokenRequest API, which are valid only while the objects that they are bound to exist.

use super::{Remarks, ServiceAccountTokens, no_account};
use crate::auth::lookup::check_object;
use crate::object_meta;
use tricorn_meta::{Status, Timestamp, UserInfo};
use tricorn_pki::{Claims, Reference};
use tricorn_registry::Object;

/// A token stays valid this long after the deletion timestamp of an object that it is bound to, if a finalizer keeps that object.
const DELETION_GRACE_SECONDS: i64 = 60;

impl ServiceAccountTokens {
    /// Returns the user for verified claims.
    pub(super) async fn bound_user(&self, claims: &Claims, now: i64, remarks: &mut Remarks) -> Result<UserInfo, Status> {
        let bound = &claims.kubernetes;
        let (namespace, account) = (bound.namespace.as_str(), &bound.serviceaccount);
        check_object(&self.storage, ("serviceaccounts", namespace, &account.name), |found| check_account(found, namespace, account))
            .await?;
        // In a pod's token the node is only informational.
        let bound_node = bound.node.as_ref().filter(|_| bound.pod.is_none());
        for (resource, namespace, reference) in
            [("secrets", namespace, bound.secret.as_ref()), ("pods", namespace, bound.pod.as_ref()), ("nodes", "", bound_node)]
        {
            let Some(reference) = reference else { continue };
            check_object(&self.storage, (resource, namespace, &reference.name), |found| check_bound(found, resource, reference)).await?;
        }
        match bound.warnafter.map(|warnafter| now - warnafter) {
            Some(seconds @ 1..) => {
                self.uses.stale.inc();
                let text = format!("subject: {}, seconds after warning threshold: {seconds}", claims.sub);
                remarks.audit_annotations.push(("authentication.k8s.io/stale-token", text));
            }
            Some(_) => _ = self.uses.valid.inc(),
            None => {}
        }
        Ok(user(claims))
    }
}

fn user(claims: &Claims) -> UserInfo {
    let bound = &claims.kubernetes;
    let mut user = UserInfo::service_account(&bound.namespace, &bound.serviceaccount.name);
    user.uid.clone_from(&bound.serviceaccount.uid);
    let mut extra = |name: &str, value: &str| {
        if !value.is_empty() {
            user.extra.insert(format!("authentication.kubernetes.io/{name}"), vec![value.to_owned()]);
        }
    };
    if !claims.jti.is_empty() {
        extra("credential-id", &format!("JTI={}", claims.jti));
    }
    if let Some(pod) = &bound.pod {
        extra("pod-name", &pod.name);
        extra("pod-uid", &pod.uid);
    }
    if let Some(node) = &bound.node {
        extra("node-name", &node.name);
        extra("node-uid", &node.uid);
    }
    user
}

fn check_account(found: Option<&Object>, namespace: &str, Reference { name, uid }: &Reference) -> Result<(), String> {
    match found {
        None => Err(no_account(name)),
        Some(account) if account.uid() != uid => Err(format!("service account UID ({}) does not match claim ({uid})", account.uid())),
        Some(account) if is_overdue(account) => Err(format!("service account {namespace}/{name} has been deleted")),
        Some(_) => Ok(()),
    }
}

fn check_bound(found: Option<&Object>, resource: &str, Reference { uid, .. }: &Reference) -> Result<(), String> {
    match found {
        Some(object) if object.uid() != uid => {
            let kind = resource.trim_end_matches('s');
            Err(format!("{kind} UID ({}) does not match service account {kind} ref claim ({uid})", object.uid()))
        }
        Some(object) if !is_overdue(object) => Ok(()),
        _ => Err("service account token has been invalidated".to_owned()),
    }
}

/// Whether the object's deletion timestamp is more than [`DELETION_GRACE_SECONDS`] in the past.
fn is_overdue(object: &Object) -> bool {
    // This runs for every request and few objects are terminating, so avoid parsing the others.
    if !String::from_utf8_lossy(object.body()).contains("deletionTimestamp") {
        return false;
    }
    let end = Timestamp::parse(object_meta::text(&object.excerpt(object_meta::DELETION_FIELDS), "deletionTimestamp"));
    end.is_some_and(|end| object_meta::now().seconds_since(end) > DELETION_GRACE_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_are_overdue_a_minute_after_their_deletion_timestamp() {
        let ended = |seconds: i64| json!({"deletionTimestamp": object_meta::now().plus_seconds(-seconds).rfc3339()});
        for (metadata, expected) in [(json!({"name": "a"}), false), (ended(-30), false), (ended(30), false), (ended(90), true)] {
            let object = Object::unstored(json!({"metadata": metadata})).unwrap();
            assert_eq!(is_overdue(&object), expected, "{metadata}");
        }
    }
}
