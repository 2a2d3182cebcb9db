//! Group commit: decides when the leader sends its next batch. All counts are commands, local or forwarded.
//!
//! A log entry costs about as much for one command as for a hundred: messages, fsyncs and wakeups on every member. Closed-loop clients send
//! their next request soon after a response. A batch that leaves without them splits them up, and they then need two or three entries for
//! each round instead of one. So a batch waits for them as long as they keep arriving.
//!
//! Open-loop clients keep arriving too, and waiting for them only adds latency. They are recognized by arriving at the same rate while a
//! batch is in flight as while one waits; batches then rarely wait. If most writes are alone, waiting is not even tried, because each
//! attempt would delay one of few writes and raise the 99th percentile.

use std::time::Duration;
use tokio::time::Instant;

/// Commands in a full batch.
pub(crate) const MAX_BATCH_COMMANDS: usize = 1024;
/// The longest wait for the first command, however long the last batch took.
const MAX_ROUND: Duration = Duration::from_millis(10);
/// The longest total wait, in rounds.
const MAX_WAIT_ROUNDS: u32 = 2;
/// Beyond half a round, wait only this many times as long as the first half of the clients took to return: the rest are probably open-loop.
const SECOND_HALF_FACTOR: u32 = 3;
/// The most batches that skip waiting after waiting proved useless.
const MAX_SKIPPED_WAITS: u32 = 256;
/// The factor by which that number grows each time waiting proves useless again.
const SKIP_GROWTH: u32 = 4;
/// After an idle time of this many typical intervals, the clients are probably different ones, so waiting is tried again.
const IDLE_FACTOR: u32 = 8;
/// Waiting pays if commands arrive this many times as fast during the wait as they do otherwise.
const MIN_RATE_GAIN: f64 = 2.0;
/// The weight of the past in the moving averages: score, concurrency and typical interval.
const DECAY: f64 = 0.875;
/// Below this score, waiting is suspended.
const MIN_SCORE: f64 = -1.0;
/// Above this score, the back-off from earlier suspensions is reset.
const PROVEN_SCORE: f64 = 2.0;

/// The share of batches that must have been concurrent for a batch to wait at all. Two closed-loop clients nearly always overlap.
const MIN_CONCURRENCY: f64 = 0.5;

/// What is known about the last batch, and what the next one waits for.
pub(crate) struct GroupCommit {
    sent: Instant,
    completed: Instant,
    /// The moving average of the time between batch completions.
    typical_interval: Duration,
    /// The longest wait between two commands: half of the last batch's duration.
    gap: Duration,
    /// When the batch is sent if no other command arrives.
    idle_deadline: Instant,
    /// The moving share of batches that had several commands, or during which another command arrived.
    concurrency: f64,
    clients: Clients,
}

/// The estimate of the closed-loop clients.
#[derive(Default)]
struct Clients {
    /// Commands in the last batch.
    last: usize,
    /// Commands that the next batch waits for.
    wanted: usize,
    /// The longest wait, counted from the last completion.
    max_wait: Duration,
    /// When the next batch started to wait, and how many commands it had then.
    held: Option<(Instant, usize)>,
    /// How the batch in flight waited.
    waited: Option<Wait>,
    /// The decaying sum of what recent waits gained.
    score: f64,
    /// This many batches will not wait.
    skip_waits: u32,
    /// The length of the last suspension, in batches.
    backoff: u32,
}

struct Wait {
    time: Duration,
    arrived: usize,
    missing: usize,
}

impl GroupCommit {
    /// The state before the first command.
    pub fn new(now: Instant) -> Self {
        Self {
            sent: now,
            completed: now,
            typical_interval: Duration::ZERO,
            gap: Duration::ZERO,
            idle_deadline: now,
            concurrency: 1.0,
            clients: Clients::default(),
        }
    }

    /// Records that the last batch has completed, and that `waiting` commands arrived while it was in flight.
    pub fn batch_completed(&mut self, now: Instant, waiting: usize) {
        let round = now - self.sent;
        let was_concurrent = self.clients.last + waiting > 1;
        self.concurrency = self.concurrency * DECAY + f64::from(was_concurrent) * (1.0 - DECAY);
        self.clients.batch_completed(round, waiting);
        self.typical_interval = self.typical_interval.mul_f64(DECAY) + (now - self.completed).mul_f64(1.0 - DECAY);
        let round = round.min(MAX_ROUND);
        (self.completed, self.gap, self.idle_deadline) = (now, round / 2, now + round);
    }

    /// Records the arrival of a command.
    pub fn arrived(&mut self, now: Instant) {
        self.idle_deadline = now + self.gap;
        if now - self.completed > self.typical_interval * IDLE_FACTOR {
            // The back-off stays: if they are the same clients after all, one attempt is enough.
            self.clients.skip_waits = 0;
        }
    }

    /// How many more commands must arrive before [`Self::hold_until`] can change, apart from by the passing of time.
    pub fn commands_wanted(&self, commands: usize) -> usize {
        let (all, half) = (self.clients.wanted.saturating_sub(commands), self.clients.last / 2);
        (if all > half { all - half } else { all }).min(MAX_BATCH_COMMANDS.saturating_sub(commands)).max(1)
    }

