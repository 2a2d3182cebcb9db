//! When the leader's next group of commands sets off. An ask is one command here, whichever member it has come through.
//!
//! An entry of the log costs about as much for one command as for a hundred: messages, syncs, threads woken on every member. Clients that wait
//! for an answer before they ask again come back soon after they have been answered. A group that leaves without them meets them again and
//! again on its way, and the same clients need two or three entries for each round in the place of one. So a group waits for them as long as
//! they keep coming.
//!
//! Clients that write when their own time has come keep coming too, and to wait for them only makes everybody late. They are told from the
//! others by coming as often while a group is under way as while one waits; groups then seldom wait at all. Where most of them
//! write alone it is not even tried: each try makes one of few writes late, and that is the 99th percentile.

use std::time::Duration;
use tokio::time::Instant;

/// Asks of a full group.
pub(crate) const GROUP: usize = 1024;
/// A group does not wait longer than this for the first ask, however long the last one was under way.
const LONGEST_ROUND: Duration = Duration::from_millis(10);
/// Such times that it waits in all, at most.
const ROUNDS: u32 = 2;
/// Beyond half a round it waits only for so many times what the first half took to come back: the rest is likely to have been strangers.
const HALVES: u32 = 3;
/// Groups that do not wait after waiting has been in vain, at most; and how their number grows each time that it is again.
const HASTY: u32 = 256;
const HASTIER: u32 = 4;
/// Who asks after a pause of so many times the usual time between groups is hardly of those for whom waiting was in vain.
const PAUSE: u32 = 8;
/// Waiting is worth it where asks come so many times as often as they would anyway.
const RUSH: f64 = 2.0;
/// The share of trust that is left after the next wait, before what that was worth is added; and that of the usual time after the next group.
const REMEMBERED: f64 = 0.875;
/// Trust below which waiting is given up, and above which it is forgotten that it ever was.
const GIVEN_UP: f64 = -1.0;
const PROVEN: f64 = 2.0;

/// The share of groups that must have had company for anybody to be waited for. Two clients that wait for their answers nearly always meet.
const CROWDED: f64 = 0.5;

/// What is known of the last group, and what the next one waits for.
pub(crate) struct Gathering {
    left: Instant,
    landed: Instant,
    /// How long it takes from one group's answer to the next one's, the latest counting most.
    usual: Duration,
    /// How long the next ask may take to come after another: half as long as the last group was under way.
    gap: Duration,
    /// When it sets off, if no other ask comes.
    quiet: Instant,
    /// The share of groups that had more than one ask, or were followed by one before their answer; the latest count most.
    company: f64,
    crowd: Crowd,
}

/// Those who ask.
#[derive(Default)]
struct Crowd {
    /// Their asks in the last group.
    last: usize,
    /// Their asks that are worth setting off for.
    wanted: usize,
    /// How long after the last answer they are waited for, at most.
    patience: Duration,
    /// Since when the next group waits for them, and how many were there then.
    held: Option<(Instant, usize)>,
    /// How the group that is under way has waited for them.
    waited: Option<Wait>,
    /// What waits have been worth, the latest most.
    trust: f64,
    /// So many groups do not wait for them.
    hasty: u32,
    /// So many did not, when waiting was last given up.
    lesson: u32,
}

struct Wait {
    time: Duration,
    came: usize,
    missing: usize,
}

impl Gathering {
    /// Nothing has been asked yet.
    pub fn new(now: Instant) -> Self {
        Self { left: now, landed: now, usual: Duration::ZERO, gap: Duration::ZERO, quiet: now, company: 1.0, crowd: Crowd::default() }
    }

    /// The last group has been answered, and these have come while it was under way.
    pub fn answered(&mut self, now: Instant, waiting: usize) {
        let round = now - self.left;
        let had_company = self.crowd.last + waiting > 1;
        self.company = self.company * REMEMBERED + f64::from(had_company) * (1.0 - REMEMBERED);
        self.crowd.answered(round, waiting);
        self.usual = self.usual.mul_f64(REMEMBERED) + (now - self.landed).mul_f64(1.0 - REMEMBERED);
        let round = round.min(LONGEST_ROUND);
        (self.landed, self.gap, self.quiet) = (now, round / 2, now + round);
    }

    /// Another ask has come.
    pub fn came(&mut self, now: Instant) {
        self.quiet = now + self.gap;
        if now - self.landed > self.usual * PAUSE {
            // The lesson stays: if they are the same after all, one try is enough.
            self.crowd.hasty = 0;
        }
    }

    /// How many more asks must come before [`Gathering::holds`] may answer otherwise, but for the time that goes by.
    pub fn misses(&self, asks: usize) -> usize {
        let (all, half) = (self.crowd.wanted.saturating_sub(asks), self.crowd.last / 2);
        (if all > half { all - half } else { all }).min(GROUP.saturating_sub(asks)).max(1)
    }

