//! `tricorn etcd`: three members started with etcd's own flags, driven by etcdctl.

mod client_libraries;
mod crash_recovery;
mod discovery;
mod members;
mod migration;
mod resource_limits;
mod tools;

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tricorn_e2e::{Members, binary, free_ports, free_urls, lock_shared, run, spawn, until, within};
use tricorn_pki::{Authority, Profile, files};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The first lines of a watch of all of a key's history.
async fn watch_lines(cluster: &Members, member: usize, key: &str, lines: usize) -> Vec<String> {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints={}", cluster.endpoint(member))).args(["watch", key, "--rev=1"]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut seen = Vec::new();
    while seen.len() < lines {
        seen.push(within("the watch delivers past events", TIMEOUT, out.next_line()).await.unwrap().unwrap());
    }
    child.kill().await.unwrap();
    seen
}

#[tokio::test]
async fn etcdctl_drives_three_members() {
    let mut cluster = Members::start().await;
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    let listed = cluster.etcdctl(0, &["member", "list"]).await.ok();
    assert_eq!(listed.lines().filter(|line| line.contains("started") && line.contains("http://")).count(), 3, "{listed}");

    for member in 0..3 {
        // A put on one member is immediately readable on all.
        let (key, value) = (format!("/from/{member}"), format!("value {member}"));
        assert_eq!(cluster.etcdctl(member, &["put", &key, &value]).await.ok(), "OK\n");
        for reader in 0..3 {
            assert_eq!(cluster.etcdctl(reader, &["get", &key, "--print-value-only"]).await.ok(), format!("{value}\n"));
        }
        // A watch from an old revision replays the history.
        assert_eq!(watch_lines(&cluster, member, &key, 3).await, ["PUT", &key, &value]);
        // Revoking a lease deletes its keys.
        let granted = cluster.etcdctl(member, &["lease", "grant", "600"]).await.ok();
        let lease = granted.split_whitespace().nth(1).unwrap().to_owned();
        cluster.etcdctl(member, &["put", "/leased", "x", &format!("--lease={lease}")]).await.ok();
        let left = cluster.etcdctl((member + 1) % 3, &["lease", "timetolive", &lease, "--keys"]).await.ok();
        assert!(left.contains("/leased") && left.contains("granted with TTL(600s)"), "{left}");
        cluster.etcdctl((member + 2) % 3, &["lease", "revoke", &lease]).await.ok();
        assert_eq!(cluster.etcdctl(member, &["get", "/leased"]).await.ok(), "");
        // etcdctl verifies the snapshot's hash.
        let file = cluster.scratch(&format!("snapshot-{member}")).display().to_string();
        cluster.etcdctl(member, &["snapshot", "save", &file]).await.ok();
    }

    restore_snapshot(&cluster).await;

    // Kill the leader. The others keep serving, and it catches up after a restart.
    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    let other = (leader + 1) % 3;
    until("the others elect a leader", TIMEOUT, async || cluster.etcdctl(other, &["put", "/after", "the kill"]).await.result()).await;
    cluster.start_again(leader);
    cluster.healthy(leader).await;
    assert_eq!(cluster.etcdctl(leader, &["get", "/after", "--print-value-only"]).await.ok(), "the kill\n");
    let mut keys = Vec::new();
    for member in 0..3 {
        keys.push(cluster.etcdctl(member, &["get", "/", "--prefix", "--keys-only"]).await.ok());
    }
    assert_eq!(keys[0].split_whitespace().collect::<Vec<_>>(), ["/after", "/from/0", "/from/1", "/from/2"]);
    assert!(keys.iter().all(|listed| *listed == keys[0]), "{keys:?}");
}

