//! The `grpc_server_*` metrics, and requests by client version.

use std::fmt;
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use tricorn_store::Counter;

use super::encoder::{Encoder, Histogram};

/// The service, name and type of every counted method. The list is fixed, so that a client cannot create label values.
const METHODS: &[(&str, &str, &str)] = &[
    ("etcdserverpb.KV", "Range", "unary"),
    ("etcdserverpb.KV", "RangeStream", "server_stream"),
    ("etcdserverpb.KV", "Put", "unary"),
    ("etcdserverpb.KV", "DeleteRange", "unary"),
    ("etcdserverpb.KV", "Txn", "unary"),
    ("etcdserverpb.KV", "Compact", "unary"),
    ("etcdserverpb.Watch", "Watch", "bidi_stream"),
    ("etcdserverpb.Lease", "LeaseGrant", "unary"),
    ("etcdserverpb.Lease", "LeaseRevoke", "unary"),
    ("etcdserverpb.Lease", "LeaseKeepAlive", "bidi_stream"),
    ("etcdserverpb.Lease", "LeaseTimeToLive", "unary"),
    ("etcdserverpb.Lease", "LeaseLeases", "unary"),
    ("etcdserverpb.Cluster", "MemberAdd", "unary"),
    ("etcdserverpb.Cluster", "MemberRemove", "unary"),
    ("etcdserverpb.Cluster", "MemberUpdate", "unary"),
    ("etcdserverpb.Cluster", "MemberList", "unary"),
    ("etcdserverpb.Cluster", "MemberPromote", "unary"),
    ("etcdserverpb.Maintenance", "Alarm", "unary"),
    ("etcdserverpb.Maintenance", "Status", "unary"),
    ("etcdserverpb.Maintenance", "Defragment", "unary"),
    ("etcdserverpb.Maintenance", "Hash", "unary"),
    ("etcdserverpb.Maintenance", "HashKV", "unary"),
    ("etcdserverpb.Maintenance", "Snapshot", "server_stream"),
    ("etcdserverpb.Maintenance", "MoveLeader", "unary"),
    ("etcdserverpb.Maintenance", "Downgrade", "unary"),
    ("v3lockpb.Lock", "Lock", "unary"),
    ("v3lockpb.Lock", "Unlock", "unary"),
    ("v3electionpb.Election", "Campaign", "unary"),
    ("v3electionpb.Election", "Proclaim", "unary"),
    ("v3electionpb.Election", "Leader", "unary"),
    ("v3electionpb.Election", "Observe", "server_stream"),
    ("v3electionpb.Election", "Resign", "unary"),
    ("etcdserverpb.Auth", "AuthEnable", "unary"),
    ("etcdserverpb.Auth", "AuthDisable", "unary"),
    ("etcdserverpb.Auth", "AuthStatus", "unary"),
    ("etcdserverpb.Auth", "Authenticate", "unary"),
    ("etcdserverpb.Auth", "UserAdd", "unary"),
    ("etcdserverpb.Auth", "UserGet", "unary"),
    ("etcdserverpb.Auth", "UserList", "unary"),
    ("etcdserverpb.Auth", "UserDelete", "unary"),
    ("etcdserverpb.Auth", "UserChangePassword", "unary"),
    ("etcdserverpb.Auth", "UserGrantRole", "unary"),
    ("etcdserverpb.Auth", "UserRevokeRole", "unary"),
    ("etcdserverpb.Auth", "RoleAdd", "unary"),
    ("etcdserverpb.Auth", "RoleGet", "unary"),
    ("etcdserverpb.Auth", "RoleList", "unary"),
    ("etcdserverpb.Auth", "RoleDelete", "unary"),
    ("etcdserverpb.Auth", "RoleGrantPermission", "unary"),
    ("etcdserverpb.Auth", "RoleRevokePermission", "unary"),
];

/// gRPC's codes by number, as etcd's metrics spell them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The header in which a client sends its version.
static VERSION_HEADER: HeaderName = HeaderName::from_static("client-api-version");
/// The versions that get their own label value. The first stands for all others.
const VERSIONS: [&str; 8] = ["unknown", "3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.9"];

