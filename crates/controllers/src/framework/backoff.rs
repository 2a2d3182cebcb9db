//! Delays the replacement of pods that keep failing or vanishing, so that a pod which a kubelet refuses, or which something
//! keeps deleting, is not recreated in a tight loop.
//!
//! Losses are counted by slot: a group of pods that wait together, such as those of a DaemonSet on one node.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use tricorn_client::exponential_backoff;

/// Losses in a row that are replaced at once, so that deleting a pod and then its replacement by hand meets no delay.
const FREE_LOSSES: u32 = 2;
/// The first delay; it doubles with each further loss.
const DELAY_FIRST: Duration = Duration::from_secs(1);
/// The longest delay.
const DELAY_MAX: Duration = Duration::from_secs(60);
/// Losses are forgotten once replacements have lasted this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);

struct Slot {
    /// Losses in a row. Pods that were created together count once, so one failed node is one loss.
    losses: u32,
    /// When the next pod may be created.
    not_before: Instant,
    /// The uids of the pods created since the last loss; `None` until the controller creates one.
    replacements: Option<HashSet<String>>,
}

/// The back-off of one workload.
#[derive(Default)]
pub(super) struct Backoff {
    slots: HashMap<String, Slot>,
    /// Whether a delay has begun that no event has reported.
    is_unreported: bool,
}

impl Backoff {
    /// The controller is about to create a pod in `slot`.
    pub(super) fn creating(&mut self, slot: String, now: Instant) {
        let slot = self.slots.entry(slot).or_insert(Slot { losses: 0, not_before: now, replacements: None });
        slot.replacements.get_or_insert_default();
    }

    /// A pod has appeared.
    pub(super) fn appeared(&mut self, slot: &str, uid: &str) {
        if let Some(replacements) = self.slots.get_mut(slot).and_then(|slot| slot.replacements.as_mut()) {
            replacements.insert(uid.to_owned());
        }
    }

    /// A pod has failed, is being deleted or has left its owner. The same pod may be reported again.
    pub(super) fn lost(&mut self, slot: &str, uid: &str, now: Instant) {
        let Some(slot) = self.slots.get_mut(slot).filter(|slot| !slot.is_stable(now)) else { return };
        if slot.replacements.take_if(|replacements| replacements.contains(uid)).is_none() {
            return;
        }
        slot.losses = slot.losses.saturating_add(1);
        slot.not_before = now;
        if let Some(doublings) = slot.losses.checked_sub(FREE_LOSSES + 1) {
            slot.not_before += exponential_backoff(DELAY_FIRST, DELAY_MAX, doublings);
            self.is_unreported = true;
        }
    }

    /// The slots in which no pod may be created now, each with the time left. Forgets the stable ones.
    pub(super) fn delays(&mut self, now: Instant) -> HashMap<String, Duration> {
        self.slots.retain(|_, slot| !slot.is_stable(now));
        self.slots.iter().filter(|(_, slot)| slot.not_before > now).map(|(name, slot)| (name.clone(), slot.not_before - now)).collect()
    }

    /// Whether a delay has begun since the last call.
    pub(super) fn take_unreported(&mut self) -> bool {
        std::mem::take(&mut self.is_unreported)
    }
}

impl Slot {
    fn is_stable(&self, now: Instant) -> bool {
        now > self.not_before + STABLE_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates pods and loses them all after `lifetime` seconds, then waits out the delay and returns it in seconds.
    fn round(backoff: &mut Backoff, now: &mut Instant, uids: &[&str], lifetime: u64) -> u64 {
        backoff.creating("slot".into(), *now);
        uids.iter().for_each(|uid| backoff.appeared("slot", uid));
        *now += Duration::from_secs(lifetime);
        uids.iter().for_each(|uid| backoff.lost("slot", uid, *now));
        let delay = backoff.delays(*now).remove("slot").unwrap_or_default();
        *now += delay;
        delay.as_secs()
    }

    #[test]
    fn delays_double_by_round_until_a_replacement_lasts() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let delays = [1, 1, 1, 1, 1, 1, 1, 1, 1, 59, 61, 1].map(|lifetime| round(&mut backoff, &mut now, &["a", "b", "c"], lifetime));
        assert_eq!(delays, [0, 0, 1, 2, 4, 8, 16, 32, 60, 60, 0, 0]);
    }

    #[test]
    fn losing_many_pods_one_by_one_is_one_loss_while_their_replacements_last() {
        let (mut backoff, now) = (Backoff::default(), Instant::now());
        let uids = ["a", "b", "c", "d", "e"];
        backoff.creating("slot".into(), now);
        uids.iter().for_each(|uid| backoff.appeared("slot", uid));
        for uid in uids {
            backoff.lost("slot", uid, now);
            backoff.creating("slot".into(), now);
            backoff.appeared("slot", &format!("new-{uid}"));
        }
        assert!(backoff.delays(now).is_empty() && !backoff.take_unreported());
    }
}