/// Restores a snapshot that etcdctl saved as a single-member cluster.
async fn restore_snapshot(cluster: &Members) {
    let path = |name: &str| cluster.scratch(name).display().to_string();
    let (snapshot, data) = (path("snapshot-0"), path("restored"));
    let wal = path("restored-log");
    let restore = ["snapshot", "restore", &snapshot, "--name", "solo", "--data-dir", &data, "--wal-dir", &wal];
    run(binary(), &[&restore[..], &["--bump-revision", "1000", "--mark-compacted=false", "--skip-hash-check=true"]].concat(), &[])
        .await
        .fails(1, &["needs --mark-compacted"]);
    let text = run(binary(), &restore, &[]).await.ok();
    assert!(text.contains("restored revision"), "{text}");
    run(binary(), &restore, &[]).await.fails(1, &["is not empty"]);
    let [client] = free_urls();
    let line = format!(
        "etcd --name solo --data-dir {data} --wal-dir {wal} --listen-client-urls {client} --advertise-client-urls {client} \
         --listen-peer-urls http://127.0.0.1:0"
    );
    let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    // etcd's files from before the migration are harmless, but files that its tools restore later must not be ignored.
    std::fs::remove_file(format!("{data}/member")).unwrap();
    std::fs::create_dir_all(format!("{data}/member/snap")).unwrap();
    let etcd_db = std::fs::File::create(format!("{data}/member/snap/db")).unwrap();
    etcd_db.set_modified(std::time::SystemTime::now()).unwrap();
    run(binary(), &line.split_whitespace().collect::<Vec<_>>(), &[]).await.fails(1, &["is newer than this member"]);
    etcd_db.set_modified(std::time::UNIX_EPOCH).unwrap();
    let _solo = spawn(&arguments, &cluster.scratch("solo.log"));
    until("the restored member has what was saved", TIMEOUT, async || {
        let endpoint = format!("--endpoints={client}");
        let output = run("etcdctl", &[&endpoint, "get", "/from/0", "--print-value-only"], &[("ETCDCTL_API", Path::new("3"))]).await;
        if output.out == "value 0\n" { Ok(()) } else { Err(format!("{}{}", output.out, output.err)) }
    })
    .await;
}

#[tokio::test]
async fn force_new_cluster_keeps_the_data_of_the_last_member() {
    let mut cluster = Members::start().await;
    for member in 0..3 {
        cluster.healthy(member).await;
    }
    cluster.etcdctl(1, &["put", "/kept", "by all"]).await.ok();
    // A quorum of two acknowledges the put, so read from the survivor to be sure that it has it.
    assert_eq!(cluster.etcdctl(2, &["get", "/kept", "--print-value-only"]).await.ok(), "by all\n");
    for member in 0..3 {
        cluster.kill(member).await;
    }
    let advertised = cluster.flags(2).iter().position(|flag| flag == "--initial-advertise-peer-urls").unwrap();
    let address = cluster.flags(2).drain(advertised..advertised + 2).next_back().unwrap();
    cluster.flags(2).push("--force-new-cluster".into());
    cluster.start_again(2);
    cluster.healthy(2).await;
    assert_eq!(cluster.etcdctl(2, &["get", "/kept", "--print-value-only"]).await.ok(), "by all\n");
    let listed = cluster.etcdctl(2, &["member", "list"]).await.ok();
    assert!(listed.lines().count() == 1 && listed.contains(&format!("started, m2, {address},")), "{listed}");
    cluster.etcdctl(2, &["put", "/alone", "1"]).await.ok();
    // It restarts normally without the flag.
    cluster.kill(2).await;
    cluster.flags(2).pop();
    cluster.start_again(2);
    cluster.healthy(2).await;
    assert_eq!(
        cluster.etcdctl(2, &["get", "/", "--prefix", "--keys-only"]).await.ok().split_whitespace().collect::<Vec<_>>(),
        ["/alone", "/kept"]
    );
}

