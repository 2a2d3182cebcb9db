//! Members that are not told of each other: they ask dnsmasq, or meet at Debian's etcd.

use std::fmt::Write;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;
use tricorn_e2e::{Members, binary, free_ports, free_urls, run, until};

use super::SOON;

/// Three that have ended, and have `flags` in the place of `--initial-cluster` for their next start.
async fn unlisted(flags: &str) -> Members {
    let mut group = Members::with("http", flags).await;
    for member in 0..3 {
        let (_, said) = group.ended(member).await;
        assert!(said.contains("multiple discovery or bootstrap flags are set"), "{said}");
        let at = group.flags(member).iter().position(|flag| flag == "--initial-cluster").unwrap();
        group.flags(member).drain(at..at + 2);
    }
    group
}

/// They are one cluster, know each other's names, and need nobody to ask when they start again.
async fn are_one_and_stay_so(group: &mut Members) -> String {
    let listed = until("all have told their names", SOON, async || {
        let ran = group.etcdctl(0, &["member", "list"]).await;
        if (0..3).all(|member| ran.out.contains(&format!("started, m{member},"))) { Ok(ran.out) } else { Err(ran.out + &ran.err) }
    })
    .await;
    assert_eq!(listed.lines().count(), 3, "{listed}");
    for member in 0..3 {
        group.kill(member).await;
        group.start_again(member);
    }
    for member in 0..3 {
        group.healthy(member).await;
        assert_eq!(group.etcdctl(member, &["member", "list"]).await.ok(), listed);
    }
    listed
}

#[tokio::test]
async fn members_are_found_in_the_dns() {
    let mut group = unlisted("--discovery-srv etcd --discovery-srv-name blue").await;
    let mut zone = "port=53\nbind-interfaces\nno-resolv\nno-hosts\nlocal=/#/\npid-file=\n".to_owned();
    let mut ports = Vec::new();
    for member in 0..3 {
        let url = group.flags(member).iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
        let port: u16 = url.rsplit_once(':').unwrap().1.parse().unwrap();
        writeln!(zone, "srv-host=_etcd-server-blue._tcp.etcd.example.test,localhost,{port}").unwrap();
        ports.push(port);
    }
    let [late] = free_ports();
    writeln!(zone, "srv-host=_etcd-server-late._tcp.etcd.example.test,localhost,{}", ports[0]).unwrap();
    writeln!(zone, "srv-host=_etcd-server-late._tcp.etcd.example.test,localhost,{late}").unwrap();
    writeln!(zone, "srv-host=_etcd-server-mixed._tcp.etcd.example.test,localhost,1").unwrap();
    writeln!(zone, "srv-host=_etcd-server-ssl-mixed._tcp.etcd.example.test,elsewhere.test,1").unwrap();
    // resolv.conf cannot name a port. No other test has this one, and so not this address.
    let [high, low] = ports[0].to_be_bytes();
    let address = format!("127.53.{high}.{low}");
    let (conf, resolv) = (group.scratch("dnsmasq.conf"), group.scratch("resolv.conf"));
    std::fs::write(&conf, format!("{zone}listen-address={address}\n")).unwrap();
    std::fs::write(&resolv, format!("nameserver {address}\nsearch other.test example.test\n")).unwrap();
    let mut dnsmasq = Command::new("dnsmasq");
    dnsmasq.arg("--no-daemon").arg(format!("--conf-file={}", conf.display())).stderr(Stdio::null());
    let _dnsmasq = dnsmasq.kill_on_drop(true).spawn().unwrap();
    until("dnsmasq listens", SOON, async || tokio::net::TcpStream::connect((&*address, 53)).await.map_err(|error| error.to_string())).await;
    let asking = ["unshare", "--mount", "sh", "-c", r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#, resolv.to_str().unwrap()];

    (0..3).for_each(|member| group.start_behind(member, &asking));
    let listed = are_one_and_stay_so(&mut group).await;
    assert!(ports.iter().all(|port| listed.contains(&format!("http://localhost:{port},"))), "{listed}");

    for (name, refusal) in [
        ("late", "has begun cluster"),
        ("mixed", "all members must be https, or all http"),
        ("blue", "cannot find local etcd member in SRV records"),
        ("none", "there are no SRV records for _etcd-server-none._tcp.etcd"),
    ] {
        let (data, peer) = (group.scratch(name), format!("http://127.0.0.1:{late}"));
        let line = format!(
            "{} etcd --data-dir {} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --discovery-srv etcd --discovery-srv-name {name}",
            binary().display(),
            data.display()
        );
        run(asking[0], &[&asking[1..], &line.split(' ').collect::<Vec<_>>()].concat(), &[]).await.fails(1, &[refusal]);
    }
}

#[tokio::test]
async fn members_meet_at_an_etcd() {
    let [nobody, service, peer] = free_urls();
    let mut group = unlisted(&format!("--discovery-token blue --discovery-endpoints {nobody},{service}")).await;
    let mut etcd = Command::new("etcd");
    etcd.args(["--listen-client-urls", &service, "--advertise-client-urls", &service, "--listen-peer-urls", &peer, "--data-dir"]);
    let mut etcd = etcd.arg(group.scratch("service")).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let etcdctl = async |line: &str| {
        let line = format!("--endpoints={service} {line}");
        run("etcdctl", &line.split(' ').collect::<Vec<_>>(), &[("ETCDCTL_API", Path::new("3"))]).await
    };
    until("the size is written", SOON, async || etcdctl("put /_etcd/registry/blue/_config/size 3").await.result()).await;

    // Who starts twice counts once.
    group.start_again(0);
    group.says(0, "waiting for peers from discovery service: 2 more").await;
    group.kill(0).await;
    (0..3).for_each(|member| group.start_again(member));
    for member in 0..3 {
        group.healthy(member).await;
    }
    assert_eq!(etcdctl("get --prefix --keys-only /_etcd/registry/blue/members/").await.ok().split_whitespace().count(), 3);
    etcd.kill().await.unwrap();
    are_one_and_stay_so(&mut group).await;
}
