//! `--vip`: one kubeconfig keeps working while servers fail.

use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, BufReader};
use tricorn_e2e::{CommandOutput, TestCluster, binary, until, within};
use tricorn_testbed::{CLIENT, cut, exec_command, heal, kill, start};

const VIP: &str = "172.30.0.10";
const SERVERS: [&str; 3] = ["s1", "s2", "s3"];
const TIMEOUT: Duration = Duration::from_secs(60);
/// Far less than the 30 s after which kubectl would notice a dead connection by itself.
const WATCH_END_TIMEOUT: Duration = Duration::from_secs(15);

/// Commands on the machine outside the cluster, with a copy of a server's kubeconfig.
struct User<'a> {
    cluster: &'a TestCluster,
    kubeconfig: String,
}

impl User<'_> {
    async fn run(&self, program: &str, line: &str) -> CommandOutput {
        let words = [program].into_iter().chain(line.split(' ')).chain(["--kubeconfig", &self.kubeconfig]);
        self.cluster.on_args(CLIENT, &Vec::from_iter(words)).await
    }

    async fn tricorn(&self, line: &str) -> CommandOutput {
        self.run(binary().to_str().unwrap(), line).await
    }

    async fn until_written(&self, value: &str) {
        let line = format!("annotate --overwrite --request-timeout=1s namespace default after={value}");
        until("kubectl writes", TIMEOUT, async || self.run("kubectl", &line).await.result()).await;
    }

    /// Waits until all servers are healthy, and makes `name` the holder. Its request is answered while the address moves.
    async fn move_to(&self, name: &str) {
        until("the cluster is healthy", TIMEOUT, async || {
            let status = self.tricorn("status").await;
            if status.code == Some(0) { Ok(()) } else { Err(status.out + &status.err) }
        })
        .await;
        let move_leader = format!("member move-leader {name}");
        until("the leadership moves", TIMEOUT, async || self.tricorn(&move_leader).await.result()).await;
        until_holders(self.cluster, &SERVERS, &[name]).await;
    }
}

/// Waits until exactly `expected` of `hosts` have the address.
async fn until_holders(cluster: &TestCluster, hosts: &[&str], expected: &[&str]) {
    until(&format!("of {hosts:?}, {expected:?} hold the address"), TIMEOUT, async || {
        let mut holders = Vec::new();
        for host in hosts {
            holders.extend(cluster.on(host, "ip -o address").await.ok().contains(&format!(" {VIP}/32 ")).then_some(*host));
        }
        if holders == expected { Ok(()) } else { Err(format!("{holders:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_kubeconfig_keeps_working_while_each_server_is_killed_or_cut_off() {
    let started = TestCluster::start(|config| (config.workers, config.vip) = (0, true)).await;
    let Some(cluster) = started else { return };
    let (_dump, file, tricorn) = (cluster.dump_on_failure(), cluster.file(), binary().display().to_string());
    let data = |name: &str| cluster.testbed.dir().join(name).display().to_string();
    let user = User { cluster: &cluster, kubeconfig: cluster.scratch("kubeconfig").display().to_string() };
    let kubeconfig = cluster.on("s2", &format!("{tricorn} kubeconfig --kubeconfig {}/kubeconfig", data("s2"))).await.ok();
    assert!(kubeconfig.contains(&format!("https://{VIP}:6443")));
    std::fs::write(&user.kubeconfig, kubeconfig).unwrap();

    // An open watch ends when the address moves, so that its client reconnects.
    user.move_to("s2").await;
    let line = ["kubectl", "--kubeconfig", &user.kubeconfig, "get", "--raw", "/api/v1/namespaces?watch=true"].map(str::to_owned);
    let mut watch = exec_command(file, CLIENT, &line).unwrap().stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut events = BufReader::new(watch.stdout.take().unwrap()).lines();
    within("the first event", TIMEOUT, events.next_line()).await.unwrap().unwrap();
    user.move_to("s3").await;
    within("the watch ends", WATCH_END_TIMEOUT, watch.wait()).await.unwrap();

    for name in SERVERS {
        user.move_to(name).await;
        let began = Instant::now();
        kill(file, name).await.unwrap();
        user.until_written(&format!("kill-{name}")).await;
        eprintln!("kubectl wrote {:.1?} after {name} was killed", began.elapsed());
        start(file, name).await.unwrap();

        user.move_to(name).await;
        cut(file, name, None).await.unwrap();
        user.until_written(&format!("cut-{name}")).await;
        until_holders(&cluster, &[name], &[]).await;
        heal(file, Some(name), None).await.unwrap();
    }

    // Without a quorum no one has the address, and the commands on a server find their way without it.
    user.move_to("s1").await;
    for name in ["s2", "s3"] {
        kill(file, name).await.unwrap();
    }
    until_holders(&cluster, &["s1"], &[]).await;
    let on_survivor = async |line: &str| cluster.on("s1", &format!("{tricorn} {line} --kubeconfig {}/kubeconfig", data("s1"))).await;
    let (status, members) = tokio::join!(on_survivor("status"), on_survivor("member list"));
    status.fails(4, &["s1 (no-quorum)", "s2 (unreachable)", "held by no server"]);
    members.fails(1, &["s3", "no quorum"]);

    // A new cluster is refused an unusable address before anything is created.
    let new = cluster.scratch("new");
    for (address, words) in [("172.30.0.1", "the machine"), ("172.30.9.9", "none of this host's"), ("10.43.0.7", "Service range")] {
        let flags = format!("--name new --advertise-address 172.30.0.100 --data-dir {} --vip {address}", new.display());
        cluster.on(CLIENT, &format!("{tricorn} server --cluster-init {flags}")).await.fails(1, &[words]);
        assert!(!new.join("pki").exists());
    }
}