#[tokio::test]
async fn etcd_config_file_is_read_and_quota_changes_at_runtime() {
    let _lock = lock_shared().await;
    let dir = tempfile::tempdir().unwrap();
    let [client, peer] = free_urls();
    let text = format!(
        "name: solo\ndata-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\nlisten-peer-urls: {peer}\n\
         initial-advertise-peer-urls: {peer}\ninitial-cluster: solo={peer},\nquota-backend-bytes: 1.048576e+06\nlog-level: INFO\n\
         auto-compaction-mode: periodic\nauto-compaction-retention: 1s\n",
        dir.path().join("data").display()
    );
    let file = dir.path().join("etcd.yaml");
    std::fs::write(&file, text).unwrap();
    // As with etcd, flags are ignored when there is a configuration file.
    let arguments = ["etcd", "--config-file", file.to_str().unwrap(), "--name", "other"].map(str::to_owned);
    let _solo = spawn(&arguments, &dir.path().join("log"));
    let endpoint = format!("--endpoints={client}");
    let etcdctl = async |arguments: &[&str]| {
        let all: Vec<&str> = [&[endpoint.as_str()], arguments].concat();
        run("etcdctl", &all, &[("ETCDCTL_API", Path::new("3"))]).await
    };
    until("it is healthy", TIMEOUT, async || {
        let output = etcdctl(&["endpoint", "health"]).await;
        if output.code == Some(0) {
            Ok(())
        } else {
            Err(format!("{}{}", output.err, std::fs::read_to_string(dir.path().join("log")).unwrap()))
        }
    })
    .await;
    let listed = etcdctl(&["member", "list"]).await.ok();
    assert!(listed.contains("started, solo"), "{listed}");
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&dir.path().join("data").metadata().unwrap()) & 0o777, 0o700);
    // Fill the quota, check the alarm, then clear it by raising the quota. The values are live and incompressible, because space that a
    // defragmentation can reclaim raises no alarm.
    let value: String = (0..100_000).map(|_| rand::random_range('a'..='z')).collect();
    until("the quota is used up, and the alarm is on", TIMEOUT, async || {
        let output = etcdctl(&["put", &format!("/large/{}", rand::random::<u64>()), &value]).await;
        let listed = etcdctl(&["alarm", "list"]).await.ok();
        let is_full = output.err.contains("mvcc: database space exceeded") && listed.contains("alarm:NOSPACE");
        if is_full { Ok(()) } else { Err(format!("{}{}{listed}", output.out, output.err)) }
    })
    .await;
    let quota = format!("{client}/v3/maintenance/quota");
    let text = run("curl", &["-sS", "-d", r#"{"bytes":"1073741824"}"#, &quota], &[]).await.ok();
    assert!(text.contains(r#""bytes":"1073741824""#), "{text}");
    etcdctl(&["put", "/large", "small"]).await.ok();
    assert_eq!(etcdctl(&["alarm", "list"]).await.ok(), "");
    // Auto-compaction removes revisions older than a second.
    until("old revisions are compacted", TIMEOUT, async || {
        let output = etcdctl(&["get", "/large", "--rev=2"]).await;
        if output.err.contains("required revision has been compacted") { Ok(()) } else { Err(format!("{}{}", output.out, output.err)) }
    })
    .await;
}

#[tokio::test]
async fn peer_tls_works_with_given_and_generated_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (now, day) = (SystemTime::now(), Duration::from_hours(24));
    let authority = Authority::create("peers", now, day).unwrap();
    files::write_public(&dir.path().join("ca.crt"), authority.certificate_pem()).unwrap();
    files::write_identity(dir.path(), "peer", &authority.issue(&Profile::peer("peer", vec!["127.0.0.1".into()], day), now).unwrap())
        .unwrap();
    let given = "--peer-cert-file DIR/peer.crt --peer-key-file DIR/peer.key --peer-trusted-ca-file DIR/ca.crt --peer-client-cert-auth";
    for flags in [&given.replace("DIR", dir.path().to_str().unwrap()), "--peer-auto-tls"] {
        let cluster = Members::with("https", flags).await;
        for member in 0..3 {
            cluster.healthy(member).await;
        }
        assert_eq!(cluster.etcdctl(0, &["member", "list"]).await.ok().matches("https://").count(), 3);
        assert!(std::fs::read_to_string(cluster.log(0)).unwrap().contains("ready to serve client requests"));
    }
}

#[tokio::test]
async fn peer_certificate_must_match_the_source_address() {
    let dir = tempfile::tempdir().unwrap();
    let (now, day) = (SystemTime::now(), Duration::from_hours(24));
    let authority = Authority::create("peers", now, day).unwrap();
    files::write_public(&dir.path().join("ca.crt"), authority.certificate_pem()).unwrap();
    for (name, host) in [("here", "127.0.0.1"), ("elsewhere", "192.0.2.1")] {
        files::write_identity(dir.path(), name, &authority.issue(&Profile::peer(name, vec![host.into()], day), now).unwrap()).unwrap();
    }
    let flags = "--peer-cert-file DIR/here.crt --peer-key-file DIR/here.key --peer-trusted-ca-file DIR/ca.crt \
                 --peer-client-cert-file DIR/elsewhere.crt --peer-client-key-file DIR/elsewhere.key --wait-cluster-ready-timeout 0";
    let mut cluster = Members::with("https", &flags.replace("DIR", dir.path().to_str().unwrap())).await;
    for member in 0..3 {
        cluster.until_logged(member, "which does not match 127.0.0.1").await;
        cluster.until_logged(member, "there is no leader").await;
    }
    // It is enough that one member of each pair accepts the other's connections.
    for member in 0..2 {
        cluster.kill(member).await;
        cluster.flags(member).push("--experimental-peer-skip-client-san-verification".into());
        cluster.start_again(member);
    }
    for member in 0..3 {
        cluster.healthy(member).await;
    }
}

#[tokio::test]
async fn unix_socket_listeners_work_after_a_kill() {
    let _lock = lock_shared().await;
    let dir = tempfile::tempdir().unwrap();
    let ([peer], at) = (free_urls(), dir.path().display());
    let line = format!(
        "etcd --data-dir {at}/data --listen-client-urls unix://{at}/plain,unixs://{at}/secure --advertise-client-urls unix://{at}/plain \
         --auto-tls --listen-peer-urls {peer} --initial-advertise-peer-urls {peer}"
    );
    let (endpoint, secure, log) = (format!("--endpoints=unix://{at}/plain"), format!("{at}/secure"), dir.path().join("log"));
    let etcdctl = async |words: &[&str]| run("etcdctl", &[&[endpoint.as_str()], words].concat(), &[("ETCDCTL_API", Path::new("3"))]).await;
    for _ in 0..2 {
        let mut member = spawn(&line.split(' ').map(str::to_owned).collect::<Vec<_>>(), &log);
        until("it takes a write", TIMEOUT, async || {
            let output = etcdctl(&["put", "k", "v"]).await;
            if output.code == Some(0) { Ok(()) } else { Err(format!("{}{}", output.err, std::fs::read_to_string(&log).unwrap())) }
        })
        .await;
        etcdctl(&["endpoint", "status", "--cluster"]).await.ok();
        let health = async |url| run("curl", &["-sSk", "--unix-socket", &secure, url], &[]).await.out;
        assert!(health("https://localhost/health").await.contains("true"));
        assert_eq!(health("http://localhost/health").await, "");
        member.kill().await.unwrap();
    }
}

/// Regression test: access restrictions in etcd's configuration file must not be ignored.
#[tokio::test]
async fn a_client_needs_a_certificate_that_is_allowed() {
    let _lock = lock_shared().await;
    let dir = tempfile::tempdir().unwrap();
    let [client, peer, metrics] = free_ports::<3>().map(|port| format!("https://127.0.0.1:{port}"));
    let (now, day) = (SystemTime::now(), Duration::from_hours(24));
    let authority = Authority::create("clients", now, day).unwrap();
    files::write_public(&dir.path().join("ca.crt"), authority.certificate_pem()).unwrap();
    for (name, host) in [("server", "127.0.0.1"), ("known", "known.example"), ("other", "other.example")] {
        let identity = authority.issue(&Profile::peer(name, vec![host.to_owned()], day), now).unwrap();
        files::write_identity(dir.path(), name, &identity).unwrap();
    }
    let path = |name: &str| dir.path().join(name).display().to_string();
    let text = format!(
        "data-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\nlisten-peer-urls: {peer}\n\
         initial-advertise-peer-urls: {peer}\ninitial-cluster: default={peer}\ntls-min-version: TLS1.3\nlisten-metrics-urls: {metrics}\n\
         client-transport-security:\n  cert-file: {}\n  key-file: {}\n  trusted-ca-file: {}\n  allowed-hostname: [known.example]\n\
         peer-transport-security:\n  auto-tls: true\n",
        path("data"),
        path("server.crt"),
        path("server.key"),
        path("ca.crt")
    );
    std::fs::write(path("etcd.yaml"), text).unwrap();
    let _member = spawn(&["etcd".to_owned(), "--config-file".to_owned(), path("etcd.yaml")], &dir.path().join("log"));
    let get_health = async |url: &str, name: &str, version: &str| {
        let health = format!("{url}/health");
        let (ca, certificate, key) = (path("ca.crt"), path(&format!("{name}.crt")), path(&format!("{name}.key")));
        let all = ["-sS", "--http1.1", "--tls-max", version, "--cacert", &ca, "--cert", &certificate, "--key", &key, &health];
        run("curl", &all, &[]).await
    };
    until("an allowed client gets a response", TIMEOUT, async || {
        let output = get_health(&client, "known", "1.3").await;
        if output.out.contains("true") { Ok(()) } else { Err(format!("{}{}", output.err, std::fs::read_to_string(path("log")).unwrap())) }
    })
    .await;
    assert!(get_health(&metrics, "known", "1.3").await.ok().contains("true"));
    for (url, name, version) in [(&client, "other", "1.3"), (&client, "known", "1.2"), (&metrics, "other", "1.3")] {
        let output = get_health(url, name, version).await;
        assert!(output.code != Some(0) && output.out.is_empty(), "{output:?}");
    }
    assert!(dir.path().join("data/fixtures/peer/cert.pem").exists());
}

/// The command line of kubeadm's static pod (`cmd/kubeadm/app/phases/etcd/local.go`), with its certificates and its probes.
#[tokio::test]
async fn kubeadm_flags_work_without_warnings() {
    let _lock = lock_shared().await;
    let dir = tempfile::tempdir().unwrap();
    let [client, peer, metrics] = free_ports();
    let (now, day) = (SystemTime::now(), Duration::from_hours(24));
    let authority = Authority::create("etcd-ca", now, day).unwrap();
    files::write_public(&dir.path().join("ca.crt"), authority.certificate_pem()).unwrap();
    for name in ["server", "peer"] {
        let hosts = ["cp", "localhost", "127.0.0.1", "127.0.0.2"].map(str::to_owned).to_vec();
        let identity = authority.issue(&Profile::peer(name, hosts, day), now).unwrap();
        files::write_identity(dir.path(), name, &identity).unwrap();
    }
    let pki = dir.path().display();
    let line = format!(
        "etcd --advertise-client-urls=https://127.0.0.2:{client} --cert-file={pki}/server.crt --client-cert-auth=true --data-dir={pki}/etcd \
         --feature-gates=InitialCorruptCheck=true --initial-advertise-peer-urls=https://127.0.0.2:{peer} \
         --initial-cluster=cp=https://127.0.0.2:{peer} --key-file={pki}/server.key \
         --listen-client-urls=https://127.0.0.1:{client},https://127.0.0.2:{client} --listen-metrics-urls=http://127.0.0.1:{metrics} \
         --listen-peer-urls=https://127.0.0.2:{peer} --name=cp --peer-cert-file={pki}/peer.crt --peer-client-cert-auth=true \
         --peer-key-file={pki}/peer.key --peer-trusted-ca-file={pki}/ca.crt --snapshot-count=10000 --trusted-ca-file={pki}/ca.crt \
         --watch-progress-notify-interval=5s"
    );
    let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let log = dir.path().join("log");
    let text = || std::fs::read_to_string(&log).unwrap();
    let _member = spawn(&arguments, &log);
    for probe in ["readyz", "livez"] {
        until(probe, TIMEOUT, async || {
            let output = run("curl", &["-sS", &format!("http://127.0.0.1:{metrics}/{probe}")], &[]).await;
            if output.out == "ok\n" { Ok(()) } else { Err(format!("{}{}{}", output.out, output.err, text())) }
        })
        .await;
    }
    for host in ["127.0.0.1", "127.0.0.2"] {
        let trust = [format!("--cacert={pki}/ca.crt"), format!("--cert={pki}/server.crt"), format!("--key={pki}/server.key")];
        let endpoint = format!("--endpoints=https://{host}:{client}");
        let put: [&str; 7] = [&endpoint, &trust[0], &trust[1], &trust[2], "put", "/a", "b"];
        run("etcdctl", &put, &[("ETCDCTL_API", Path::new("3"))]).await.ok();
    }
    let text = text();
    let warning = text.lines().find(|line| line.starts_with("tricorn: ") || line.contains(" WARN ") || line.contains(" ERROR "));
    assert_eq!(warning, None, "{text}");
}

#[tokio::test]
async fn separate_http_listener_enforces_host_whitelist_and_cors() {
    let _lock = lock_shared().await;
    let dir = tempfile::tempdir().unwrap();
    let [grpc, http, peer] = free_urls();
    let root = dir.path().display();
    let line = format!(
        "etcd --data-dir {root}/data --listen-client-urls {grpc} --advertise-client-urls {grpc} --listen-client-http-urls {http} \
         --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --host-whitelist localhost,127.0.0.1 --cors https://ui.example \
         --log-outputs stderr,{root}/copy --log-format json"
    );
    let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let _member = spawn(&arguments, &dir.path().join("log"));
    let endpoint = format!("--endpoints={grpc}");
    until("it takes writes", TIMEOUT, async || {
        let output = run("etcdctl", &[&endpoint, "put", "/a", "b"], &[("ETCDCTL_API", Path::new("3"))]).await;
        if output.code == Some(0) {
            Ok(())
        } else {
            Err(format!("{}{}", output.err, std::fs::read_to_string(dir.path().join("log")).unwrap()))
        }
    })
    .await;
    let range = r#"{"key":"L2E="}"#;
    let cases: [(&str, &str, &[&str], &str); 6] = [
        (&http, "health", &[], "HTTP/1.1 200"),
        (&http, "v3/kv/range", &["-d", range], r#""value":"Yg==""#),
        (&http, "v3/kv/range", &["-d", range, "-H", "Host: strange.example"], "HTTP/1.1 421"),
        (&http, "v3/kv/range", &["-X", "OPTIONS", "-H", "Origin: https://ui.example"], "access-control-allow-origin: https://ui.example"),
        (&grpc, "health", &[], "HTTP/1.1 404"),
        (&grpc, "v3/kv/range", &["-d", range], "HTTP/1.1 404"),
    ];
    for (url, path, more, expected) in cases {
        let url = format!("{url}/{path}");
        let all: Vec<&str> = [&["-sS", "-i", url.as_str()], more].concat();
        let text = run("curl", &all, &[]).await.ok();
        assert!(text.contains(expected), "{path} {more:?}: {text}");
    }
    let [log, copy] = ["log", "copy"].map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap());
    let line = log.lines().next().unwrap();
    assert!(line.starts_with('{') && copy.lines().next() == Some(line), "{log}\n{copy}");
}

#[tokio::test]
async fn corrupt_data_causes_a_clean_exit_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let [client, peer] = free_urls();
    let line = format!(
        "etcd --data-dir {} --listen-client-urls {client} --advertise-client-urls {client} --listen-peer-urls {peer} \
         --initial-advertise-peer-urls {peer} --initial-cluster default={peer}",
        data.display()
    );
    let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let mut member = spawn(&arguments, &dir.path().join("log"));
    let endpoint = format!("--endpoints={client}");
    let etcdctl = async |arguments: &[&str]| {
        let all: Vec<&str> = [&[endpoint.as_str()], arguments].concat();
        run("etcdctl", &all, &[("ETCDCTL_API", Path::new("3"))]).await
    };
    // Large enough to go to blob files. Replaying a put with `prev_kv` reads them before the member serves again.
    let mut bytes = rand::rngs::StdRng::seed_from_u64(1);
    let mut values = || Alphanumeric.sample_string(&mut bytes, 100_000);
    until("it takes writes", TIMEOUT, async || etcdctl(&["put", "/large", "1"]).await.result()).await;
    for round in 0..2 {
        for n in 0..15 {
            etcdctl(&["put", "--prev-kv", &format!("/large/{n}"), &values()]).await.ok();
        }
        if round == 0 {
            etcdctl(&["defrag"]).await.ok();
        }
    }
    member.kill().await.unwrap();
    let states = std::fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    let files = states.flat_map(|state| std::fs::read_dir(state).unwrap()).map(|entry| entry.unwrap().path());
    let values: Vec<_> = files.filter(|path| path.extension().is_some_and(|kind| kind == "blob")).collect();
    assert!(!values.is_empty(), "there is no file to damage");
    for path in values {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    }
    // Regression test, repeated because closing the databases raced with the exit.
    for _ in 0..10 {
        run(binary(), &arguments, &[]).await.fails(1, &["Corruption", data.to_str().unwrap()]);
    }
}

/// Uses `Type=notify` like etcd's own unit, with the empty and numeric variables that environment files contain.
#[tokio::test]
async fn systemd_is_notified_when_ready() {
    let dir = tempfile::tempdir().unwrap();
    let notify_socket = tokio::net::UnixDatagram::bind(dir.path().join("notify")).unwrap();
    let [client, peer] = free_urls();
    let mut command = Command::new(binary());
    command.args(["etcd", "--listen-client-urls", &client, "--listen-peer-urls", &peer, "--data-dir"]).arg(dir.path().join("data"));
    command
        .env("NOTIFY_SOCKET", dir.path().join("notify"))
        .env("ETCD_CERT_FILE", "")
        .env("ETCD_WAL_DIR", dir.path().join("fast"))
        .env("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s")
        .env("ETCD_CONFIG_FILE", "")
        .env("ETCD_FORCE_NEW_CLUSTER", "0");
    let _member = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let mut word = [0; 64];
    let length = within("the readiness notification", TIMEOUT, notify_socket.recv(&mut word)).await.unwrap();
    assert!(word[..length].starts_with(b"READY=1"));
    let endpoint = format!("--endpoints={client}");
    run("etcdctl", &[&endpoint, "put", "/a", "b"], &[("ETCDCTL_API", Path::new("3"))]).await.ok();
    let log = std::fs::read_dir(dir.path().join("fast/raft")).unwrap();
    assert!(log.map(|file| file.unwrap().path()).any(|file| file.extension().is_some_and(|kind| kind == "wal")));
}

#[tokio::test]
async fn full_log_is_rotated() {
    let dir = tempfile::tempdir().unwrap();
    let (log, [client, peer]) = (dir.path().join("etcd.log"), free_urls());
    std::fs::write(&log, vec![b'\n'; 1 << 20]).unwrap();
    std::fs::write(dir.path().join("etcd-2020-01-01T00-00-00.000.log"), "").unwrap();
    let line = format!(
        r#"etcd --listen-client-urls {client} --listen-peer-urls {peer} --data-dir {}/data --log-outputs {} --enable-log-rotation
           --log-rotation-config-json {{"MaxSize":1,"maxbackups":1}}"#,
        dir.path().display(),
        log.display()
    );
    let _member = spawn(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>(), &dir.path().join("said"));
    until("it serves", TIMEOUT, async || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        if text.contains("ready to serve") { Ok(()) } else { Err(text.trim().to_owned()) }
    })
    .await;
    let rotated = std::fs::read_dir(dir.path()).unwrap().flatten().filter(|file| file.file_name().to_string_lossy().starts_with("etcd-"));
    assert_eq!(rotated.map(|file| file.metadata().unwrap().len()).collect::<Vec<_>>(), [1 << 20]);
}

