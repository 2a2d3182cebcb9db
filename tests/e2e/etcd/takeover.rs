//! Tricorn is started in the place of Debian's etcd, with its flags and on its directories.

use std::path::Path;

use serde_json::Value;
use tricorn_e2e::{Members, free_urls, run, until, within};

use super::SOON;

async fn put(group: &Members, member: usize, key: &str) {
    until("a key is written", SOON, async || group.etcdctl(member, &["put", key, "x"]).await.result()).await;
}

/// What clients see at a member: the cluster's id, the members with their ids and addresses, and all keys with their revisions.
type Seen = (Value, Vec<String>, Value);

async fn seen(group: &Members, member: usize) -> Seen {
    let got: Value = serde_json::from_str(&group.etcdctl(member, &["get", "/", "--prefix", "-w", "json"]).await.ok()).unwrap();
    let mut listed: Vec<String> = group.etcdctl(member, &["member", "list"]).await.ok().lines().map(str::to_owned).collect();
    listed.sort();
    (got["header"]["cluster_id"].clone(), listed, got["kvs"].clone())
}

async fn is_as(group: &Members, before: &Seen) {
    for member in 0..3 {
        group.healthy(member).await;
        // Each tells its addresses by itself.
        until("clients see what they saw", SOON, async || {
            let now = seen(group, member).await;
            if now == *before { Ok(()) } else { Err(format!("{now:?}, and before {before:?}")) }
        })
        .await;
    }
}

/// One that never starts, and is not waited for; and one too many, which only the log has.
async fn add_a_learner(group: &Members) {
    let [nowhere, refused] = free_urls();
    until("a learner is added", SOON, async || {
        group.etcdctl(0, &["member", "add", "late", "--learner", "--peer-urls", &nowhere]).await.result()
    })
    .await;
    group.etcdctl(0, &["member", "add", "later", "--learner", "--peer-urls", &refused]).await.fails(1, &["too many learner"]);
    // That those are committed reaches a disk with the next entry.
    for member in 0..3 {
        put(group, member, "/settled").await;
    }
}

#[tokio::test]
async fn a_group_is_taken_over_member_by_member() {
    const WAITS: &str = "waiting until Tricorn runs in the place of etcd on all voters";
    let mut group = Members::of_etcd("--snapshot-count 5").await;
    for n in 0..8 {
        put(&group, n % 3, &format!("/early/{n}")).await;
    }
    add_a_learner(&group).await;

    // To try it on one changes nothing.
    group.kill(0).await;
    group.start_again(0);
    group.says(0, WAITS).await;
    group.kill(0).await;
    group.start_etcd(0);
    group.healthy(0).await;

    // The first is left behind by the others.
    group.kill(0).await;
    group.start_again(0);
    put(&group, 1, "/without m0").await;
    let before = seen(&group, 2).await;
    group.kill(1).await;
    group.start_again(1);
    group.says(1, WAITS).await;
    group.kill(2).await;
    let backup = group.scratch("backup");
    assert!(std::process::Command::new("cp").arg("-r").arg(group.scratch("m2")).arg(&backup).status().unwrap().success());
    group.start_again(2);
    is_as(&group, &before).await;
    put(&group, 0, "/ours").await;

    // etcd would serve what was before, or nothing.
    group.kill(2).await;
    group.start_etcd(2);
    assert!(!group.ended(2).await.0.success());
    group.start_again(2);
    group.healthy(2).await;
    assert_eq!(group.etcdctl(2, &["get", "/ours", "--print-value-only"]).await.ok(), "x\n");

    // With a backup from before, it would have forgotten what it has promised since.
    group.kill(2).await;
    std::fs::remove_dir_all(group.scratch("m2")).unwrap();
    std::fs::rename(backup, group.scratch("m2")).unwrap();
    group.start_again(2);
    let (_, said) = group.ended(2).await;
    assert!(said.contains("has gone on from another copy of these files"), "{said}");
    // So it would without any, though its flags give other ids than the group has.
    std::fs::remove_dir_all(group.scratch("m2")).unwrap();
    group.start_again(2);
    let (_, said) = group.ended(2).await;
    assert!(said.contains("has already been bootstrapped"), "{said}");
}

#[tokio::test]
async fn a_group_that_was_killed_at_once_is_taken_over_with_the_members_that_its_log_has() {
    let mut group = Members::of_etcd("--peer-auto-tls").await;
    add_a_learner(&group).await;
    let before = seen(&group, 2).await;
    let of_p521 = std::fs::read(group.scratch("m0/fixtures/peer/cert.pem")).unwrap();
    for member in 0..3 {
        group.kill(member).await;
    }
    let heard = tokio::net::UnixDatagram::bind(group.scratch("notify")).unwrap();
    group.start_behind(0, &["env", &format!("NOTIFY_SOCKET={}", group.scratch("notify").display())]);
    let mut word = [0; 256];
    let length = within("systemd is asked for time", SOON, heard.recv(&mut word)).await.unwrap();
    assert!(String::from_utf8_lossy(&word[..length]).contains("EXTEND_TIMEOUT_USEC="));
    (1..3).for_each(|member| group.start_again(member));
    is_as(&group, &before).await;
    assert_eq!(std::fs::read(group.scratch("m0/fixtures/peer/cert.pem")).unwrap(), of_p521);
}

#[tokio::test]
async fn keys_of_version_2_are_not_dropped() {
    let mut group = Members::of_etcd("").await;
    put(&group, 0, "/a").await;
    run("etcdctl", &["--no-sync", "--endpoints", group.endpoint(0), "set", "/old", "x"], &[("ETCDCTL_API", Path::new("2"))]).await.ok();
    group.kill(0).await;
    group.start_again(0);
    let (_, said) = group.ended(0).await;
    assert!(said.contains("keys of API version 2"), "{said}");
}

#[tokio::test]
async fn what_etcds_own_tool_has_restored_is_taken_over_and_so_is_the_last_of_a_group() {
    let mut group = Members::of_etcd("").await;
    put(&group, 0, "/saved").await;
    let [snapshot, restored] = ["snapshot", "restored"].map(|name| group.scratch(name).display().to_string());
    group.etcdctl(0, &["snapshot", "save", &snapshot]).await.ok();
    put(&group, 1, "/later").await;
    for member in 0..3 {
        group.kill(member).await;
    }
    // Its database still lists the three.
    group.etcdctl(0, &["snapshot", "restore", &snapshot, "--data-dir", &restored]).await.ok();
    *group.flags(0).iter_mut().find(|flag| flag.starts_with("--data-dir")).unwrap() = format!("--data-dir={restored}");
    let usual = group.scratch("m1/member/wal");
    group.flags(1).extend(["--force-new-cluster".into(), format!("--wal-dir={}", usual.display())]);
    for (member, keys) in [(0, &["/saved"][..]), (1, &["/later", "/saved"])] {
        group.start_again(member);
        group.healthy(member).await;
        assert_eq!(group.etcdctl(member, &["get", "/", "--prefix", "--keys-only"]).await.ok().split_whitespace().collect::<Vec<_>>(), keys);
        assert_eq!(group.etcdctl(member, &["member", "list"]).await.ok().lines().count(), 1);
    }
}
