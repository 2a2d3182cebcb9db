//! Runs every command of etcdctl against our server, over mutual TLS where possible.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmRequest, AlarmType};

use crate::support::{TestPki, TestServer, within};

/// Commands that contact no server: they concern etcdctl itself or etcd v2 files.
const OFFLINE_COMMANDS: [&str; 4] = ["completion", "help", "migrate", "version"];

struct Etcdctl {
    arguments: Vec<String>,
    dir: tempfile::TempDir,
    /// The commands that were run, without their options.
    commands_run: RefCell<BTreeSet<String>>,
}

impl Etcdctl {
    /// For a server without TLS.
    fn plain(ours: &TestServer) -> Self {
        let arguments = vec![format!("--endpoints=http://{}", ours.address), "--command-timeout=10s".to_owned()];
        Self { arguments, dir: tempfile::tempdir().unwrap(), commands_run: RefCell::default() }
    }

    fn new(ours: &TestServer, pki: &TestPki) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| -> String {
            let path: PathBuf = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.to_str().unwrap().to_owned()
        };
        let arguments = vec![
            format!("--endpoints=https://{}", ours.address),
            format!("--cacert={}", file("ca.crt", pki.authority.certificate_pem())),
            format!("--cert={}", file("client.crt", &pki.client.certificate_pem)),
            format!("--key={}", file("client.key", &pki.client.key_pem)),
            "--command-timeout=10s".to_owned(),
        ];
        Self { arguments, dir, commands_run: RefCell::default() }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let words: Vec<&str> = arguments.iter().copied().filter(|word| !word.starts_with('-')).collect();
        self.commands_run.borrow_mut().insert(words.join(" "));
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(&self.arguments).args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs a command that must fail, and returns its standard error.
    fn refused(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(!output.status.success(), "etcdctl {arguments:?} worked");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs a command that must succeed, and returns its standard output followed by its standard error.
    fn run(&self, arguments: &[&str], input: &str) -> String {
        let mut command = self.command(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "etcdctl {arguments:?}: {text}");
        text
    }
}

fn installed() -> bool {
    let found = Command::new("etcdctl").arg("--help").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok();
    if !found {
        println!("skipped: there is no etcdctl on this machine (package etcd-client)");
    }
    found
}

/// etcdctl 3.4 sends the URL as the `:authority` when it addresses a single member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_url_as_authority_is_accepted_without_tls() {
    if !installed() {
        return;
    }
    let ours = TestServer::start(|_| {}).await;
    within(ours.store.leadership().wait_for(|now| now.is_leader)).await.unwrap();
    let etcdctl = Etcdctl::plain(&ours);
    tokio::task::spawn_blocking(move || {
        assert!(etcdctl.run(&["endpoint", "status"], "").contains("true"));
        etcdctl.run(&["put", "a", "b"], "");
        etcdctl.run(&["endpoint", "hashkv"], "");
        let file = etcdctl.dir.path().join("snapshot");
        etcdctl.run(&["snapshot", "save", file.to_str().unwrap()], "");
    })
    .await
    .unwrap();
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_etcdctl_command_works() {
    if !installed() {
        return;
    }
    let pki = TestPki::new();
    let (secure, open) = (TestServer::start(|config| config.tls = Some(pki.required())).await, TestServer::start(|_| {}).await);
    // Start with the alarm of a full database.
    let alarm =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id: secure.store.member_id(), alarm: AlarmType::Nospace.into() };
    within(secure.store.alarm(alarm)).await.unwrap();
    let (etcdctl, other) = (Etcdctl::new(&secure, &pki), Etcdctl::plain(&open));
    tokio::task::spawn_blocking(move || {
        alarms(&etcdctl);
        keys(&etcdctl);
        leases(&etcdctl);
        watch(&etcdctl);
        locks_and_elections(&etcdctl);
        operations(&etcdctl);
        members(&etcdctl);
        mirror(&etcdctl, &other);
        // These need the plaintext server: `check` fetches metrics without TLS, and a certificate would count as a user.
        checks(&other);
        users(&other);
        assert_all_commands_ran(&[&etcdctl, &other]);
    })
    .await
    .unwrap();
    secure.stop().await;
    open.stop().await;
}

