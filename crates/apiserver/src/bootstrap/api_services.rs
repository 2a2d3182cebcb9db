//! A local APIService for each served group version. Those of built-in groups are created at startup. Those of custom groups follow their
//! CRDs.

use super::{Bootstrap, RETRY_DELAY, ensure, fields, remove};
use crate::aggregator::api_services;
use crate::discovery::CUSTOM_PRIORITIES;
use crate::handlers::HandlerTable;
use crate::handlers::custom::crd::crd_resource;
use crate::object_meta;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{Freshness, Object};
use tricorn_schema::catalog;

/// Marks an APIService as created by the server: once [`AT_START`], or reconciled [`CONTINUOUSLY`].
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
const AT_START: &str = "onstart";
const CONTINUOUSLY: &str = "true";

/// `groupPriorityMinimum` by the first word of a group, as upstream has it.
const PRIORITIES: [(&str, u32); 21] = [
    ("", 18000),
    ("apps", 17800),
    ("events", 17750),
    ("authentication", 17700),
    ("authorization", 17600),
    ("autoscaling", 17500),
    ("batch", 17400),
    ("certificates", 17300),
    ("networking", 17200),
    ("policy", 17100),
    ("rbac", 17000),
    ("storage", 16800),
    ("admissionregistration", 16700),
    ("apiextensions", 16700),
    ("scheduling", 16600),
    ("coordination", 16500),
    ("node", 16300),
    ("discovery", 16200),
    ("resource", 16200),
    ("flowcontrol", 16100),
    ("storagemigration", 15800),
];

/// The APIServices of built-in groups. `apiregistration.k8s.io` itself has none.
pub(super) fn all(served: &HandlerTable) -> Vec<Value> {
    let builtin = served.with_custom(Vec::new());
    let versions = builtin.groups().into_iter().flat_map(|(group, versions)| versions.into_iter().map(move |version| (group, version)));
    versions.filter_map(|(group, version)| of_builtin(group, version)).collect()
}

fn of_builtin(group: &str, version: &str) -> Option<Value> {
    let (word, of_group) = PRIORITIES.into_iter().find(|(word, _)| group.split('.').next() == Some(word))?;
    let of_version = match (word, version) {
        ("", _) => 1,
        (_, "v2") => 30,
        (_, "v1beta1") => 9,
        ("flowcontrol" | "resource", _) => 21,
        _ => 15,
    };
    Some(api_service(group, version, AT_START, (of_group, of_version)))
}

fn api_service(group: &str, version: &str, managed: &str, (of_group, of_version): (u32, u32)) -> Value {
    json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": format!("{version}.{group}"), "labels": {MANAGED: managed}},
        "spec": {"group": group, "version": version, "groupPriorityMinimum": of_group, "versionPriority": of_version},
    })
}

/// The APIServices for the versions that a CRD serves.
fn of_definition(crd: &Value) -> impl Iterator<Item = Value> {
    let served = crd["spec"]["versions"].as_array().into_iter().flatten().filter(|version| version["served"] == true);
    served
        .filter_map(|version| Some(api_service(crd["spec"]["group"].as_str()?, version["name"].as_str()?, CONTINUOUSLY, CUSTOM_PRIORITIES)))
}

/// Resets the spec, but only of an APIService that the server manages.
fn updated(existing: &Value, wanted: &Value) -> Option<Value> {
    fields(&["spec"])(existing, wanted).filter(|_| existing["metadata"]["labels"][MANAGED] == CONTINUOUSLY)
}

/// Reconciles the APIServices of custom groups while this server is the leader. Servers with different views of the CRDs would undo each
/// other's work.
pub(super) async fn run(bootstrap: Arc<Bootstrap>) {
    let mut leadership = bootstrap.storage.registry.store().leadership();
    while leadership.wait_for(|now| now.is_leader).await.is_ok() {
        let [mut defined, mut registered] =
            [crd_resource(), api_services()].map(|stored| bootstrap.storage.registry.cache(&stored).subscribe());
        let done = register(&bootstrap, Freshness::Any).await;
        // Debounce: CRDs are often installed by the hundred.
        tokio::time::sleep(RETRY_DELAY).await;
        match done {
            Err(error) => tracing::debug!(%error, "failed to reconcile the APIServices of custom groups"),
            Ok(()) => tokio::select! {
                _ = defined.changed() => {}
                _ = registered.changed() => {}
                _ = leadership.changed() => {}
            },
        }
    }
}

