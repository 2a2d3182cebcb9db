//! PriorityLevelConfigurations: how a server's seats are divided among levels. No I/O.

use serde_json::Value;
use tricorn_meta::json::int;

/// The most seats that one request can take.
const MAX_SEATS_PER_REQUEST: usize = 10;

/// The limits of a priority level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LevelConfig {
    /// Its requests never wait.
    pub is_exempt: bool,
    /// The seats that it owns.
    pub nominal: usize,
    /// How many of those other levels may borrow while they are idle.
    pub lendable: usize,
    /// How many seats it may borrow.
    pub borrowable: usize,
    /// `None` if a request that finds no free seat is rejected.
    pub queuing: Option<Queuing>,
}

/// The queuing configuration of a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Queuing {
    pub queues: usize,
    /// How many of the queues one flow can use.
    pub hand_size: usize,
    /// The length limit of each queue.
    pub length: usize,
}

fn number(value: &Value, path: &str) -> Option<usize> {
    int(value, path).and_then(|number| usize::try_from(number).ok())
}

/// The `exempt` or `limited` section of a spec, according to its type.
fn type_config(spec: &Value) -> &Value {
    &spec[if spec["type"] == "Exempt" { "exempt" } else { "limited" }]
}

/// The level's `nominalConcurrencyShares`.
pub(super) fn shares(spec: &Value) -> usize {
    number(type_config(spec), "nominalConcurrencyShares").unwrap_or(0)
}

impl LevelConfig {
    /// Computes a level's limits on a server with `seats` seats, by the formulas in the API's documentation. `all_shares` is the sum over
    /// all levels.
    pub(super) fn new(spec: &Value, seats: usize, all_shares: usize) -> Self {
        let nominal = seats.saturating_mul(shares(spec)).div_ceil(all_shares.max(1));
        let percent = |field| number(type_config(spec), field).map(|percent| nominal.saturating_mul(percent).saturating_add(50) / 100);
        let queuing = |field| number(&spec["limited"]["limitResponse"]["queuing"], field).filter(|number| *number > 0);
        let queuing =
            || Some(Queuing { queues: queuing("queues")?, hand_size: queuing("handSize")?, length: queuing("queueLengthLimit")? });
        Self {
            is_exempt: spec["type"] == "Exempt",
            nominal,
            lendable: percent("lendablePercent").unwrap_or(0).min(nominal),
            borrowable: percent("borrowingLimitPercent").unwrap_or(seats),
            queuing: queuing(),
        }
    }

    /// The most seats that one request may take in this level. It is low enough that a flow cannot fill the level with one request per
    /// queue.
    pub(super) fn max_seats(&self) -> usize {
        let hand_size = self.queuing.map_or(1, |queuing| queuing.hand_size);
        (self.nominal.saturating_mul(15).div_ceil(100)).min(self.nominal / hand_size).clamp(1, MAX_SEATS_PER_REQUEST)
    }
}

impl Queuing {
    /// Deals a flow its distinct queues by shuffle sharding. Two flows rarely get the same hand, so one that fills its queues leaves the
    /// other some.
    pub(super) fn hand(&self, mut flow: u64) -> Vec<usize> {
        let mut hand: Vec<usize> = Vec::with_capacity(self.hand_size.min(self.queues));
        for left in (1..=self.queues as u64).rev().take(self.hand_size) {
            // Pick an index among the remaining queues, then skip the dealt ones to get the queue's number.
            let mut queue = (flow % left) as usize;
            flow /= left;
            let mut position = 0;
            while hand.get(position).is_some_and(|dealt| *dealt <= queue) {
                (queue, position) = (queue + 1, position + 1);
            }
            hand.insert(position, queue);
        }
        hand
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::collections::BTreeMap;

    #[test]
    fn seats_are_divided_by_shares() {
        let queue = json!({"type": "Queue", "queuing": {"queues": 64, "handSize": 6, "queueLengthLimit": 50}});
        let limited = json!({"nominalConcurrencyShares": 30, "lendablePercent": 33, "borrowingLimitPercent": 150, "limitResponse": queue});
        let limit = LevelConfig::new(&json!({"type": "Limited", "limited": limited}), 600, 245);
        let queuing = Some(Queuing { queues: 64, hand_size: 6, length: 50 });
        assert_eq!((limit, limit.max_seats()), (LevelConfig { is_exempt: false, nominal: 74, lendable: 24, borrowable: 111, queuing }, 10));
        let jail = LevelConfig::new(&json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}), 600, 0);
        assert_eq!((jail, jail.max_seats()), (LevelConfig { borrowable: 600, ..LevelConfig::default() }, 1));
    }

    #[test]
    fn every_hand_is_dealt_equally_often() {
        let (queuing, mut hands) = (Queuing { queues: 6, hand_size: 3, length: 1 }, BTreeMap::<_, usize>::new());
        (0..6 * 5 * 4).for_each(|flow| *hands.entry(queuing.hand(flow)).or_default() += 1);
        assert_eq!(hands.len(), 20);
        assert!(hands.iter().all(|(hand, times)| *times == 6 && hand[0] < hand[1] && hand[1] < hand[2] && hand[2] < 6), "{hands:?}");
    }
}
