//! Metrics under etcd's names, in the text format that Prometheus reads: dashboards and alerts made for etcd work.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tricorn_proto::etcdserverpb::AlarmType;
use tricorn_store::mvcc::Census;
use tricorn_store::{Counter, Counters, Peer, Store, TimingSnapshot, process_metrics};

use crate::config::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::shared::Shared;

/// Service, method and kind of every call that is counted. Others are not: a client must not be able to invent names.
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

/// Where a client names its version, and those that are told apart. The first stands for all others, for the same reason as in [`METHODS`].
static VERSION: HeaderName = HeaderName::from_static("client-api-version");
const VERSIONS: [&str; 8] = ["unknown", "3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.9"];

/// Upper bounds of the buckets for handling times, in seconds: Prometheus' usual ones.
const HANDLING: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Calls whose times are not told: etcd's alert for slow requests would fire whenever a lock is waited for. etcd tells none by default.
const SLOW_BY_DESIGN: [&str; 3] = ["Lock", "Campaign", "Authenticate"];

/// Calls of Maintenance whose times etcd has under names of their own, too.
const TIMED: [(&str, &str); 4] = [
    ("Defragment", "etcd_disk_backend_defrag_duration_seconds"),
    ("Snapshot", "etcd_disk_backend_snapshot_duration_seconds"),
    ("Hash", "etcd_mvcc_hash_duration_seconds"),
    ("HashKV", "etcd_mvcc_hash_rev_duration_seconds"),
];

/// The number of keys is waited for so long. After that an earlier one is told, and counting goes on for whoever asks next.
const COUNTING: Duration = Duration::from_millis(500);
/// Anybody may ask for metrics: counting rests so many times as long as it took.
const REST: u32 = 9;

#[derive(Default)]
struct Method {
    started: Counter,
    handled: [Counter; CODES.len()],
    buckets: [Counter; HANDLING.len()],
    micros: Counter,
    /// Messages, where a call has any number of them.
    streamed_in: Counter,
    streamed_out: Counter,
}

impl Method {
    fn ended(&self) -> u64 {
        self.handled.iter().map(Counter::get).sum()
    }

    fn times(&self, text: &mut Text, name: &str, labels: &str) {
        let buckets = HANDLING.into_iter().zip(self.buckets.iter().map(Counter::get));
        text.buckets(name, labels, buckets, self.ended(), Duration::from_micros(self.micros.get()).as_secs_f64());
    }
}

/// How one check of `/livez` or `/readyz` has gone.
#[derive(Default)]
struct Check {
    is_passed: bool,
    successes: u64,
    errors: u64,
}

/// What the door counts itself.
pub(crate) struct Metrics {
    methods: Vec<Method>,
    /// Plain calls and streams, by [`VERSIONS`].
    clients: [[Counter; 2]; VERSIONS.len()],
    sent: Counter,
    received: Counter,
    /// Answers of `/health`.
    pub healthy: Counter,
    pub unhealthy: Counter,
    /// By their paths and names; those that have been asked for.
    checks: Mutex<BTreeMap<(&'static str, &'static str), Check>>,
    /// The last count of keys. They are counted when somebody asks, so that it costs writes nothing.
    census: watch::Sender<Option<Census>>,
    counting: Arc<Semaphore>,
}

impl Metrics {
    pub fn new() -> Self {
        let methods = METHODS.iter().map(|_| Method::default()).collect();
        let [sent, received, healthy, unhealthy] = Default::default();
        let (clients, checks, census) = Default::default();
        Self { methods, clients, sent, received, healthy, unhealthy, checks, census, counting: Arc::new(Semaphore::new(1)) }
    }

    /// Notes the outcome of a check of `/livez` or `/readyz`.
    pub fn checked(&self, probe: &'static str, name: &'static str, is_passed: bool) {
        let mut checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        let check = checks.entry((probe, name)).or_default();
        check.is_passed = is_passed;
        *if is_passed { &mut check.successes } else { &mut check.errors } += 1;
    }

    /// Notes bytes from and to a client.
    pub fn passed(&self, received: usize, sent: usize) {
        self.received.add(received as u64);
        self.sent.add(sent as u64);
    }

