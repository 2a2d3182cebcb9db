//! Members that are lost, added and moved while the others serve: what etcdctl says to a new one is what that is started with.

use std::path::Path;

use tricorn_e2e::{Members, free_urls, run, spawn, until};

use super::SOON;

#[tokio::test]
async fn a_lost_member_is_replaced_by_another_which_then_moves() {
    let mut group = Members::start().await;
    for member in 0..3 {
        group.healthy(member).await;
    }
    group.etcdctl(0, &["put", "/before", "x"]).await.ok();
    let listed = group.etcdctl(0, &["member", "list"]).await.ok();
    let lost = listed.lines().find(|line| line.contains(", m2, ")).and_then(|line| line.split(',').next()).unwrap();
    group.kill(2).await;
    until("the lost one is removed", SOON, async || {
        // It may have been the leader; and an answer may get lost with it.
        let ran = group.etcdctl(0, &["member", "remove", lost]).await;
        if ran.code == Some(0) || ran.err.contains("member not found") { Ok(()) } else { Err(ran.err) }
    })
    .await;

    let [client, peer, elsewhere] = free_urls();
    let added = group.etcdctl(0, &["member", "add", "m3", "--learner", &format!("--peer-urls={peer}")]).await.ok();
    let id = added.split_whitespace().nth(1).unwrap();
    let told = |name: &str| added.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap().trim_matches('"');
    let start = |peer: &str| {
        // Without --initial-advertise-peer-urls, as RKE2 has it.
        let line = format!(
            "etcd --name {} --data-dir {} --listen-client-urls {client} --advertise-client-urls {client} --listen-peer-urls {peer} \
             --initial-cluster {} --initial-cluster-state {}",
            told("ETCD_NAME"),
            group.scratch("m3").display(),
            told("ETCD_INITIAL_CLUSTER"),
            told("ETCD_INITIAL_CLUSTER_STATE"),
        );
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        spawn(&arguments, &group.scratch("m3.log"))
    };
    let endpoint = format!("--endpoints={client}");
    let has_all = async || {
        let ran = run("etcdctl", &[endpoint.as_str(), "get", "/before"], &[("ETCDCTL_API", Path::new("3"))]).await;
        let log = || std::fs::read_to_string(group.scratch("m3.log")).unwrap();
        if ran.out == "/before\nx\n" { Ok(()) } else { Err(format!("{}{}", ran.err, log())) }
    };
    let mut fresh = start(&peer);
    until("it has caught up, and is let vote", SOON, async || group.etcdctl(1, &["member", "promote", id]).await.result()).await;
    until("it serves what was there before it", SOON, async || has_all().await).await;

    fresh.kill().await.unwrap();
    group.etcdctl(1, &["member", "update", id, &format!("--peer-urls={elsewhere}")]).await.ok();
    let _moved = start(&elsewhere);
    until("it serves from where it is now", SOON, async || has_all().await).await;
    let expected = format!("{id}, started, m3, {elsewhere}, {client}, false");
    until("it is listed there", SOON, async || {
        let listed = group.etcdctl(1, &["member", "list"]).await.ok();
        if listed.contains(&expected) { Ok(()) } else { Err(listed) }
    })
    .await;
    // Its vote counts: without it there is no quorum now.
    group.kill(0).await;
    until("two of three go on", SOON, async || group.etcdctl(1, &["put", "/after", "x"]).await.result()).await;
}

#[tokio::test]
async fn a_group_changes_to_tls_while_it_serves() {
    let mut group = Members::with("http", "--peer-auto-tls").await;
    for member in 0..3 {
        group.healthy(member).await;
    }
    // All are told first.
    for line in group.etcdctl(0, &["member", "list"]).await.ok().lines() {
        let fields: Vec<&str> = line.split(", ").collect();
        group.etcdctl(0, &["member", "update", fields[0], &format!("--peer-urls={}", fields[3].replace("http", "https"))]).await.ok();
    }
    for member in 0..3 {
        group.stop(member).await;
        group.healthy((member + 1) % 3).await;
        let listens = group.flags(member).iter_mut().find(|flag| flag.starts_with("--listen-peer-urls")).unwrap();
        *listens = listens.replace("http", "https");
        group.start_again(member);
        group.healthy(member).await;
    }
}

#[tokio::test]
async fn a_leader_that_is_asked_to_end_hands_over_first() {
    // No election would come in time.
    let mut group = Members::with("http", "--election-timeout 5000").await;
    for member in 0..3 {
        group.healthy(member).await;
    }
    let leader = group.leader().await;
    group.stop(leader).await;
    group.etcdctl((leader + 1) % 3, &["--command-timeout=4s", "put", "/after", "x"]).await.ok();
}

#[tokio::test]
async fn a_member_that_has_itself_removed_answers_and_ends() {
    let mut group = Members::start().await;
    for member in 0..3 {
        group.healthy(member).await;
    }
    let listed = group.etcdctl(0, &["member", "list"]).await.ok();
    let id = listed.lines().find(|line| line.contains(", m2, ")).and_then(|line| line.split(',').next()).unwrap();
    group.etcdctl(2, &["member", "remove", id]).await.ok();
    let (status, log) = group.ended(2).await;
    assert!(status.success() && log.contains("the member has been permanently removed from the cluster"), "{status}: {log}");
    group.etcdctl(0, &["put", "/after", "x"]).await.ok();
}

#[tokio::test]
async fn a_member_whose_log_is_damaged_comes_back_as_itself_with_a_log_in_the_same_place() {
    let mut group = Members::start().await;
    for member in 0..3 {
        group.healthy(member).await;
    }
    group.etcdctl(2, &["put", "/before", "x"]).await.ok();
    let listed = group.etcdctl(0, &["member", "list"]).await.ok();
    group.kill(2).await;
    let (link, fast) = (group.scratch("m2/raft"), group.scratch("fast"));
    std::fs::create_dir(&fast).unwrap();
    std::fs::rename(&link, fast.join("raft")).unwrap();
    group.flags(2).push(format!("--wal-dir={}", fast.display()));
    std::fs::write(fast.join("raft/00000001.wal"), "rotten").unwrap();
    group.start_again(2);
    group.healthy(2).await;
    assert!(link.is_symlink() && std::fs::metadata(fast.join("raft/00000001.wal")).unwrap().len() > 1000);
    // Its vote counts: without it there is no quorum now.
    group.kill(0).await;
    group.healthy(2).await;
    assert_eq!(group.etcdctl(2, &["get", "/before"]).await.ok(), "/before\nx\n");
    assert_eq!(group.etcdctl(2, &["member", "list"]).await.ok(), listed);
}
