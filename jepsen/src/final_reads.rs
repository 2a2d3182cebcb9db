//! The final reads after all faults are healed. They record whether all members hold the same data, and whether a reference etcd does after
//! the same writes.

use crate::check::contents::{CONTENTS, Contents, ContentsOf, REPLAY, Replayed};
use crate::check::hash::{HASH, HashOf, Hashed};
use crate::history::{Process, Recorder};
use crate::kv::{Op, Range, Request};
use crate::target::reference::{self, ReferenceEtcd, Writes};
use crate::target::{ApiCluster, Client, Failure, System};
use crate::workload::Workload;
use anyhow::Result;
use serde_json::json;
use std::time::{Duration, Instant};

/// The process number of the final reads.
pub(crate) const FINAL_PROCESS: u64 = 900_000;
/// The reference etcd's name in histories.
const ETCD: &str = "etcd, after the same writes";
/// How long a final read is retried: the member may be catching up, or an election may be in progress.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Records the hash or the contents of every member.
pub(crate) async fn record(system: &dyn System, recorder: &Recorder, workload: &dyn Workload) {
    if let Some(cluster) = system.api() {
        return lists(cluster, &system.names(), recorder).await;
    }
    let Some((client, hashed)) = hashes(system, recorder).await else { return };
    let pending = recorder.invoke(Process::Client(FINAL_PROCESS), None, REPLAY, &json!({}));
    if !ReferenceEtcd::is_installed() {
        return pending.fail("etcd is not installed");
    }
    let writes = match writes(&client, recorder, workload, hashed.revision).await {
        Ok(Some(writes)) => writes,
        Ok(None) => return pending.fail("early revisions were compacted, and the history does not show all of their writes"),
        Err(failure) => return pending.info(failure.to_string()),
    };
    match replay(&writes).await {
        Ok((reference, replayed)) => {
            pending.ok(&replayed);
            if replayed.came_to == replayed.expected {
                compare(&client, recorder, hashed, &reference).await;
            }
        }
        Err(error) => pending.info(format!("{error:#}")),
    }
}

/// Records the contents of every API server at one revision.
async fn lists(cluster: &ApiCluster, names: &[String], recorder: &Recorder) {
    let mut revision = None;
    for name in names {
        let pending = recorder.invoke(Process::Client(FINAL_PROCESS), Some(name), CONTENTS, &ContentsOf { member: name.clone() });
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut result = list(cluster, name, &mut revision).await;
        while result.is_err() && sleep_before_retry(deadline).await {
            result = list(cluster, name, &mut revision).await;
        }
        match result {
            Ok(contents) => pending.ok(&contents),
            Err(failure) => pending.fail(failure.to_string()),
        }
    }
}

/// Sleeps before a retry, and returns whether the deadline is still ahead.
async fn sleep_before_retry(deadline: Instant) -> bool {
    tokio::time::sleep(RETRY_DELAY).await;
    Instant::now() < deadline
}

/// A server's contents at `revision`, which the first server sets.
async fn list(cluster: &ApiCluster, name: &str, revision: &mut Option<i64>) -> Result<Contents, Failure> {
    let client = cluster.client(name).await.map_err(|error| Failure::Definite(format!("{error:#}")))?;
    let at = match *revision {
        Some(revision) => revision,
        None => *revision.insert(client.list().await?.0),
    };
    client.contents(at).await
}

/// Records every member's hash at one revision. Returns the last member that responded, with its hash.
async fn hashes(system: &dyn System, recorder: &Recorder) -> Option<(Client, Hashed)> {
    let mut revision = None;
    let mut last = None;
    for name in system.names() {
        let client = system.member(&name)?;
        let pending = recorder.invoke(Process::Client(FINAL_PROCESS), Some(&name), HASH, &HashOf { member: name.clone() });
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut result = hash(&client, &mut revision).await;
        while result.is_err() && sleep_before_retry(deadline).await {
            result = hash(&client, &mut revision).await;
        }
        match result {
            Ok(hashed) => {
                pending.ok(&hashed);
                last = Some((client, hashed));
            }
            Err(failure) => pending.fail(failure.to_string()),
        }
    }
    last
}

/// A member's hash at `revision`, which the first member sets.
async fn hash(client: &Client, revision: &mut Option<i64>) -> Result<Hashed, Failure> {
    // Leases may still expire, so pin the revision. A member that has served a linearizable read has reached it.
    let now = client.execute(&Request::Range(Range { key: "hash".into(), ..Default::default() })).await?;
    let revision = *revision.get_or_insert(now.revision);
    let hash = client.hash(revision).await?;
    Ok(Hashed { revision, compact_revision: hash.compact_revision, hash: hash.hash })
}

/// All writes up to a revision, or `None` if they cannot be recovered.
async fn writes(client: &Client, recorder: &Recorder, workload: &dyn Workload, revision: i64) -> Result<Option<Writes>, Failure> {
    if let Some(writes) = reference::writes_from_watch(client, revision).await? {
        return Ok(Some(writes));
    }
    // Compacted writes are recovered from the history, if it shows all of them.
    let mut writes = reference::of_history(&recorder.history(), revision);
    for op in writes.iter_mut().flatten().flat_map(|(_, txn)| &mut txn.then) {
        if let Op::Put { value, .. } = op {
            *value = workload.stored(value);
        }
    }
    Ok(writes)
}

/// Replays writes on a new reference etcd.
async fn replay(writes: &Writes) -> Result<(ReferenceEtcd, Replayed)> {
    let reference = ReferenceEtcd::start().await?;
    let replayed = reference.replay(writes).await?;
    Ok((reference, replayed))
}

/// Records the contents and hash of the reference etcd, and the contents of one member.
async fn compare(client: &Client, recorder: &Recorder, hashed: Hashed, reference: &ReferenceEtcd) {
    let of = |name: &str| ContentsOf { member: name.to_owned() };
    let pending = recorder.invoke(Process::Client(FINAL_PROCESS), None, CONTENTS, &of(ETCD));
    match reference::contents(reference.channel(), hashed.revision).await {
        Ok(contents) => pending.ok(&contents),
        Err(status) => pending.fail(status.message()),
    }
    let pending = recorder.invoke(Process::Client(FINAL_PROCESS), Some(&client.node), CONTENTS, &of(&client.node));
    let asked = async {
        let channel = client.channel().await?;
        reference::contents(channel, hashed.revision).await.map_err(|status| Failure::Definite(status.message().to_owned()))
    };
    match asked.await {
        Ok(contents) => pending.ok(&contents),
        Err(failure) => pending.fail(failure.to_string()),
    }
    let pending = recorder.invoke(Process::Client(FINAL_PROCESS), None, HASH, &HashOf { member: ETCD.to_owned() });
    match reference.hash(hashed.revision, hashed.compact_revision).await {
        Ok(hash) => pending.ok(&hash),
        Err(error) => pending.fail(format!("{error:#}")),
    }
}
