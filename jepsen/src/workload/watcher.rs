//! Watchers that follow a key range for the whole run, moving from member to member, and record every message. At the end each member must
//! deliver the latest changes again.

use crate::check::watch::FINAL_WATCH;
use crate::history::{Process, Recorder};
use crate::kv::{Range, Request, Watch, WatchMessage, WatchResult};
use crate::target::{Client, Failure, System, watch_message};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;

/// The first process number for watchers, far above those of clients.
const FIRST_PROCESS: u64 = 1_000_000;
/// A watcher moves to the next member after this long.
const MEMBER_DURATION: Duration = Duration::from_secs(5);
/// How often a watcher asks for progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a watcher gets to catch up at the end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_MESSAGES: usize = 100_000;
/// The number of revisions that the final watch requests. They are never compacted.
const FINAL_REVISIONS: i64 = 20;
/// The timeout of the final watch. It exceeds the checker's bound, so a stalled watch is reported.
const FINAL_WATCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs one watcher per member on `range` until `stop`. Every second watcher requests `prev_kv`.
pub async fn follow_from_each(system: Arc<dyn System>, recorder: Recorder, range: (&str, &str), stop: CancellationToken) {
    let watchers =
        (0..system.names().len()).map(|number| follow(system.clone(), recorder.clone(), number, range, number % 2 == 0, stop.clone()));
    futures::future::join_all(watchers).await;
    let clients = system.names().into_iter().filter_map(|name| system.member(&name));
    futures::future::join_all(clients.enumerate().map(|(number, client)| final_watch(client, &recorder, number, range))).await;
}

/// Watches the latest changes on a member again. All faults and writes have stopped, so a member that does not deliver them has stalled.
async fn final_watch(client: Client, recorder: &Recorder, number: usize, range: (&str, &str)) {
    let Ok(now) = client.execute(&Request::Range(Range { key: range.0.into(), ..Default::default() })).await else { return };
    let from = (now.revision - FINAL_REVISIONS).max(1);
    // A healthy connection may break once, but not three times in a row.
    for attempt in ["a look", "another look", FINAL_WATCH] {
        let watch = Watch {
            key: range.0.into(),
            end: Some(range.1.into()),
            from,
            prev_kv: false,
            watcher: format!("{attempt} at {}", client.node),
        };
        let pending = recorder.invoke(Process::Client(FIRST_PROCESS + number as u64), Some(&client.node), "watch", &watch);
        match listen(&client, &watch, recorder, tokio::time::sleep(FINAL_WATCH_TIMEOUT), now.revision).await {
            Ok(watched) if watched.error.is_none() => return pending.ok(&watched),
            Ok(watched) => pending.ok(&watched),
            Err(failure) => pending.fail(failure.to_string()),
        }
    }
}

/// Follows the keys of `range` until `stop`.
async fn follow(system: Arc<dyn System>, recorder: Recorder, number: usize, range: (&str, &str), prev_kv: bool, stop: CancellationToken) {
    let (watcher, process) = (format!("w{number}"), Process::Client(FIRST_PROCESS + number as u64));
    let mut from = 0;
    let mut turn = number;
    while !stop.is_cancelled() {
        let names = system.names();
        let Some(client) = system.member(&names[turn % names.len()]) else { return };
        turn += 1;
        let watch = Watch { key: range.0.into(), end: Some(range.1.into()), from, prev_kv, watcher: watcher.clone() };
        let pending = recorder.invoke(process, Some(&client.node), "watch", &watch);
        let closing = async {
            tokio::select! {
                () = tokio::time::sleep(MEMBER_DURATION) => {}
                () = stop_after_drain(&stop) => {}
            }
        };
        match listen(&client, &watch, &recorder, closing, i64::MAX).await {
            Ok(watched) => {
                from = next(from, &watched);
                pending.ok(&watched);
            }
            Err(failure) => {
                pending.fail(failure.to_string());
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// The start revision of the next watch: after the last event, or at the compacted revision.
fn next(from: i64, watched: &WatchResult) -> i64 {
    let mut next = if from == 0 && watched.created_at > 0 { watched.created_at + 1 } else { from };
    for message in &watched.messages {
        let after_events = message.events.iter().map(|event| event.kv.mod_revision + 1).max().unwrap_or(0);
        next = next.max(after_events).max(message.compact_revision);
    }
    next
}

/// The revision through which a message confirms delivery.
fn delivered_through(message: &WatchMessage) -> i64 {
    message.events.iter().map(|event| event.kv.mod_revision).max().unwrap_or(message.revision)
}

/// Receives messages until `stop` completes or revision `until` has been delivered.
async fn listen(
    client: &Client,
    watch: &Watch,
    recorder: &Recorder,
    closing: impl Future<Output = ()>,
    until: i64,
) -> Result<WatchResult, Failure> {
    let (sender, requests) = mpsc::channel(8);
    let create = pb::WatchCreateRequest {
        key: watch.key.clone().into(),
        range_end: watch.end.clone().unwrap_or_default().into(),
        start_revision: watch.from,
        prev_kv: watch.prev_kv,
        progress_notify: true,
        ..Default::default()
    };
    let gone = || Failure::Definite("the stream has ended".into());
    let request = |union| pb::WatchRequest { request_union: Some(union) };
    sender.send(request(RequestUnion::CreateRequest(create))).await.map_err(|_| gone())?;
    let mut replies = client.watch(ReceiverStream::new(requests)).await?;
    let mut watched = WatchResult::default();
    tokio::pin!(closing);
    let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
    let (mut created, mut left) = (false, false);
    loop {
        let reply = tokio::select! {
            reply = replies.message() => reply,
            () = &mut closing => {
                left = true;
                break;
            }
            _ = progress.tick(), if created => {
                // A full queue already holds a progress request.
                let _full = sender.try_send(request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
                continue;
            }
        };
        match reply {
            Ok(Some(reply)) if reply.created && !reply.canceled => {
                created = true;
                watched.created_at = reply.header.as_ref().map_or(0, |header| header.revision);
            }
            Ok(Some(reply)) => {
                if reply.canceled {
                    watched.error = Some(reply.cancel_reason.clone());
                }
                let message: WatchMessage = watch_message(&reply, recorder.now());
                let all = delivered_through(&message) >= until;
                watched.messages.push(message);
                if reply.canceled || all || watched.messages.len() >= MAX_MESSAGES {
                    break;
                }
            }
            Ok(None) => {
                watched.error = Some("the stream ended".into());
                break;
            }
            Err(status) => {
                watched.error = Some(status.message().to_owned());
                break;
            }
        }
    }
    // A watch that was never confirmed is recorded as empty, so that the checker can report the stall.
    if created || left || watched.messages.iter().any(|message| message.compact_revision > 0) { Ok(watched) } else { Err(gone()) }
}

async fn stop_after_drain(stop: &CancellationToken) {
    stop.cancelled().await;
    tokio::time::sleep(DRAIN_TIMEOUT).await;
}
