//! `tricorn status` and `tricorn member list` on three servers, as they fail one by one.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tricorn_e2e::{CommandOutput, binary, free_ports, lock_shared, run, spawn, until, within};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Servers s1, s2 and s3 on 127.0.0.1, .2 and .3, all with the same ports.
struct Servers {
    dir: tempfile::TempDir,
    ports: [String; 3],
}

impl Servers {
    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn url(&self, number: u8) -> String {
        format!("https://127.0.0.{number}:{}", self.ports[0])
    }

    fn start(&self, number: u8, flags: &[&str]) -> Child {
        let (name, address, [api, etcd, peer]) = (format!("s{number}"), format!("127.0.0.{number}"), &self.ports);
        let (data, first, token) = (self.path(&name), self.url(1), self.path("s1/token/server"));
        let membership = if number == 1 { vec!["--cluster-init"] } else { vec!["--join", &first, "--token-file", &token] };
        let own = ["server", "--name", &name, "--data-dir", &data, "--bind-address", &address];
        let arguments = [&own[..], &["--api-port", api, "--etcd-port", etcd, "--peer-port", peer], &membership, flags].concat();
        spawn(&Vec::from_iter(arguments.into_iter().map(str::to_owned)), &PathBuf::from(self.path(&format!("{name}.log"))))
    }

    /// Waits until the status on s1 has this exit code and these states, and returns it.
    async fn until_status(&self, code: i32, states: &[&str]) -> Value {
        until(&format!("the states are {states:?}"), TIMEOUT, async || {
            let output = tricorn(&["status", "-o", "json", "--data-dir", &self.path("s1")]).await;
            let status: Value = serde_json::from_str(&output.out).map_err(|_| output.err)?;
            let found: Vec<_> = status["servers"].as_array().unwrap().iter().map(|server| server["state"].as_str().unwrap()).collect();
            if found == states && output.code == Some(code) { Ok(status) } else { Err(output.out) }
        })
        .await
    }
}

async fn tricorn(arguments: &[&str]) -> CommandOutput {
    run(binary(), arguments, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_follows_a_cluster_down_to_no_server() {
    let _lock = lock_shared().await;
    let servers = Servers { dir: tempfile::tempdir().unwrap(), ports: free_ports() };
    let (data, kubeconfig) = (servers.path("s1"), servers.path("s1/kubeconfig"));
    let mut s1 = servers.start(1, &[]);
    let status = servers.until_status(0, &["healthy"]).await;
    assert_eq!(status["tolerated_failures"], 0);
    let mut s2 = servers.start(2, &[]);
    servers.until_status(0, &["healthy"; 2]).await;
    let mut s3 = servers.start(3, &["--disable", "dns"]);
    let status = servers.until_status(3, &["healthy"; 3]).await;
    assert_eq!(status["problems"], json!(["--disable differs: dns on s3; none on s1, s2"]));

    s3.kill().await.unwrap();
    servers.until_status(3, &["healthy", "healthy", "down"]).await;
    tricorn(&["status", "--data-dir", &data]).await.fails(3, &["Cluster degraded", "one more failure stops writes", "s3 (down)"]);
    until("the member list shows it", TIMEOUT, async || {
        let list = tricorn(&["member", "list", "--kubeconfig", &kubeconfig]).await.result()?;
        if list.lines().any(|line| line.starts_with("s3") && line.ends_with(" unreachable")) { Ok(()) } else { Err(list) }
    })
    .await;

    s3 = servers.start(3, &[]);
    let status = servers.until_status(0, &["healthy"; 3]).await;
    assert_eq!(status["tolerated_failures"], 1);
    assert!(status["authorities_expire"].as_i64() > status["certificates_expire"].as_i64(), "{status}");
    let mut watch = Command::new(binary());
    watch.args(["status", "--watch", "-o", "json", "--data-dir", &data]).stdout(Stdio::piped()).kill_on_drop(true);
    let mut watch = watch.spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    within("the first line of --watch", TIMEOUT, lines.next_line()).await.unwrap().unwrap();
    until("s1 has recorded all servers", TIMEOUT, async || {
        let known = std::fs::read_to_string(servers.path("s1/members.json")).map_err(|error| error.to_string())?;
        if known.matches("\"learner\": false").count() == 3 { Ok(()) } else { Err(known) }
    })
    .await;

    // The local server is down. A copy of its kubeconfig names only that server.
    s1.kill().await.unwrap();
    let is_shown = async { while !lines.next_line().await.unwrap().unwrap().contains("s1 (down)") {} };
    within("--watch shows the failure", TIMEOUT, is_shown).await;
    watch.kill().await.unwrap();
    servers.until_status(3, &["down", "healthy", "healthy"]).await;
    let copy = servers.path("copy");
    std::fs::copy(&kubeconfig, &copy).unwrap();
    tricorn(&["status", "--kubeconfig", &copy]).await.fails(1, &["refused", "--server"]);
    tricorn(&["status", "--kubeconfig", &copy, "--server", &servers.url(2)]).await.fails(3, &["s1 (down)"]);

    s2.kill().await.unwrap();
    let status = servers.until_status(4, &["down", "down", "no-quorum"]).await;
    assert!(status["leader"].is_null() && status["tolerated_failures"].is_null(), "{status}");
    tricorn(&["member", "list", "--kubeconfig", &servers.path("s3/kubeconfig")]).await.fails(1, &["s2", "no quorum"]);

    s3.kill().await.unwrap();
    servers.until_status(4, &["down"; 3]).await;
    s1 = servers.start(1, &[]);
    servers.until_status(4, &["waiting", "down", "down"]).await;
    s1.kill().await.unwrap();
}