    /// Until when a batch of this size waits. `None` means that it counts as sent now.
    pub fn hold_until(&mut self, now: Instant, commands: usize) -> Option<Instant> {
        let clients = &mut self.clients;
        if self.concurrency >= MIN_CONCURRENCY && now < self.idle_deadline && commands < clients.wanted.min(MAX_BATCH_COMMANDS) {
            if (clients.wanted - commands) * 2 <= clients.last {
                clients.max_wait = clients.max_wait.min(self.gap.max((now - self.completed) * SECOND_HALF_FACTOR));
            }
            if now < self.completed + clients.max_wait {
                clients.held.get_or_insert((now, commands));
                return Some(self.idle_deadline.min(self.completed + clients.max_wait));
            }
        }
        self.sent = now;
        clients.batch_sent(now, commands);
        None
    }
}

impl Clients {
    fn batch_sent(&mut self, now: Instant, commands: usize) {
        let missing = self.wanted.saturating_sub(commands);
        self.waited = self.held.take().map(|(since, first)| Wait { time: now - since, arrived: commands.saturating_sub(first), missing });
        (self.last, self.wanted) = (commands, 0);
    }

    fn batch_completed(&mut self, round: Duration, waiting: usize) {
        if let Some(wait) = self.waited.take() {
            self.score = self.score * DECAY + self.score_of(&wait, round, waiting);
            if self.score < MIN_SCORE {
                self.backoff = (self.backoff * SKIP_GROWTH).clamp(1, MAX_SKIPPED_WAITS);
                (self.score, self.skip_waits) = (0.0, self.backoff);
            } else if self.score > PROVEN_SCORE {
                self.backoff = 0;
            }
        }
        self.wanted = if self.skip_waits == 0 { waiting + self.last } else { 0 };
        self.skip_waits = self.skip_waits.saturating_sub(1);
        self.max_wait = round.min(MAX_ROUND) * MAX_WAIT_ROUNDS;
    }

