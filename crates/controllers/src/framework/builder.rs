//! Wires a controller: which informers it reads, which changes queue which keys, and what reconciles a key.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use kube::Resource;
use parking_lot::Mutex;
use tricorn_client::{Change, Index, Informer, Key, Kind, Next, Queue, RequestError, Subscription};

use super::owners::controller_keys;
use super::pacer::Pacer;
use super::{Context, ControllerError};

/// Keys that a controller reconciles at a time, unless it says otherwise.
const DEFAULT_WORKERS: usize = 4;

type IsIdle = dyn Fn() -> bool + Send + Sync;

/// Tells whether the controllers have work to do, so that a test can wait until they have none.
#[derive(Clone, Default)]
pub(super) struct Activity(Arc<Mutex<Vec<Weak<IsIdle>>>>);

impl Activity {
    /// Consults `is_idle` for as long as the result is kept.
    fn track(&self, is_idle: impl Fn() -> bool + Send + Sync + 'static) -> Arc<IsIdle> {
        let (is_idle, mut all): (Arc<IsIdle>, _) = (Arc::new(is_idle), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&is_idle));
        is_idle
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.0.lock().iter().filter_map(Weak::upgrade).all(|is_idle| is_idle())
    }
}

/// A controller with one queue of keys of type `Q`. Nothing runs until [`Builder::reconcile`].
pub(crate) struct Builder<Q = Key> {
    context: Context,
    queue: Queue<Q>,
    workers: usize,
    syncs: Vec<BoxFuture<'static, ()>>,
    handlers: Vec<Box<dyn FnOnce() -> Subscription + Send>>,
    tasks: Vec<BoxFuture<'static, ()>>,
    starting: Arc<IsIdle>,
    /// Set before the first reconcile.
    has_started: Arc<AtomicBool>,
}

impl<Q: Clone + Eq + Hash + Debug + Display + Send + Sync + 'static> Builder<Q> {
    /// `queue` is the name in metrics and logs.
    pub(crate) fn new(context: &Context, queue: &'static str) -> Self {
        Self {
            context: context.clone(),
            queue: Queue::with_clock(queue, context.clock.clone()),
            workers: DEFAULT_WORKERS,
            syncs: Vec::new(),
            handlers: Vec::new(),
            tasks: Vec::new(),
            starting: context.activity.track(|| false),
            has_started: Arc::default(),
        }
    }

    /// Sets how many keys are reconciled at a time.
    pub(crate) fn workers(self, workers: usize) -> Self {
        Self { workers, ..self }
    }

    /// The controller's queue.
    pub(crate) fn queue(&self) -> Queue<Q> {
        self.queue.clone()
    }

    /// The informer of `K`, which is synced before the first reconcile. Its changes queue nothing.
    pub(crate) fn reads<K: Kind>(&mut self) -> Informer<K> {
        let informer = self.context.informers.of();
        self.await_sync(&informer);
        informer
    }

    /// Like [`Builder::reads`], with an index.
    pub(crate) fn index<K: Kind>(&mut self, function: impl Fn(&K) -> Vec<String> + Send + Sync + 'static) -> Index<K> {
        self.reads().index(function)
    }

    /// Calls `handler` for each change in `informer`, starting with `Added` for each existing object once all caches have synced.
    pub(crate) fn on_change<K: Resource + Send + Sync + 'static>(
        &mut self,
        informer: &Informer<K>,
        handler: impl Fn(&Change<K>, &Queue<Q>) + Send + Sync + 'static,
    ) {
        self.await_sync(informer);
        self.on_change_if_served(informer, handler);
    }

    /// Like [`Builder::on_change`], but the controller does not wait for `informer`, whose resource the API server may not serve.
    pub(crate) fn on_change_if_served<K: Resource + Send + Sync + 'static>(
        &mut self,
        informer: &Informer<K>,
        handler: impl Fn(&Change<K>, &Queue<Q>) + Send + Sync + 'static,
    ) {
        let (informer, queue) = (informer.clone(), self.queue());
        self.handlers.push(Box::new(move || informer.subscribe(move |change| handler(change, &queue))));
    }

    /// Like [`Builder::on_change`], but not for the objects that exist at the start, when every key must be queued by another handler.
    pub(crate) fn on_later_change<K: Resource + Send + Sync + 'static>(
        &mut self,
        informer: &Informer<K>,
        handler: impl Fn(&Change<K>, &Queue<Q>) + Send + Sync + 'static,
    ) {
        let has_started = self.has_started.clone();
        self.on_change(informer, move |change, queue| {
            if has_started.load(Ordering::SeqCst) {
                handler(change, queue);
            }
        });
    }

    /// Runs `task` alongside the workers, from when the caches have synced until it or the controller ends.
    pub(crate) fn task(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(task.boxed());
    }

    fn await_sync<K: Resource + Send + Sync + 'static>(&mut self, informer: &Informer<K>) {
        let informer = informer.clone();
        self.syncs.push(async move { informer.synced().await }.boxed());
    }

    /// Waits for the caches, attaches the handlers and calls `reconcile` for each queued key until shutdown.
    /// A key whose reconcile fails or panics is retried with back-off. The queue logs errors that a stale cache explains (a conflict,
    /// an object that is gone or already exists) at debug level, and warns only if they persist, so `reconcile` can simply return them.
    pub(crate) async fn reconcile<S, R>(self, state: Arc<S>, reconcile: impl Fn(Arc<S>, Q) -> R) -> Result<(), ControllerError>
    where
        R: Future<Output = Result<Next, RequestError>> + Send + 'static,
    {
        let Self { context, queue, workers, syncs, handlers, tasks, starting, has_started } = self;
        if context.shutdown.run_until_cancelled(join_all(syncs)).await.is_none() {
            return Ok(());
        }
        let _subscriptions: Vec<Subscription> = handlers.into_iter().map(|attach| attach()).collect();
        has_started.store(true, Ordering::SeqCst);
        // Most objects are already right, so a new leader handles changes before it has checked them all.
        queue.defer_waiting();
        let tracked = queue.clone();
        let _running = context.activity.track(move || tracked.is_idle());
        drop(starting);
        let working = queue.run(workers, context.shutdown.clone(), move |key| reconcile(state.clone(), key));
        tokio::join!(working, context.shutdown.run_until_cancelled(join_all(tasks)));
        Ok(())
    }
}

impl Builder {
    /// Spaces out the syncs of this controller's keys.
    pub(crate) fn pacer(&self) -> Pacer {
        Pacer(self.queue())
    }

    /// The informer of `K`. Each change queues the object's own key, and a change of its spec does not wait for the [`Pacer`].
    pub(crate) fn watches<K: Kind>(&mut self) -> Informer<K> {
        let informer = self.context.informers.of::<K>();
        self.on_change(&informer, |change, queue| {
            let object = change.latest().as_ref();
            if change.old().is_some_and(|old| old.meta().generation == object.meta().generation) {
                queue.add(Key::of(object));
            } else {
                queue.add_urgent(Key::of(object));
            }
        });
        informer
    }

    /// The informer of `K`. Each change queues the object's controller and its former one, if they are of `owner_kind`.
    pub(crate) fn owns<K: Kind>(&mut self, owner_kind: &'static str) -> Informer<K> {
        let informer = self.context.informers.of::<K>();
        self.on_change(&informer, move |change, queue| controller_keys(owner_kind, change).for_each(|key| queue.add(key)));
        informer
    }
}
