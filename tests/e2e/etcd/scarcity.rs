//! A member that runs out of what the machine gives it goes on.

use std::net::TcpStream;
use std::process::Stdio;

use etcd_client::{AlarmAction, AlarmType, Client, CompactionOptions};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tricorn_e2e::{binary, free_urls, run, together, until};

use super::SOON;

/// A group of one, and a client of it.
struct Alone {
    process: Child,
    client: Client,
    /// Of clients and of peers.
    urls: [String; 2],
    dir: TempDir,
}

impl Alone {
    /// Started by `shell` after `script`, in which `$0` is the data directory.
    async fn behind(shell: &[&str], script: &str) -> Self {
        let (dir, urls) = (tempfile::tempdir().unwrap(), free_urls());
        let mut command = Command::new(shell[0]);
        command.args(&shell[1..]).args(["-c", &format!("{script} && exec \"$@\"")]).arg(dir.path()).arg(binary());
        command.args(["etcd", "--listen-client-urls", &urls[0], "--listen-peer-urls", &urls[1], "--data-dir"]).arg(dir.path());
        let process = command.stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        let client = until("it serves", SOON, async || {
            let mut client = Client::connect([&urls[0]], None).await?;
            client.put("k", "v", None).await.map(|_| client)
        })
        .await;
        Self { process, client, urls, dir }
    }

    /// The same with mounts of its own, if those can be had.
    #[allow(clippy::print_stderr)]
    async fn mounting(script: &str) -> Option<Self> {
        if run("unshare", &["--mount", "true"], &[]).await.code != Some(0) {
            eprintln!("skipped a disk of its own: to mount one needs root");
            return None;
        }
        Some(Self::behind(&["unshare", "--mount", "sh"], script).await)
    }

    /// Overwrites one of a few keys with what does not compress; returns the revision.
    async fn put(&mut self) -> Result<i64, etcd_client::Error> {
        let mut value = vec![0_u8; 256 << 10];
        rand::fill(&mut value[..]);
        Ok(self.client.put([rand::random_range(0..8_u8)], value, None).await?.header().unwrap().revision())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_say_nothing_leave_files_to_the_store() {
    let _turn = together().await;
    let mut member = Alone::behind(&["sh"], "ulimit -n 512").await;
    let connect = |url: &String| TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    // Beyond those that it takes, the kernel keeps some waiting.
    let _idle: Vec<TcpStream> = member.urls.iter().flat_map(|url| (0..400).map(move |_| connect(url))).collect();
    // More than one file of the log.
    for _ in 0..160 {
        member.put().await.unwrap();
    }
    assert!(member.dir.path().join("member").is_file(), "nothing keeps etcd from starting here");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_stays_short_on_a_small_disk_of_its_own() {
    let _turn = together().await;
    let script = r#"export ETCD_WAL_DIR="$0/own" && mkdir "$0/own" && mount -t tmpfs -o size=200m tmpfs "$0/own""#;
    let Some(mut member) = Alone::mounting(script).await else { return };
    // At the pace of `until`, for a member looks at its disk once a second.
    let mut written = 0;
    until("more is written than the disk holds", SOON * 3, async || {
        for _ in 0..4 {
            member.put().await.unwrap();
        }
        written += 1;
        if written > 230 { Ok(()) } else { Err(written) }
    })
    .await;
}

/// `ramfs` has no `fallocate`, as NFS before 4.2 has none.
#[tokio::test(flavor = "multi_thread")]
async fn long_batches_get_whole_files_where_no_room_can_be_reserved() {
    let _turn = together().await;
    let script = r#"export ETCD_WAL_DIR="$0/own" && mkdir "$0/own" && mount -t ramfs ramfs "$0/own" && ! fallocate -l 1 "$0/own/try""#;
    let Some(mut member) = Alone::mounting(script).await else { return };
    for _ in 0..100 {
        member.put().await.unwrap();
    }
    // A start refuses a file that is shorter than it says. Only the member sees its mounts.
    let log = format!("/proc/{}/root{}/own/raft", member.process.id().unwrap(), member.dir.path().display());
    let files =
        std::fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|e| e == "wal"));
    let sizes: Vec<u64> = files.map(|path| path.metadata().unwrap().len()).collect();
    assert!(sizes.len() >= 4 && sizes.iter().all(|size| *size == 8 << 20), "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn history_that_fills_the_disk_is_refused_in_time_and_can_be_dropped() {
    let _turn = together().await;
    let Some(mut member) = Alone::mounting(r#"mount -t tmpfs -o size=320m tmpfs "$0""#).await else { return };
    let mut revision = 0;
    // At the pace of `until`, for a member looks at its disk once a second.
    let refusal = until("the disk is said to be full", SOON * 3, async || {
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
    until("it has made room, and takes writes again", SOON, async || member.put().await).await;
    assert!(member.client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap().alarms().is_empty());
    assert!(member.process.try_wait().unwrap().is_none());
}
