#![allow(clippy::unwrap_used)]
use super::*;
use crate::flowcontrol::priority_level::Queuing;
use proptest::prelude::*;

const MS: Duration = Duration::from_millis(1);
/// Each flow up to 7 has a queue of its own.
const QUEUES: Option<Queuing> = Some(Queuing { queues: 8, hand_size: 1, length: 20 });

/// A dispatcher whose requests are identified by number.
#[derive(Default)]
struct Harness {
    dispatcher: Dispatcher<usize>,
    tickets: BTreeMap<usize, Ticket>,
    /// In dispatch order.
    executing: VecDeque<usize>,
    arrivals: usize,
}

impl Harness {
    fn with(limits: &[(&str, LevelConfig)]) -> Self {
        let mut harness = Self::default();
        harness.configure(limits);
        harness
    }

    fn configure(&mut self, limits: &[(&str, LevelConfig)]) {
        self.executing.extend(self.dispatcher.configure(&limits.iter().map(|(name, limit)| ((*name).into(), *limit)).collect()));
    }

    fn arrive(&mut self, level: &str, flow: u64, seats: usize) -> Result<usize, RejectReason> {
        self.arrivals += 1;
        let (ticket, is_dispatched) = self.dispatcher.arrive(&level.into(), flow, seats, || self.arrivals)?;
        self.tickets.insert(self.arrivals, ticket);
        self.executing.extend(is_dispatched.then_some(self.arrivals));
        self.executing.extend(self.dispatcher.dispatch_waiting());
        Ok(self.arrivals)
    }

    fn flood(&mut self, level: &str, flow: u64) -> RejectReason {
        std::iter::repeat_with(|| self.arrive(level, flow, 1)).find_map(Result::err).unwrap()
    }

    fn leave(&mut self, number: usize, took: Duration) {
        self.executing.retain(|other| *other != number);
        self.executing.extend(self.dispatcher.leave(&self.tickets.remove(&number).unwrap(), took));
    }

    fn taken(&self) -> Vec<usize> {
        self.dispatcher.levels().map(|(_, level)| level.taken).collect()
    }
}

fn queued(nominal: usize) -> LevelConfig {
    LevelConfig { nominal, queuing: QUEUES, ..LevelConfig::default() }
}

#[test]
fn a_flood_fills_only_its_own_queue() {
    let mut harness = Harness::with(&[("a", queued(2))]);
    assert_eq!((harness.flood("a", 0), harness.tickets.len()), ("queue-full", 22));
    let modest = harness.arrive("a", 1, 1).unwrap();
    harness.leave(1, MS);
    assert_eq!(harness.executing, [2, modest]);
}

#[test]
fn flows_get_the_same_time_however_long_their_requests_are() {
    let (mut harness, mut served) = (Harness::with(&[("a", queued(1))]), [Duration::ZERO; 2]);
    for _ in 0..1000 {
        harness.flood("a", 0);
        harness.flood("a", 1);
        let flow = harness.tickets[&harness.executing[0]].queue;
        let took = MS * [50, 2][flow];
        served[flow] += took;
        harness.leave(harness.executing[0], took);
        assert!(served[0].abs_diff(served[1]) <= MS * 53, "{served:?}");
    }
}

#[test]
fn idle_seats_are_lent_within_both_limits_and_their_owner_never_waits_for_them() {
    for (borrowable, borrowed) in [(100, 6), (2, 2), (0, 0)] {
        let mut harness =
            Harness::with(&[("borrower", LevelConfig { borrowable, ..queued(4) }), ("lender", LevelConfig { lendable: 6, ..queued(10) })]);
        harness.flood("borrower", 0);
        assert_eq!(harness.taken(), [4 + borrowed, 0]);
        harness.flood("lender", 0);
        assert_eq!(harness.taken(), [4 + borrowed, 10]);
        (1..=4 + borrowed).for_each(|number| harness.leave(number, MS));
        assert_eq!(harness.taken(), [4, 10]);
    }
}

