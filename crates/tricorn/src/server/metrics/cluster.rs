//! What a server knows of itself and its peers. Kubernetes and etcd have no such metrics, so their names start with `tricorn_`.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tricorn_store::Store;

use crate::version::VERSION;

/// A scrape leaves out what it cannot read from disk within this time: a hanging disk is when the other metrics are needed.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds a gauge with one series for each pair of labels and value.
pub(super) fn register_gauges<const N: usize>(
    all: &mut Registry,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = ([(&'static str, String); N], i64)>,
) {
    let family = Family::<[(&'static str, String); N], Gauge>::default();
    for (labels, value) in series {
        family.get_or_create(&labels).set(value);
    }
    all.register(name, help, family);
}

pub(super) fn register_server(all: &mut Registry, name: &str, is_ready: bool) {
    register_gauges(all, "tricorn_build_info", "Always 1", [([("server", name.to_owned()), ("version", VERSION.to_owned())], 1)]);
    all.register("tricorn_server_ready", "1 if the API server passes all checks of /readyz", ConstGauge::new(i64::from(is_ready)));
}

/// Asks the kernel, so that an address which a server should have given up shows too.
pub(super) fn register_vip(all: &mut Registry, vip: Option<IpAddr>) {
    let Some(vip) = vip else { return };
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return };
    let is_held = interfaces.filter_map(|interface| interface.address).any(|address| match vip {
        IpAddr::V4(vip) => address.as_sockaddr_in().is_some_and(|address| address.ip() == vip),
        IpAddr::V6(vip) => address.as_sockaddr_in6().is_some_and(|address| address.ip() == vip),
    });
    register_gauges(all, "tricorn_vip_held", "1 if this host has the virtual IP", [([("address", vip.to_string())], is_held.into())]);
}

pub(super) async fn register_store(all: &mut Registry, store: &Store) {
    let headroom = store.status().headroom;
    if headroom != u64::MAX {
        all.register("tricorn_store_disk_headroom_bytes", "How far the disk lets the store grow", ConstGauge::new(headroom as f64));
    }
    let Ok(members) = store.members(false).await else { return };
    let (local, peers) = (store.member_id(), store.peers());
    let is_reachable = |id: u64| id == local || peers.get(&id).is_some_and(|peer| peer.is_active);
    let others = members.iter().filter(|info| info.id != local);
    let others = others.map(|info| ([("peer", info.member.name.clone())], i64::from(is_reachable(info.id))));
    register_gauges(all, "tricorn_cluster_peer_reachable", "1 if the other server responds to this one", others);
    let voters = members.iter().filter(|info| !info.is_learner);
    let (reachable, voters) = (voters.clone().filter(|info| is_reachable(info.id)).count() as i64, voters.count() as i64);
    all.register("tricorn_cluster_voters", "Servers that vote", ConstGauge::new(voters));
    let help = "Voters that this server reaches beyond a quorum; negative without one";
    all.register("tricorn_cluster_failure_tolerance", help, ConstGauge::new(reachable - (voters / 2 + 1)));
}

/// Reads the files at each scrape, since renewal and rotation replace them.
pub(super) async fn register_certificates(all: &mut Registry, pki: &Path) {
    let pki = pki.to_owned();
    let read = tokio::task::spawn_blocking(move || {
        let paths = std::fs::read_dir(pki).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter_map(|path| expiration(&path)).collect::<Vec<_>>()
    });
    if let Ok(Ok(series)) = tokio::time::timeout(READ_TIMEOUT, read).await {
        register_gauges(all, "tricorn_certificate_expiration_timestamp_seconds", "When the certificate in pki/NAME.crt expires", series);
    }
}

fn expiration(path: &Path) -> Option<([(&'static str, String); 2], i64)> {
    let name = path.file_name()?.to_str()?.strip_suffix(".crt")?;
    let info = tricorn_pki::certificate_info(&std::fs::read_to_string(path).ok()?).ok()?;
    let seconds = info.not_after.duration_since(UNIX_EPOCH).ok()?.as_secs().try_into().ok()?;
    Some(([("authority", info.is_authority.to_string()), ("name", name.to_owned())], seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_virtual_ip_is_held_if_an_interface_has_it() {
        let text = |vip: Option<&str>| {
            let mut all = Registry::default();
            register_vip(&mut all, vip.map(|vip| vip.parse().unwrap()));
            tricorn_metrics::encode(&all).unwrap()
        };
        assert!(text(Some("127.0.0.1")).ends_with("tricorn_vip_held{address=\"127.0.0.1\"} 1\n"));
        assert!(text(Some("2001:db8::99")).ends_with("tricorn_vip_held{address=\"2001:db8::99\"} 0\n"));
        assert_eq!(text(None), "");
    }
}
