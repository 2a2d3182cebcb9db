//! The kernel settings that Services need. docs/services.md lists them.

use std::num::NonZero;

use tricorn_meta::IpFamily;
use tricorn_network::kernel::sysctl;

const CONNTRACK_MAX: &str = "net/netfilter/nf_conntrack_max";
const CONNTRACK_BUCKETS: &str = "net/netfilter/nf_conntrack_buckets";
const ENTRIES_PER_CORE: usize = 32_768;
const MIN_ENTRIES: usize = 131_072;
const MAX_ENTRIES: usize = 1_048_576;
const ENTRIES_PER_BUCKET: usize = 4;
const TCP_TIMEOUT_SECONDS: [(&str, &str); 2] =
    [("net/netfilter/nf_conntrack_tcp_timeout_established", "86400"), ("net/netfilter/nf_conntrack_tcp_timeout_close_wait", "3600")];

/// Applies the settings, and logs those that fail. Those of conntrack exist only once a rule has loaded its module.
pub(crate) async fn apply(family: IpFamily) {
    if let Err(error) = sysctl::enable_forwarding(family) {
        tracing::warn!(%family, %error, "failed to enable forwarding: Services are reachable only from this host");
    }
    if let Err(error) = sysctl::enable_bridge_filtering(family).await {
        tracing::warn!(%family, %error, "failed to enable bridge filtering: pods on one bridge cannot reach each other through a Service");
    }
    let set = |name: &str, value: &str| {
        if let Err(error) = sysctl::set(name, value) {
            tracing::warn!(%error, "failed to tune conntrack");
        }
    };
    for (name, seconds) in TCP_TIMEOUT_SECONDS {
        set(name, seconds);
    }
    // The table is shared by all network namespaces, and its size is read-only outside the first.
    if std::fs::metadata(format!("/proc/sys/{CONNTRACK_MAX}")).is_ok_and(|file| !file.permissions().readonly()) {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        for (name, value) in conntrack_sizes(cores, |name| sysctl::read(name)?.parse().ok()) {
            set(name, &value.to_string());
        }
    }
}

/// The sizes to write. None is ever lowered, and a maximum of 0 means no limit.
fn conntrack_sizes(cores: usize, current: impl Fn(&str) -> Option<usize>) -> Vec<(&'static str, usize)> {
    let entries = (cores * ENTRIES_PER_CORE).clamp(MIN_ENTRIES, MAX_ENTRIES);
    let wanted = [(CONNTRACK_MAX, entries), (CONNTRACK_BUCKETS, entries / ENTRIES_PER_BUCKET)];
    wanted.into_iter().filter(|(name, wanted)| current(name).is_some_and(|current| (1..*wanted).contains(&current))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_conntrack_table_grows_with_the_cores_and_never_shrinks() {
        let sizes = |cores, max, buckets| conntrack_sizes(cores, |name| Some(if name == CONNTRACK_MAX { max } else { buckets }));
        assert_eq!(sizes(2, 65_536, 16_384), [(CONNTRACK_MAX, 131_072), (CONNTRACK_BUCKETS, 32_768)]);
        assert_eq!(sizes(16, 262_144, 262_144), [(CONNTRACK_MAX, 524_288)]);
        assert_eq!(sizes(256, 262_144, 262_144), [(CONNTRACK_MAX, 1_048_576)]);
        assert!(sizes(2, 262_144, 262_144).is_empty());
        assert!(sizes(16, 0, 262_144).is_empty());
    }
}
