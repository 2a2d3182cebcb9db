//! The environment of a member: tasks, blocking work, random numbers and the wall clock.
//!
//! In production these are tokio, threads and the operating system. The simulation runs many members on one thread, each on a [`Host`]:
//! tasks belong to the host and die with it, blocking work runs inline, and random numbers and the clock are deterministic. A thread-local
//! tells which applies, so both share one code path.

use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, OptionalSend};
use parking_lot::Mutex;
use std::cell::RefCell;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinError, JoinHandle};
use tokio::time::Instant;

/// Task handles that may accumulate before finished ones are pruned.
const MIN_TASKS_BEFORE_PRUNE: usize = 64;
/// The initial time of a simulated wall clock, in 2025.
const EPOCH_MS: i64 = 1_750_000_000_000;
/// The increment of the SplitMix64 generator.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

thread_local! {
    static CURRENT: RefCell<Option<Host>> = const { RefCell::new(None) };
}

/// A simulated machine. Clones share it. A crashed one stays dead; a restart creates a new one.
#[derive(Clone)]
pub struct Host {
    inner: Arc<Inner>,
}

struct Inner {
    rng: AtomicU64,
    dead: AtomicBool,
    frozen: AtomicBool,
    /// Task polls until it loses power; 0 for never.
    crash_countdown: AtomicU64,
    died: Notify,
    tasks: Mutex<Tasks>,
    /// Tasks that were woken while the host was frozen.
    frozen_wakers: Mutex<Vec<Waker>>,
    started: Instant,
    clock_ms: AtomicI64,
    yield_rate: AtomicU32,
    disk_ms: AtomicU32,
}

#[derive(Default)]
struct Tasks {
    handles: Vec<AbortHandle>,
    /// The length at which finished handles are pruned.
    prune_at: usize,
}

impl Host {
    /// A running machine with its own random number generator.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let inner = Inner {
            rng: AtomicU64::new(seed),
            dead: AtomicBool::new(false),
            frozen: AtomicBool::new(false),
            crash_countdown: AtomicU64::new(0),
            died: Notify::new(),
            tasks: Mutex::new(Tasks { handles: Vec::new(), prune_at: MIN_TASKS_BEFORE_PRUNE }),
            frozen_wakers: Mutex::default(),
            started: Instant::now(),
            clock_ms: AtomicI64::new(0),
            yield_rate: AtomicU32::new(0),
            disk_ms: AtomicU32::new(0),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The simulated machine of the calling task, if any.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Spawns a task that is aborted when this machine crashes.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let task = tokio::spawn(OnHost { host: self.clone(), future: Some(Box::pin(future)) });
        if self.is_dead() {
            task.abort();
        }
        let mut tasks = self.inner.tasks.lock();
        if tasks.handles.len() >= tasks.prune_at {
            tasks.handles.retain(|handle| !handle.is_finished());
            tasks.prune_at = tasks.handles.len() * 2 + MIN_TASKS_BEFORE_PRUNE;
        }
        tasks.handles.push(task.abort_handle());
        task
    }

    /// Whether it is the same machine.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// The next number from its generator.
    #[must_use]
    pub fn next_random(&self) -> u64 {
        let seed = self.inner.rng.fetch_add(GAMMA, Ordering::Relaxed).wrapping_add(GAMMA);
        let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Cuts the power: none of its tasks is polled again.
    pub fn crash(&self) {
        self.die();
        for task in std::mem::take(&mut self.inner.tasks.lock().handles) {
            task.abort();
        }
    }

    /// Cuts the power after this many task polls; 0 cancels that.
    pub fn crash_in(&self, steps: u64) {
        self.inner.crash_countdown.store(steps, Ordering::Relaxed);
    }

    /// Whether it has crashed.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.inner.dead.load(Ordering::Relaxed)
    }

    /// Returns once it has crashed.
    pub async fn died(&self) {
        while !self.is_dead() {
            self.inner.died.notified().await;
        }
    }

    /// Suspends all of its tasks, like a paused virtual machine.
    pub fn freeze(&self) {
        self.inner.frozen.store(true, Ordering::Relaxed);
    }

    /// Resumes a frozen machine.
    pub fn thaw(&self) {
        self.inner.frozen.store(false, Ordering::Relaxed);
        for waker in std::mem::take(&mut *self.inner.frozen_wakers.lock()) {
            waker.wake();
        }
    }

    /// Moves its wall clock.
    pub fn jump_clock(&self, by_ms: i64) {
        self.inner.clock_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// How many of 1,000 task polls first yield to other tasks.
    pub fn set_yield_rate(&self, of_thousand: u32) {
        self.inner.yield_rate.store(of_thousand, Ordering::Relaxed);
    }

    /// The maximum latency of one disk operation, in milliseconds.
    pub fn set_disk_ms(&self, max_ms: u32) {
        self.inner.disk_ms.store(max_ms, Ordering::Relaxed);
    }

    fn die(&self) {
        self.inner.dead.store(true, Ordering::Relaxed);
        self.inner.died.notify_waiters();
    }

    /// Whether a task may be polled now. If not, it is woken when it may.
    fn may_poll(&self, context: &Context<'_>) -> bool {
        let inner = &self.inner;
        if self.is_dead() {
            return false;
        }
        if inner.frozen.load(Ordering::Relaxed) {
            inner.frozen_wakers.lock().push(context.waker().clone());
            return false;
        }
        let crash_countdown = inner.crash_countdown.load(Ordering::Relaxed);
        if crash_countdown > 0 {
            inner.crash_countdown.store(crash_countdown - 1, Ordering::Relaxed);
            if crash_countdown == 1 {
                self.die();
                return false;
            }
        }
        let yield_rate = inner.yield_rate.load(Ordering::Relaxed);
        if yield_rate > 0 && self.next_random() % 1000 < u64::from(yield_rate) {
            context.waker().wake_by_ref();
            return false;
        }
        true
    }

    fn enter(&self) -> Entered {
        Entered { before: CURRENT.replace(Some(self.clone())) }
    }

    async fn disk_pause(&self) {
        let max_ms = self.inner.disk_ms.load(Ordering::Relaxed);
        if max_ms > 0 && self.next_random().is_multiple_of(2) {
            tokio::time::sleep(Duration::from_millis(self.next_random() % (u64::from(max_ms) + 1))).await;
        }
    }
}

