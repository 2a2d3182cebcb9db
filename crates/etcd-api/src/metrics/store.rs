//! The store's status and counters, under etcd's metric names. Metrics that etcd lacks start with `tricorn_store_`.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;

use tricorn_proto::etcdserverpb::AlarmType;
use tricorn_store::{Counters, Peer, Store};

use super::encoder::{Encoder, Histogram};
use crate::config::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

pub(super) fn encode(out: &mut Encoder<'_>, store: &Store) -> fmt::Result {
    encode_status(out, store)?;
    encode_alarms(out, store)?;
    encode_peers(out, store)?;
    let counters = store.counters();
    encode_counters(out, &counters)?;
    encode_latencies(out, &counters)?;
    encode_snapshot_transfers(out, &counters)?;
    encode_compactions(out, &counters)
}

fn encode_status(out: &mut Encoder<'_>, store: &Store) -> fmt::Result {
    let status = store.status();
    for (name, help, is_set) in [
        ("etcd_server_has_leader", "1 if this member knows a leader.", status.leader.is_some()),
        ("etcd_server_is_leader", "1 if this member is the leader.", status.leader == Some(status.member_id)),
        ("etcd_server_is_learner", "1 if this member is a learner.", status.is_learner),
        ("etcd_disk_defrag_inflight", "1 during a defragmentation.", status.is_defragmenting),
        ("etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot from the leader is being installed.", status.is_installing),
        ("tricorn_store_is_stalled", "1 if this member has stopped applying entries, or its WAL disk hangs.", store.is_stalled()),
        ("tricorn_store_is_damaged", "1 if this member's database is known to be corrupt.", status.is_damaged),
    ] {
        out.gauge(name, help, u32::from(is_set))?;
    }
    out.gauge("etcd_server_proposals_committed_total", "The Raft commit index.", status.committed_index)?;
    out.gauge("etcd_server_proposals_applied_total", "The index of the last applied Raft entry.", status.applied_index)?;
    out.gauge("etcd_server_proposals_pending", "Proposals waiting for their result.", status.pending_proposals)?;
    out.gauge("etcd_server_quota_backend_bytes", "The database size limit: the quota, or else what the disk allows.", status.bound())?;
    out.gauge("etcd_mvcc_db_total_size_in_bytes", "The size of the database.", status.db_size)?;
    out.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The size of the database that is in use.", status.db_size)?;
    out.gauge("etcd_debugging_mvcc_current_revision", "The current revision of this member.", status.revision)?;
    out.gauge("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction.", status.compacted)?;
    out.gauge("etcd_debugging_auth_revision", "The revision of users and roles.", store.auth_state().revision)?;
    out.gauge("etcd_debugging_mvcc_watcher_total", "Open watches.", status.watchers)?;
    let unsynced = store.counters().unsynced_watchers.get();
    out.gauge("etcd_debugging_mvcc_slow_watcher_total", "Watches that are catching up from history.", unsynced)?;
    for (name, help, label) in [
        ("etcd_server_id", "The ID of this member.", ("server_id", format!("{:x}", status.member_id).as_str())),
        ("etcd_server_version", "The etcd version that this member reports.", ("server_version", ETCD_VERSION)),
        ("etcd_cluster_version", "The etcd cluster version.", ("cluster_version", ETCD_CLUSTER_VERSION.trim_end_matches(".0"))),
    ] {
        out.gauges(name, help, [([label], 1)])?;
    }
    Ok(())
}

fn encode_alarms(out: &mut Encoder<'_>, store: &Store) -> fmt::Result {
    let alarms = store.alarms();
    // etcd's alert looks at the database size, which here can shrink by itself while the alarm stays active.
    let by_type = [AlarmType::Nospace, AlarmType::Corrupt]
        .map(|kind| ([("alarm", kind.as_str_name())], u32::from(alarms.iter().any(|alarm| alarm.alarm() == kind))));
    out.gauges("tricorn_store_alarm", "1 while the alarm is active for any member.", by_type)?;
    let by_member = alarms
        .iter()
        .map(|alarm| ([("alarm_type", alarm.alarm().as_str_name().to_owned()), ("server_id", format!("{:x}", alarm.member_id))], 1));
    out.gauges("etcd_debugging_server_alarms", "1 for each active alarm and its member.", by_member)
}