    /// Notes a call by its path; the number is for [`Self::handled`].
    pub fn started(&self, path: &str, headers: &HeaderMap) -> Option<usize> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        let at = METHODS.iter().position(|method| method.0 == service && method.1 == name)?;
        self.methods.get(at)?.started.add(1);
        let version = headers.get(&VERSION).and_then(|named| VERSIONS.iter().position(|version| named == version));
        self.clients.get(version.unwrap_or(0))?.get(usize::from(self.is_stream(at)))?.add(1);
        Some(at)
    }

    /// Whether the answer to a call may have many parts.
    pub fn is_stream(&self, method: usize) -> bool {
        METHODS.get(method).is_some_and(|(.., kind)| *kind != "unary")
    }

    /// Notes messages of a client's stream.
    pub fn streamed_in(&self, method: usize, messages: u64) {
        self.methods.get(method).into_iter().for_each(|method| method.streamed_in.add(messages));
    }

    /// Notes messages of a stream to a client.
    pub fn streamed_out(&self, method: usize, messages: u64) {
        self.methods.get(method).into_iter().for_each(|method| method.streamed_out.add(messages));
    }

    /// Notes that a call has been answered: with a result, the end of a stream, or an error.
    pub fn handled(&self, method: usize, code: usize, took: Duration) {
        let Some(method) = self.methods.get(method) else { return };
        if let Some(counter) = method.handled.get(code) {
            counter.add(1);
        }
        let seconds = took.as_secs_f64();
        if let Some(bucket) = HANDLING.iter().position(|bound| seconds <= *bound).and_then(|at| method.buckets.get(at)) {
            bucket.add(1);
        }
        method.micros.add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    /// How many keys there are, or were a while ago.
    async fn keys(&self, shared: &Shared) -> Option<i64> {
        let mut known = self.census.subscribe();
        if let Ok(turn) = self.counting.clone().try_acquire_owned() {
            let (store, census, earlier) = (shared.store.clone(), self.census.clone(), *known.borrow());
            shared.background.spawn(shared.stop.clone().run_until_cancelled_owned(async move {
                let begun = Instant::now();
                census.send_replace(store.census(earlier).await.ok());
                sleep(begun.elapsed() * REST).await;
                drop(turn);
            }));
            let _or_later = timeout(COUNTING, known.changed()).await;
        }
        known.borrow().map(|census| census.keys)
    }

    /// Everything, as text.
    pub async fn render(&self, shared @ Shared { store, exits, .. }: &Shared) -> String {
        let mut text = Text(String::with_capacity(16 << 10));
        if let Some(keys) = self.keys(shared).await {
            text.gauge("etcd_debugging_mvcc_keys_total", "Keys that there are.", keys);
        }
        store_metrics(&mut text, store);
        let counters = store.counters();
        counts(&mut text, &counters);
        transfer_metrics(&mut text, &counters);
        apply_metrics(&mut text, &counters);
        compaction_metrics(&mut text, &counters);
        self.call_metrics(&mut text);
        self.client_metrics(&mut text);
        text.counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to clients.", self.sent.get());
        text.counter("etcd_network_client_grpc_received_bytes_total", "Bytes received from clients.", self.received.get());
        text.counter("etcd_server_health_success", "Times /health has said yes.", self.healthy.get());
        text.counter("etcd_server_health_failures", "Times it has said no.", self.unhealthy.get());
        self.check_metrics(&mut text);
        let watches = METHODS.iter().zip(&self.methods).filter(|((_, name, _), _)| *name == "Watch");
        let open: u64 = watches.map(|(_, watch)| watch.started.get().saturating_sub(watch.ended())).sum();
        text.gauge("etcd_debugging_mvcc_watch_stream_total", "Streams of watches that are open.", open);
        let waits = exits.ranges.shortages.get() + exits.keys.shortages.get();
        text.counter("tricorn_store_read_waits_total", "Times a read had to wait for room for its answer.", waits);
        text.counter("tricorn_store_dropped_answers_total", "Writes whose large answer found no room.", exits.writes.shortages.get());
        text.0 += &process_metrics();
        text.0
    }

    fn check_metrics(&self, text: &mut Text) {
        let checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        text.head("etcd_server_healthcheck", "gauge", "1 when a check of /livez or /readyz has passed the last time.");
        for ((probe, name), check) in checks.iter() {
            text.sample("etcd_server_healthcheck", &format!("name=\"{name}\",type=\"{probe}\""), u8::from(check.is_passed));
        }
        text.head("etcd_server_healthchecks_total", "counter", "Times that it has, and has not.");
        for ((probe, name), check) in checks.iter() {
            for (status, count) in [("error", check.errors), ("success", check.successes)] {
                text.sample("etcd_server_healthchecks_total", &format!("name=\"{name}\",status=\"{status}\",type=\"{probe}\""), count);
            }
        }
    }

    fn client_metrics(&self, text: &mut Text) {
        let name = "etcd_server_client_requests_total";
        text.head(name, "counter", "Calls begun, by the version that their clients have named.");
        for (version, kinds) in VERSIONS.iter().zip(&self.clients) {
            for (kind, count) in ["unary", "stream"].iter().zip(kinds).filter(|(_, count)| count.get() > 0) {
                text.sample(name, &format!("client_api_version=\"{version}\",type=\"{kind}\""), count.get());
            }
        }
    }

    fn call_metrics(&self, text: &mut Text) {
        // Zeros too: nothing can be subtracted from a series that is missing, and its first rise would not show.
        let all = || METHODS.iter().zip(&self.methods);
        let labels =
            |(service, name, kind): &(&str, &str, &str)| format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"");
        text.head("grpc_server_started_total", "counter", "Calls begun.");
        for (names, method) in all() {
            text.sample("grpc_server_started_total", &labels(names), method.started.get());
        }
        text.head("grpc_server_handled_total", "counter", "Calls answered, by code.");
        for (names, method) in all() {
            for (code, counter) in CODES.iter().zip(&method.handled) {
                text.sample("grpc_server_handled_total", &format!("grpc_code=\"{code}\",{}", labels(names)), counter.get());
            }
        }
        text.head("grpc_server_msg_received_total", "counter", "Messages from clients.");
        for (names, method) in all() {
            let count = if names.2 == "bidi_stream" { &method.streamed_in } else { &method.started };
            text.sample("grpc_server_msg_received_total", &labels(names), count.get());
        }
        text.head("grpc_server_msg_sent_total", "counter", "Messages to clients.");
        for (names, method @ Method { handled: [answered, ..], .. }) in all() {
            let count = if names.2 == "unary" { answered } else { &method.streamed_out };
            text.sample("grpc_server_msg_sent_total", &labels(names), count.get());
        }
        text.head("grpc_server_handling_seconds", "histogram", "Time until a call was answered, or its stream ended.");
        for (names, method) in all().filter(|((_, name, _), method)| method.started.get() > 0 && !SLOW_BY_DESIGN.contains(name)) {
            method.times(text, "grpc_server_handling_seconds", &labels(names));
        }
        for ((_, call, _), method) in all() {
            if let Some((_, name)) = TIMED.iter().find(|(timed, _)| timed == call) {
                text.head(name, "histogram", &format!("Time until a call of {call} was answered."));
                method.times(text, name, "");
            }
        }
    }
}

