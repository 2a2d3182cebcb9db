//! In-place migration: Tricorn replaces Debian's etcd, with the same flags and data directories.

use std::path::Path;

use serde_json::Value;
use tricorn_e2e::{Members, free_urls, run, until, within};

use super::TIMEOUT;

async fn put(cluster: &Members, member: usize, key: &str) {
    until("a key is written", TIMEOUT, async || cluster.etcdctl(member, &["put", key, "x"]).await.result()).await;
}

/// What clients see at a member: the cluster's id, the members with their ids and addresses, and all keys with their revisions.
type ClientView = (Value, Vec<String>, Value);

async fn client_view(cluster: &Members, member: usize) -> ClientView {
    let got: Value = serde_json::from_str(&cluster.etcdctl(member, &["get", "/", "--prefix", "-w", "json"]).await.ok()).unwrap();
    let mut listed: Vec<String> = cluster.etcdctl(member, &["member", "list"]).await.ok().lines().map(str::to_owned).collect();
    listed.sort();
    (got["header"]["cluster_id"].clone(), listed, got["kvs"].clone())
}

async fn assert_view(cluster: &Members, before: &ClientView) {
    for member in 0..3 {
        cluster.healthy(member).await;
        // Each member publishes its URLs asynchronously.
        until("clients see the same state as before", TIMEOUT, async || {
            let now = client_view(cluster, member).await;
            if now == *before { Ok(()) } else { Err(format!("{now:?}, and before {before:?}")) }
        })
        .await;
    }
}

/// Adds a learner that never starts and must not be waited for. A second one is rejected, and exists only in the WAL.
async fn add_a_learner(cluster: &Members) {
    let [nowhere, refused] = free_urls();
    until("a learner is added", TIMEOUT, async || {
        cluster.etcdctl(0, &["member", "add", "late", "--learner", "--peer-urls", &nowhere]).await.result()
    })
    .await;
    cluster.etcdctl(0, &["member", "add", "later", "--learner", "--peer-urls", &refused]).await.fails(1, &["too many learner"]);
    // The commit index for those entries reaches the disk with the next entry.
    for member in 0..3 {
        put(cluster, member, "/settled").await;
    }
}

#[tokio::test]
async fn cluster_is_migrated_member_by_member() {
    const WAITS: &str = "waiting until Tricorn runs in place of etcd on all voters";
    let mut cluster = Members::of_etcd("--snapshot-count 5").await;
    for n in 0..8 {
        put(&cluster, n % 3, &format!("/early/{n}")).await;
    }
    add_a_learner(&cluster).await;

    // Trying Tricorn on one member is reversible.
    cluster.kill(0).await;
    cluster.start_again(0);
    cluster.until_logged(0, WAITS).await;
    cluster.kill(0).await;
    cluster.start_etcd(0);
    cluster.healthy(0).await;

    // The first member falls behind the others.
    cluster.kill(0).await;
    cluster.start_again(0);
    put(&cluster, 1, "/without m0").await;
    let before = client_view(&cluster, 2).await;
    cluster.kill(1).await;
    cluster.start_again(1);
    cluster.until_logged(1, WAITS).await;
    cluster.kill(2).await;
    let backup = cluster.scratch("backup");
    assert!(std::process::Command::new("cp").arg("-r").arg(cluster.scratch("m2")).arg(&backup).status().unwrap().success());
    cluster.start_again(2);
    assert_view(&cluster, &before).await;
    put(&cluster, 0, "/ours").await;

    // etcd must refuse the migrated directory, or it would serve stale or empty data.
    cluster.kill(2).await;
    cluster.start_etcd(2);
    assert!(!cluster.exited(2).await.0.success());
    cluster.start_again(2);
    cluster.healthy(2).await;
    assert_eq!(cluster.etcdctl(2, &["get", "/ours", "--print-value-only"]).await.ok(), "x\n");

    // A copy from before the migration would have forgotten the member's later votes and entries.
    cluster.kill(2).await;
    std::fs::remove_dir_all(cluster.scratch("m2")).unwrap();
    std::fs::rename(backup, cluster.scratch("m2")).unwrap();
    cluster.start_again(2);
    let (_, text) = cluster.exited(2).await;
    assert!(text.contains("has continued from another copy of these files"), "{text}");
    // So would an empty directory, even though its flags derive different ids than the cluster has.
    std::fs::remove_dir_all(cluster.scratch("m2")).unwrap();
    cluster.start_again(2);
    let (_, text) = cluster.exited(2).await;
    assert!(text.contains("has already been bootstrapped"), "{text}");
}

