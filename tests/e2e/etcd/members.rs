//! Removing, adding and moving members of a serving cluster. A new member starts with the variables that etcdctl prints.

use std::path::Path;

use tricorn_e2e::{Members, free_urls, run, spawn, until};

use super::TIMEOUT;

#[tokio::test]
async fn a_lost_member_is_replaced_by_another_which_then_moves() {
    let mut cluster = Members::start().await;
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    cluster.etcdctl(0, &["put", "/before", "x"]).await.ok();
    let listed = cluster.etcdctl(0, &["member", "list"]).await.ok();
    let lost = listed.lines().find(|line| line.contains(", m2, ")).and_then(|line| line.split(',').next()).unwrap();
    cluster.kill(2).await;
    until("the lost one is removed", TIMEOUT, async || {
        // The killed member may have been the leader, so a response can be lost.
        let output = cluster.etcdctl(0, &["member", "remove", lost]).await;
        if output.code == Some(0) || output.err.contains("member not found") { Ok(()) } else { Err(output.err) }
    })
    .await;

    let [client, peer, elsewhere] = free_urls();
    let added = cluster.etcdctl(0, &["member", "add", "m3", "--learner", &format!("--peer-urls={peer}")]).await.ok();
    let id = added.split_whitespace().nth(1).unwrap();
    let variable = |name: &str| added.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap().trim_matches('"');
    let start = |peer: &str| {
        // Without --initial-advertise-peer-urls, as RKE2 has it.
        let line = format!(
            "etcd --name {} --data-dir {} --listen-client-urls {client} --advertise-client-urls {client} --listen-peer-urls {peer} \
             --initial-cluster {} --initial-cluster-state {}",
            variable("ETCD_NAME"),
            cluster.scratch("m3").display(),
            variable("ETCD_INITIAL_CLUSTER"),
            variable("ETCD_INITIAL_CLUSTER_STATE"),
        );
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        spawn(&arguments, &cluster.scratch("m3.log"))
    };
    let endpoint = format!("--endpoints={client}");
    let has_all = async || {
        let output = run("etcdctl", &[endpoint.as_str(), "get", "/before"], &[("ETCDCTL_API", Path::new("3"))]).await;
        let log = || std::fs::read_to_string(cluster.scratch("m3.log")).unwrap();
        if output.out == "/before\nx\n" { Ok(()) } else { Err(format!("{}{}", output.err, log())) }
    };
    let mut fresh = start(&peer);
    until("the learner has caught up and is promoted", TIMEOUT, async || cluster.etcdctl(1, &["member", "promote", id]).await.result())
        .await;
    until("it serves the earlier data", TIMEOUT, async || has_all().await).await;

    fresh.kill().await.unwrap();
    cluster.etcdctl(1, &["member", "update", id, &format!("--peer-urls={elsewhere}")]).await.ok();
    let _moved = start(&elsewhere);
    until("it serves at its new address", TIMEOUT, async || has_all().await).await;
    let expected = format!("{id}, started, m3, {elsewhere}, {client}, false");
    until("it is listed there", TIMEOUT, async || {
        let listed = cluster.etcdctl(1, &["member", "list"]).await.ok();
        if listed.contains(&expected) { Ok(()) } else { Err(listed) }
    })
    .await;
    // The quorum depends on the new member's vote.
    cluster.kill(0).await;
    until("two of three members accept writes", TIMEOUT, async || cluster.etcdctl(1, &["put", "/after", "x"]).await.result()).await;
}

#[tokio::test]
async fn peers_switch_to_tls_while_serving() {
    let mut cluster = Members::with("http", "--peer-auto-tls").await;
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    // Update all peer URLs first.
    for line in cluster.etcdctl(0, &["member", "list"]).await.ok().lines() {
        let fields: Vec<&str> = line.split(", ").collect();
        cluster.etcdctl(0, &["member", "update", fields[0], &format!("--peer-urls={}", fields[3].replace("http", "https"))]).await.ok();
    }
    for member in 0..3 {
        cluster.stop(member).await;
        cluster.healthy((member + 1) % 3).await;
        let listens = cluster.flags(member).iter_mut().find(|flag| flag.starts_with("--listen-peer-urls")).unwrap();
        *listens = listens.replace("http", "https");
        cluster.start_again(member);
        cluster.healthy(member).await;
    }
}

#[tokio::test]
async fn leader_transfers_leadership_before_shutdown() {
    // An election would take longer than the put's timeout.
    let mut cluster = Members::with("http", "--election-timeout 5000").await;
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    cluster.etcdctl((leader + 1) % 3, &["--command-timeout=4s", "put", "/after", "x"]).await.ok();
}

#[tokio::test]
async fn member_that_removes_itself_responds_and_exits() {
    let mut cluster = Members::start().await;
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    let listed = cluster.etcdctl(0, &["member", "list"]).await.ok();
    let id = listed.lines().find(|line| line.contains(", m2, ")).and_then(|line| line.split(',').next()).unwrap();
    cluster.etcdctl(2, &["member", "remove", id]).await.ok();
    let (status, log) = cluster.exited(2).await;
    assert!(status.success() && log.contains("the member has been permanently removed from the cluster"), "{status}: {log}");
    cluster.etcdctl(0, &["put", "/after", "x"]).await.ok();
}

#[tokio::test]
async fn member_with_a_corrupt_wal_recovers_its_identity_and_wal_dir() {
    let mut cluster = Members::start().await;
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    cluster.etcdctl(2, &["put", "/before", "x"]).await.ok();
    let listed = cluster.etcdctl(0, &["member", "list"]).await.ok();
    cluster.kill(2).await;
    let (link, fast) = (cluster.scratch("m2/raft"), cluster.scratch("fast"));
    std::fs::create_dir(&fast).unwrap();
    std::fs::rename(&link, fast.join("raft")).unwrap();
    cluster.flags(2).push(format!("--wal-dir={}", fast.display()));
    std::fs::write(fast.join("raft/00000001.wal"), "rotten").unwrap();
    cluster.start_again(2);
    cluster.healthy(2).await;
    assert!(link.is_symlink() && std::fs::metadata(fast.join("raft/00000001.wal")).unwrap().len() > 1000);
    // The quorum depends on this member's vote.
    cluster.kill(0).await;
    cluster.healthy(2).await;
    assert_eq!(cluster.etcdctl(2, &["get", "/before"]).await.ok(), "/before\nx\n");
    assert_eq!(cluster.etcdctl(2, &["member", "list"]).await.ok(), listed);
}