    /// Until when these wait for more. None where there is nothing to wait for: they count as having set off now.
    pub fn holds(&mut self, now: Instant, asks: usize) -> Option<Instant> {
        let crowd = &mut self.crowd;
        if self.company >= CROWDED && now < self.quiet && asks < crowd.wanted.min(GROUP) {
            if (crowd.wanted - asks) * 2 <= crowd.last {
                crowd.patience = crowd.patience.min(self.gap.max((now - self.landed) * HALVES));
            }
            if now < self.landed + crowd.patience {
                crowd.held.get_or_insert((now, asks));
                return Some(self.quiet.min(self.landed + crowd.patience));
            }
        }
        self.left = now;
        crowd.leaves(now, asks);
        None
    }
}

impl Crowd {
    fn leaves(&mut self, now: Instant, asks: usize) {
        let missing = self.wanted.saturating_sub(asks);
        self.waited = self.held.take().map(|(since, first)| Wait { time: now - since, came: asks.saturating_sub(first), missing });
        (self.last, self.wanted) = (asks, 0);
    }

    fn answered(&mut self, round: Duration, waiting: usize) {
        if let Some(wait) = self.waited.take() {
            self.trust = self.trust * REMEMBERED + self.worth(&wait, round, waiting);
            if self.trust < GIVEN_UP {
                self.lesson = (self.lesson * HASTIER).clamp(1, HASTY);
                (self.trust, self.hasty) = (0.0, self.lesson);
            } else if self.trust > PROVEN {
                self.lesson = 0;
            }
        }
        self.wanted = if self.hasty == 0 { waiting + self.last } else { 0 };
        self.hasty = self.hasty.saturating_sub(1);
        self.patience = round.min(LONGEST_ROUND) * ROUNDS;
    }