/// Checks that every command in etcdctl's help was run.
fn assert_all_commands_ran(tools: &[&Etcdctl]) {
    let help = String::from_utf8(Command::new("etcdctl").env("ETCDCTL_API", "3").arg("--help").output().unwrap().stdout).unwrap();
    let (_, list) = help.split_once("COMMANDS:").unwrap();
    let (list, _) = list.split_once("OPTIONS:").unwrap();
    let commands: Vec<&str> = list.lines().filter_map(|line| line.trim().split('\t').next()).filter(|name| !name.is_empty()).collect();
    assert!(commands.contains(&"put") && commands.len() > 40, "{help}");
    let begins = |words: &str, name: &str| format!("{words} ").starts_with(&format!("{name} "));
    let was_run = |name: &str| tools.iter().any(|tool| tool.commands_run.borrow().iter().any(|words| begins(words, name)));
    let is_offline = |name: &str| OFFLINE_COMMANDS.iter().any(|offline| begins(name, offline));
    let left: Vec<&str> = commands.into_iter().filter(|name| !is_offline(name) && !was_run(name)).collect();
    assert!(left.is_empty(), "no test runs {left:?}");
}

fn alarms(etcdctl: &Etcdctl) {
    assert!(etcdctl.run(&["alarm", "list"], "").contains("alarm:NOSPACE"));
    assert!(etcdctl.refused(&["put", "k", "v"]).contains("etcdserver: mvcc: database space exceeded"));
    assert!(etcdctl.run(&["alarm", "disarm"], "").contains("alarm:NOSPACE"));
    assert_eq!(etcdctl.run(&["alarm", "list"], ""), "");
}

fn keys(etcdctl: &Etcdctl) {
    assert_eq!(etcdctl.run(&["put", "k", "v"], ""), "OK\n");
    assert_eq!(etcdctl.run(&["get", "k"], ""), "k\nv\n");
    etcdctl.run(&["put", "k2", "v2"], "");
    assert_eq!(etcdctl.run(&["get", "--prefix", "--keys-only", "k"], ""), "k\n\nk2\n\n");
    assert_eq!(etcdctl.run(&["get", "--prefix", "--order=DESCEND", "--print-value-only", "k"], ""), "v2\nv\n");
    let txn = etcdctl.run(&["txn"], "value(\"k\") = \"v\"\n\nput k changed\nget k\n\nget k2\n\n");
    assert!(txn.starts_with("SUCCESS\n") && txn.contains("changed"), "{txn}");
    assert_eq!(etcdctl.run(&["del", "--prev-kv", "k2"], ""), "1\nk2\nv2\n");
    assert_eq!(etcdctl.run(&["get", "--rev=3", "k2"], ""), "k2\nv2\n");
    assert!(etcdctl.run(&["compaction", "4"], "").contains("compacted revision 4"));
}

fn leases(etcdctl: &Etcdctl) {
    let granted = etcdctl.run(&["lease", "grant", "500"], "");
    let id = granted.split_whitespace().nth(1).unwrap().to_owned();
    assert!(granted.contains("granted with TTL(500s)"), "{granted}");
    etcdctl.run(&["put", &format!("--lease={id}"), "leased", "x"], "");
    let left = etcdctl.run(&["lease", "timetolive", "--keys", &id], "");
    assert!(left.contains("granted with TTL(500s)") && left.contains("leased"), "{left}");
    assert!(etcdctl.run(&["lease", "keep-alive", "--once", &id], "").contains("keepalived with TTL(500)"));
    assert!(etcdctl.run(&["lease", "list"], "").contains(&id));
    etcdctl.run(&["lease", "revoke", &id], "");
    assert_eq!(etcdctl.run(&["get", "leased"], ""), "");
}

fn watch(etcdctl: &Etcdctl) {
    let refused = etcdctl.refused(&["watch", "--rev=2", "--prefix", "w"]);
    assert!(refused.contains("required revision has been compacted"), "{refused}");
    let mut watch = etcdctl.command(&["watch", "--prefix", "v", "--rev=5"]).stdout(Stdio::piped()).spawn().unwrap();
    etcdctl.run(&["put", "v/1", "seen"], "");
    etcdctl.run(&["del", "v/1"], "");
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let lines: Vec<String> = lines.take(6).map(Result::unwrap).collect();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(lines, ["PUT", "v/1", "seen", "DELETE", "v/1", ""]);
}

