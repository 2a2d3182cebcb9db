//! Bootstrap by discovery: DNS SRV records from dnsmasq, or a discovery service on Debian's etcd.

use std::fmt::Write;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;
use tricorn_e2e::{Members, binary, free_ports, free_urls, run, until};

use super::TIMEOUT;

/// Three stopped members that will start with `flags` instead of `--initial-cluster`.
async fn without_initial_cluster(flags: &str) -> Members {
    let mut cluster = Members::with("http", flags).await;
    for member in 0..3 {
        let (_, text) = cluster.exited(member).await;
        assert!(text.contains("multiple discovery or bootstrap flags are set"), "{text}");
        let at = cluster.flags(member).iter().position(|flag| flag == "--initial-cluster").unwrap();
        cluster.flags(member).drain(at..at + 2);
    }
    cluster
}

/// Asserts that the members form one cluster, which survives restarts without discovery. Returns the member list.
async fn assert_stable_cluster(cluster: &mut Members) -> String {
    let listed = until("all members have published their names", TIMEOUT, async || {
        let output = cluster.etcdctl(0, &["member", "list"]).await;
        if (0..3).all(|member| output.out.contains(&format!("started, m{member},"))) {
            Ok(output.out)
        } else {
            Err(output.out + &output.err)
        }
    })
    .await;
    assert_eq!(listed.lines().count(), 3, "{listed}");
    for member in 0..3 {
        cluster.kill(member).await;
        cluster.start_again(member);
    }
    for member in 0..3 {
        cluster.healthy(member).await;
        assert_eq!(cluster.etcdctl(member, &["member", "list"]).await.ok(), listed);
    }
    listed
}

#[tokio::test]
async fn members_are_found_in_the_dns() {
    let mut cluster = without_initial_cluster("--discovery-srv etcd --discovery-srv-name blue").await;
    let mut zone = "port=53\nbind-interfaces\nno-resolv\nno-hosts\nlocal=/#/\npid-file=\n".to_owned();
    let mut ports = Vec::new();
    for member in 0..3 {
        let url = cluster.flags(member).iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
        let port: u16 = url.rsplit_once(':').unwrap().1.parse().unwrap();
        writeln!(zone, "srv-host=_etcd-server-blue._tcp.etcd.example.test,localhost,{port}").unwrap();
        ports.push(port);
    }
    let [late] = free_ports();
    writeln!(zone, "srv-host=_etcd-server-late._tcp.etcd.example.test,localhost,{}", ports[0]).unwrap();
    writeln!(zone, "srv-host=_etcd-server-late._tcp.etcd.example.test,localhost,{late}").unwrap();
    writeln!(zone, "srv-host=_etcd-server-mixed._tcp.etcd.example.test,localhost,1").unwrap();
    writeln!(zone, "srv-host=_etcd-server-ssl-mixed._tcp.etcd.example.test,elsewhere.test,1").unwrap();
    // resolv.conf cannot name a port, so derive a unique loopback address from a reserved port.
    let [high, low] = ports[0].to_be_bytes();
    let address = format!("127.53.{high}.{low}");
    let (conf, resolv) = (cluster.scratch("dnsmasq.conf"), cluster.scratch("resolv.conf"));
    std::fs::write(&conf, format!("{zone}listen-address={address}\n")).unwrap();
    std::fs::write(&resolv, format!("nameserver {address}\nsearch other.test example.test\n")).unwrap();
    let mut dnsmasq = Command::new("dnsmasq");
    dnsmasq.arg("--no-daemon").arg(format!("--conf-file={}", conf.display())).stderr(Stdio::null());
    let _dnsmasq = dnsmasq.kill_on_drop(true).spawn().unwrap();
    until("dnsmasq listens", TIMEOUT, async || tokio::net::TcpStream::connect((&*address, 53)).await.map_err(|error| error.to_string()))
        .await;
    let with_resolver = ["unshare", "--mount", "sh", "-c", r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#, resolv.to_str().unwrap()];

    (0..3).for_each(|member| cluster.start_wrapped(member, &with_resolver));
    let listed = assert_stable_cluster(&mut cluster).await;
    assert!(ports.iter().all(|port| listed.contains(&format!("http://localhost:{port},"))), "{listed}");

    for (name, refusal) in [
        ("late", "already belongs to cluster"),
        ("mixed", "all members must be https, or all http"),
        ("blue", "cannot find local etcd member in SRV records"),
        ("none", "there are no SRV records for _etcd-server-none._tcp.etcd"),
    ] {
        let (data, peer) = (cluster.scratch(name), format!("http://127.0.0.1:{late}"));
        let line = format!(
            "{} etcd --data-dir {} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --discovery-srv etcd --discovery-srv-name {name}",
            binary().display(),
            data.display()
        );
        run(with_resolver[0], &[&with_resolver[1..], &line.split(' ').collect::<Vec<_>>()].concat(), &[]).await.fails(1, &[refusal]);
    }
}

#[tokio::test]
async fn members_are_found_through_a_discovery_service() {
    let [unreachable, service, peer] = free_urls();
    let mut cluster = without_initial_cluster(&format!("--discovery-token blue --discovery-endpoints {unreachable},{service}")).await;
    let mut etcd = Command::new("etcd");
    etcd.args(["--listen-client-urls", &service, "--advertise-client-urls", &service, "--listen-peer-urls", &peer, "--data-dir"]);
    let mut etcd = etcd.arg(cluster.scratch("service")).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let etcdctl = async |line: &str| {
        let line = format!("--endpoints={service} {line}");
        run("etcdctl", &line.split(' ').collect::<Vec<_>>(), &[("ETCDCTL_API", Path::new("3"))]).await
    };
    until("the size is written", TIMEOUT, async || etcdctl("put /_etcd/registry/blue/_config/size 3").await.result()).await;

    // A member that registers twice counts once.
    cluster.start_again(0);
    cluster.until_logged(0, "waiting for peers from discovery service missing=2").await;
    cluster.kill(0).await;
    (0..3).for_each(|member| cluster.start_again(member));
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    assert_eq!(etcdctl("get --prefix --keys-only /_etcd/registry/blue/members/").await.ok().split_whitespace().count(), 3);
    etcd.kill().await.unwrap();
    assert_stable_cluster(&mut cluster).await;
}
