//! Subnets, IP families, link properties and the outside client, with real packets.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tricorn_testbed::{
    CLIENT, Cluster, Cut, Delay, HostRecord, Hosts, HostsConfig, IpFamilies, Layout, Mode, Network, Role, Silent, StateFile, clean, cut,
    delay, drop_packets, exec_command, heal, kill, kill_processes, partition, start,
};

use crate::hosts::config;

const TIMEOUT: Duration = Duration::from_secs(30);
const ROUTED: Layout = Layout { subnets: 2, families: IpFamilies::Ipv4Ipv6, mtu: 1500, filter_icmp: false };
const N1: [&str; 2] = ["172.30.0.21", "fd00:30::21"];
const N2: [&str; 2] = ["172.30.1.22", "fd00:30:0:1::22"];
const N3: [&str; 2] = ["172.30.0.23", "fd00:30::23"];

/// Starts n1 and n3 on the first subnet and n2 on the second. Their main processes sleep.
async fn three_hosts(layout: Layout) -> (TempDir, Hosts) {
    let dir = tempfile::tempdir().unwrap();
    let config = HostsConfig { mode: Mode::Namespaces, subnet: [172, 30, 0, 0].into(), layout, restart: false };
    let places = [("n1", 0, 21), ("n2", 1, 22), ("n3", 0, 23)];
    let records = |network: &Network| {
        let record = |(name, link, last)| {
            let ((address, second_address), argv) = (network.addresses(link, last), vec!["sleep".into(), "600".into()]);
            HostRecord { second_address, link, ..HostRecord::new(name, Role::Worker, address, network.netns(name), argv, Vec::new()) }
        };
        places.map(record).into()
    };
    let hosts = Hosts::create(dir.path(), config, records).await.unwrap();
    for (name, ..) in places {
        start(hosts.file(), name).await.unwrap();
    }
    (dir, hosts)
}