fn store_metrics(text: &mut Text, store: &Store) {
    let (now, counters, alarms) = (store.status(), store.counters(), store.alarms());
    let leads = now.leader == Some(now.member_id);
    text.gauge("etcd_server_has_leader", "1 when a leader is known.", u8::from(now.leader.is_some()));
    text.gauge("etcd_server_is_leader", "1 when this member leads.", u8::from(leads));
    text.gauge(
        "tricorn_store_is_stalled",
        "1 when it applies nothing though others do, or the disk of its log does not answer.",
        u8::from(store.is_stalled()),
    );
    text.gauge("tricorn_store_is_damaged", "1 when its state is known to be damaged.", u8::from(now.is_damaged));
    // etcd's alert goes by the size, which falls by itself here while the alarm stays.
    text.head("tricorn_store_alarm", "gauge", "1 while that alarm is on, for any member.");
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        let is_on = alarms.iter().any(|alarm| alarm.alarm() == kind);
        text.sample("tricorn_store_alarm", &format!("alarm=\"{}\"", kind.as_str_name()), u8::from(is_on));
    }
    text.head("etcd_debugging_server_alarms", "gauge", "1 for each alarm that is on, with its member.");
    for alarm in &alarms {
        let labels = format!("alarm_type=\"{}\",server_id=\"{:x}\"", alarm.alarm().as_str_name(), alarm.member_id);
        text.sample("etcd_debugging_server_alarms", &labels, 1);
    }
    text.gauge("etcd_server_is_learner", "1 when this member does not vote.", u8::from(now.is_learner));
    text.gauge("etcd_server_proposals_committed_total", "Last entry known to be committed.", now.committed_index);
    text.gauge("etcd_server_proposals_applied_total", "Last entry applied here.", now.applied_index);
    text.gauge("etcd_server_proposals_pending", "Proposals without an answer.", now.pending_proposals);
    text.gauge("etcd_server_quota_backend_bytes", "Bytes the database may take: its quota, or else what its disk allows.", now.bound());
    text.head("etcd_server_id", "gauge", "Which member this is.");
    text.sample("etcd_server_id", &format!("server_id=\"{:x}\"", now.member_id), 1);
    text.head("etcd_server_version", "gauge", "The API version that is served.");
    text.sample("etcd_server_version", &format!("server_version=\"{ETCD_VERSION}\""), 1);
    text.head("etcd_cluster_version", "gauge", "The version all members speak.");
    text.sample("etcd_cluster_version", &format!("cluster_version=\"{}\"", ETCD_CLUSTER_VERSION.trim_end_matches(".0")), 1);
    text.head("etcd_disk_wal_fsync_duration_seconds", "histogram", "Synced writes of the log.");
    text.timing("etcd_disk_wal_fsync_duration_seconds", "", &counters.fsync.snapshot());
    text.head("etcd_disk_backend_commit_duration_seconds", "histogram", "Batches written to the state.");
    text.timing("etcd_disk_backend_commit_duration_seconds", "", &counters.commit.snapshot());
    text.gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes the database takes.", now.db_size);
    text.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of it that are in use.", now.db_size);
    text.gauge("etcd_debugging_mvcc_current_revision", "The newest revision here.", now.revision);
    text.gauge("etcd_debugging_mvcc_compact_revision", "The last compaction.", now.compacted);
    text.gauge("etcd_debugging_auth_revision", "The revision of users and roles.", store.auth_state().revision);
    text.gauge("etcd_disk_defrag_inflight", "1 while it is defragmented.", u8::from(now.is_defragmenting));
    text.gauge("etcd_server_snapshot_apply_in_progress_total", "1 while a leader sends it a state.", u8::from(now.is_installing));
    text.gauge("etcd_debugging_mvcc_watcher_total", "Watches that are open.", now.watchers);
    text.gauge("etcd_debugging_mvcc_slow_watcher_total", "Those that have history to read.", counters.unsynced_watchers.get());
    peer_metrics(text, now.member_id, &store.peers());
}