#[test]
fn a_level_without_queues_rejects_and_one_without_seats_runs_one_request() {
    let mut harness = Harness::with(&[("jail", queued(0)), ("strict", LevelConfig { nominal: 3, ..LevelConfig::default() })]);
    assert_eq!((harness.flood("jail", 0), harness.flood("strict", 0), harness.taken()), ("queue-full", "concurrency-limit", vec![1, 3]));
}

#[test]
fn a_wide_request_does_not_starve() {
    let mut harness = Harness::with(&[("a", queued(20))]);
    harness.flood("a", 0);
    let wide = harness.arrive("a", 1, 1000).unwrap();
    assert_eq!(harness.tickets[&wide].seats, 3);
    // The flood's twenty requests took less than estimated, and it goes first until that credit is used up.
    let is_dispatched = (0..60).any(|_| {
        harness.flood("a", 0);
        harness.leave(harness.executing[0], MS);
        harness.executing.contains(&wide)
    });
    assert_eq!((is_dispatched, harness.taken()), (true, vec![20]));
}

#[test]
fn queued_requests_survive_any_reconfiguration() {
    for (after, taken) in
        [(vec![("a", queued(5))], 5), (vec![("a", LevelConfig { is_exempt: true, ..LevelConfig::default() })], 21), (vec![], 1)]
    {
        let mut harness = Harness::with(&[("a", queued(1))]);
        harness.flood("a", 0);
        harness.configure(&after);
        assert_eq!(harness.taken(), [taken]);
        while let Some(first) = harness.executing.front() {
            harness.leave(*first, MS);
        }
        assert_eq!((harness.tickets.len(), harness.taken().len()), (0, after.len()));
    }
}

fn limits() -> impl Strategy<Value = LevelConfig> {
    (0..30_usize, 0..30_usize, 0..30_usize, any::<bool>()).prop_map(|(nominal, lendable, borrowable, queues)| LevelConfig {
        is_exempt: false,
        nominal,
        lendable: lendable.min(nominal),
        borrowable,
        queuing: QUEUES.filter(|_| queues),
    })
}

proptest! {
    #[test]
    fn seats_are_never_lost_or_idle_and_limits_hold(
        limits in [limits(), limits(), limits()],
        steps in prop::collection::vec((0..5_usize, 0..64_usize, 1..6_usize), 0..400),
    ) {
        let names = ["a", "b", "c"];
        let mut harness = Harness::with(&names.into_iter().zip(limits).collect::<Vec<_>>());
        for (what, which, size) in steps {
            match (names.get(what), harness.tickets.keys().cycle().nth(which)) {
                (Some(level), _) => drop(harness.arrive(level, which as u64, size)),
                (None, Some(number)) => harness.leave(*number, MS * size as u32),
                (None, None) => {}
            }
            for (name, level) in harness.dispatcher.levels() {
                let own = harness.executing.iter().map(|number| &harness.tickets[number]).filter(|ticket| &*ticket.level == name);
                prop_assert_eq!(level.taken, own.map(|ticket| ticket.seats).sum::<usize>());
                prop_assert!(level.taken <= (level.limit.nominal + level.limit.borrowable).max(1));
                prop_assert!(level.waiting == 0 || level.taken + level.limit.max_seats() > level.limit.nominal);
            }
            let borrowed = harness.dispatcher.levels().map(|(_, level)| level.taken.saturating_sub(level.limit.nominal.max(1)));
            prop_assert!(borrowed.sum::<usize>() <= limits.iter().map(|limit| limit.lendable).sum());
        }
        while let Some(first) = harness.executing.front() {
            harness.leave(*first, MS);
        }
        prop_assert!(harness.tickets.is_empty() && harness.dispatcher.levels().all(|(_, level)| level.queues.is_empty() && level.waiting == 0));
    }
}
