//! The endpoints of the `kubernetes` Service.
//!
//! Each server announces itself in a key with a store lease, and every server writes the announced addresses to the Endpoints and the
//! EndpointSlice.

use super::{Bootstrap, ensure, fields};
use serde_json::{Value, json};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;
use tricorn_meta::{IpFamily, Status};
use tricorn_registry::{Object, StoredResource, UpdateAction, WriteOptions};

/// How often a server renews its announcement, and the announcement's TTL.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(25);
/// How long shutdown waits for the announcement to be deleted.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

fn announcements() -> StoredResource {
    let mut stored = StoredResource::internal("masterleases");
    stored.time_to_live = Some(ANNOUNCEMENT_TTL);
    stored
}

/// Announces this server and reconciles the endpoints until shutdown.
pub(super) async fn run(bootstrap: Arc<Bootstrap>) {
    // Separate loops, so that a slow admission webhook for the endpoints cannot make the announcement expire.
    tokio::join!(announce(&bootstrap), reconcile(&bootstrap));
}

async fn announce(bootstrap: &Bootstrap) {
    let stored = announcements();
    let mut ticks = tokio::time::interval(ANNOUNCE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while bootstrap.stop.run_until_cancelled(ticks.tick()).await.is_some() {
        if let Err(error) = announce_self(bootstrap, &stored).await {
            tracing::debug!(%error, "failed to renew this server's endpoint announcement");
        }
    }
}

async fn reconcile(bootstrap: &Bootstrap) {
    let cache = bootstrap.storage.registry.cache(&announcements());
    let mut changes = cache.subscribe();
    let mut ticks = tokio::time::interval(ANNOUNCE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = bootstrap.stop.cancelled() => return,
        }
        // Mark before reading the cache, so that a change during this pass triggers another.
        changes.mark_unchanged();
        if cache.is_ready()
            && let Err(error) = write_endpoints(bootstrap, &cache.all()).await
        {
            tracing::debug!(%error, "failed to update the endpoints of the kubernetes Service");
        }
    }
}

/// Deletes the announcement, so that the other servers remove this one from the endpoints before the TTL expires.
pub(crate) async fn withdraw(bootstrap: &Bootstrap) {
    let (stored, name) = (announcements(), bootstrap.config.advertise_address.to_string());
    let withdrawn = bootstrap
        .storage
        .registry
        .guaranteed_update(&stored, "", &name, WriteOptions::default(), |_| std::future::ready(Ok(UpdateAction::Delete)));
    let _expires_anyway = tokio::time::timeout(WITHDRAW_TIMEOUT, withdrawn).await;
}

async fn announce_self(bootstrap: &Bootstrap, stored: &StoredResource) -> Result<(), Status> {
    let name = bootstrap.config.advertise_address.to_string();
    let object = json!({
        "apiVersion": "tricorn.dev/v1", "kind": "ServerAnnouncement",
        "metadata": {"name": name}, "spec": {"port": bootstrap.config.advertise_port},
    });
    let options = WriteOptions::default();
    match bootstrap.storage.registry.create(stored, "", &name, object.clone(), options).await {
        Err(err) if err.is_already_exists() => {
            // Rewriting the key attaches a new lease.
            let change = |_: Arc<Object>| {
                let object = object.clone();
                async move { Ok(UpdateAction::Put(object)) }
            };
            bootstrap.storage.registry.guaranteed_update(stored, "", &name, options, change).await.map(|_| ())
        }
        other => other.map(|_| ()),
    }
}

async fn write_endpoints(bootstrap: &Bootstrap, announced: &[Arc<Object>]) -> Result<(), Status> {
    let Some(family) = bootstrap.config.service_address.map(IpFamily::of) else { return Ok(()) };
    let mut servers: Vec<(IpAddr, i64)> = announced
        .iter()
        .filter_map(|one| Some((one.name().parse().ok()?, one.value()["spec"]["port"].as_i64().unwrap_or(6443))))
        // Loopback addresses are unreachable from pods, and invalid in endpoints.
        .filter(|(address, _): &(IpAddr, i64)| !address.is_loopback() && IpFamily::of(*address) == family)
        .collect();
    servers.sort_unstable();
    let Some(&(_, port)) = servers.first() else { return Ok(()) };
    let labels = json!({"endpointslice.kubernetes.io/skip-mirror": "true"});
    let addresses: Vec<Value> = servers.iter().map(|(ip, _)| json!({"ip": ip})).collect();
    let endpoints = json!({
        "apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "kubernetes", "namespace": "default", "labels": labels},
        "subsets": [{"addresses": addresses, "ports": [{"name": "https", "port": port, "protocol": "TCP"}]}],
    });
    ensure(bootstrap, &endpoints, fields(&["subsets"])).await?;
    let ready: Vec<Value> = servers.iter().map(|(ip, _)| json!({"addresses": [ip], "conditions": {"ready": true}})).collect();
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"kubernetes.io/service-name": "kubernetes"}},
        "addressType": family.as_str(), "endpoints": ready, "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
    });
    ensure(bootstrap, &slice, fields(&["endpoints", "ports"])).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::server::{ApiServer, ApiServerConfig};
    use crate::testing::{TestApi, within};

    #[tokio::test]
    async fn the_endpoints_are_the_servers_of_the_primary_family() {
        let api = TestApi::with(|config| config.service_ranges.insert(0, "fd00:43::/112".parse().unwrap())).await;
        let announced =
            ["192.0.2.1", "2001:db8::1", "::1"].map(|name| Arc::new(Object::unstored(json!({"metadata": {"name": name}})).unwrap()));
        write_endpoints(&api.server.bootstrap, &announced).await.unwrap();
        let (_, slice) = api.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes", "").await;
        assert_eq!(slice["addressType"], "IPv6");
        assert_eq!(slice["endpoints"], json!([{"addresses": ["2001:db8::1"], "conditions": {"ready": true}}]));
        super::super::reconcile(&api.server.bootstrap, &super::super::objects::essential(&api.server.bootstrap)).await;
        assert_eq!(api.get("/api/v1/namespaces/default/services/kubernetes", "").await.1["spec"]["clusterIPs"], json!(["fd00:43::1"]));
        api.stop().await;
    }

    #[tokio::test]
    async fn a_server_withdraws_its_announcement_on_shutdown() {
        let api = TestApi::start().await;
        let config = ApiServerConfig::new([192, 0, 2, 1].into(), 6443, Arc::new(tricorn_pki::ServiceAccountKey::create().unwrap()));
        let (running, cache) =
            (ApiServer::start(config, api.server.storage.registry.clone()), api.server.storage.registry.cache(&announcements()));
        within(cache.subscribe().wait_for(|_| !cache.all().is_empty())).await.unwrap();
        running.shutdown().await;
        assert!(api.server.storage.list_all(&announcements(), tricorn_registry::Freshness::Latest).await.unwrap().is_empty());
        api.stop().await;
    }
}
