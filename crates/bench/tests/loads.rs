//! Runs the workloads against the installed etcd, where they must succeed.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use tricorn_bench::compare::{CompareArgs, run};
use tricorn_bench::kv::Load;
use tricorn_bench::{EtcdCluster, Workload, failover};

/// The installed etcd. Prints why the test is skipped if there is none.
fn etcd() -> Option<&'static Path> {
    let program = Path::new("/usr/bin/etcd");
    if program.exists() {
        return Some(program);
    }
    println!("skipped: there is no etcd on this machine (package etcd-server)");
    None
}

/// The number of open watches in a member's metrics.
fn watches(endpoint: &str) -> u64 {
    let (mut member, mut metrics) = (TcpStream::connect(endpoint.trim_start_matches("http://")).unwrap(), String::new());
    member.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    member.read_to_string(&mut metrics).unwrap();
    metrics.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total ")).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_workload_runs_and_counts_its_operations() {
    let Some(program) = etcd() else { return };
    let dir = tempfile::tempdir().unwrap();
    let ours = EtcdCluster::start(program, &[], &dir.path().join("ours"), 1).await.unwrap();
    let load = Load {
        workloads: Workload::ALL.to_vec(),
        clients: 4,
        connections: 2,
        value_size: 64,
        keys: 20,
        watchers: 3,
        duration: 1,
        total: Some(50),
        rate: None,
    };
    let args =
        CompareArgs { target: ours.target(), load, etcd: program.into(), etcd_members: 1, etcd_dir: dir.path().join("theirs"), rounds: 1 };
    let found = tokio::time::timeout(Duration::from_secs(60), run(&args, &|_| ())).await.unwrap().unwrap();
    assert_eq!(found.pairs.len(), Workload::ALL.len());
    for pair in &found.pairs {
        for side in [&pair.ours, &pair.peer] {
            let wanted = if side.workload.starts_with("watch") { 150 } else { 50 };
            assert_eq!((side.operations, side.errors), (wanted, 0), "{side:?}");
            assert!(side.p50_ms > 0.0 && side.p50_ms <= side.p99_ms && side.rss_bytes.unwrap() > 1 << 20, "{side:?}");
        }
    }
    assert!(found.to_text().contains("range-serializable"));
    // Leftover watches would be served in the next round without their events being counted.
    let deadline = Instant::now() + Duration::from_secs(20);
    while watches(&args.target.endpoints[0]) > 0 {
        assert!(Instant::now() < deadline, "the load has left its watches open");
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_is_kept_and_a_killed_leader_is_replaced() {
    let Some(program) = etcd() else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = EtcdCluster::start(program, &[], dir.path(), 3).await.unwrap();
    let load = Load {
        workloads: vec![Workload::Put],
        clients: 4,
        connections: 2,
        value_size: 64,
        keys: 20,
        watchers: 0,
        duration: 2,
        total: None,
        rate: Some(50),
    };
    let found = load.run(Workload::Put, &cluster.target()).await.unwrap();
    assert!((80..=104).contains(&found.operations), "{found:?}");
    // Large ranges use fewer clients than requested, and the rate must be shared among only those: twenty at ten per second take two
    // seconds.
    for workload in [Workload::RangeLargeUncached, Workload::LeaseKeepAlive] {
        let found = Load { clients: 64, total: Some(20), rate: Some(10), ..load.clone() }.run(workload, &cluster.target()).await.unwrap();
        assert!(found.operations == 20 && (1.5..10.0).contains(&found.seconds), "{found:?}");
    }
    for loss in [failover::LeaderFailure::Killed, failover::LeaderFailure::Paused] {
        let times = tokio::time::timeout(Duration::from_secs(60), failover::first_writes(&mut cluster, loss, 1)).await.unwrap().unwrap();
        // etcd elects no leader sooner than its one-second election timeout minus a heartbeat.
        assert!(times.len() == 1 && times[0] > 500.0, "{loss:?}: {times:?}");
    }
}