/// Creates, updates and deletes APIServices, reading at `version`. One failure does not stop the others.
async fn register(bootstrap: &Bootstrap, version: Freshness) -> Result<(), Status> {
    let (defined, registered) =
        (bootstrap.storage.list_all(&crd_resource(), version).await?, bootstrap.storage.list_all(&api_services(), version).await?);
    let wanted = defined.iter().flat_map(|crd| of_definition(crd.value()));
    let mut missing: BTreeMap<String, Value> = wanted.map(|one| (object_meta::text(&one, "name").to_owned(), one)).collect();
    let mut done = Ok(());
    for existing in registered {
        done = done.and(match missing.remove(existing.name()) {
            Some(wanted) if updated(existing.value(), &wanted).is_some() => ensure(bootstrap, &wanted, updated).await,
            None if is_stale(bootstrap, &existing) && !object_meta::is_terminating(existing.value()) => remove(bootstrap, &existing).await,
            _ => Ok(()),
        });
    }
    for wanted in missing.values() {
        done = done.and(ensure(bootstrap, wanted, updated).await);
    }
    done
}

/// Whether an APIService that no CRD needs was created for a CRD, or for a beta version that is disabled.
fn is_stale(bootstrap: &Bootstrap, existing: &Object) -> bool {
    let (version, group) = existing.name().split_once('.').unwrap_or_default();
    let mut builtin = catalog().resources().filter(|resource| resource.group == group && resource.version == version).peekable();
    let mut is_off = || builtin.peek().is_some() && !builtin.any(|resource| bootstrap.config.runtime_config.serves(resource));
    existing.label(MANAGED).is_some_and(|how| how == CONTINUOUSLY || (how == AT_START && is_off()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestApi;

    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

    fn versions(served: &[&str]) -> Value {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let version = |name| json!({"name": name, "served": served.contains(&name), "storage": name == "v1", "schema": schema});
        json!(["v1", "v2", "v3", "v4"].map(version))
    }

    /// Reconciles, then returns the version and `versionPriority` of each APIService.
    async fn registered(api: &TestApi) -> Value {
        register(&api.server.bootstrap, Freshness::Latest).await.unwrap();
        let all = api.get(SERVICES, "").await.1;
        all["items"].as_array().unwrap().iter().map(|one| json!([one["spec"]["version"], one["spec"]["versionPriority"]])).collect()
    }

    #[tokio::test]
    async fn disabled_betas_are_removed_and_unknown_versions_kept() {
        let api = TestApi::start().await;
        for version in ["v1", "v1beta1", "v2"] {
            let metadata = json!({"name": format!("{version}.certificates.k8s.io"), "labels": {MANAGED: AT_START}});
            let spec = json!({"group": "certificates.k8s.io", "version": version, "groupPriorityMinimum": 1, "versionPriority": 3});
            api.create(SERVICES, &json!({"metadata": metadata, "spec": spec})).await;
        }
        assert_eq!(registered(&api).await, json!([["v1", 3], ["v2", 3]]));
        api.stop().await;
    }

    #[tokio::test]
    async fn custom_api_services_follow_crds_and_unmanaged_ones_are_kept() {
        let api = TestApi::start().await;
        let spec = json!({"group": "sea.example", "version": "v3", "groupPriorityMinimum": 1, "versionPriority": 3});
        api.create(SERVICES, &json!({"metadata": {"name": "v3.sea.example"}, "spec": spec})).await;
        for (plural, kind, served) in [("crowns", "Crown", &["v1", "v2", "v3"][..]), ("hats", "Hat", &["v1"])] {
            let names = json!({"plural": plural, "kind": kind});
            let spec = json!({"group": "sea.example", "scope": "Cluster", "names": names, "versions": versions(served)});
            api.create(DEFINITIONS, &json!({"metadata": {"name": format!("{plural}.sea.example")}, "spec": spec})).await;
        }
        let all = json!([["v1", 100], ["v2", 100], ["v3", 3]]);
        assert_eq!(registered(&api).await, all);

        assert_eq!(api.delete(&format!("{SERVICES}/v1.sea.example")).await.0, 200);
        assert_eq!(api.patch(&format!("{SERVICES}/v2.sea.example"), &json!({"spec": {"versionPriority": 7}})).await.0, 200);
        assert_eq!(registered(&api).await, all, "what was deleted or changed is put right");

        let none = json!({"spec": {"versions": versions(&[])}});
        assert_eq!(api.patch(&format!("{DEFINITIONS}/crowns.sea.example"), &none).await.0, 200);
        assert_eq!(registered(&api).await, json!([["v1", 100], ["v3", 3]]), "hats are still served");
        api.stop().await;
    }
}
