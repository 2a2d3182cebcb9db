//! The servers behind the Service `kubernetes`: each announces itself under a lease of the store, and all write down who has.

use super::{Bootstrap, ensure, fields};
use serde_json::{Value, json};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;
use tricorn_meta::Status;
use tricorn_registry::{Object, Step, StoredResource, WriteOptions};

/// How often a server announces itself, and for how long that holds.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(25);
/// A server that ends waits so long for its announcement to be taken back.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

fn announcements() -> StoredResource {
    let mut stored = StoredResource::internal("masterleases");
    stored.time_to_live = Some(ANNOUNCEMENT_TTL);
    stored
}

/// Announces and writes down for as long as the server runs.
pub(super) async fn run(bootstrap: Arc<Bootstrap>) {
    let stored = announcements();
    let cache = bootstrap.storage.registry.cache(&stored);
    let mut changes = cache.changes();
    let mut ticks = tokio::time::interval(ANNOUNCE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let announce = tokio::select! {
            _ = ticks.tick() => true,
            changed = changes.changed() => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            () = bootstrap.stop.cancelled() => return,
        };
        if announce && let Err(error) = announce_self(&bootstrap, &stored).await {
            tracing::debug!(%error, "this server could not announce itself");
        }
        // Before the cache is read: what changes while this task writes has to be looked at again.
        changes.mark_unchanged();
        if cache.is_ready()
            && let Err(error) = write_endpoints(&bootstrap, &cache.all()).await
        {
            tracing::debug!(%error, "the endpoints of the Service kubernetes could not be written");
        }
    }
}

/// Takes the announcement back, so that the others take this server from behind the Service now, and not when it runs out.
pub(crate) async fn withdraw(bootstrap: &Bootstrap) {
    let (stored, name) = (announcements(), bootstrap.config.advertise_address.to_string());
    let withdrawn =
        bootstrap.storage.registry.update(&stored, "", &name, WriteOptions::default(), |_| std::future::ready(Ok(Step::Delete)));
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
            // Written again, it comes under a new lease.
            let change = |_: Arc<Object>| {
                let object = object.clone();
                async move { Ok(Step::Put(object)) }
            };
            bootstrap.storage.registry.update(stored, "", &name, options, change).await.map(|_| ())
        }
        other => other.map(|_| ()),
    }
}

async fn write_endpoints(bootstrap: &Bootstrap, announced: &[Arc<Object>]) -> Result<(), Status> {
    let mut servers: Vec<(IpAddr, i64)> = announced
        .iter()
        .filter_map(|one| Some((one.name().parse().ok()?, one.value()["spec"]["port"].as_i64().unwrap_or(6443))))
        // Nobody reaches these from elsewhere, and no endpoint may have them.
        .filter(|(address, _): &(IpAddr, i64)| !address.is_loopback())
        .collect();
    servers.sort_unstable();
    let Some(&(first, port)) = servers.first() else { return Ok(()) };
    let family = if first.is_ipv6() { "IPv6" } else { "IPv4" };
    servers.retain(|(address, _)| address.is_ipv6() == first.is_ipv6());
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
        "addressType": family, "endpoints": ready, "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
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
    async fn a_server_withdraws_its_announcement_on_shutdown() {
        let api = TestApi::start().await;
        let config = ApiServerConfig::new([192, 0, 2, 1].into(), 6443, Arc::new(tricorn_pki::ServiceAccountKey::create().unwrap()));
        let (running, cache) =
            (ApiServer::start(config, api.server.storage.registry.clone()), api.server.storage.registry.cache(&announcements()));
        within(cache.changes().wait_for(|_| !cache.all().is_empty())).await.unwrap();
        running.shutdown().await;
        assert!(api.server.storage.list_all(&announcements(), tricorn_registry::Version::Latest).await.unwrap().is_empty());
        api.stop().await;
    }
}