/// The output of a shell script on a host, if it succeeds.
async fn sh(file: &StateFile, host: &str, script: &str) -> Option<String> {
    let mut command = exec_command(file, host, &["sh", "-c", script].map(String::from)).unwrap();
    let output = command.env_remove("KUBECONFIG").output().await.unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

async fn until_succeeds(file: &StateFile, host: &str, script: &str) -> String {
    let started = Instant::now();
    loop {
        if let Some(output) = sh(file, host, script).await {
            return output;
        }
        assert!(started.elapsed() < TIMEOUT, "`{script}` does not succeed on {host}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn ping(address: &str) -> String {
    format!("busybox ping -c 1 -W 1 {address}")
}

async fn reaches(file: &StateFile, host: &str, addresses: [&str; 2]) {
    for address in addresses {
        until_succeeds(file, host, &ping(address)).await;
    }
}

async fn does_not_reach(file: &StateFile, host: &str, addresses: [&str; 2]) {
    let answers = futures::future::join_all(addresses.map(async |address| sh(file, host, &ping(address)).await)).await;
    assert_eq!(answers, [None, None], "{host} reaches {addresses:?}");
}

/// Whether a host's kernel refuses a connection to a closed port, which shows that TCP gets there and back.
async fn refuses(hosts: &Hosts, address: &str, timeout: Duration) -> bool {
    let connected = hosts.dialer().connect((address.parse::<IpAddr>().unwrap(), 9).into(), timeout).await;
    connected.unwrap_err().kind() == std::io::ErrorKind::ConnectionRefused
}

#[tokio::test(flavor = "multi_thread")]
async fn the_router_joins_hosts_but_carries_no_pod_addresses() {
    need_root!();
    let (_dir, hosts) = three_hosts(ROUTED).await;
    let file = &hosts.file().clone();

    for from in ["n1", CLIENT] {
        reaches(file, from, N2).await;
        reaches(file, from, N3).await;
    }
    for from in ["n2", CLIENT] {
        assert!(until_succeeds(file, from, "getent ahostsv4 n3").await.starts_with(N3[0]));
        assert!(until_succeeds(file, from, "getent ahostsv6 client.tricorn.test").await.starts_with("fd00:30::100 "));
    }
    assert_eq!(sh(file, "n1", "cd /proc/sys/net/ipv4/conf && cat all/rp_filter eth0/rp_filter").await.unwrap(), "1\n1\n");

    sh(file, "n2", "ip address add 10.42.1.1/32 dev lo && ip address add fd00:42::1/128 dev lo").await.unwrap();
    does_not_reach(file, "n1", ["10.42.1.1", "fd00:42::1"]).await;
    hosts.down().await.unwrap();
    assert!(exec_command(file, CLIENT, &["true".into()]).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_apply_across_the_router_in_both_families() {
    need_root!();
    let (_dir, hosts) = three_hosts(ROUTED).await;
    let file = hosts.file();

    cut(file, "n1", Some("n2")).await.unwrap();
    reaches(file, "n3", N1).await;
    reaches(file, "n3", N2).await;
    does_not_reach(file, "n1", N2).await;

    // With a one-way cut, n2's requests arrive although the replies are lost, and n1's do not.
    partition(file, vec![Cut { host: "n1".into(), peer: Some("n2".into()), one_way: true }]).await.unwrap();
    let requests = async |host| sh(file, host, "grep Icmp6InEchos /proc/net/snmp6").await.unwrap();
    let before = (requests("n1").await, requests("n2").await);
    tokio::join!(does_not_reach(file, "n1", N2), does_not_reach(file, "n2", N1));
    assert_ne!(requests("n1").await, before.0);
    assert_eq!(requests("n2").await, before.1);

    heal(file, None, None).await.unwrap();
    cut(file, "n2", None).await.unwrap();
    does_not_reach(file, "n3", N2).await;
    heal(file, None, None).await.unwrap();

    drop_packets(file, "n3", 100).await.unwrap();
    does_not_reach(file, "n1", N3).await;

    reaches(file, "n1", N2).await;
    delay(file, "n2", Delay { ms: 200, jitter_ms: 0 }).await.unwrap();
    for address in N2 {
        let started = Instant::now();
        assert!(refuses(&hosts, address, TIMEOUT).await && started.elapsed() >= Duration::from_millis(200), "{address}");
    }
    hosts.down().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_icmp_filter_keeps_neighbour_discovery_and_outlasts_a_heal() {
    need_root!();
    let (_dir, hosts) = three_hosts(Layout { mtu: 1400, filter_icmp: true, ..ROUTED }).await;
    let file = hosts.file();

    does_not_reach(file, "n1", N3).await;
    heal(file, None, None).await.unwrap();
    tokio::join!(does_not_reach(file, "n1", N2), does_not_reach(file, "n1", N3));
    for address in N2.iter().chain(&N3) {
        until_succeeds(file, "n1", &format!("busybox nc -w 2 {address} 9 2>&1 | grep refused")).await;
    }
    for host in ["n2", CLIENT] {
        assert!(sh(file, host, "ip link show eth0").await.unwrap().contains(" mtu 1400 "));
    }
    hosts.down().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_host_is_silent_and_starts_without_stale_addresses() {
    need_root!();
    let (_dir, hosts) = three_hosts(ROUTED).await;
    let file = hosts.file();
    let announced = ["172.30.0.200", "fd00:30::200"];
    let state = "ip -brief address | tr -s ' ' | sort; ip route; ip -6 route show default";
    reaches(file, CLIENT, N1).await;
    let at_first = sh(file, "n1", state).await.unwrap();
    let changes = "set -e; ip address add 172.30.0.200/32 dev eth0; ip address add fd00:30::200/128 dev eth0 nodad
        ip address add 10.43.0.10/32 dev lo; ip route add 10.42.3.0/24 via 172.30.0.23
        ip link add cni0 type bridge; ip link add tunnel type vxlan id 1 dstport 8472 dev eth0";
    sh(file, "n1", changes).await.unwrap();
    reaches(file, CLIENT, announced).await;

    kill_processes(file, "n1").await.unwrap();
    assert!(refuses(&hosts, N1[0], TIMEOUT).await);
    start(file, "n1").await.unwrap();
    kill(file, "n1").await.unwrap();

    assert!(!refuses(&hosts, N1[0], Duration::from_millis(500)).await);
    sh(file, CLIENT, "ip neighbour flush all").await.unwrap();
    does_not_reach(file, CLIENT, announced).await;
    assert!(!sh(file, CLIENT, "ip neighbour show 172.30.0.200; ip neighbour show fd00:30::200").await.unwrap().contains("lladdr"));

    start(file, "n1").await.unwrap();
    reaches(file, "n2", N1).await;
    assert_eq!(sh(file, "n1", state).await.unwrap(), at_first);
    hosts.down().await.unwrap();
}

/// The delay is a regression test: the local port closed a client's connection if no server had accepted within 300 ms.
#[tokio::test(flavor = "multi_thread")]
async fn the_client_reaches_a_slow_ipv6_server_at_the_address_in_the_kubeconfig() {
    need_root!();
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("index.html"), "served").unwrap();
    let mut config = config(dir.path(), &format!("#!/bin/sh\nexec busybox httpd -f -p 6443 -h {}\n", dir.path().display()));
    (config.servers, config.layout.families, config.deadline) = (1, IpFamilies::Ipv6, TIMEOUT * 4);
    let file = StateFile::new(&config.data_dir).unwrap();
    // The script never becomes ready, so the host can be tested while the start waits.
    let starting = tokio::spawn(async move { Cluster::start(config, &Silent).await });
    let started = Instant::now();
    while !file.read().is_ok_and(|state| state.hosts[0].main.is_some()) {
        assert!(started.elapsed() < TIMEOUT, "s1 did not start");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let get = format!("curl --silent --noproxy '*' --max-time 20 {}", file.read().unwrap().api.replace("https", "http"));

    assert_eq!(until_succeeds(&file, CLIENT, &get).await, "served");
    assert_eq!(sh(&file, CLIENT, "printf %s $KUBECONFIG").await.unwrap(), file.dir().join("client-kubeconfig").to_str().unwrap());
    assert_eq!(sh(&file, "s1", "ip -4 address show eth0").await.unwrap(), "");
    assert!(until_succeeds(&file, "s1", "getent hosts s1.tricorn.test").await.starts_with("fd00:30::11 "));
    delay(&file, "s1", Delay { ms: 400, jitter_ms: 0 }).await.unwrap();
    assert_eq!(sh(&file, CLIENT, &get).await.as_deref(), Some("served"));

    starting.abort();
    let _ = starting.await;
    clean(&file).await.unwrap();
}
