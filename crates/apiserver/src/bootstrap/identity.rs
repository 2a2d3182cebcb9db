//! Each server's identity Lease in `kube-system`, from which clients count the servers and detect restarts (KEP-1965).

use super::{Bootstrap, RETRY_DELAY, ensure, fields, remove};
use crate::object_meta;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::{Status, Timestamp, names};
use tricorn_registry::{ListOutcome, ListQuery, StoredResource};

const NAMESPACE: &str = "kube-system";
const LABEL: &str = "apiserver.kubernetes.io/identity";
const COMPONENT: &str = "kube-apiserver";
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The duration of a Lease, and the interval at which expired ones are deleted.
const LEASE_DURATION_SECONDS: u32 = 3600;

/// Renews this server's Lease until shutdown. As upstream, it is not deleted then.
pub(super) async fn renew_lease(bootstrap: Arc<Bootstrap>) {
    let run_id = object_meta::uid();
    loop {
        let result = ensure(&bootstrap, &lease(&bootstrap.config.name, &run_id, object_meta::now()), fields(&["spec"])).await;
        if let Err(error) = &result {
            tracing::debug!(%error, "failed to renew the identity Lease");
        }
        tokio::time::sleep(if result.is_ok() { RENEW_INTERVAL } else { RETRY_DELAY }).await;
    }
}

/// Periodically deletes the expired Leases of other servers.
pub(super) async fn collect(bootstrap: Arc<Bootstrap>) {
    loop {
        tokio::time::sleep(Duration::from_secs(LEASE_DURATION_SECONDS.into())).await;
        if let Err(error) = remove_expired(&bootstrap, object_meta::now()).await {
            tracing::debug!(%error, "failed to delete expired identity Leases");
        }
    }
}

/// Upstream's Lease name, stable across restarts: the first half of the SHA-256 of both names, each prefixed with its length.
pub(crate) fn lease_name(bootstrap: &str) -> String {
    let mut hash = Sha256::new();
    for name in [bootstrap, COMPONENT] {
        hash.update(u16::try_from(name.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(name);
    }
    format!("apiserver-{}", data_encoding::BASE32_NOPAD.encode(&hash.finalize()[..16]).to_lowercase())
}

fn lease(bootstrap: &str, run_id: &str, now: Timestamp) -> Value {
    let (name, mut labels) = (lease_name(bootstrap), json!({LABEL: COMPONENT}));
    if names::label_value(bootstrap).is_empty() {
        labels["kubernetes.io/hostname"] = bootstrap.into();
    }
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels},
        "spec": {"holderIdentity": format!("{name}_{run_id}"), "leaseDurationSeconds": LEASE_DURATION_SECONDS, "renewTime": now.rfc3339_micro()},
    })
}

/// A Lease without a renew time or a duration counts as expired.
fn has_expired(lease: &Value, now: Timestamp) -> bool {
    let renew_time = lease["spec"]["renewTime"].as_str().and_then(Timestamp::parse);
    renew_time
        .zip(lease["spec"]["leaseDurationSeconds"].as_i64())
        .is_none_or(|(renew_time, duration)| now.seconds_since(renew_time) > duration)
}

async fn remove_expired(bootstrap: &Bootstrap, now: Timestamp) -> Result<(), Status> {
    let query = ListQuery { namespace: Some(NAMESPACE.to_owned()), ..ListQuery::default() };
    let leases = StoredResource::builtin("coordination.k8s.io", "leases", true);
    let ListOutcome::Page(listing) = bootstrap.storage.registry.list(&leases, &query).await? else { return Ok(()) };
    for lease in listing.objects.iter().filter(|lease| lease.label(LABEL) == Some(COMPONENT) && has_expired(lease.value(), now)) {
        remove(bootstrap, lease).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestApi;

    #[test]
    fn the_lease_name_matches_upstream() {
        assert_eq!(lease_name("vm"), "apiserver-wlv32tlttr4jl3gtroqexyxapa");
    }

    #[tokio::test]
    async fn a_restart_reuses_its_lease_and_only_expired_leases_are_deleted() {
        const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
        let api = TestApi::start().await;
        api.create("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}})).await;
        api.create(LEASES, &json!({"metadata": {"name": "other"}, "spec": {"holderIdentity": "no server"}})).await;
        let (then, long) = (object_meta::now(), "no-label-".repeat(9));
        for (server, run_id, seconds) in [("back", "first", 0), ("gone", "first", 0), (&long, "only", 1), ("back", "second", 1)] {
            ensure(&api.server.bootstrap, &lease(server, run_id, then.plus_seconds(seconds)), fields(&["spec"])).await.unwrap();
        }
        remove_expired(&api.server.bootstrap, then.plus_seconds(i64::from(LEASE_DURATION_SECONDS) + 1)).await.unwrap();
        let left = api.get(LEASES, "").await.1;
        let mut holders: Vec<_> =
            left["items"].as_array().unwrap().iter().map(|one| one["spec"]["holderIdentity"].as_str().unwrap()).collect();
        holders.sort_by_key(|holder| holder.len());
        assert_eq!(holders, ["no server".to_owned(), lease_name(&long) + "_only", lease_name("back") + "_second"]);
        api.stop().await;
    }
}