#[tokio::test]
async fn crashed_cluster_is_migrated_with_the_membership_in_its_wal() {
    let mut cluster = Members::of_etcd("--peer-auto-tls").await;
    add_a_learner(&cluster).await;
    let before = client_view(&cluster, 2).await;
    let of_p521 = std::fs::read(cluster.scratch("m0/fixtures/peer/cert.pem")).unwrap();
    for member in 0..3 {
        cluster.kill(member).await;
    }
    let notify_socket = tokio::net::UnixDatagram::bind(cluster.scratch("notify")).unwrap();
    cluster.start_wrapped(0, &["env", &format!("NOTIFY_SOCKET={}", cluster.scratch("notify").display())]);
    let mut word = [0; 256];
    let length = within("systemd is asked to extend the start timeout", TIMEOUT, notify_socket.recv(&mut word)).await.unwrap();
    assert!(String::from_utf8_lossy(&word[..length]).contains("EXTEND_TIMEOUT_USEC="));
    (1..3).for_each(|member| cluster.start_again(member));
    assert_view(&cluster, &before).await;
    assert_eq!(std::fs::read(cluster.scratch("m0/fixtures/peer/cert.pem")).unwrap(), of_p521);
}

#[tokio::test]
async fn v2_keys_block_the_migration() {
    let mut cluster = Members::of_etcd("").await;
    put(&cluster, 0, "/a").await;
    run("etcdctl", &["--no-sync", "--endpoints", cluster.endpoint(0), "set", "/old", "x"], &[("ETCDCTL_API", Path::new("2"))]).await.ok();
    cluster.kill(0).await;
    cluster.start_again(0);
    let (_, text) = cluster.exited(0).await;
    assert!(text.contains("keys of API version 2"), "{text}");
}

#[tokio::test]
async fn etcd_restore_and_force_new_cluster_directories_are_migrated() {
    let mut cluster = Members::of_etcd("").await;
    put(&cluster, 0, "/saved").await;
    let [snapshot, restored] = ["snapshot", "restored"].map(|name| cluster.scratch(name).display().to_string());
    cluster.etcdctl(0, &["snapshot", "save", &snapshot]).await.ok();
    put(&cluster, 1, "/later").await;
    for member in 0..3 {
        cluster.kill(member).await;
    }
    // The restored database still lists three members.
    cluster.etcdctl(0, &["snapshot", "restore", &snapshot, "--data-dir", &restored]).await.ok();
    *cluster.flags(0).iter_mut().find(|flag| flag.starts_with("--data-dir")).unwrap() = format!("--data-dir={restored}");
    let usual = cluster.scratch("m1/member/wal");
    cluster.flags(1).extend(["--force-new-cluster".into(), format!("--wal-dir={}", usual.display())]);
    for (member, keys) in [(0, &["/saved"][..]), (1, &["/later", "/saved"])] {
        cluster.start_again(member);
        cluster.healthy(member).await;
        assert_eq!(
            cluster.etcdctl(member, &["get", "/", "--prefix", "--keys-only"]).await.ok().split_whitespace().collect::<Vec<_>>(),
            keys
        );
        assert_eq!(cluster.etcdctl(member, &["member", "list"]).await.ok().lines().count(), 1);
    }
}
