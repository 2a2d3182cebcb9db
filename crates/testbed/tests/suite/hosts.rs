//! The processes, links and cleanup of hosts.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::{Flock, FlockArg};
use tricorn_testbed::{
    Cluster, ClusterConfig, Delay, Desired, Disk, EXIT_LOG_PREFIX, Error, HostRecord, Hosts, HostsConfig, Layout, Mode, Network, Role,
    Silent, StateFile, Survives, clean, cut_power, delay, exec_command,
};

/// Acts like a server that never becomes ready, and starts a process that outlives its parent, as a containerd shim does.
const FAKE_SERVER: &str = "#!/bin/sh\n(setsid sleep 600 &)\nexec sleep 600\n";

fn write_script(dir: &Path, script: &str) -> PathBuf {
    let path = dir.join("stand-in");
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}

pub fn config(dir: &Path, script: &str) -> ClusterConfig {
    let mut config = ClusterConfig::new(dir.join("data"), write_script(dir, script));
    config.servers = 2;
    config.workers = 0;
    config.api_port = 0;
    config.deadline = Duration::from_secs(3);
    config
}

fn namespaces(id: &str) -> Vec<String> {
    let Ok(dir) = std::fs::read_dir("/run/netns") else { return Vec::new() };
    dir.map(|e| e.unwrap().file_name().into_string().unwrap()).filter(|n| n.contains(id)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_start_reports_the_cause_and_cleans_up() {
    need_root!();
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), "#!/bin/sh\necho no such cluster >&2\nexit 3\n");
    let file = StateFile::new(&config.data_dir).unwrap();
    let started = Instant::now();
    let error = Cluster::start(config, &Silent).await.unwrap_err();
    assert!(matches!(error, Error::HostEnded { .. }), "{error}");
    assert!(error.to_string().contains("no such cluster"), "{error}");
    assert!(started.elapsed() < Duration::from_secs(20));
    assert_eq!(namespaces(&file.id()), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_can_be_partitioned_paused_killed_and_cleaned_up() {
    need_root!();
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), FAKE_SERVER);
    let file = StateFile::new(&config.data_dir).unwrap();
    // The script never becomes ready, so the hosts can be tested while the start waits.
    let mut config = config;
    config.deadline = Duration::from_secs(60);
    let starting = tokio::spawn(async move { Cluster::start(config, &Silent).await });
    let started = Instant::now();
    while !file.read().is_ok_and(|s| s.hosts[0].main.is_some_and(|p| p.alive())) {
        assert!(started.elapsed() < Duration::from_secs(30), "s1 did not start");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    tricorn_testbed::start(&file, "s2").await.unwrap();
    let second = ClusterConfig::new(file.dir(), "/bin/true");
    assert!(matches!(Cluster::start(second, &Silent).await, Err(Error::AlreadyRunning { .. })));

    assert!(pings(&file, "s1", "172.30.0.12").await);
    let resolve =
        async |name: &str| exec_command(&file, "s1", &["getent", "hosts", name].map(String::from)).unwrap().output().await.unwrap();
    assert!(resolve("s2.tricorn.test").await.stdout.starts_with(b"172.30.0.12 "));
    assert_eq!(resolve("unknown.test").await.status.code(), Some(2));
    tricorn_testbed::cut(&file, "s1", Some("s2")).await.unwrap();
    assert!(!pings(&file, "s1", "172.30.0.12").await);
    assert!(pings(&file, "s1", "172.30.0.1").await);
    tricorn_testbed::heal(&file, Some("s1"), None).await.unwrap();
    assert!(pings(&file, "s1", "172.30.0.12").await);
    tricorn_testbed::cut(&file, "s1", None).await.unwrap();
    assert!(!pings(&file, "s1", "172.30.0.1").await);
    tricorn_testbed::heal(&file, None, None).await.unwrap();

    let record = file.read().unwrap().host("s2").unwrap().clone();
    tricorn_testbed::pause(&file, "s2").unwrap();
    let state = std::fs::read_to_string(format!("/proc/{}/status", record.main.unwrap().pid)).unwrap();
    assert!(state.contains("State:\tT"), "{state}");
    tricorn_testbed::resume(&file, "s2").unwrap();
    tricorn_testbed::kill(&file, "s2").await.unwrap();
    assert!(!record.init.unwrap().alive() && !record.main.unwrap().alive());
    assert!(tricorn_testbed::exec_command(&file, "s2", &["true".into()]).is_err());
    tricorn_testbed::start(&file, "s2").await.unwrap();
    assert!(tricorn_testbed::exec_command(&file, "s2", &["true".into()]).unwrap().status().await.unwrap().success());
    assert!(matches!(tricorn_testbed::kill(&file, "s9").await, Err(Error::NoHost { .. })));

    starting.abort();
    let _ = starting.await;
    clean(&file).await.unwrap();
    clean(&file).await.unwrap();
    assert_eq!(namespaces(&file.id()), Vec::<String>::new());
    assert!(!file.read().unwrap().hosts.iter().any(|h| h.main.is_some_and(|p| p.alive())));
}

/// A host whose main process sleeps.
fn sleeper(network: &Network, name: &str, last: u8) -> HostRecord {
    let argv = ["sleep", "600"].map(String::from).into();
    HostRecord::new(name, Role::Server, network.address(last), network.netns(name), argv, Vec::new())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_loses_unsynced_writes_and_a_kill_does_not() {
    if let Some(why) = Disk::unavailable() {
        return eprintln!("skipped: {why}");
    }
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let disk = Disk::at(&data);
    let hosts_config = HostsConfig { mode: Mode::Namespaces, subnet: [172, 28, 10, 0].into(), layout: Layout::default(), restart: false };
    let host = |network: &Network| vec![HostRecord { disk: Some(disk.clone()), ..sleeper(network, "n1", 11) }];
    let hosts = Hosts::create(dir.path(), hosts_config, host).await.unwrap();
    let file = hosts.file();
    for (cut, left) in [(None, Some("new")), (Some(Survives::Names), Some("")), (Some(Survives::Nothing), None)] {
        tricorn_testbed::start(file, "n1").await.unwrap();
        let script = format!("cd {} && rm -f * && printf old > synced && sync -f . && printf new > written", data.display());
        assert!(exec_command(file, "n1", &["sh".into(), "-c".into(), script]).unwrap().status().await.unwrap().success());
        match cut {
            Some(survives) => cut_power(file, &["n1".into()], survives).await.unwrap(),
            None => tricorn_testbed::kill(file, "n1").await.unwrap(),
        }
        let open = disk.open().await.unwrap();
        let read = |name| std::fs::read_to_string(open.dir.join(name)).ok();
        assert_eq!((read("synced").as_deref(), read("written").as_deref()), (Some("old"), left), "{cut:?}");
    }
    hosts.down().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_supervisor_kills_a_paused_host() {
    need_root!();
    let dir = tempfile::tempdir().unwrap();
    let hosts_config = HostsConfig { mode: Mode::Namespaces, subnet: [172, 28, 9, 0].into(), layout: Layout::default(), restart: false };
    let hosts = Hosts::create(dir.path(), hosts_config, |network: &Network| vec![sleeper(network, "n1", 11)]).await.unwrap();
    let file = hosts.file();
    for _ in 0..3 {
        tricorn_testbed::start(file, "n1").await.unwrap();
        let init = file.read().unwrap().hosts[0].init.unwrap();
        tricorn_testbed::pause(file, "n1").unwrap();
        // This is what `kill` does when the supervisor acts before its signals.
        let off = file.update(|state| {
            state.hosts[0].desired = Desired::Off;
            Ok(())
        });
        off.unwrap();
        init.wait_for_exit("kill the host", Duration::from_secs(20)).await.unwrap();
    }
    hosts.down().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graceful_stop_is_logged_and_a_copied_directory_cannot_kill_hosts() {
    need_root!();
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (up, down) = (copy.path().join("up"), copy.path().join("down"));
    let script = format!("trap 'sleep 0.5; touch {}; exit 3' TERM; touch {}; while sleep 0.1; do :; done", down.display(), up.display());
    let hosts_config = HostsConfig { mode: Mode::Namespaces, subnet: [172, 28, 2, 0].into(), layout: Layout::default(), restart: false };
    let slow = |network: &Network| vec![HostRecord { argv: ["sh", "-c", &script].map(String::from).into(), ..sleeper(network, "n1", 11) }];
    let hosts = Hosts::create(dir.path(), hosts_config, slow).await.unwrap();
    let start = async || {
        tricorn_testbed::start(hosts.file(), "n1").await.unwrap();
        let started = Instant::now();
        while std::fs::remove_file(&up).is_err() {
            assert!(started.elapsed() < Duration::from_secs(30), "n1 did not start");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    start().await;
    tricorn_testbed::stop(hosts.file(), "n1", Duration::from_secs(30)).await.unwrap();
    std::fs::remove_file(&down).unwrap();
    start().await;
    let log = std::fs::read_to_string(dir.path().join("logs/n1/server.log")).unwrap();
    assert!(log.contains(&format!("{EXIT_LOG_PREFIX}: exit status: 3\n")), "{log}");
    std::fs::copy(dir.path().join("cluster.json"), copy.path().join("cluster.json")).unwrap();
    clean(&StateFile::new(copy.path()).unwrap()).await.unwrap();
    hosts.down().await.unwrap();
    assert!(down.exists());
}

/// A task that creates namespaces holds a lock until the runtime reports that `ip` has exited.
#[test]
fn dropping_hosts_does_not_block_other_tasks() {
    need_root!();
    let (done, waits) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let hosts_config =
                HostsConfig { mode: Mode::Namespaces, subnet: [172, 28, 1, 0].into(), layout: Layout::default(), restart: false };
            let hosts = Hosts::create(dir.path(), hosts_config, |network| vec![sleeper(network, "n1", 11)]).await.unwrap();
            let lock = Flock::lock(std::fs::File::open("/run").unwrap(), FlockArg::LockExclusive).unwrap();
            let mut child = tokio::process::Command::new("sleep").arg("0.5").spawn().unwrap();
            let holder = tokio::spawn(async move {
                child.wait().await.unwrap();
                drop(lock);
            });
            tokio::spawn(async move { drop(hosts) }).await.unwrap();
            holder.await.unwrap();
        });
        done.send(()).unwrap();
    });
    waits.recv_timeout(Duration::from_secs(60)).expect("dropping the hosts deadlocked with the task that holds the lock");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_packet_delay_can_be_set_and_removed() {
    need_root!();
    let dir = tempfile::tempdir().unwrap();
    let hosts_config = HostsConfig { mode: Mode::Namespaces, subnet: [172, 28, 0, 0].into(), layout: Layout::default(), restart: false };
    let hosts =
        Hosts::create(dir.path(), hosts_config, |network| vec![sleeper(network, "n1", 11), sleeper(network, "n2", 12)]).await.unwrap();
    let file = hosts.file().clone();
    for name in ["n1", "n2"] {
        tricorn_testbed::start(&file, name).await.unwrap();
    }
    let fast = Duration::from_millis(80);
    becomes_faster_than(fast, &file).await;

    delay(&file, "n2", Delay { ms: 100, jitter_ms: 60 }).await.unwrap();
    let mut trips = Vec::new();
    for _ in 0..5 {
        trips.push(round_trip(&file).await.unwrap());
    }
    // ping's clock may differ from ours by a millisecond.
    assert!(trips.iter().all(|trip| *trip >= Duration::from_millis(99)), "{trips:?}");
    // The reset from a closed port is delayed too.
    let started = Instant::now();
    let refused = hosts.dialer().connect(([172, 28, 0, 12], 9).into(), Duration::from_secs(5)).await;
    assert!(refused.is_err() && started.elapsed() >= Duration::from_millis(100), "{refused:?} after {:?}", started.elapsed());
    // Delays in both directions add up.
    delay(&file, "n1", Delay { ms: 50, jitter_ms: 0 }).await.unwrap();
    delay(&file, "n2", Delay { ms: 200, jitter_ms: 0 }).await.unwrap();
    assert!(round_trip(&file).await.unwrap() >= Duration::from_millis(249));

    delay(&file, "n2", Delay::default()).await.unwrap();
    tricorn_testbed::heal(&file, None, None).await.unwrap();
    becomes_faster_than(fast, &file).await;
    let rules = exec_command(&file, "n2", &["iptables", "-t", "mangle", "-S"].map(String::from)).unwrap().output().await.unwrap();
    assert!(rules.status.success() && !String::from_utf8_lossy(&rules.stdout).contains("NFQUEUE"), "{rules:?}");
    hosts.down().await.unwrap();
    assert_eq!(namespaces(&file.id()), Vec::<String>::new());
}

async fn becomes_faster_than(limit: Duration, file: &StateFile) {
    let started = Instant::now();
    loop {
        let trip = round_trip(file).await;
        if trip.is_some_and(|trip| trip < limit) {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(20), "a round trip takes {trip:?}");
    }
}

/// How long a packet takes from n1 to n2 and back.
async fn round_trip(file: &StateFile) -> Option<Duration> {
    let argv = ["busybox", "ping", "-c", "1", "-W", "5", "172.28.0.12"].map(String::from);
    let output = exec_command(file, "n1", &argv).unwrap().output().await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let millis = text.split_once("time=")?.1.split_once(" ms")?.0;
    Some(Duration::from_secs_f64(millis.parse::<f64>().unwrap() / 1000.0))
}

/// Whether a packet from host `from` reaches `address` and comes back.
async fn pings(file: &StateFile, from: &str, address: &str) -> bool {
    let argv = ["busybox", "ping", "-c", "1", "-W", "1", address].map(String::from);
    let mut command = tricorn_testbed::exec_command(file, from, &argv).unwrap();
    command.stdout(std::process::Stdio::null()).status().await.unwrap().success()
}

#[test]
fn data_is_not_removed_through_a_bind_mount() {
    use nix::mount::{MsFlags, mount};
    need_root!();
    let dir = tempfile::tempdir().unwrap();
    let (data, outside) = (dir.path().join("the data"), dir.path().join("outside"));
    let volume = data.join("w1/volume");
    std::fs::create_dir_all(&volume).unwrap();
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("precious"), "").unwrap();
    mount(Some(&outside), &volume, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();

    let refused = tricorn_testbed::remove_data(&data);
    nix::mount::umount2(&volume, nix::mount::MntFlags::MNT_DETACH).unwrap();

    assert!(refused.unwrap_err().to_string().contains("w1/volume"));
    tricorn_testbed::remove_data(&data).unwrap();
    assert!(!data.exists() && outside.join("precious").exists());
}