    /// From 1, when a whole group came back and nobody else since, to -1.
    #[allow(clippy::cast_precision_loss)] // no more than a group has
    fn worth(&self, wait: &Wait, round: Duration, waiting: usize) -> f64 {
        let anyway = waiting as f64 * wait.time.div_duration_f64(round.max(Duration::from_micros(1)));
        let gain = wait.came as f64 - RUSH * anyway - wait.missing as f64;
        (gain / (self.last + wait.missing) as f64).max(-1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(4);
    /// A round in the ticks of [`play`].
    const TICKS: u32 = 40;

    /// Answers the group that has left after a round, while others wait.
    fn answer(gathering: &mut Gathering, now: &mut Instant, waiting: usize) {
        *now += ROUND;
        gathering.answered(*now, waiting);
    }

    #[test]
    fn a_lone_client_waits_for_nobody() {
        let mut now = Instant::now();
        let mut gathering = Gathering::new(now);
        assert_eq!(gathering.holds(now, 1), None, "the first command");
        answer(&mut gathering, &mut now, 0);
        assert_eq!(gathering.holds(now, 1), None, "it has come back");
    }

    #[test]
    fn a_group_waits_for_those_who_were_answered_while_they_come() {
        // When the last one came and when it is asked, in quarters of a round; who is there; until when they wait.
        for (came, asked, asks, until, why) in [
            (None, 0, 10, Some(4), "nobody is back"),
            (Some(2), 2, 41, Some(4), "more come"),
            (Some(1), 1, 26, Some(3), "half of them are back"),
            (Some(2), 2, 42, None, "all are back"),
            (Some(2), 2, GROUP, None, "there is no more room"),
            (Some(2), 4, 41, None, "nobody comes any more"),
            (Some(8), 8, 41, None, "that was long enough"),
        ] {
            let mut now = Instant::now();
            let mut gathering = Gathering::new(now);
            assert_eq!(gathering.holds(now, 32), None);
            answer(&mut gathering, &mut now, 10);
            let at = |quarters: u32| now + ROUND / 4 * quarters;
            came.into_iter().for_each(|came| gathering.came(at(came)));
            assert_eq!(gathering.holds(at(asked), asks), until.map(at), "{why}");
        }
    }

    #[test]
    fn it_is_enough_to_look_when_one_is_back_half_of_them_and_all() {
        let mut now = Instant::now();
        let mut gathering = Gathering::new(now);
        assert_eq!(gathering.holds(now, 32), None);
        answer(&mut gathering, &mut now, 0);
        for (asks, missing) in [(1, 15), (15, 1), (16, 16), (31, 1), (GROUP - 1, 1)] {
            assert_eq!(gathering.misses(asks), missing, "{asks}");
        }
    }

    /// Plays some thousand rounds in which `regulars` ask again soon after each answer, and somebody else at each tick for which `stranger`
    /// says so. Returns the asks of a group and the rounds that an ask takes, on average.
    fn play(gathering: &mut Gathering, now: &mut Instant, regulars: u32, mut stranger: impl FnMut(u32) -> bool) -> (f64, f64) {
        // Regulars begin at different times.
        let mut due: Vec<_> = (0..regulars).map(|number| (number, number * 2 * TICKS / regulars)).collect();
        let (mut asks, mut flying, mut lands) = (Vec::new(), Vec::new(), None);
        let (mut groups, mut answers, mut ticks) = (0, 0, 0);
        for tick in 0..4000 * TICKS {
            *now += ROUND / TICKS;
            if lands.take_if(|lands| *lands == tick).is_some() {
                for (regular, since) in flying.drain(..) {
                    (answers, ticks) = (answers + 1, ticks + tick - since);
                    due.extend(Option::map(regular, |number: u32| (number, tick + 1 + number * TICKS / 2 / regulars)));
                }
                gathering.answered(*now, asks.len());
            }
            let before = asks.len();
            asks.extend(due.extract_if(.., |(_, at)| *at == tick).map(|(number, _)| (Some(number), tick)));
            asks.extend(stranger(tick).then_some((None, tick)));
            if lands.is_none() && !asks.is_empty() {
                if asks.len() > before {
                    gathering.came(*now);
                }
                if gathering.holds(*now, asks.len()).is_none() {
                    (flying, lands, groups) = (std::mem::take(&mut asks), Some(tick + TICKS), groups + 1);
                }
            }
        }
        (f64::from(answers) / f64::from(groups), f64::from(ticks) / f64::from(answers * TICKS))
    }

    #[test]
    fn those_who_come_back_travel_together_even_with_some_others_between() {
        for (regulars, every) in [(2, u32::MAX), (8, u32::MAX), (64, u32::MAX), (64, 10)] {
            let mut now = Instant::now();
            let (group, rounds) = play(&mut Gathering::new(now), &mut now, regulars, |tick| tick % every == 1);
            assert!(group > 0.95 * f64::from(regulars) && rounds < 1.7, "{regulars}: groups of {group}, {rounds} rounds");
        }
    }

    #[test]
    fn those_who_come_at_their_own_times_are_not_waited_for() {
        use rand::{RngExt, SeedableRng};
        // Where nobody waits, an ask takes a round and a half at most: what is left of the one before it, and its own.
        for every in [2, 5, 13, 23, 37, 50] {
            let (mut now, mut dice) = (Instant::now(), rand::rngs::StdRng::seed_from_u64(1));
            let even = play(&mut Gathering::new(now), &mut now, 0, |tick| tick % every == 0).1;
            let by_chance = play(&mut Gathering::new(now), &mut now, 0, |_| dice.random_ratio(1, every)).1;
            assert!(even < 1.6 && by_chance < 1.6, "every {every} ticks: {even} and {by_chance} rounds");
        }
    }

    #[test]
    fn where_most_write_alone_nobody_waits_for_the_one_before() {
        let mut now = Instant::now();
        let mut gathering = Gathering::new(now);
        play(&mut gathering, &mut now, 0, |tick| tick % (2 * TICKS) == 0);
        // Now and then two meet.
        for (group, asks) in [1, 1, 1, 2, 1].into_iter().cycle().take(1000).enumerate() {
            gathering.came(now);
            assert_eq!(gathering.holds(now, asks), None, "group {group}");
            answer(&mut gathering, &mut now, 0);
            now += ROUND / 2;
        }
        let (group, _) = play(&mut gathering, &mut now, 2, |_| false);
        assert!(group > 1.9, "two who come back travel together again: {group}");
    }

    #[test]
    fn waiting_that_was_given_up_is_taken_up_again() {
        let mut now = Instant::now();
        let mut gathering = Gathering::new(now);
        play(&mut gathering, &mut now, 0, |tick| tick % 5 == 0);
        let (group, _) = play(&mut gathering, &mut now, 8, |_| false);
        assert!(group > 7.5, "{group}");
    }

    #[test]
    fn after_a_pause_it_is_taken_up_at_once() {
        for (pause, waits) in [(ROUND * PAUSE / 2, false), (ROUND * PAUSE * 2, true)] {
            let mut now = Instant::now();
            let mut gathering = Gathering::new(now);
            play(&mut gathering, &mut now, 0, |tick| tick % 5 == 0);
            gathering.crowd.hasty = HASTY;
            now += pause;
            gathering.came(now);
            assert_eq!(gathering.holds(now, 8), None, "those before are not waited for");
            answer(&mut gathering, &mut now, 0);
            assert_eq!(gathering.holds(now, 1).is_some(), waits, "after {pause:?}");
        }
    }
}
