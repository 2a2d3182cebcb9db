//! A member must survive running out of file descriptors or disk space.

use std::net::TcpStream;
use std::process::Stdio;

use etcd_client::{AlarmAction, AlarmType, Client, CompactionOptions};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tricorn_e2e::{binary, free_urls, lock_shared, run, until};

use super::TIMEOUT;

/// A single-member cluster and its client.
struct SingleMember {
    process: Child,
    client: Client,
    /// The client and peer URLs.
    urls: [String; 2],
    dir: TempDir,
}

impl SingleMember {
    /// Started by `shell` after `script`, in which `$0` is the data directory.
    async fn start_after(shell: &[&str], script: &str) -> Self {
        let (dir, urls) = (tempfile::tempdir().unwrap(), free_urls());
        let mut command = Command::new(shell[0]);
        command.args(&shell[1..]).args(["-c", &format!("{script} && exec \"$@\"")]).arg(dir.path()).arg(binary());
        command.args(["etcd", "--listen-client-urls", &urls[0], "--listen-peer-urls", &urls[1], "--data-dir"]).arg(dir.path());
        let process = command.stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        let client = until("it serves", TIMEOUT, async || {
            let mut client = Client::connect([&urls[0]], None).await?;
            client.put("k", "v", None).await.map(|_| client)
        })
        .await;
        Self { process, client, urls, dir }
    }

    /// Starts it in its own mount namespace. Returns `None` without the privilege.
    #[allow(clippy::print_stderr)]
    async fn with_mounts(script: &str) -> Option<Self> {
        if run("unshare", &["--mount", "true"], &[]).await.code != Some(0) {
            eprintln!("skipped: mounting a disk needs root");
            return None;
        }
        Some(Self::start_after(&["unshare", "--mount", "sh"], script).await)
    }

    /// Overwrites one of a few keys with an incompressible value, and returns the revision.
    async fn put(&mut self) -> Result<i64, etcd_client::Error> {
        let mut value = vec![0_u8; 256 << 10];
        rand::fill(&mut value[..]);
        Ok(self.client.put([rand::random_range(0..8_u8)], value, None).await?.header().unwrap().revision())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_leave_file_descriptors_for_the_store() {
    let _lock = lock_shared().await;
    let mut member = SingleMember::start_after(&["sh"], "ulimit -n 512").await;
    let connect = |url: &String| TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    // The kernel's backlog holds the connections that the member does not accept.
    let _idle: Vec<TcpStream> = member.urls.iter().flat_map(|url| (0..400).map(move |_| connect(url))).collect();
    // Enough for more than one WAL segment.
    for _ in 0..160 {
        member.put().await.unwrap();
    }
    assert!(member.dir.path().join("member").is_file(), "the file that stops etcd from starting here is missing");
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_stays_within_a_small_dedicated_disk() {
    let _lock = lock_shared().await;
    let script = r#"export ETCD_WAL_DIR="$0/own" && mkdir "$0/own" && mount -t tmpfs -o size=200m tmpfs "$0/own""#;
    let Some(mut member) = SingleMember::with_mounts(script).await else { return };
    // Throttled by `until`, because a member checks its free space once a second.
    let mut written = 0;
    until("more is written than the disk holds", TIMEOUT * 3, async || {
        for _ in 0..4 {
            member.put().await.unwrap();
        }
        written += 1;
        if written > 230 { Ok(()) } else { Err(written) }
    })
    .await;
}

/// `ramfs` does not support `fallocate`, like NFS before 4.2.
#[tokio::test(flavor = "multi_thread")]
async fn wal_segments_have_full_size_without_fallocate() {
    let _lock = lock_shared().await;
    let script = r#"export ETCD_WAL_DIR="$0/own" && mkdir "$0/own" && mount -t ramfs ramfs "$0/own" && ! fallocate -l 1 "$0/own/try""#;
    let Some(mut member) = SingleMember::with_mounts(script).await else { return };
    for _ in 0..100 {
        member.put().await.unwrap();
    }
    // Startup rejects a segment that is shorter than it declares. The mount is visible only through the member's root.
    let log = format!("/proc/{}/root{}/own/raft", member.process.id().unwrap(), member.dir.path().display());
    let files =
        std::fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|e| e == "wal"));
    let sizes: Vec<u64> = files.map(|path| path.metadata().unwrap().len()).collect();
    assert!(sizes.len() >= 4 && sizes.iter().all(|size| *size == 8 << 20), "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_writes_until_history_is_compacted() {
    let _lock = lock_shared().await;
    let Some(mut member) = SingleMember::with_mounts(r#"mount -t tmpfs -o size=320m tmpfs "$0""#).await else { return };
    let mut revision = 0;
    // Throttled by `until`, because a member checks its free space once a second.
    let refusal = until("writes are rejected for lack of space", TIMEOUT * 3, async || {
        for _ in 0..4 {
            match member.put().await {
                Ok(newest) => revision = newest,
                Err(refusal) => return Ok(refusal.to_string()),
            }
        }
        Err(revision)
    })
    .await;
    assert!(refusal.contains("database space exceeded"), "{refusal}");
    member.client.compact(revision, Some(CompactionOptions::new().with_physical())).await.unwrap();
    until("it has freed space and accepts writes", TIMEOUT, async || member.put().await).await;
    assert!(member.client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap().alarms().is_empty());
    assert!(member.process.try_wait().unwrap().is_none());
}
