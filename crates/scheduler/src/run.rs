//! The scheduling loop. It is the only owner of the scheduler's state, so it takes no lock, and it never waits for an API request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use kube::Client;
use rand::RngExt;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tricorn_client::{Change, Informers, Kind, Objects, Recorder, catch_panic};

use crate::SCHEDULER_NAME;
use crate::actions::Executor;
use crate::cache::{Delta, PodInfo};
use crate::config::Config;
use crate::framework::TieBreak;
use crate::metrics::{self, PendingGauges};
use crate::scheduler::{Outcome, Scheduler, Update};

/// No further pod is scheduled while this many actions are running. The store commits concurrent bindings together.
const MAX_CONCURRENT_ACTIONS: usize = 128;
/// How long pods are scheduled before other tasks get a turn. With one pod for each turn, busy controllers would create them faster.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// What the scheduler needs from the process that runs it.
#[derive(Clone)]
pub struct Context {
    /// The profiles and extenders.
    pub config: Arc<Config>,
    /// The API client, with the scheduler's identity.
    pub client: Client,
    /// The shared informers.
    pub informers: Informers,
    /// Records events.
    pub recorder: Recorder,
    /// Cancelled to stop the scheduler.
    pub shutdown: CancellationToken,
}

/// Schedules pods until `context.shutdown` is cancelled.
pub fn run(context: Context) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Context { config, client, informers, recorder, shutdown } = context;
        let executor = Arc::new(Executor { config, api: Objects::new(client, SCHEDULER_NAME), recorder });
        let mut tasks = JoinSet::new();
        shutdown
            .run_until_cancelled(async {
                // An informer's handler must neither wait nor drop a change, so the channel has no bound. The loop empties it before each
                // cycle, so it holds no more than the changes of one cycle.
                let (sender, updates) = mpsc::unbounded_channel();
                subscribe_all(&informers, &sender).await;
                schedule(updates, &executor, &mut tasks).await;
            })
            .await;
        tasks.shutdown().await;
    })
}

/// Returns once every existing object has been sent.
async fn subscribe_all(informers: &Informers, sender: &UnboundedSender<Update>) {
    let subscriptions = [
        subscribe(informers, sender, Update::Node),
        subscribe(informers, sender, Update::Namespace),
        subscribe(informers, sender, Update::Pod),
        subscribe(informers, sender, Update::Claim),
        subscribe(informers, sender, Update::Volume),
        subscribe(informers, sender, Update::StorageClass),
        subscribe(informers, sender, Update::CsiNode),
        subscribe(informers, sender, Update::CsiDriver),
        subscribe(informers, sender, Update::StorageCapacity),
        subscribe(informers, sender, Update::Attachment),
        subscribe(informers, sender, Update::DeviceClass),
        subscribe(informers, sender, Update::ResourceSlice),
        subscribe(informers, sender, Update::ResourceClaim),
        subscribe(informers, sender, Update::DeviceTaintRule),
        subscribe(informers, sender, Update::Budget),
        subscribe(informers, sender, Update::Service),
        subscribe(informers, sender, Update::ReplicaSet),
        subscribe(informers, sender, Update::ReplicationController),
        subscribe(informers, sender, Update::StatefulSet),
    ];
    // Subscribing only after all lists have arrived keeps the channel from growing while one of them fails.
    futures::future::join_all(subscriptions).await.into_iter().for_each(|subscribe| subscribe());
}

type Subscribe = Box<dyn FnOnce() + Send>;

/// Starts the informer of a kind. Once it has synced, the result is the function that connects it to the channel.
fn subscribe<K: Kind>(
    informers: &Informers,
    sender: &UnboundedSender<Update>,
    wrap: fn(Delta<K>) -> Update,
) -> BoxFuture<'static, Subscribe> {
    let (informer, sender) = (informers.of::<K>(), sender.clone());
    let send = move |change: &Change<K>| {
        // This fails only during shutdown.
        let _ = sender.send(wrap(Delta { object: change.latest().clone(), deleted: matches!(change, Change::Deleted(_)) }));
    };
    Box::pin(async move {
        informer.synced().await;
        Box::new(move || informer.on_change(send)) as Subscribe
    })
}

async fn schedule(mut updates: UnboundedReceiver<Update>, executor: &Arc<Executor>, tasks: &mut JoinSet<(Arc<PodInfo>, Outcome)>) {
    let mut scheduler = Scheduler::new(executor.config.clone());
    let pending = PendingGauges::new();
    let mut existing = Vec::new();
    for _ in 0..updates.len() {
        existing.extend(updates.try_recv().ok());
    }
    scheduler.load(existing, Instant::now());
    let mut used = Duration::ZERO;
    loop {
        for _ in 0..updates.len() {
            let Ok(update) = updates.try_recv() else { break };
            scheduler.apply(update, Instant::now());
        }
        while let Some(joined) = tasks.try_join_next() {
            finish(&mut scheduler, joined);
        }
        let has_capacity = tasks.len() < MAX_CONCURRENT_ACTIONS;
        let tie_break = TieBreak { start: rand::rng().random_range(0..usize::MAX), random: rand::rng().random_range(0..usize::MAX) };
        let now = Instant::now();
        let next = has_capacity.then(|| scheduler.next_action(tie_break, now)).flatten();
        pending.set(scheduler.queue().pending());
        if let Some((pod, action)) = next {
            let attempt = scheduler.queue().last_attempt(&pod.key);
            // An action that follows PreBind or an extender's answer belongs to an earlier cycle.
            metrics::record_action(&action, attempt.is_some_and(|attempt| attempt.started == now).then(|| now.elapsed()));
            let executor = executor.clone();
            tasks.spawn(async move {
                let outcome = catch_panic("scheduler", executor.execute(&pod, action)).await.unwrap_or(Outcome::Failed);
                if let Some(attempt) = attempt {
                    metrics::record_outcome(pod.scheduler_name(), attempt, &outcome, Instant::now());
                }
                (pod, outcome)
            });
            used += now.elapsed();
            if used >= TIME_SLICE {
                used = Duration::ZERO;
                tokio::task::yield_now().await;
            }
            continue;
        }
        if has_capacity && scheduler.end_one_backoff() {
            continue;
        }
        let timer = scheduler.next_timer().filter(|_| has_capacity).unwrap_or_else(|| Instant::now() + Duration::from_hours(1));
        tokio::select! {
            Some(update) = updates.recv() => scheduler.apply(update, Instant::now()),
            Some(joined) = tasks.join_next() => finish(&mut scheduler, joined),
            () = tokio::time::sleep_until(timer.into()) => {}
        }
    }
}

fn finish(scheduler: &mut Scheduler, joined: Result<(Arc<PodInfo>, Outcome), JoinError>) {
    // Tasks catch their panics and are aborted only at shutdown, so joining does not fail.
    if let Ok((pod, outcome)) = joined {
        scheduler.finish(&pod, outcome, Instant::now());
    }
}