    /// Scores a wait, from 1 (a whole batch of clients returned, and no others arrived afterwards) to -1.
    #[allow(clippy::cast_precision_loss)] // the counts are bounded by the batch size
    fn score_of(&self, wait: &Wait, round: Duration, waiting: usize) -> f64 {
        let anyway = waiting as f64 * wait.time.div_duration_f64(round.max(Duration::from_micros(1)));
        let gain = wait.arrived as f64 - MIN_RATE_GAIN * anyway - wait.missing as f64;
        (gain / (self.last + wait.missing) as f64).max(-1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(4);
    /// A round in the ticks of [`play`].
    const TICKS: u32 = 40;

    /// Completes the batch in flight after one round, with `waiting` commands queued.
    fn answer(group_commit: &mut GroupCommit, now: &mut Instant, waiting: usize) {
        *now += ROUND;
        group_commit.batch_completed(*now, waiting);
    }

    #[test]
    fn a_single_client_never_waits() {
        let mut now = Instant::now();
        let mut group_commit = GroupCommit::new(now);
        assert_eq!(group_commit.hold_until(now, 1), None, "the first command");
        answer(&mut group_commit, &mut now, 0);
        assert_eq!(group_commit.hold_until(now, 1), None, "it has come back");
    }

    #[test]
    fn a_batch_waits_while_clients_keep_returning() {
        // Last arrival and current time in quarters of a round; queued commands; the expected deadline.
        for (arrived, call, commands, until, why) in [
            (None, 0, 10, Some(4), "no client has returned"),
            (Some(2), 2, 41, Some(4), "more come"),
            (Some(1), 1, 26, Some(3), "half of them are back"),
            (Some(2), 2, 42, None, "all are back"),
            (Some(2), 2, MAX_BATCH_COMMANDS, None, "the batch is full"),
            (Some(2), 4, 41, None, "arrivals have stopped"),
            (Some(8), 8, 41, None, "that was long enough"),
        ] {
            let mut now = Instant::now();
            let mut group_commit = GroupCommit::new(now);
            assert_eq!(group_commit.hold_until(now, 32), None);
            answer(&mut group_commit, &mut now, 10);
            let at = |quarters: u32| now + ROUND / 4 * quarters;
            arrived.into_iter().for_each(|arrived| group_commit.arrived(at(arrived)));
            assert_eq!(group_commit.hold_until(at(call), commands), until.map(at), "{why}");
        }
    }

    #[test]
    fn wakeups_are_needed_only_at_one_half_and_all_of_the_clients() {
        let mut now = Instant::now();
        let mut group_commit = GroupCommit::new(now);
        assert_eq!(group_commit.hold_until(now, 32), None);
        answer(&mut group_commit, &mut now, 0);
        for (commands, missing) in [(1, 15), (15, 1), (16, 16), (31, 1), (MAX_BATCH_COMMANDS - 1, 1)] {
            assert_eq!(group_commit.commands_wanted(commands), missing, "{commands}");
        }
    }

    /// Simulates 4,000 rounds with `closed_loop` clients, plus one open-loop command at each tick for which `open_loop` is true. Returns
    /// the mean batch size and the mean latency in rounds.
    fn play(group_commit: &mut GroupCommit, now: &mut Instant, closed_loop: u32, mut open_loop: impl FnMut(u32) -> bool) -> (f64, f64) {
        // The closed-loop clients start at different times.
        let mut due: Vec<_> = (0..closed_loop).map(|number| (number, number * 2 * TICKS / closed_loop)).collect();
        let (mut commands, mut flying, mut lands) = (Vec::new(), Vec::new(), None);
        let (mut groups, mut answers, mut ticks) = (0, 0, 0);
        for tick in 0..4000 * TICKS {
            *now += ROUND / TICKS;
            if lands.take_if(|lands| *lands == tick).is_some() {
                for (client, since) in flying.drain(..) {
                    (answers, ticks) = (answers + 1, ticks + tick - since);
                    due.extend(Option::map(client, |number: u32| (number, tick + 1 + number * TICKS / 2 / closed_loop)));
                }
                group_commit.batch_completed(*now, commands.len());
            }
            let before = commands.len();
            commands.extend(due.extract_if(.., |(_, at)| *at == tick).map(|(number, _)| (Some(number), tick)));
            commands.extend(open_loop(tick).then_some((None, tick)));
            if lands.is_none() && !commands.is_empty() {
                if commands.len() > before {
                    group_commit.arrived(*now);
                }
                if group_commit.hold_until(*now, commands.len()).is_none() {
                    (flying, lands, groups) = (std::mem::take(&mut commands), Some(tick + TICKS), groups + 1);
                }
            }
        }
        (f64::from(answers) / f64::from(groups), f64::from(ticks) / f64::from(answers * TICKS))
    }

    #[test]
    fn closed_loop_clients_share_a_batch_even_among_open_loop_ones() {
        for (closed_loop, every) in [(2, u32::MAX), (8, u32::MAX), (64, u32::MAX), (64, 10)] {
            let mut now = Instant::now();
            let (group, rounds) = play(&mut GroupCommit::new(now), &mut now, closed_loop, |tick| tick % every == 1);
            assert!(group > 0.95 * f64::from(closed_loop) && rounds < 1.7, "{closed_loop}: groups of {group}, {rounds} rounds");
        }
    }

    #[test]
    fn open_loop_clients_are_not_waited_for() {
        use rand::{RngExt, SeedableRng};
        // Without waiting, a command takes a round and a half on average: the rest of the batch in flight, and its own.
        for every in [2, 5, 13, 23, 37, 50] {
            let (mut now, mut rng) = (Instant::now(), rand::rngs::StdRng::seed_from_u64(1));
            let even = play(&mut GroupCommit::new(now), &mut now, 0, |tick| tick % every == 0).1;
            let random = play(&mut GroupCommit::new(now), &mut now, 0, |_| rng.random_ratio(1, every)).1;
            assert!(even < 1.6 && random < 1.6, "every {every} ticks: {even} and {random} rounds");
        }
    }

    #[test]
    fn mostly_sequential_writes_never_wait() {
        let mut now = Instant::now();
        let mut group_commit = GroupCommit::new(now);
        play(&mut group_commit, &mut now, 0, |tick| tick % (2 * TICKS) == 0);
        // Occasionally two writes overlap.
        for (group, commands) in [1, 1, 1, 2, 1].into_iter().cycle().take(1000).enumerate() {
            group_commit.arrived(now);
            assert_eq!(group_commit.hold_until(now, commands), None, "group {group}");
            answer(&mut group_commit, &mut now, 0);
            now += ROUND / 2;
        }
        let (group, _) = play(&mut group_commit, &mut now, 2, |_| false);
        assert!(group > 1.9, "two who come back travel together again: {group}");
    }

    #[test]
    fn suspended_waiting_is_resumed() {
        let mut now = Instant::now();
        let mut group_commit = GroupCommit::new(now);
        play(&mut group_commit, &mut now, 0, |tick| tick % 5 == 0);
        let (group, _) = play(&mut group_commit, &mut now, 8, |_| false);
        assert!(group > 7.5, "{group}");
    }

    #[test]
    fn waiting_is_resumed_at_once_after_an_idle_period() {
        for (pause, waits) in [(ROUND * IDLE_FACTOR / 2, false), (ROUND * IDLE_FACTOR * 2, true)] {
            let mut now = Instant::now();
            let mut group_commit = GroupCommit::new(now);
            play(&mut group_commit, &mut now, 0, |tick| tick % 5 == 0);
            group_commit.clients.skip_waits = MAX_SKIPPED_WAITS;
            now += pause;
            group_commit.arrived(now);
            assert_eq!(group_commit.hold_until(now, 8), None, "those before are not waited for");
            answer(&mut group_commit, &mut now, 0);
            assert_eq!(group_commit.hold_until(now, 1).is_some(), waits, "after {pause:?}");
        }
    }
}
