//! Members of `tricorn etcd` are killed with SIGKILL at any moment of a load, one, two or all of them, again and again: nothing that was
//! acknowledged is lost, nothing is there that nobody wrote, and all members end up with the same data.
//! The same holds where all lose their power, and with it what they have not synced.
//!
//! `TRICORN_KILLS` says how many rounds are played, and ten times how many power cuts; by itself it is a number that takes two minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcd_client::{Client, Error, GetOptions, PutOptions};
use tokio::task::JoinSet;
use tricorn_e2e::{Members, alone, free_urls, spawn, until};
use tricorn_testbed::Leaves;

const ROUNDS: usize = 200;
const WRITERS: usize = 8;
/// One in so many values is so large that it lies apart from its record.
const LARGE_EVERY: u64 = 50;
/// A request that takes longer has an unknown outcome.
const REQUEST: Duration = Duration::from_secs(2);
const SOON: Duration = Duration::from_secs(60);

/// What one writer knows of its key: every write has the next number as its value.
#[derive(Debug, Default, Clone, Copy)]
struct Known {
    /// The last number that was acknowledged.
    acknowledged: u64,
    /// The last number that was sent.
    sent: u64,
}

/// Counts up in its own key, through whichever member answers, until it is told to stop. Each write must replace the one before.
async fn count(endpoints: Vec<String>, writer: usize, stop: Arc<AtomicBool>, answers: Arc<AtomicUsize>) -> Known {
    let mut known = Known::default();
    let (mut turn, mut unanswered) = (writer, BTreeSet::new());
    while !stop.load(Ordering::Relaxed) {
        turn += 1;
        let Ok(mut client) = Client::connect([&endpoints[turn % endpoints.len()]], None).await else { continue };
        while !stop.load(Ordering::Relaxed) {
            known.sent += 1;
            let digits = if known.sent.is_multiple_of(LARGE_EVERY) { 4 << 10 } else { 1 };
            let put = client.put(format!("w/{writer}"), format!("{:0digits$}", known.sent), Some(PutOptions::new().with_prev_key()));
            let Ok(Ok(answer)) = tokio::time::timeout(REQUEST, put).await else {
                unanswered.insert(known.sent);
                break;
            };
            let before = answer.prev_key().map_or(0, |kv| kv.value_str().unwrap().parse().unwrap());
            // The next write would hide a loss. One that was given up may have taken effect in between.
            let is_explained = before == known.acknowledged || unanswered.remove(&before);
            assert!(is_explained, "writer {writer} finds {before}, knows {known:?}");
            known.acknowledged = known.sent;
            answers.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    known
}

/// A stream of numbers that needs no library: the same in every run.
struct Dice(u64);

impl Dice {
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
    loses_nothing(Members::start().await, rounds(), async |group, dice| {
        let first = usize::try_from(dice.below(3)).unwrap();
        // Mostly one; now and then a majority, or all at once.
        let victims = match dice.below(8) {
            0 => 3,
            1 => 2,
            _ => 1,
        };
        let victims: Vec<usize> = (0..victims).map(|n| (first + n) % 3).collect();
        for victim in &victims {
            group.kill(*victim).await;
        }
        tokio::time::sleep(Duration::from_millis(dice.below(300))).await;
        for victim in victims {
            group.start_again(victim);
        }
    })
    .await;
}

/// What a killed process has written the kernel keeps, synced or not. Only this shows that syncs reach a real file system, and in the right order.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn nothing_acknowledged_is_lost_to_power_cuts() {
    let Some(group) = Members::on_own_disks("--snapshot-catchup-entries 10").await else { return };
    loses_nothing(group, rounds() / 10, async |group, dice| {
        // So that the log goes on in other files, and uses old ones again.
        let mut client = Client::connect([group.endpoint(0)], None).await.unwrap();
        for _ in 0..dice.below(16) {
            until("much is written", SOON, async || client.put("much", vec![0; 256 << 10], None).await).await;
        }
        group.cut_power(if dice.below(2) == 0 { Leaves::Names } else { Leaves::Nothing }).await;
        (0..3).for_each(|member| group.start_again(member));
        all_healthy(group).await;
    })
    .await;
}

fn rounds() -> usize {
    std::env::var("TRICORN_KILLS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(ROUNDS)
}

async fn all_healthy(group: &Members) {
    for member in 0..3 {
        group.healthy(member).await;
    }
}

/// Has `strike` take members away and start them again, so many times, while clients write.
async fn loses_nothing(mut group: Members, rounds: usize, strike: impl AsyncFn(&mut Members, &mut Dice)) {
    all_healthy(&group).await;
    let endpoints: Vec<String> = (0..3).map(|member| group.endpoint(member).to_owned()).collect();
    let (stop, answers) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (endpoints, stop, answers) = (endpoints.clone(), stop.clone(), answers.clone());
        writers.spawn(async move { (writer, count(endpoints, writer, stop, answers).await) });
    }
    let (mut dice, mut under_load) = (Dice(0x9E37_79B9_7F4A_7C15), 0);
    for _ in 0..rounds {
        tokio::time::sleep(Duration::from_millis(dice.below(700))).await;
        under_load += usize::from(answers.swap(0, Ordering::Relaxed) > 0);
        strike(&mut group, &mut dice).await;
    }
    all_healthy(&group).await;
    // The last word: every writer gets some more of its own through.
    tokio::time::sleep(Duration::from_millis(500)).await;
    stop.store(true, Ordering::Relaxed);
    let known: BTreeMap<usize, Known> = writers.join_all().await.into_iter().collect();
    assert!(under_load >= rounds / 10, "writes were acknowledged before only {under_load} of {rounds} kills: {known:?}");

    for endpoint in &endpoints {
        let mut client = Client::connect([endpoint], None).await.unwrap();
        let found = client.get("w/", Some(GetOptions::new().with_prefix())).await.unwrap();
        let found: BTreeMap<&str, u64> =
            found.kvs().iter().map(|kv| (kv.key_str().unwrap(), kv.value_str().unwrap().parse().unwrap())).collect();
        for (writer, known) in &known {
            let value = found.get(format!("w/{writer}").as_str()).copied().unwrap_or_default();
            assert!((known.acknowledged..=known.sent).contains(&value), "{endpoint}: writer {writer} finds {value}, knows {known:?}");
        }
    }
    until("all members have the same data", SOON, async || {
        let mut hashes = Vec::new();
        for endpoint in &endpoints {
            let hashed = async { Client::connect([endpoint], None).await?.hash_kv(0).await };
            hashes.push(hashed.await.map(|hash| hash.hash()).map_err(|error| error.to_string())?);
        }
        if hashes.iter().all(|hash| *hash == hashes[0]) { Ok(()) } else { Err(format!("{hashes:?}")) }
    })
    .await;
    // It would have been mended.
    for log in (0..3).map(|member| std::fs::read_to_string(group.log(member)).unwrap()) {
        assert_eq!(log.lines().find(|line| line.contains("is damaged")), None, "a kill has left damage");
    }
}

/// What is written before a member is killed: 64 MB, most of which it has in its log alone.
const PUTS: usize = 16_000;
const VALUE: usize = 4000;
/// How long it may take to serve again.
const RESTART: Duration = Duration::from_secs(10);

/// The number of keys that a member has, by a read that is not stale.
async fn counted(endpoint: &str) -> Result<i64, Error> {
    let mut client = Client::connect([endpoint], None).await?;
    Ok(client.get("k/", Some(GetOptions::new().with_prefix().with_count_only())).await?.count())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_member_serves_again_within_seconds_whatever_it_has_to_read() {
    let _turn = alone().await;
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
    until("it serves", SOON, async || counted(&client).await).await;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS * 8 {
        let mut client = Client::connect([&client], None).await.unwrap();
        writers.spawn(async move {
            for n in 0..PUTS / (WRITERS * 8) {
                client.put(format!("k/{writer}/{n}"), vec![b'x'; VALUE], None).await.unwrap();
            }
        });
    }
    writers.join_all().await;
    member.kill().await.unwrap();
    let begun = Instant::now();
    let _again = spawn(&arguments, &log);
    let found = until("it serves again", SOON, async || counted(&client).await).await;
    let took = begun.elapsed();
    assert_eq!(usize::try_from(found).unwrap(), PUTS);
    assert!(took < RESTART, "it took {took:?}");
}