/// Restores the previous current host when dropped.
struct Entered {
    before: Option<Host>,
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.before.take());
    }
}

/// A task of a simulated machine.
struct OnHost<F: Future> {
    host: Host,
    future: Option<Pin<Box<F>>>,
}

impl<F: Future> Future for OnHost<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if !self.host.may_poll(context) {
            return Poll::Pending;
        }
        let _entered = self.host.enter();
        match &mut self.future {
            Some(future) => future.as_mut().poll(context),
            None => Poll::Pending,
        }
    }
}

impl<F: Future> Drop for OnHost<F> {
    fn drop(&mut self) {
        let _entered = self.host.enter();
        self.future = None;
    }
}

/// Spawns a task on the caller's runtime or simulated host.
pub(crate) fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    match Host::current() {
        None => tokio::spawn(future),
        Some(host) => host.spawn(future),
    }
}

/// Runs blocking work off the runtime's threads.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    match Host::current() {
        None => tokio::task::spawn_blocking(work).await,
        Some(host) => {
            host.disk_pause().await;
            Ok(work())
        }
    }
}

/// [`blocking`] for I/O. A panic or cancellation becomes an I/O error.
pub(crate) async fn blocking_io<T: Send + 'static>(work: impl FnOnce() -> std::io::Result<T> + Send + 'static) -> std::io::Result<T> {
    blocking(work).await.map_err(std::io::Error::other)?
}

/// Sleeps the calling thread to throttle background work. Does nothing in the simulation.
#[allow(clippy::disallowed_methods)] // only called on background threads
pub fn throttle_sleep(time: Duration) {
    if Host::current().is_none() {
        std::thread::sleep(time);
    }
}

/// Adds the latency of a simulated disk. Does nothing in production.
pub(crate) async fn disk_pause() {
    if let Some(host) = Host::current() {
        host.disk_pause().await;
    }
}

/// A random number.
pub(crate) fn random() -> u64 {
    Host::current().map_or_else(rand::random, |host| host.next_random())
}

/// Milliseconds since 1970, by the wall clock.
pub(crate) fn wall_ms() -> u64 {
    let ms = match Host::current() {
        None => SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| i64::try_from(since.as_millis()).unwrap_or(i64::MAX)),
        Some(host) => {
            let since = i64::try_from(host.inner.started.elapsed().as_millis()).unwrap_or(i64::MAX);
            EPOCH_MS.saturating_add(since).saturating_add(host.inner.clock_ms.load(Ordering::Relaxed))
        }
    };
    u64::try_from(ms).unwrap_or(0)
}

/// The random number generator that openraft uses.
pub(crate) struct HostRng;

impl rand_core::TryRng for HostRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((random() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(random())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&random().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

/// openraft's async runtime: tokio, through the host.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

type Tokio<T> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = Tokio<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = HostRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> HostRng {
        HostRng
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        blocking(work).await.map_err(io::Error::other)
    }
}