fn locks_and_elections(etcdctl: &Etcdctl) {
    let held = etcdctl.run(&["lock", "mutex", "etcdctl", "version"], "");
    assert!(held.contains("etcdctl version"), "{held}");
    let mut holder = etcdctl.command(&["lock", "mutex"]).stdout(Stdio::piped()).spawn().unwrap();
    let key = BufReader::new(holder.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(key.starts_with("mutex/"), "{key}");
    let waiting = etcdctl.command(&["lock", "mutex", "etcdctl", "version"]).stdout(Stdio::piped()).spawn().unwrap();
    // etcdctl releases the lock on SIGINT.
    interrupt(&mut holder);
    let output = waiting.wait_with_output().unwrap();
    assert!(output.status.success());

    let mut leader = etcdctl.command(&["elect", "office", "proposal"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(leader.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().starts_with("office/"));
    assert_eq!(lines.next().unwrap().unwrap(), "proposal");
    let mut listener = etcdctl.command(&["elect", "--listen", "office"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut observed = BufReader::new(listener.stdout.take().unwrap()).lines();
    assert!(observed.next().unwrap().unwrap().starts_with("office/"));
    assert_eq!(observed.next().unwrap().unwrap(), "proposal");
    listener.kill().unwrap();
    listener.wait().unwrap();
    interrupt(&mut leader);
}

fn interrupt(child: &mut std::process::Child) {
    let id = child.id().to_string();
    assert!(Command::new("kill").args(["-INT", &id]).status().unwrap().success());
    child.wait().unwrap();
}

fn operations(etcdctl: &Etcdctl) {
    let members = etcdctl.run(&["member", "list"], "");
    assert!(members.contains(", started, t, "), "{members}");
    let status = etcdctl.run(&["endpoint", "status", "--write-out=json"], "");
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status[0]["Status"]["version"], tricorn_etcd_api::ETCD_VERSION);
    assert_eq!(status[0]["Status"]["leader"], status[0]["Status"]["header"]["member_id"]);
    assert!(etcdctl.run(&["endpoint", "health"], "").contains("is healthy"));
    assert!(etcdctl.run(&["endpoint", "hashkv"], "").contains(", "));
    assert_eq!(etcdctl.run(&["alarm", "list"], ""), "");
    assert!(etcdctl.run(&["defrag"], "").contains("Finished defragmenting"));
    let file = etcdctl.dir.path().join("snapshot.db");
    let saved = etcdctl.run(&["snapshot", "save", file.to_str().unwrap()], "");
    assert!(saved.contains("Snapshot saved"), "{saved}");
    let status = etcdctl.run(&["snapshot", "status", file.to_str().unwrap(), "--write-out=json"], "");
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let now = etcdctl.run(&["get", "none", "--write-out=json"], "");
    let now: serde_json::Value = serde_json::from_str(&now).unwrap();
    assert_eq!(status["revision"], now["header"]["revision"], "{status}");
    let restored = etcdctl.dir.path().join("restored");
    etcdctl.run(&["snapshot", "restore", file.to_str().unwrap(), "--data-dir", restored.to_str().unwrap()], "");
    assert!(restored.join("member/snap/db").is_file());
}

/// Uses a member that is added but never started. `tests/e2e/etcd/members.rs` covers real ones.
fn members(etcdctl: &Etcdctl) {
    let listed = etcdctl.run(&["member", "list"], "");
    let own = listed.split(',').next().unwrap();
    let moved = etcdctl.run(&["move-leader", own], "");
    assert!(moved.contains(&format!("Leadership transferred from {own} to {own}")), "{moved}");
    let added = etcdctl.run(&["member", "add", "late", "--learner", "--peer-urls=http://127.0.0.1:9"], "");
    assert!(added.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""), "{added}");
    let late = added.split_whitespace().nth(1).unwrap();
    let refused = etcdctl.refused(&["member", "promote", late]);
    assert!(refused.contains("can only promote a learner member which is in sync with leader"), "{refused}");
    etcdctl.run(&["member", "update", late, "--peer-urls=http://127.0.0.1:10"], "");
    assert!(etcdctl.run(&["member", "list"], "").contains("http://127.0.0.1:10,"));
    etcdctl.run(&["member", "remove", late], "");
    assert_eq!(etcdctl.run(&["member", "list"], ""), listed);
}

/// `make-mirror` copies the existing keys under a prefix, and later ones.
fn mirror(from: &Etcdctl, to: &Etcdctl) {
    let mut copies = to.command(&["watch", "--prefix", "copied/", "--rev=1"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(copies.stdout.take().unwrap()).lines();
    let mut next = || [(); 3].map(|()| lines.next().unwrap().unwrap());
    from.run(&["put", "copied/1", "before"], "");
    let endpoint = to.arguments[0].strip_prefix("--endpoints=").unwrap();
    let mut mirror = from.command(&["make-mirror", "--prefix=copied/", endpoint]).stdout(Stdio::null()).spawn().unwrap();
    assert_eq!(next(), ["PUT", "copied/1", "before"]);
    from.run(&["put", "copied/2", "after"], "");
    assert_eq!(next(), ["PUT", "copied/2", "after"]);
    for child in [&mut mirror, &mut copies] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

/// `check datascale` finishes quickly. `check perf` takes a minute, so only its start is tested.
fn checks(etcdctl: &Etcdctl) {
    let output = etcdctl.run(&["check", "datascale"], "");
    assert!(output.contains("PASS: Approximate system memory used"), "{output}");
    let mut written = etcdctl.command(&["watch", "--prefix", "/etcdctl-check-perf/", "--rev=1"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut check = etcdctl.command(&["check", "perf"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    assert_eq!(BufReader::new(written.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "PUT");
    for child in [&mut check, &mut written] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

fn users(etcdctl: &Etcdctl) {
    assert_eq!(etcdctl.run(&["user", "add", "root:r"], ""), "User root created\n");
    assert_eq!(etcdctl.run(&["user", "add", "alice:a"], ""), "User alice created\n");
    assert_eq!(etcdctl.run(&["role", "add", "app"], ""), "Role app created\n");
    etcdctl.run(&["role", "grant-permission", "--prefix", "app", "readwrite", "app/"], "");
    etcdctl.run(&["role", "grant-permission", "app", "read", "motd"], "");
    etcdctl.run(&["user", "grant-role", "alice", "app"], "");
    etcdctl.run(&["put", "secret", "s"], "");
    // etcdctl grants root its role by itself, after the server has reported it missing.
    assert!(etcdctl.run(&["auth", "enable"], "").starts_with("Authentication Enabled\n"));
    assert!(etcdctl.refused(&["get", "secret"]).contains("etcdserver: user name is empty"));
    assert!(etcdctl.refused(&["--user=alice:wrong", "get", "motd"]).contains("invalid user ID or password"));
    assert_eq!(etcdctl.run(&["--user=alice:a", "put", "app/1", "v"], ""), "OK\n");
    assert_eq!(etcdctl.run(&["--user=alice:a", "get", "--prefix", "app/"], ""), "app/1\nv\n");
    for denied in [
        &["get", "secret"][..],
        &["get", "--prefix", "a"],
        &["put", "motd", "x"],
        &["del", "--from-key", "app/"],
        &["user", "list"],
        &["role", "get", "root"],
        &["auth", "disable"],
    ] {
        let output = etcdctl.refused(&[&["--user=alice:a"], denied].concat());
        assert!(output.contains("etcdserver: permission denied"), "{denied:?}: {output}");
    }
    assert!(etcdctl.run(&["--user=alice:a", "user", "get", "alice"], "").contains("Roles: app"));
    assert!(etcdctl.run(&["--user=alice:a", "role", "get", "app"], "").contains("[app/, app0) (prefix app/)"));
    assert_eq!(etcdctl.run(&["--user=root:r", "get", "secret"], ""), "secret\ns\n");
    assert_eq!(etcdctl.run(&["--user=root:r", "user", "list"], ""), "alice\nroot\n");
    etcdctl.run(&["--user=root:r", "role", "revoke-permission", "--prefix", "app", "app/"], "");
    assert!(etcdctl.refused(&["--user=alice:a", "get", "app/1"]).contains("permission denied"));
    assert_eq!(etcdctl.run(&["--user=root:r", "user", "passwd", "alice", "--interactive=false"], "b\n"), "Password updated\n");
    assert!(etcdctl.refused(&["--user=alice:a", "get", "motd"]).contains("invalid user ID or password"));
    assert_eq!(etcdctl.run(&["--user=alice:b", "get", "motd"], ""), "");
    etcdctl.run(&["--user=root:r", "user", "revoke-role", "alice", "app"], "");
    assert!(etcdctl.refused(&["--user=alice:b", "get", "motd"]).contains("permission denied"));
    assert_eq!(etcdctl.run(&["--user=root:r", "role", "list"], ""), "app\nroot\n");
    etcdctl.run(&["--user=root:r", "role", "delete", "app"], "");
    etcdctl.run(&["--user=root:r", "user", "delete", "alice"], "");
    assert!(etcdctl.refused(&["--user=alice:b", "get", "motd"]).contains("invalid user ID or password"));
    assert_eq!(etcdctl.run(&["--user=root:r", "auth", "disable"], ""), "Authentication Disabled\n");
    assert_eq!(etcdctl.run(&["get", "secret"], ""), "secret\ns\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_a_certificate_is_rejected() {
    if !installed() {
        return;
    }
    let pki = TestPki::new();
    let ours = TestServer::start(|config| config.tls = Some(pki.required())).await;
    let mut etcdctl = Etcdctl::new(&ours, &pki);
    etcdctl.arguments.retain(|argument| !argument.starts_with("--cert=") && !argument.starts_with("--key="));
    etcdctl.arguments.push("--command-timeout=2s".into());
    let output = tokio::task::spawn_blocking(move || etcdctl.command(&["get", "k"]).output().unwrap()).await.unwrap();
    assert!(!output.status.success());
    ours.stop().await;
}