fn peer_metrics(text: &mut Text, me: u64, peers: &BTreeMap<u64, Peer>) {
    let to = |member: &u64| format!("To=\"{member:x}\"");
    let between = |member: &u64| format!("Local=\"{me:x}\",Remote=\"{member:x}\"");
    let name = "etcd_network_active_peers";
    text.head(name, "gauge", "1 for a member that answers this one.");
    peers.iter().for_each(|(member, peer)| text.sample(name, &between(member), u8::from(peer.is_active)));
    let name = "etcd_network_disconnected_peers_total";
    text.head(name, "counter", "Times that it has ceased to.");
    peers.iter().for_each(|(member, peer)| text.sample(name, &between(member), peer.disconnections));
    let name = "etcd_network_peer_sent_failures_total";
    text.head(name, "counter", "Probes that got no answer in time.");
    peers.iter().for_each(|(member, peer)| text.sample(name, &to(member), peer.missed_probes));
    let name = "etcd_network_peer_round_trip_time_seconds";
    text.head(name, "histogram", "Probes and their answers.");
    peers.iter().for_each(|(member, peer)| text.timing(name, &to(member), &peer.round_trips));
    let name = "tricorn_store_heartbeats_total";
    text.head(name, "counter", "Heartbeats that were answered.");
    peers.iter().for_each(|(member, peer)| text.sample(name, &to(member), peer.heartbeats));
    // Not among etcd's failures: its alert would call a member down that pauses for half a second now and then.
    let name = "tricorn_store_missed_heartbeats_total";
    text.head(name, "counter", "Those that were not, in time.");
    peers.iter().for_each(|(member, peer)| text.sample(name, &to(member), peer.missed_heartbeats));
    let name = "tricorn_store_peer_distance_seconds";
    text.head(name, "gauge", "The quickest of the last probes; 0 below a millisecond, and for one that does not answer.");
    peers.iter().for_each(|(member, peer)| text.sample(name, &to(member), peer.distance.as_secs_f64()));
}

