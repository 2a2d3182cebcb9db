//! `tricorn member`, `tricorn snapshot save` and `tricorn quota` with `--endpoints`, against Tricorn and etcd.

use std::path::Path;

use etcd_client::{Txn, TxnOp};
use serde_json::Value;
use tricorn_e2e::{CommandOutput, Members, SingleServer, binary, free_urls, run, spawn, until};

use super::TIMEOUT;

async fn tricorn(line: &str) -> CommandOutput {
    // `--endpoints` takes precedence over the kubeconfig.
    run(binary(), &line.split(' ').collect::<Vec<_>>(), &[("KUBECONFIG", Path::new("/nowhere"))]).await
}

/// Waits until all members are healthy, and returns the `--endpoints` flag for them.
async fn endpoints(cluster: &Members) -> String {
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    format!("--endpoints={}", [0, 1, 2].map(|member| cluster.endpoint(member)).join(","))
}

#[tokio::test]
async fn member_is_replaced_by_name_and_errors_give_the_reason() {
    let mut cluster = Members::start().await;
    let target = endpoints(&cluster).await;
    let (leader, [client, peer]) = (cluster.leader().await, free_urls());
    let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(lost).await;
    tricorn(&format!("member remove m{other} {target}")).await.fails(1, &["unhealthy cluster", "only 1 of 2 voters would be reachable"]);
    tricorn(&format!("member add m{lost} --peer-urls {peer} {target}")).await.fails(1, &["is a member already"]);
    tricorn(&format!("member remove m{lost} {target}")).await.ok();
    tricorn(&format!("member add m3 --peer-urls {peer}/x {target}")).await.fails(1, &["URLs are invalid", "no path"]);

    let printed = tricorn(&format!("member add m3 --learner --peer-urls {peer} {target}")).await.ok();
    // ETCD_INITIAL_CLUSTER="a" is --initial-cluster=a.
    let flag = |(name, value): (&str, &str)| format!("--{}={}", name.to_lowercase().replace('_', "-"), value.trim_matches('"'));
    let data = cluster.scratch("m3").display().to_string();
    let line = format!("etcd --data-dir={data} --listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer}");
    let variables = printed.lines().map(|line| line.strip_prefix("ETCD_").unwrap().split_once('=').unwrap());
    let arguments: Vec<String> = line.split(' ').map(str::to_owned).chain(variables.map(flag)).collect();
    let _fresh = spawn(&arguments, &cluster.scratch("m3.log"));
    until("the learner has caught up and is promoted", TIMEOUT, async || tricorn(&format!("member promote m3 {target}")).await.result())
        .await;

    let both = format!("{peer},http://127.0.0.1:1");
    tricorn(&format!("member update m3 --peer-urls {both} {target}")).await.ok();
    let listed = tricorn(&format!("member list {target}")).await.ok();
    assert!(listed.lines().any(|line| line.starts_with("m3") && line.contains("voter") && line.contains(&both)), "{listed}");
    tricorn(&format!("quota 10737418240 {target}")).await.ok();
    assert!(tricorn(&format!("quota {target}")).await.ok().contains("of 10737418240 bytes used"));

    // The removed member must not get the next request.
    tricorn(&format!("member remove m{other} {target}")).await.ok();
    assert_eq!(tricorn(&format!("member list {target}")).await.ok().lines().count(), 3);
}

#[tokio::test]
async fn move_leader_and_snapshot_work_with_password_auth() {
    for cluster in [Members::with("http", "--bcrypt-cost 4").await, Members::of_etcd("--bcrypt-cost 4").await] {
        let target = endpoints(&cluster).await;
        for line in ["put k v", "user add root:swordfish", "user grant-role root root", "auth enable"] {
            cluster.etcdctl(0, &line.split(' ').collect::<Vec<_>>()).await.ok();
        }
        let [right, wrong, file] = ["right", "wrong", "saved"].map(|name| cluster.scratch(name).display().to_string());
        std::fs::write(&right, "swordfish\n").unwrap();
        std::fs::write(&wrong, "herring\n").unwrap();
        tricorn(&format!("member list {target} --user root --password-file {wrong}")).await.fails(1, &["authentication failed"]);
        tricorn(&format!("member list --user root --password-file {right}")).await.fails(1, &["go with --endpoints"]);
        let root = format!("{target} --user root --password-file {right}");

        let leader = async || {
            let listed: Vec<Value> = serde_json::from_str(&tricorn(&format!("member list -o json {root}")).await.ok()).unwrap();
            listed.iter().find(|one| one["leader"] == true).unwrap()["name"].as_str().unwrap().to_owned()
        };
        let next = if leader().await == "m0" { "m1" } else { "m0" };
        // A pipe can be read only once, and this command logs in at several members.
        let piped = format!("echo swordfish | \"$0\" member move-leader {next} {target} --user root --password-file /dev/stdin");
        run("sh", &["-c", &piped, &binary().display().to_string()], &[]).await.ok();
        until("it leads", TIMEOUT, async || Some(leader().await).filter(|name| name == next).ok_or("another member leads")).await;

        tricorn(&format!("snapshot save {file} {root}")).await.ok();
        let saved: Value = serde_json::from_str(&tricorn(&format!("snapshot status {file} -o json")).await.ok()).unwrap();
        assert_eq!(saved["revision"], 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_accepts_a_client_certificate_and_enforces_request_limits() {
    let server = SingleServer::with(&["--max-request-bytes=3000000", "--max-txn-ops=200"]).await;
    assert!(tricorn(&format!("member list {}", server.endpoint_flags().join(" "))).await.ok().contains("leader"));
    let mut store = server.store().await;
    store.put("/large", vec![7; 2_900_000], None).await.unwrap();
    assert!(store.put("/large", vec![7; 3_000_001], None).await.unwrap_err().to_string().contains("request is too large"));
    let puts = |count: usize| Txn::new().and_then(Vec::from_iter((0..count).map(|n| TxnOp::put(format!("/{n}"), "", None))));
    store.txn(puts(200)).await.unwrap();
    assert!(store.txn(puts(201)).await.unwrap_err().to_string().contains("too many operations"));
}
