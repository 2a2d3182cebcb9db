//! Whose turn it is, among many that one task serves. None of them is a future of its own: who waits costs a waker.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use tokio::time::{Instant, Sleep, sleep_until};

/// Turns that an empty line keeps room for.
const USUAL: usize = 256;

/// Those who have something to do, first come, first served. Who is put in twice has two turns.
pub(crate) struct Turns<T> {
    line: Arc<Line<T>>,
    later: BinaryHeap<Reverse<(Instant, T)>>,
    /// For the first of `later`.
    timer: Option<Pin<Box<Sleep>>>,
}

struct Line<T>(Mutex<Waiting<T>>);

struct Waiting<T> {
    turns: VecDeque<T>,
    /// Of the task, if it has found nobody.
    task: Option<Waker>,
}

impl<T> Line<T> {
    fn lock(&self) -> MutexGuard<'_, Waiting<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Bell<T>(T, Arc<Line<T>>);

impl<T: Copy> Wake for Bell<T> {
    fn wake(self: Arc<Self>) {
        let mut waiting = self.1.lock();
        waiting.turns.push_back(self.0);
        let task = waiting.task.take();
        drop(waiting);
        task.into_iter().for_each(Waker::wake);
    }
}

impl<T: Copy + Ord + Send + Sync + 'static> Turns<T> {
    pub fn new(first: impl Into<VecDeque<T>>) -> Self {
        Self { line: Arc::new(Line(Mutex::new(Waiting { turns: first.into(), task: None }))), later: BinaryHeap::new(), timer: None }
    }

    /// What gives `who` a turn, from any thread.
    pub fn waker(&self, who: T) -> Waker {
        Arc::new(Bell(who, self.line.clone())).into()
    }

    /// Gives `who` a turn. This wakes nobody: the task goes on asking until it is told to wait.
    pub fn push(&self, who: T) {
        self.line.lock().turns.push_back(who);
    }

    /// The same, not before `time`.
    pub fn push_at(&mut self, time: Instant, who: T) {
        self.later.push(Reverse((time, who)));
    }

    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<T> {
        self.admit_those_due(context);
        let mut waiting = self.line.lock();
        if let Some(who) = waiting.turns.pop_front() {
            return Poll::Ready(who);
        }
        waiting.turns.shrink_to(USUAL);
        if !waiting.task.as_ref().is_some_and(|task| task.will_wake(context.waker())) {
            waiting.task = Some(context.waker().clone());
        }
        Poll::Pending
    }

    fn admit_those_due(&mut self, context: &mut Context<'_>) {
        while let Some(&Reverse((time, _))) = self.later.peek() {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(time)));
            if timer.deadline() != time {
                timer.as_mut().reset(time);
            }
            if timer.as_mut().poll(context).is_pending() {
                return;
            }
            let mut waiting = self.line.lock();
            while let Some(&Reverse((_, who))) = self.later.peek().filter(|Reverse((its, _))| *its <= time) {
                waiting.turns.push_back(who);
                self.later.pop();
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

    async fn next(turns: &mut Turns<char>) -> char {
        poll_fn(|context| turns.poll_next(context)).await
    }

    #[tokio::test(start_paused = true)]
    async fn turns_come_in_the_order_of_their_times_and_wake_the_task() {
        let (mut turns, begun) = (Turns::new(['a']), Instant::now());
        turns.push_at(begun + SECOND * 3, 'f');
        turns.push('b');
        assert_eq!([next(&mut turns).await, next(&mut turns).await], ['a', 'b']);
        // Before the one that the timer is set for.
        ['c', 'd'].into_iter().for_each(|who| turns.push_at(begun + SECOND, who));
        let waker = turns.waker('e');
        let _bell = tokio::spawn(async move {
            sleep_until(begun + SECOND * 2).await;
            waker.wake();
        });
        for (who, seconds) in [('c', 1), ('d', 1), ('e', 2), ('f', 3)] {
            assert_eq!((next(&mut turns).await, begun.elapsed()), (who, SECOND * seconds));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_always_has_more_to_do_keeps_nobody_from_a_turn() {
        let mut turns = Turns::new(['a']);
        turns.push_at(Instant::now() + SECOND, 'c');
        turns.waker('b').wake();
        let mut served = String::new();
        while served.len() < 6 {
            let who = next(&mut turns).await;
            served.push(who);
            if who == 'a' {
                turns.push(who);
            }
            tokio::time::advance(SECOND / 2).await;
        }
        assert_eq!(served, "abacaa");
    }
}