/// Prometheus' default histogram buckets, in seconds.
const LATENCY_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Methods without a latency histogram: etcd's alert for slow requests would fire whenever a client waits for a lock.
const SLOW_BY_DESIGN: [&str; 3] = ["Lock", "Campaign", "Authenticate"];

/// Maintenance methods whose latency etcd also exports under a name of its own.
const MAINTENANCE_HISTOGRAMS: [(&str, &str); 4] = [
    ("Defragment", "etcd_disk_backend_defrag_duration_seconds"),
    ("Snapshot", "etcd_disk_backend_snapshot_duration_seconds"),
    ("Hash", "etcd_mvcc_hash_duration_seconds"),
    ("HashKV", "etcd_mvcc_hash_rev_duration_seconds"),
];

#[derive(Default)]
struct MethodCounters {
    started: Counter,
    handled: [Counter; CODES.len()],
    buckets: [Counter; LATENCY_BUCKETS.len()],
    total_micros: Counter,
    /// Messages received and sent on streams. Those of unary calls follow from `started` and `handled`.
    received: Counter,
    sent: Counter,
}

impl MethodCounters {
    fn finished(&self) -> u64 {
        self.handled.iter().map(Counter::get).sum()
    }

    fn latency(&self) -> Histogram {
        let buckets = LATENCY_BUCKETS.into_iter().zip(self.buckets.iter().map(Counter::get)).collect();
        Histogram { buckets, count: self.finished(), sum: Duration::from_micros(self.total_micros.get()).as_secs_f64() }
    }
}

/// The counters of gRPC calls. A method is identified by its index in [`METHODS`].
pub(crate) struct CallMetrics {
    methods: Vec<MethodCounters>,
    /// Unary calls and streams, for each of [`VERSIONS`].
    clients: [[Counter; 2]; VERSIONS.len()],
}

impl Default for CallMetrics {
    fn default() -> Self {
        Self { methods: METHODS.iter().map(|_| MethodCounters::default()).collect(), clients: Default::default() }
    }
}

