//! Crash recovery of `tricorn etcd` under load. One, two or all members are killed repeatedly with SIGKILL, or all lose power and their
//! unsynced writes. No acknowledged write may be lost, no unknown value may appear, and all members must end with the same data.
//!
//! `TRICORN_KILLS` sets the number of kill rounds; there are a tenth as many power cuts. The default takes two minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcd_client::{Client, Error, GetOptions, PutOptions};
use tokio::task::JoinSet;
use tricorn_e2e::{Members, free_urls, lock_exclusive, spawn, until};
use tricorn_testbed::Survives;

const ROUNDS: usize = 200;
const WRITERS: usize = 8;
/// One value in this many is large enough to be stored in a blob file.
const LARGE_EVERY: u64 = 50;
/// A request that takes longer has an unknown outcome.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A writer's progress. Each write stores the next number.
#[derive(Debug, Default, Clone, Copy)]
struct Progress {
    /// The last number that was acknowledged.
    acknowledged: u64,
    /// The last number that was sent.
    sent: u64,
}

/// Increments the writer's own key through any available member until `stop`. Each write must replace the previous one.
async fn count(endpoints: Vec<String>, writer: usize, stop: Arc<AtomicBool>, acks: Arc<AtomicUsize>) -> Progress {
    let mut progress = Progress::default();
    let (mut attempt, mut unanswered) = (writer, BTreeSet::new());
    while !stop.load(Ordering::Relaxed) {
        attempt += 1;
        let Ok(mut client) = Client::connect([&endpoints[attempt % endpoints.len()]], None).await else { continue };
        while !stop.load(Ordering::Relaxed) {
            progress.sent += 1;
            let digits = if progress.sent.is_multiple_of(LARGE_EVERY) { 4 << 10 } else { 1 };
            let put = client.put(format!("w/{writer}"), format!("{:0digits$}", progress.sent), Some(PutOptions::new().with_prev_key()));
            let Ok(Ok(response)) = tokio::time::timeout(REQUEST_TIMEOUT, put).await else {
                unanswered.insert(progress.sent);
                break;
            };
            let before = response.prev_key().map_or(0, |kv| kv.value_str().unwrap().parse().unwrap());
            // Check now, because the next write would hide a loss. A write that timed out may have taken effect in between.
            let is_explained = before == progress.acknowledged || unanswered.remove(&before);
            assert!(is_explained, "writer {writer} finds {before}, knows {progress:?}");
            progress.acknowledged = progress.sent;
            acks.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    progress
}

/// A xorshift generator, so that every run has the same schedule.
struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn nothing_acknowledged_is_lost_to_kills() {
    assert_durable(Members::start().await, rounds(), async |cluster, rng| {
        let first = usize::try_from(rng.below(3)).unwrap();
        // Mostly one; now and then a majority, or all at once.
        let victims = match rng.below(8) {
            0 => 3,
            1 => 2,
            _ => 1,
        };
        let victims: Vec<usize> = (0..victims).map(|n| (first + n) % 3).collect();
        for victim in &victims {
            cluster.kill(*victim).await;
        }
        tokio::time::sleep(Duration::from_millis(rng.below(300))).await;
        for victim in victims {
            cluster.start_again(victim);
        }
    })
    .await;
}

/// The page cache keeps a killed process's writes. Only a power cut shows that fsyncs reach the file system, and in the right order.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn nothing_acknowledged_is_lost_to_power_cuts() {
    let Some(cluster) = Members::on_own_disks("--snapshot-catchup-entries 10").await else { return };
    assert_durable(cluster, rounds() / 10, async |cluster, rng| {
        // Makes the WAL roll over to new segments and recycle old ones.
        let mut client = Client::connect([cluster.endpoint(0)], None).await.unwrap();
        for _ in 0..rng.below(16) {
            until("a large value is written", TIMEOUT, async || client.put("much", vec![0; 256 << 10], None).await).await;
        }
        cluster.cut_power(if rng.below(2) == 0 { Survives::Names } else { Survives::Nothing }).await;
        (0..3).for_each(|member| cluster.start_again(member));
        all_healthy(cluster).await;
    })
    .await;
}

fn rounds() -> usize {
    std::env::var("TRICORN_KILLS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(ROUNDS)
}

async fn all_healthy(cluster: &Members) {
    for member in 0..3 {
        cluster.healthy(member).await;
    }
}

/// Runs `crash`, which kills and restarts members, for `rounds` rounds while clients write.
async fn assert_durable(mut cluster: Members, rounds: usize, crash: impl AsyncFn(&mut Members, &mut Xorshift)) {
    all_healthy(&cluster).await;
    let endpoints: Vec<String> = (0..3).map(|member| cluster.endpoint(member).to_owned()).collect();
    let (stop, acks) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (endpoints, stop, acks) = (endpoints.clone(), stop.clone(), acks.clone());
        writers.spawn(async move { (writer, count(endpoints, writer, stop, acks).await) });
    }
    let (mut rng, mut under_load) = (Xorshift(0x9E37_79B9_7F4A_7C15), 0);
    for _ in 0..rounds {
        tokio::time::sleep(Duration::from_millis(rng.below(700))).await;
        under_load += usize::from(acks.swap(0, Ordering::Relaxed) > 0);
        crash(&mut cluster, &mut rng).await;
    }
    all_healthy(&cluster).await;
    // Let every writer complete a few more writes.
    tokio::time::sleep(Duration::from_millis(500)).await;
    stop.store(true, Ordering::Relaxed);
    let progress: BTreeMap<usize, Progress> = writers.join_all().await.into_iter().collect();
    assert!(under_load >= rounds / 10, "writes were acknowledged before only {under_load} of {rounds} kills: {progress:?}");

    for endpoint in &endpoints {
        let mut client = Client::connect([endpoint], None).await.unwrap();
        let found = client.get("w/", Some(GetOptions::new().with_prefix())).await.unwrap();
        let found: BTreeMap<&str, u64> =
            found.kvs().iter().map(|kv| (kv.key_str().unwrap(), kv.value_str().unwrap().parse().unwrap())).collect();
        for (writer, progress) in &progress {
            let value = found.get(format!("w/{writer}").as_str()).copied().unwrap_or_default();
            assert!(
                (progress.acknowledged..=progress.sent).contains(&value),
                "{endpoint}: writer {writer} finds {value}, knows {progress:?}"
            );
        }
    }
    until("all members have the same data", TIMEOUT, async || {
        let mut hashes = Vec::new();
        for endpoint in &endpoints {
            let hashed = async { Client::connect([endpoint], None).await?.hash_kv(0).await };
            hashes.push(hashed.await.map(|hash| hash.hash()).map_err(|error| error.to_string())?);
        }
        if hashes.iter().all(|hash| *hash == hashes[0]) { Ok(()) } else { Err(format!("{hashes:?}")) }
    })
    .await;
    // A member repairs corruption by itself, so only its log would show it.
    for log in (0..3).map(|member| std::fs::read_to_string(cluster.log(member)).unwrap()) {
        assert_eq!(log.lines().find(|line| line.contains("is damaged")), None, "a kill caused corruption");
    }
}

/// 64 MB are written before the kill, most of which is only in the WAL.
const PUTS: usize = 16_000;
const VALUE_BYTES: usize = 4000;
/// How long it may take to serve again.
const RESTART_LIMIT: Duration = Duration::from_secs(10);

/// The number of keys that a member has, by a read that is not stale.
async fn count_keys(endpoint: &str) -> Result<i64, Error> {
    let mut client = Client::connect([endpoint], None).await?;
    Ok(client.get("k/", Some(GetOptions::new().with_prefix().with_count_only())).await?.count())
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_member_replays_a_large_wal_within_seconds() {
    let _lock = lock_exclusive().await;
    let dir = tempfile::tempdir().unwrap();
    let [client, peer] = free_urls();
    let line = format!(
        "etcd --data-dir {} --listen-client-urls {client} --advertise-client-urls {client} --listen-peer-urls {peer} \
         --initial-advertise-peer-urls {peer}",
        dir.path().join("data").display()
    );
    let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let log = dir.path().join("log");
    let mut member = spawn(&arguments, &log);
    until("it serves", TIMEOUT, async || count_keys(&client).await).await;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS * 8 {
        let mut client = Client::connect([&client], None).await.unwrap();
        writers.spawn(async move {
            for n in 0..PUTS / (WRITERS * 8) {
                client.put(format!("k/{writer}/{n}"), vec![b'x'; VALUE_BYTES], None).await.unwrap();
            }
        });
    }
    writers.join_all().await;
    member.kill().await.unwrap();
    let started = Instant::now();
    let _again = spawn(&arguments, &log);
    let found = until("it serves again", TIMEOUT, async || count_keys(&client).await).await;
    let took = started.elapsed();
    assert_eq!(usize::try_from(found).unwrap(), PUTS);
    assert!(took < RESTART_LIMIT, "it took {took:?}");
}
