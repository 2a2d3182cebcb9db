//! A ready queue through which one task serves many sources. A waiting source costs only a waker, not a future.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use tokio::time::{Instant, Sleep, sleep_until};

/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 256;

/// A FIFO queue of ready items, with a timer for delayed ones. An item that is pushed twice is returned twice.
pub(crate) struct ReadyQueue<T> {
    ready: Arc<LockedQueue<T>>,
    delayed: BinaryHeap<Reverse<(Instant, T)>>,
    /// Set for the earliest item of `delayed`.
    timer: Option<Pin<Box<Sleep>>>,
}

struct LockedQueue<T>(Mutex<QueueState<T>>);

struct QueueState<T> {
    items: VecDeque<T>,
    /// The waker of the task, while it waits for an item.
    task: Option<Waker>,
}

impl<T> LockedQueue<T> {
    fn lock(&self) -> MutexGuard<'_, QueueState<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct ItemWaker<T>(T, Arc<LockedQueue<T>>);

impl<T: Copy> Wake for ItemWaker<T> {
    fn wake(self: Arc<Self>) {
        let mut state = self.1.lock();
        state.items.push_back(self.0);
        let task = state.task.take();
        drop(state);
        task.into_iter().for_each(Waker::wake);
    }
}

impl<T: Copy + Ord + Send + Sync + 'static> ReadyQueue<T> {
    pub fn new(first: impl Into<VecDeque<T>>) -> Self {
        Self {
            ready: Arc::new(LockedQueue(Mutex::new(QueueState { items: first.into(), task: None }))),
            delayed: BinaryHeap::new(),
            timer: None,
        }
    }

    /// Returns a waker that pushes `item`, from any thread.
    pub fn waker(&self, item: T) -> Waker {
        Arc::new(ItemWaker(item, self.ready.clone())).into()
    }

    /// Pushes `item` without waking the task, which keeps polling until it gets `Pending`.
    pub fn push(&self, item: T) {
        self.ready.lock().items.push_back(item);
    }

    /// Pushes `item` once `time` has come.
    pub fn push_at(&mut self, time: Instant, item: T) {
        self.delayed.push(Reverse((time, item)));
    }

    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<T> {
        self.push_due_items(context);
        let mut state = self.ready.lock();
        if let Some(item) = state.items.pop_front() {
            return Poll::Ready(item);
        }
        state.items.shrink_to(IDLE_CAPACITY);
        if !state.task.as_ref().is_some_and(|task| task.will_wake(context.waker())) {
            state.task = Some(context.waker().clone());
        }
        Poll::Pending
    }

    fn push_due_items(&mut self, context: &mut Context<'_>) {
        while let Some(&Reverse((time, _))) = self.delayed.peek() {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(time)));
            if timer.deadline() != time {
                timer.as_mut().reset(time);
            }
            if timer.as_mut().poll(context).is_pending() {
                return;
            }
            let mut state = self.ready.lock();
            while let Some(&Reverse((_, item))) = self.delayed.peek().filter(|Reverse((due, _))| *due <= time) {
                state.items.push_back(item);
                self.delayed.pop();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::time::Duration;

    const SECOND: Duration = Duration::from_secs(1);

    async fn next(queue: &mut ReadyQueue<char>) -> char {
        poll_fn(|context| queue.poll_next(context)).await
    }

    #[tokio::test(start_paused = true)]
    async fn items_are_returned_in_time_order_and_wake_the_task() {
        let (mut queue, started) = (ReadyQueue::new(['a']), Instant::now());
        queue.push_at(started + SECOND * 3, 'f');
        queue.push('b');
        assert_eq!([next(&mut queue).await, next(&mut queue).await], ['a', 'b']);
        // These are earlier than the item that the timer is set for.
        ['c', 'd'].into_iter().for_each(|item| queue.push_at(started + SECOND, item));
        let waker = queue.waker('e');
        let _task = tokio::spawn(async move {
            sleep_until(started + SECOND * 2).await;
            waker.wake();
        });
        for (item, seconds) in [('c', 1), ('d', 1), ('e', 2), ('f', 3)] {
            assert_eq!((next(&mut queue).await, started.elapsed()), (item, SECOND * seconds));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_item_does_not_starve_the_others() {
        let mut queue = ReadyQueue::new(['a']);
        queue.push_at(Instant::now() + SECOND, 'c');
        queue.waker('b').wake();
        let mut served = String::new();
        while served.len() < 6 {
            let item = next(&mut queue).await;
            served.push(item);
            if item == 'a' {
                queue.push(item);
            }
            tokio::time::advance(SECOND / 2).await;
        }
        assert_eq!(served, "abacaa");
    }
}