impl CallMetrics {
    /// Counts the start of a call and returns its method, or `None` for an unknown path.
    pub fn record_started(&self, path: &str, headers: &HeaderMap) -> Option<usize> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        let index = METHODS.iter().position(|method| method.0 == service && method.1 == name)?;
        self.methods.get(index)?.started.add(1);
        let version = headers.get(&VERSION_HEADER).and_then(|sent| VERSIONS.iter().position(|version| sent == version));
        self.clients.get(version.unwrap_or(0))?.get(usize::from(self.is_stream(index)))?.add(1);
        Some(index)
    }

    /// Whether the method streams its response.
    pub fn is_stream(&self, method: usize) -> bool {
        METHODS.get(method).is_some_and(|(.., kind)| *kind != "unary")
    }

    /// Counts messages received on a stream.
    pub fn record_received(&self, method: usize, messages: u64) {
        self.methods.get(method).into_iter().for_each(|method| method.received.add(messages));
    }

    /// Counts messages sent on a stream.
    pub fn record_sent(&self, method: usize, messages: u64) {
        self.methods.get(method).into_iter().for_each(|method| method.sent.add(messages));
    }

    /// Counts the end of a call, with its gRPC status code.
    pub fn record_handled(&self, method: usize, code: usize, took: Duration) {
        let Some(method) = self.methods.get(method) else { return };
        if let Some(counter) = method.handled.get(code) {
            counter.add(1);
        }
        let seconds = took.as_secs_f64();
        if let Some(bucket) = LATENCY_BUCKETS.iter().position(|bound| seconds <= *bound).and_then(|index| method.buckets.get(index)) {
            bucket.add(1);
        }
        method.total_micros.add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    pub(super) fn encode(&self, out: &mut Encoder<'_>) -> fmt::Result {
        let methods = || METHODS.iter().copied().zip(&self.methods);
        let labels = |(service, name, kind)| [("grpc_method", name), ("grpc_service", service), ("grpc_type", kind)];

        // Counters at zero are exported too: a query cannot subtract a missing series, and `rate` would miss its first increase.
        let started = methods().map(|(method, counters)| (labels(method), counters.started.get()));
        out.counters("grpc_server_started_total", "Calls started.", started)?;
        let handled = methods().flat_map(|(method, counters)| {
            CODES.into_iter().zip(&counters.handled).map(move |(code, count)| (([("grpc_code", code)], labels(method)), count.get()))
        });
        out.counters("grpc_server_handled_total", "Calls completed, by status code.", handled)?;
        let received = methods().map(|(method @ (.., kind), counters)| {
            (labels(method), if kind == "bidi_stream" { counters.received.get() } else { counters.started.get() })
        });
        out.counters("grpc_server_msg_received_total", "Messages received from clients.", received)?;
        let sent = methods().map(|(method @ (.., kind), MethodCounters { handled: [succeeded, ..], sent, .. })| {
            (labels(method), if kind == "unary" { succeeded.get() } else { sent.get() })
        });
        out.counters("grpc_server_msg_sent_total", "Messages sent to clients.", sent)?;

        let timed = methods().filter(|((_, name, _), counters)| counters.started.get() > 0 && !SLOW_BY_DESIGN.contains(name));
        let latencies = timed.map(|(method, counters)| (labels(method), counters.latency()));
        out.histograms("grpc_server_handling_seconds", "Time until a call completed or its stream ended.", latencies)?;
        for ((_, method, _), counters) in methods() {
            if let Some((_, name)) = MAINTENANCE_HISTOGRAMS.iter().find(|(timed, _)| *timed == method) {
                out.histogram(name, &format!("Latency of {method} calls."), counters.latency())?;
            }
        }

        let watch = methods().filter(|((_, name, _), _)| *name == "Watch");
        let open: u64 = watch.map(|(_, counters)| counters.started.get().saturating_sub(counters.finished())).sum();
        out.gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams.", open)?;

        let requests = VERSIONS.into_iter().zip(&self.clients).flat_map(|(version, counts)| {
            ["unary", "stream"]
                .into_iter()
                .zip(counts)
                .map(move |(kind, count)| ([("client_api_version", version), ("type", kind)], count.get()))
        });
        out.counters("etcd_server_client_requests_total", "Calls started, by client version.", requests.filter(|(_, count)| *count > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::encoder::render;

    fn text_of(metrics: CallMetrics) -> String {
        render(move |out| metrics.encode(out)).unwrap()
    }

    #[test]
    fn only_known_calls_are_counted_and_buckets_add_up() {
        let metrics = CallMetrics::default();
        assert_eq!(metrics.record_started("/etcdserverpb.KV/Invented", &HeaderMap::new()), None);
        let put = metrics.record_started("/etcdserverpb.KV/Put", &HeaderMap::new()).unwrap_or_default();
        metrics.record_handled(put, 0, Duration::from_millis(7));
        metrics.record_handled(put, 3, Duration::from_secs(60));
        metrics.record_started("/v3lockpb.Lock/Lock", &HeaderMap::new());
        let text = text_of(metrics);
        assert!(!text.contains("grpc_server_handling_seconds_count{grpc_method=\"Lock\""));
        for line in [
            "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Lock\",grpc_service=\"v3lockpb.Lock\",grpc_type=\"unary\"} 0",
            "grpc_server_started_total{grpc_method=\"Txn\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 0",
            "grpc_server_started_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
            "grpc_server_handled_total{grpc_code=\"InvalidArgument\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
            "grpc_type=\"unary\",le=\"0.005\"} 0",
            "grpc_type=\"unary\",le=\"10\"} 1",
            "grpc_type=\"unary\",le=\"+Inf\"} 2",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn clients_cannot_invent_versions() {
        let metrics = CallMetrics::default();
        for (path, version) in [("/etcdserverpb.KV/Put", "3.5"), ("/etcdserverpb.Watch/Watch", "3.5"), ("/etcdserverpb.KV/Put", "3.5\"")] {
            metrics.record_started(path, &version.parse().into_iter().map(|version| (VERSION_HEADER.clone(), version)).collect());
        }
        let text = text_of(metrics);
        let series: Vec<_> =
            text.lines().filter_map(|line| line.strip_prefix("etcd_server_client_requests_total{client_api_version=")).collect();
        assert_eq!(series, [r#""unknown",type="unary"} 1"#, r#""3.5",type="unary"} 1"#, r#""3.5",type="stream"} 1"#]);
    }
}