fn counts(text: &mut Text, counters: &Counters) {
    for (name, help, counter) in [
        ("etcd_debugging_lease_granted_total", "Leases that came.", &counters.granted_leases),
        ("etcd_debugging_lease_renewed_total", "Renewals while this member led.", &counters.renewed_leases),
        ("etcd_debugging_lease_revoked_total", "Leases that went.", &counters.revoked_leases),
        ("etcd_debugging_mvcc_events_total", "Events sent to clients' watches.", &counters.sent_events),
        ("etcd_debugging_server_lease_expired_total", "Leases that ran out while this member led.", &counters.expired_leases),
        ("etcd_disk_wal_write_bytes_total", "Bytes of the rows that were written to the log.", &counters.logged_bytes),
        ("etcd_mvcc_delete_total", "Deletions applied here.", &counters.deletes),
        ("etcd_mvcc_put_total", "Puts applied here.", &counters.puts),
        ("etcd_mvcc_range_total", "Ranges read here.", &counters.ranges),
        ("etcd_mvcc_txn_total", "Transactions read or applied here.", &counters.txns),
        ("etcd_network_peer_received_bytes_total", "Bytes received from other members.", &counters.peer_received_bytes),
        ("etcd_network_peer_sent_bytes_total", "Bytes sent to other members.", &counters.peer_sent_bytes),
        ("etcd_server_learner_promote_failures", "Promotions that failed while this member led.", &counters.promotions.failures),
        ("etcd_server_learner_promote_successes", "Those that did not.", &counters.promotions.successes),
        ("tricorn_store_scrubs_total", "Scrubs that have read all files of the state and the log, or found damage.", &counters.scrubs),
        ("tricorn_store_scrubbed_bytes_total", "Bytes that were read for that.", &counters.scrubbed_bytes),
        ("tricorn_store_damaged_logs_total", "Scrubs that have found the log damaged.", &counters.damaged_logs),
        ("etcd_server_heartbeat_send_failures_total", "Heartbeats that were begun a whole interval late.", &counters.late_heartbeats),
        ("etcd_server_leader_changes_seen_total", "New leaders seen.", &counters.leader_changes),
        ("etcd_server_proposals_failed_total", "Proposals that failed.", &counters.failed_proposals),
        ("etcd_server_read_indexes_failed_total", "Rounds of readers that waited in vain.", &counters.failed_read_indexes),
        ("etcd_server_slow_apply_total", "Batches of entries that took more than 0.1 s.", &counters.slow_applies),
        ("etcd_server_slow_read_indexes_total", "Rounds of readers that waited more than 0.5 s.", &counters.slow_read_indexes),
        ("tricorn_store_slow_watchers_total", "Times a watch fell behind and read history.", &counters.slow_watchers),
    ] {
        text.counter(name, help, counter.get());
    }
}

fn transfer_metrics(text: &mut Text, counters: &Counters) {
    for (way, which, transfers) in
        [("receive", "from a leader", &counters.snapshots_received), ("send", "to a follower", &counters.snapshots_sent)]
    {
        let name = |what| format!("etcd_network_snapshot_{way}_{what}");
        text.counter(&name("success"), &format!("States {which} that were taken."), transfers.outcomes.successes.get());
        text.counter(&name("failures"), "Those that were not.", transfers.outcomes.failures.get());
        text.gauge(&name("inflights_total"), "Those that are under way.", transfers.under_way.get());
        let name = name("total_duration_seconds");
        text.head(&name, "histogram", "Time until one was taken.");
        text.timing(&name, "", &transfers.times.snapshot());
    }
}

fn apply_metrics(text: &mut Text, counters: &Counters) {
    let name = "etcd_server_apply_duration_seconds";
    text.head(name, "histogram", "Commands that were applied, without the write to the state.");
    for (op, success, timing) in counters.applies.all() {
        if let Some(timing) = Some(timing.snapshot()).filter(|timing| timing.count > 0) {
            text.timing(name, &format!("op=\"{op}\",success=\"{success}\",version=\"v3\""), &timing);
        }
    }
}

