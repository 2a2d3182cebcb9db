//! A Lease for each server in `kube-system`, by which clients count the servers and see when one has started anew (KEP-1965).

use super::{RETRY_PAUSE, fields, make, remove};
use crate::server::Server;
use crate::stamp;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::{Status, Timestamp, names};
use tricorn_registry::{ListQuery, Paged, StoredResource};

const NAMESPACE: &str = "kube-system";
const LABEL: &str = "apiserver.kubernetes.io/identity";
const COMPONENT: &str = "kube-apiserver";
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Seconds for which a Lease holds. So often those of servers that are gone are looked for, too.
const LASTS: u32 = 3600;

/// Renews this server's Lease for as long as it runs. At its end that stays, as upstream's does.
pub(super) async fn renew(server: Arc<Server>) {
    let run = stamp::uid();
    loop {
        let renewed = make(&server, &lease(&server.config.name, &run, stamp::now()), fields(&["spec"])).await;
        if let Err(error) = &renewed {
            tracing::debug!(%error, "this server's Lease could not be renewed");
        }
        tokio::time::sleep(if renewed.is_ok() { RENEW_INTERVAL } else { RETRY_PAUSE }).await;
    }
}

/// Takes away the Leases of servers that are gone, for as long as this one runs.
pub(super) async fn collect(server: Arc<Server>) {
    loop {
        tokio::time::sleep(Duration::from_secs(LASTS.into())).await;
        if let Err(error) = remove_expired(&server, stamp::now()).await {
            tracing::debug!(%error, "the Leases of servers that are gone stay for now");
        }
    }
}

/// The same for every run of a server, as upstream makes it: of the first half of a hash of both names, each behind its length.
fn lease_name(server: &str) -> String {
    let mut hash = Sha256::new();
    for name in [server, COMPONENT] {
        hash.update(u16::try_from(name.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(name);
    }
    format!("apiserver-{}", data_encoding::BASE32_NOPAD.encode(&hash.finalize()[..16]).to_lowercase())
}

fn lease(server: &str, run: &str, now: Timestamp) -> Value {
    let (name, mut labels) = (lease_name(server), json!({LABEL: COMPONENT}));
    if names::label_value(server).is_empty() {
        labels["kubernetes.io/hostname"] = server.into();
    }
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels},
        "spec": {"holderIdentity": format!("{name}_{run}"), "leaseDurationSeconds": LASTS, "renewTime": now.rfc3339_micro()},
    })
}

/// One that does not say how long it holds does not.
fn has_expired(lease: &Value, now: Timestamp) -> bool {
    let renewed = lease["spec"]["renewTime"].as_str().and_then(Timestamp::parse);
    renewed.zip(lease["spec"]["leaseDurationSeconds"].as_i64()).is_none_or(|(renewed, lasts)| now.seconds_since(renewed) > lasts)
}

async fn remove_expired(server: &Server, now: Timestamp) -> Result<(), Status> {
    let query = ListQuery { namespace: Some(NAMESPACE.to_owned()), ..ListQuery::default() };
    let leases = StoredResource::builtin("coordination.k8s.io", "leases", true);
    let Paged::Page(listing) = server.registry.list(&leases, &query).await? else { return Ok(()) };
    for lease in listing.objects.iter().filter(|lease| lease.label(LABEL) == Some(COMPONENT) && has_expired(lease.value(), now)) {
        remove(server, lease).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn a_lease_has_the_name_that_upstream_gives_it_on_a_host_of_that_name() {
        assert_eq!(lease_name("vm"), "apiserver-wlv32tlttr4jl3gtroqexyxapa");
    }

    #[tokio::test]
    async fn a_new_run_takes_over_its_lease_and_only_those_of_servers_long_silent_go() {
        const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
        let world = World::start().await;
        world.create("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}})).await;
        world.create(LEASES, &json!({"metadata": {"name": "other"}, "spec": {"holderIdentity": "no server"}})).await;
        let (then, long) = (stamp::now(), "no-label-".repeat(9));
        for (server, run, seconds) in [("back", "first", 0), ("gone", "first", 0), (&long, "only", 1), ("back", "second", 1)] {
            make(&world.server, &lease(server, run, then.plus_seconds(seconds)), fields(&["spec"])).await.unwrap();
        }
        remove_expired(&world.server, then.plus_seconds(i64::from(LASTS) + 1)).await.unwrap();
        let left = world.get(LEASES, "").await.1;
        let mut holders: Vec<_> =
            left["items"].as_array().unwrap().iter().map(|one| one["spec"]["holderIdentity"].as_str().unwrap()).collect();
        holders.sort_by_key(|holder| holder.len());
        assert_eq!(holders, ["no server".to_owned(), lease_name(&long) + "_only", lease_name("back") + "_second"]);
        world.stop().await;
    }
}
