//! What is looked at when everything is over and healed: whether all members hold the same, and whether etcd itself does after the same writes.

use crate::check::contents::{CONTENTS, Contents, Of, REPLAY, Replayed};
use crate::check::hash::{HASH, HashOf, Hashed};
use crate::history::{Process, Recorder};
use crate::kv::{Op, Range, Request};
use crate::target::twin::{self, Twin, Writes};
use crate::target::{ApiGroup, Client, Failure, System};
use crate::workload::Workload;
use anyhow::Result;
use serde_json::json;
use std::time::{Duration, Instant};

/// Whoever looks at the end is a process of its own.
pub(crate) const LAST: u64 = 900_000;
/// What histories call etcd itself.
const ETCD: &str = "etcd, after the same writes";
/// How long a member may take to tell what it holds: another one may have come further, or an election may be under way.
const TOLD: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(200);

/// Looks at all members.
pub(crate) async fn look(system: &dyn System, recorder: &Recorder, workload: &dyn Workload) {
    if let Some(group) = system.api() {
        return lists(group, &system.names(), recorder).await;
    }
    let Some((client, hashed)) = hashes(system, recorder).await else { return };
    let pending = recorder.invoke(Process::Client(LAST), None, REPLAY, &json!({}));
    if !Twin::there() {
        return pending.fail("there is no etcd on this machine");
    }
    let writes = match writes(&client, recorder, workload, hashed.revision).await {
        Ok(Some(writes)) => writes,
        Ok(None) => return pending.fail("the run has compacted what came first, and its clients did not see all of it"),
        Err(failure) => return pending.info(failure.to_string()),
    };
    match replay(&writes).await {
        Ok((twin, replayed)) => {
            pending.ok(&replayed);
            if replayed.came_to == replayed.expected {
                compare(&client, recorder, hashed, &twin).await;
            }
        }
        Err(error) => pending.info(format!("{error:#}")),
    }
}

/// Has every server of the Kubernetes API tell what it holds at one revision.
async fn lists(group: &ApiGroup, names: &[String], recorder: &Recorder) {
    let mut revision = None;
    for name in names {
        let pending = recorder.invoke(Process::Client(LAST), Some(name), CONTENTS, &Of { member: name.clone() });
        let deadline = Instant::now() + TOLD;
        let mut told = list(group, name, &mut revision).await;
        while told.is_err() && rested_before(deadline).await {
            told = list(group, name, &mut revision).await;
        }
        match told {
            Ok(contents) => pending.ok(&contents),
            Err(failure) => pending.fail(failure.to_string()),
        }
    }
}

/// Rests before a question is asked again, unless the time for it is over.
async fn rested_before(deadline: Instant) -> bool {
    tokio::time::sleep(PAUSE).await;
    Instant::now() < deadline
}

/// What a server holds at a revision; the first one that is asked says at which.
async fn list(group: &ApiGroup, name: &str, revision: &mut Option<i64>) -> Result<Contents, Failure> {
    let client = group.client(name).await.map_err(|error| Failure::Not(format!("{error:#}")))?;
    let at = match *revision {
        Some(revision) => revision,
        None => *revision.insert(client.list().await?.0),
    };
    client.contents(at).await
}

/// Asks every member for the hash of what it holds at one revision; the last one that said it, and what it said.
async fn hashes(system: &dyn System, recorder: &Recorder) -> Option<(Client, Hashed)> {
    let mut revision = None;
    let mut last = None;
    for name in system.names() {
        let client = system.member(&name)?;
        let pending = recorder.invoke(Process::Client(LAST), Some(&name), HASH, &HashOf { member: name.clone() });
        let deadline = Instant::now() + TOLD;
        let mut told = hash(&client, &mut revision).await;
        while told.is_err() && rested_before(deadline).await {
            told = hash(&client, &mut revision).await;
        }
        match told {
            Ok(hashed) => {
                pending.ok(&hashed);
                last = Some((client, hashed));
            }
            Err(failure) => pending.fail(failure.to_string()),
        }
    }
    last
}

/// The hash of what a member holds at a revision; the first one that is asked says at which.
async fn hash(client: &Client, revision: &mut Option<i64>) -> Result<Hashed, Failure> {
    // Leases may still run out, so the revision is fixed: whoever has answered a linearizable read has come so far.
    let now = client.ask(&Request::Range(Range { key: "hash".into(), ..Default::default() })).await?;
    let revision = *revision.get_or_insert(now.revision);
    let hash = client.hash(revision).await?;
    Ok(Hashed { revision, compact_revision: hash.compact_revision, hash: hash.hash })
}

/// All writes up to a revision; none if nobody can tell them any more.
async fn writes(client: &Client, recorder: &Recorder, workload: &dyn Workload, revision: i64) -> Result<Option<Writes>, Failure> {
    if let Some(writes) = twin::told(client, revision).await? {
        return Ok(Some(writes));
    }
    // What has been compacted is known from what clients did and saw, if they saw all of it.
    let mut writes = twin::of_history(&recorder.history(), revision);
    for op in writes.iter_mut().flatten().flat_map(|(_, txn)| &mut txn.then) {
        if let Op::Put { value, .. } = op {
            *value = workload.stored(value);
        }
    }
    Ok(writes)
}

/// Does writes to etcd itself.
async fn replay(writes: &Writes) -> Result<(Twin, Replayed)> {
    let twin = Twin::start().await?;
    let replayed = twin.replay(writes).await?;
    Ok((twin, replayed))
}

/// Notes what etcd holds beside what a member holds.
async fn compare(client: &Client, recorder: &Recorder, hashed: Hashed, twin: &Twin) {
    let of = |name: &str| Of { member: name.to_owned() };
    let pending = recorder.invoke(Process::Client(LAST), None, CONTENTS, &of(ETCD));
    match twin::contents(twin.channel(), hashed.revision).await {
        Ok(contents) => pending.ok(&contents),
        Err(status) => pending.fail(status.message()),
    }
    let pending = recorder.invoke(Process::Client(LAST), Some(&client.node), CONTENTS, &of(&client.node));
    let asked = async {
        let channel = client.channel().await?;
        twin::contents(channel, hashed.revision).await.map_err(|status| Failure::Not(status.message().to_owned()))
    };
    match asked.await {
        Ok(contents) => pending.ok(&contents),
        Err(failure) => pending.fail(failure.to_string()),
    }
    let pending = recorder.invoke(Process::Client(LAST), None, HASH, &HashOf { member: ETCD.to_owned() });
    match twin.hash(hashed.revision, hashed.compact_revision).await {
        Ok(hash) => pending.ok(&hash),
        Err(error) => pending.fail(format!("{error:#}")),
    }
}