fn compaction_metrics(text: &mut Text, Counters { sweeps, .. }: &Counters) {
    let name = |what| format!("etcd_debugging_mvcc_db_compaction_{what}");
    text.counter(&name("keys_total"), "Versions of keys that were dropped.", sweeps.versions.get());
    text.gauge(&name("last"), "When the last compaction came, since 1970; 0 for none since the start.", sweeps.last.load(Relaxed));
    text.milliseconds(&name("pause_duration_milliseconds"), "Steps of dropping, for which writes wait.", &sweeps.pauses.snapshot());
    text.milliseconds(&name("total_duration_milliseconds"), "Time until all was dropped.", &sweeps.times.snapshot());
}

/// The classic text format.
struct Text(String);

impl Text {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = if labels.is_empty() { writeln!(self.0, "{name} {value}") } else { writeln!(self.0, "{name}{{{labels}}} {value}") };
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        self.sample(name, "", value);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        self.sample(name, "", value);
    }

    fn timing<const MICROS: u32, const N: usize>(&mut self, name: &str, labels: &str, timing: &TimingSnapshot<MICROS, N>) {
        self.buckets(name, labels, timing.buckets(), timing.count, timing.sum);
    }

    fn milliseconds<const MICROS: u32, const N: usize>(&mut self, name: &str, help: &str, timing: &TimingSnapshot<MICROS, N>) {
        self.head(name, "histogram", help);
        self.buckets(name, "", timing.buckets().map(|(bound, own)| ((bound * 1e3).round(), own)), timing.count, timing.sum * 1e3);
    }

    /// A histogram's samples, from buckets that each count only their own.
    fn buckets(&mut self, name: &str, labels: &str, buckets: impl Iterator<Item = (f64, u64)>, count: u64, sum: f64) {
        let comma = if labels.is_empty() { "" } else { "," };
        let mut total = 0;
        for (bound, own) in buckets {
            total += own;
            self.sample(&format!("{name}_bucket"), &format!("{labels}{comma}le=\"{bound}\""), total);
        }
        self.sample(&format!("{name}_bucket"), &format!("{labels}{comma}le=\"+Inf\""), count);
        self.sample(&format!("{name}_sum"), labels, sum);
        self.sample(&format!("{name}_count"), labels, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_calls_are_counted_and_buckets_add_up() {
        let metrics = Metrics::new();
        assert_eq!(metrics.started("/etcdserverpb.KV/Invented", &HeaderMap::new()), None);
        let put = metrics.started("/etcdserverpb.KV/Put", &HeaderMap::new()).unwrap_or_default();
        metrics.handled(put, 0, Duration::from_millis(7));
        metrics.handled(put, 3, Duration::from_secs(60));
        metrics.started("/v3lockpb.Lock/Lock", &HeaderMap::new());
        let mut text = Text(String::new());
        metrics.call_metrics(&mut text);
        assert!(!text.0.contains("grpc_server_handling_seconds_count{grpc_method=\"Lock\""));
        for line in [
            "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Lock\",grpc_service=\"v3lockpb.Lock\",grpc_type=\"unary\"} 0",
            "grpc_server_started_total{grpc_method=\"Txn\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 0",
            "grpc_server_started_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
            "grpc_server_handled_total{grpc_code=\"InvalidArgument\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
            "grpc_type=\"unary\",le=\"0.005\"} 0",
            "grpc_type=\"unary\",le=\"10\"} 1",
            "grpc_type=\"unary\",le=\"+Inf\"} 2",
        ] {
            assert!(text.0.contains(line), "{line} is not in\n{}", text.0);
        }
    }

    #[test]
    fn clients_cannot_invent_versions() {
        let metrics = Metrics::new();
        for (path, version) in [("/etcdserverpb.KV/Put", "3.5"), ("/etcdserverpb.Watch/Watch", "3.5"), ("/etcdserverpb.KV/Put", "3.5\"")] {
            metrics.started(path, &version.parse().into_iter().map(|version| (VERSION.clone(), version)).collect());
        }
        let mut text = Text(String::new());
        metrics.client_metrics(&mut text);
        let told: Vec<_> =
            text.0.lines().filter_map(|line| line.strip_prefix("etcd_server_client_requests_total{client_api_version=")).collect();
        assert_eq!(told, [r#""unknown",type="unary"} 1"#, r#""3.5",type="unary"} 1"#, r#""3.5",type="stream"} 1"#]);
    }
}