fn encode_peers(out: &mut Encoder<'_>, store: &Store) -> fmt::Result {
    let (local, peers) = (store.member_id(), store.peers());
    let by_link = || peers.iter().map(|(id, peer)| ([("Local", format!("{local:x}")), ("Remote", format!("{id:x}"))], peer));
    let by_peer = || peers.iter().map(|(id, peer)| ([("To", format!("{id:x}"))], peer));
    let counts = |count: fn(&Peer) -> u64| by_peer().map(move |(labels, peer)| (labels, count(peer)));

    let active = by_link().map(|(labels, peer)| (labels, u32::from(peer.is_active)));
    out.gauges("etcd_network_active_peers", "1 if the peer responds to this member.", active)?;
    let disconnections = by_link().map(|(labels, peer)| (labels, peer.disconnections));
    out.counters("etcd_network_disconnected_peers_total", "Times that the peer stopped responding.", disconnections)?;
    out.counters("etcd_network_peer_sent_failures_total", "Probes of the peer that timed out.", counts(|peer| peer.missed_probes))?;
    let round_trips = by_peer().map(|(labels, peer)| (labels, Histogram::seconds(&peer.round_trips)));
    out.histograms("etcd_network_peer_round_trip_time_seconds", "Round-trip time of probes.", round_trips)?;
    out.counters("tricorn_store_heartbeats_total", "Heartbeats that the peer acknowledged.", counts(|peer| peer.heartbeats))?;
    // These are not counted as send failures: etcd's alert would report a member as down for an occasional half-second pause.
    out.counters("tricorn_store_missed_heartbeats_total", "Heartbeats that timed out.", counts(|peer| peer.missed_heartbeats))?;
    out.gauges(
        "tricorn_store_peer_distance_seconds",
        "The lowest round-trip time of recent probes. 0 if below a millisecond or if the peer does not respond.",
        by_peer().map(|(labels, peer)| (labels, peer.distance.as_secs_f64())),
    )
}

fn encode_counters(out: &mut Encoder<'_>, counters: &Counters) -> fmt::Result {
    for (name, help, counter) in [
        ("etcd_debugging_lease_granted_total", "Leases granted.", &counters.granted_leases),
        ("etcd_debugging_lease_renewed_total", "Leases renewed by this member as leader.", &counters.renewed_leases),
        ("etcd_debugging_lease_revoked_total", "Leases revoked.", &counters.revoked_leases),
        ("etcd_debugging_mvcc_events_total", "Events sent to clients' watches.", &counters.sent_events),
        ("etcd_debugging_server_lease_expired_total", "Leases expired by this member as leader.", &counters.expired_leases),
        ("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL.", &counters.logged_bytes),
        ("etcd_mvcc_delete_total", "Deletes applied by this member.", &counters.deletes),
        ("etcd_mvcc_put_total", "Puts applied by this member.", &counters.puts),
        ("etcd_mvcc_range_total", "Ranges read by this member.", &counters.ranges),
        ("etcd_mvcc_txn_total", "Transactions read or applied by this member.", &counters.txns),
        ("etcd_network_peer_received_bytes_total", "Bytes received from peers.", &counters.peer_received_bytes),
        ("etcd_network_peer_sent_bytes_total", "Bytes sent to peers.", &counters.peer_sent_bytes),
        ("etcd_server_heartbeat_send_failures_total", "Heartbeats sent a whole interval late.", &counters.late_heartbeats),
        ("etcd_server_leader_changes_seen_total", "Leader changes seen.", &counters.leader_changes),
        ("etcd_server_learner_promote_failures", "Failed learner promotions by this member as leader.", &counters.promotions.failures),
        ("etcd_server_learner_promote_successes", "Learner promotions by this member as leader.", &counters.promotions.successes),
        ("etcd_server_proposals_failed_total", "Proposals that failed.", &counters.failed_proposals),
        ("etcd_server_read_indexes_failed_total", "Read index requests that failed.", &counters.failed_read_indexes),
        ("etcd_server_slow_apply_total", "Batches of entries that took over 0.1 s to apply.", &counters.slow_applies),
        ("etcd_server_slow_read_indexes_total", "Read index requests that took over 0.5 s.", &counters.slow_read_indexes),
        ("tricorn_store_damaged_logs_total", "Scrubs that found corruption in the WAL.", &counters.damaged_logs),
        (
            "tricorn_store_log_reversions_total",
            "Times that a follower lost log entries that it had acknowledged.",
            &counters.log_reversions,
        ),
        ("tricorn_store_scrubbed_bytes_total", "Bytes read by scrubs.", &counters.scrubbed_bytes),
        ("tricorn_store_scrubs_total", "Scrubs that read all database and WAL files, or found corruption.", &counters.scrubs),
        ("tricorn_store_slow_watchers_total", "Times that a watch fell behind and caught up from history.", &counters.slow_watchers),
    ] {
        out.counter(name, help, counter.get())?;
    }
    Ok(())
}

