#![allow(clippy::unwrap_used)]
use super::*;
use crate::flow::level::Queuing;
use proptest::prelude::*;

const MS: Duration = Duration::from_millis(1);
/// Each flow up to 7 has a queue of its own.
const QUEUES: Option<Queuing> = Some(Queuing { queues: 8, hand_size: 1, length: 20 });

/// Requests by their numbers.
#[derive(Default)]
struct Room {
    seating: Seating<usize>,
    tickets: BTreeMap<usize, Ticket>,
    /// In the order in which they were seated.
    executing: VecDeque<usize>,
    come: usize,
}

impl Room {
    fn with(limits: &[(&str, Limit)]) -> Self {
        let mut room = Self::default();
        room.configure(limits);
        room
    }

    fn configure(&mut self, limits: &[(&str, Limit)]) {
        self.executing.extend(self.seating.configure(&limits.iter().map(|(name, limit)| ((*name).into(), *limit)).collect()));
    }

    fn arrive(&mut self, level: &str, flow: u64, seats: usize) -> Result<usize, Reason> {
        self.come += 1;
        let (ticket, is_seated) = self.seating.arrive(&level.into(), flow, seats, || self.come)?;
        self.tickets.insert(self.come, ticket);
        self.executing.extend(is_seated.then_some(self.come));
        self.executing.extend(self.seating.seat_waiting());
        Ok(self.come)
    }

    fn flood(&mut self, level: &str, flow: u64) -> Reason {
        std::iter::repeat_with(|| self.arrive(level, flow, 1)).find_map(Result::err).unwrap()
    }

    fn leave(&mut self, number: usize, took: Duration) {
        self.executing.retain(|other| *other != number);
        self.executing.extend(self.seating.leave(&self.tickets.remove(&number).unwrap(), took));
    }

    fn taken(&self) -> Vec<usize> {
        self.seating.levels().map(|(_, level)| level.taken).collect()
    }
}

fn queued(nominal: usize) -> Limit {
    Limit { nominal, queuing: QUEUES, ..Limit::default() }
}

#[test]
fn a_flood_fills_its_own_queue_and_another_flow_is_next() {
    let mut room = Room::with(&[("a", queued(2))]);
    assert_eq!((room.flood("a", 0), room.tickets.len()), ("queue-full", 22));
    let modest = room.arrive("a", 1, 1).unwrap();
    room.leave(1, MS);
    assert_eq!(room.executing, [2, modest]);
}

#[test]
fn flows_get_the_same_time_however_long_their_requests_are() {
    let (mut room, mut served) = (Room::with(&[("a", queued(1))]), [Duration::ZERO; 2]);
    for _ in 0..1000 {
        room.flood("a", 0);
        room.flood("a", 1);
        let flow = room.tickets[&room.executing[0]].queue;
        let took = MS * [50, 2][flow];
        served[flow] += took;
        room.leave(room.executing[0], took);
        assert!(served[0].abs_diff(served[1]) <= MS * 53, "{served:?}");
    }
}

#[test]
fn idle_seats_are_lent_within_both_limits_and_their_owner_never_waits_for_them() {
    for (borrowable, borrowed) in [(100, 6), (2, 2), (0, 0)] {
        let mut room = Room::with(&[("borrower", Limit { borrowable, ..queued(4) }), ("lender", Limit { lendable: 6, ..queued(10) })]);
        room.flood("borrower", 0);
        assert_eq!(room.taken(), [4 + borrowed, 0]);
        room.flood("lender", 0);
        assert_eq!(room.taken(), [4 + borrowed, 10]);
        (1..=4 + borrowed).for_each(|number| room.leave(number, MS));
        assert_eq!(room.taken(), [4, 10]);
    }
}

#[test]
fn a_level_without_queues_turns_away_and_one_without_seats_works_on_one() {
    let mut room = Room::with(&[("jail", queued(0)), ("strict", Limit { nominal: 3, ..Limit::default() })]);
    assert_eq!((room.flood("jail", 0), room.flood("strict", 0), room.taken()), ("queue-full", "concurrency-limit", vec![1, 3]));
}

#[test]
fn a_wide_request_is_not_overtaken_for_ever() {
    let mut room = Room::with(&[("a", queued(20))]);
    room.flood("a", 0);
    let wide = room.arrive("a", 1, 1000).unwrap();
    assert_eq!(room.tickets[&wide].seats, 3);
    // The flood gets back what its twenty requests have taken less than was guessed, and goes first for so long.
    let is_seated = (0..60).any(|_| {
        room.flood("a", 0);
        room.leave(room.executing[0], MS);
        room.executing.contains(&wide)
    });
    assert_eq!((is_seated, room.taken()), (true, vec![20]));
}

#[test]
fn who_waits_is_served_whatever_becomes_of_the_level() {
    for (after, taken) in [(vec![("a", queued(5))], 5), (vec![("a", Limit { is_exempt: true, ..Limit::default() })], 21), (vec![], 1)] {
        let mut room = Room::with(&[("a", queued(1))]);
        room.flood("a", 0);
        room.configure(&after);
        assert_eq!(room.taken(), [taken]);
        while let Some(first) = room.executing.front() {
            room.leave(*first, MS);
        }
        assert_eq!((room.tickets.len(), room.taken().len()), (0, after.len()));
    }
}

fn limits() -> impl Strategy<Value = Limit> {
    (0..30_usize, 0..30_usize, 0..30_usize, any::<bool>()).prop_map(|(nominal, lendable, borrowable, queues)| Limit {
        is_exempt: false,
        nominal,
        lendable: lendable.min(nominal),
        borrowable,
        queuing: QUEUES.filter(|_| queues),
    })
}

proptest! {
    #[test]
    fn no_seat_is_lost_or_idle_and_no_limit_passed(
        limits in [limits(), limits(), limits()],
        steps in prop::collection::vec((0..5_usize, 0..64_usize, 1..6_usize), 0..400),
    ) {
        let names = ["a", "b", "c"];
        let mut room = Room::with(&names.into_iter().zip(limits).collect::<Vec<_>>());
        for (what, which, size) in steps {
            match (names.get(what), room.tickets.keys().cycle().nth(which)) {
                (Some(level), _) => drop(room.arrive(level, which as u64, size)),
                (None, Some(number)) => room.leave(*number, MS * size as u32),
                (None, None) => {}
            }
            for (name, level) in room.seating.levels() {
                let own = room.executing.iter().map(|number| &room.tickets[number]).filter(|ticket| &*ticket.level == name);
                prop_assert_eq!(level.taken, own.map(|ticket| ticket.seats).sum::<usize>());
                prop_assert!(level.taken <= (level.limit.nominal + level.limit.borrowable).max(1));
                prop_assert!(level.waiting == 0 || level.taken + level.limit.widest() > level.limit.nominal);
            }
            let borrowed = room.seating.levels().map(|(_, level)| level.taken.saturating_sub(level.limit.nominal.max(1)));
            prop_assert!(borrowed.sum::<usize>() <= limits.iter().map(|limit| limit.lendable).sum());
        }
        while let Some(first) = room.executing.front() {
            room.leave(*first, MS);
        }
        prop_assert!(room.tickets.is_empty() && room.seating.levels().all(|(_, level)| level.queues.is_empty() && level.waiting == 0));
    }
}