#[tokio::test]
async fn invalid_flags_get_a_helpful_error() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("d");
    let etcd = ["etcd", "--name", "b", "--data-dir", data.to_str().unwrap(), "--initial-cluster"];
    run(binary(), &[&etcd[..], &["a"]].concat(), &[]).await.fails(1, &["--initial-cluster a", "NAME=URL"]);
    let elsewhere = [&etcd[..], &["a=http://127.0.0.1:1"]].concat();
    run(binary(), &elsewhere, &[]).await.fails(1, &["couldn't find local name \"b\" in the initial cluster configuration", "--name"]);
    let secure = ["etcd", "--data-dir", data.to_str().unwrap(), "--listen-client-urls", "https://127.0.0.1:0"];
    run(binary(), &secure, &[]).await.fails(1, &["--listen-client-urls https://127.0.0.1:0", "--cert-file and --key-file"]);
    let aged = ["etcd", "--data-dir", data.to_str().unwrap(), "--auto-compaction-retention", "soon"];
    run(binary(), &aged, &[]).await.fails(1, &["--auto-compaction-retention soon", "5m"]);
    // Ignoring these flags would bootstrap a separate cluster or an unwanted member.
    let looked_up = ["etcd", "--data-dir", data.to_str().unwrap(), "--discovery", "https://discovery.example/1"];
    run(binary(), &looked_up, &[]).await.fails(1, &["--discovery:", "--initial-cluster"]);
    let nowhere = ["etcd", "--data-dir", data.to_str().unwrap(), "--discovery-token", "t"];
    run(binary(), &nowhere, &[]).await.fails(1, &["--discovery-endpoints must be set"]);
    run(binary(), &["etcd", "--advertise-client-urls", "127.0.0.1:1"], &[]).await.fails(2, &["--advertise-client-urls", "http://"]);
    run(binary(), &["etcd", "--proxy", "on"], &[]).await.fails(2, &["--proxy", "off"]);
    run(binary(), &["etcd", "--force-new-cluster="], &[]).await.fails(2, &["--force-new-cluster", "true or false"]);
    // It must not bootstrap with ids derived from flags that the user is about to change.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (taken, free) = (format!("http://{}", taken.local_addr().unwrap()), "http://127.0.0.1:0");
    for [peers, clients] in [[&taken, free], [free, &taken]] {
        let flags = [&etcd[..5], &["--listen-peer-urls", peers, "--listen-client-urls", clients]].concat();
        run(binary(), &flags, &[]).await.fails(1, &["already in use"]);
    }
    assert!(!data.exists(), "the data directory was created before the flags were validated");
    std::fs::create_dir_all(data.join("member/snap")).unwrap();
    std::fs::write(data.join("member/snap/db"), "").unwrap();
    run(binary(), &["snapshot", "restore", "any", "--data-dir", data.to_str().unwrap()], &[]).await.fails(1, &["has the data of an etcd"]);
    run(binary(), &etcd[..5], &[]).await.fails(1, &["the data of an etcd", "tricorn snapshot restore"]);
    let text = run(binary(), &["etcd", "--version"], &[]).await.ok();
    assert!(text.starts_with("etcd Version: 3."), "{text}");
    // Invoked as `etcd`, the binary acts as `tricorn etcd`.
    let named = dir.path().join("etcd");
    std::os::unix::fs::symlink(binary(), &named).unwrap();
    assert_eq!(run(&named, &["--version"], &[]).await.ok(), text);
}