fn encode_latencies(out: &mut Encoder<'_>, counters: &Counters) -> fmt::Result {
    out.histogram("etcd_disk_wal_fsync_duration_seconds", "Latency of WAL fsyncs.", Histogram::seconds(&counters.fsync.snapshot()))?;
    let commits = Histogram::seconds(&counters.commit.snapshot());
    out.histogram("etcd_disk_backend_commit_duration_seconds", "Latency of writing a batch to the database.", commits)?;
    let applies = counters.applies.all().map(|(op, success, timing)| {
        (([("op", op)], ([("success", success)], [("version", "v3")])), Histogram::seconds(&timing.snapshot()))
    });
    let help = "Latency of applying a command, without the write to the database.";
    out.histograms("etcd_server_apply_duration_seconds", help, applies.filter(|(_, latency)| latency.count > 0))
}

fn encode_snapshot_transfers(out: &mut Encoder<'_>, counters: &Counters) -> fmt::Result {
    for (direction, transfers) in [("receive", &counters.snapshots_received), ("send", &counters.snapshots_sent)] {
        let name = |suffix| format!("etcd_network_snapshot_{direction}_{suffix}");
        out.counter(&name("success"), "Snapshot transfers that succeeded.", transfers.outcomes.successes.get())?;
        out.counter(&name("failures"), "Snapshot transfers that failed.", transfers.outcomes.failures.get())?;
        out.gauge(&name("inflights_total"), "Snapshot transfers in progress.", transfers.in_progress.get())?;
        let durations = Histogram::seconds(&transfers.times.snapshot());
        out.histogram(&name("total_duration_seconds"), "Duration of successful snapshot transfers.", durations)?;
    }
    Ok(())
}

fn encode_compactions(out: &mut Encoder<'_>, counters: &Counters) -> fmt::Result {
    let compactions = &counters.purges;
    let name = |suffix| format!("etcd_debugging_mvcc_db_compaction_{suffix}");
    out.counter(&name("keys_total"), "Key versions removed by compaction.", compactions.versions.get())?;
    out.gauge(&name("last"), "Unix time of the last compaction; 0 if there was none since the start.", compactions.last.load(Relaxed))?;
    let pauses = Histogram::milliseconds(&compactions.pauses.snapshot());
    out.histogram(&name("pause_duration_milliseconds"), "Duration of compaction batches, which block writes.", pauses)?;
    let durations = Histogram::milliseconds(&compactions.times.snapshot());
    out.histogram(&name("total_duration_milliseconds"), "Duration of whole compactions.", durations)
}
