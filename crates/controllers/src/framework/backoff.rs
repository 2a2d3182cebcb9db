//! Delays the replacement of pods that keep failing or vanishing, so that a pod which a kubelet refuses, or which something
//! keeps deleting, is not recreated in a tight loop.
//!
//! Losses are counted per back-off key, which names a group of pods that wait together, such as those of a DaemonSet on one node.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use tricorn_net::Backoff;

/// Consecutive losses that are replaced at once, so that deleting a pod and then its replacement by hand causes no delay.
const LOSSES_WITHOUT_DELAY: u32 = 2;
/// The delays after further losses.
const REPLACEMENT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Losses are forgotten once replacements have lasted this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// The back-off state of the pods with one key.
struct Group {
    /// Losses in a row. Pods that were created together count once, so one failed node is one loss.
    losses: u32,
    /// When the next pod may be created.
    not_before: Instant,
    /// The uids of the pods created since the last loss; `None` until the controller creates one.
    replacements: Option<HashSet<String>>,
}

/// The back-off of one workload.
#[derive(Default)]
pub(super) struct ReplacementBackoff {
    groups: HashMap<String, Group>,
    /// Whether a delay has started that no event has reported yet.
    is_unreported: bool,
}

impl ReplacementBackoff {
    /// Records that the controller is about to create a pod with this key.
    pub(super) fn creating(&mut self, key: String, now: Instant) {
        let group = self.groups.entry(key).or_insert(Group { losses: 0, not_before: now, replacements: None });
        group.replacements.get_or_insert_default();
    }

    /// Records that a new pod has reached the cache.
    pub(super) fn appeared(&mut self, key: &str, uid: &str) {
        if let Some(replacements) = self.groups.get_mut(key).and_then(|group| group.replacements.as_mut()) {
            replacements.insert(uid.to_owned());
        }
    }

    /// Records that a pod has failed, is being deleted or has left its owner. Recording a pod twice has no effect.
    pub(super) fn lost(&mut self, key: &str, uid: &str, now: Instant) {
        let Some(group) = self.groups.get_mut(key).filter(|group| !group.is_stable(now)) else { return };
        if group.replacements.take_if(|replacements| replacements.contains(uid)).is_none() {
            return;
        }
        group.losses = group.losses.saturating_add(1);
        group.not_before = now;
        if let Some(doublings) = group.losses.checked_sub(LOSSES_WITHOUT_DELAY + 1) {
            group.not_before += REPLACEMENT_BACKOFF.delay(doublings);
            self.is_unreported = true;
        }
    }

    /// The keys that are backing off, each with the time left. Forgets the groups that have become stable.
    pub(super) fn delays(&mut self, now: Instant) -> HashMap<String, Duration> {
        self.groups.retain(|_, group| !group.is_stable(now));
        self.groups.iter().filter(|(_, group)| group.not_before > now).map(|(name, group)| (name.clone(), group.not_before - now)).collect()
    }

    /// Whether a delay has started since the last call.
    pub(super) fn take_unreported(&mut self) -> bool {
        std::mem::take(&mut self.is_unreported)
    }
}

impl Group {
    fn is_stable(&self, now: Instant) -> bool {
        now > self.not_before + STABLE_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates pods and loses them all after `lifetime` seconds, then waits out the delay and returns it in seconds.
    fn lose_pods(backoff: &mut ReplacementBackoff, now: &mut Instant, uids: &[&str], lifetime: u64) -> u64 {
        backoff.creating("slot".into(), *now);
        uids.iter().for_each(|uid| backoff.appeared("slot", uid));
        *now += Duration::from_secs(lifetime);
        uids.iter().for_each(|uid| backoff.lost("slot", uid, *now));
        let delay = backoff.delays(*now).remove("slot").unwrap_or_default();
        *now += delay;
        delay.as_secs()
    }

    #[test]
    fn delays_double_with_each_loss_until_a_replacement_is_stable() {
        let (mut backoff, mut now) = (ReplacementBackoff::default(), Instant::now());
        let delays = [1, 1, 1, 1, 1, 1, 1, 1, 1, 59, 61, 1].map(|lifetime| lose_pods(&mut backoff, &mut now, &["a", "b", "c"], lifetime));
        assert_eq!(delays, [0, 0, 1, 2, 4, 8, 16, 32, 60, 60, 0, 0]);
    }

    #[test]
    fn losing_many_pods_one_by_one_is_one_loss_while_their_replacements_last() {
        let (mut backoff, now) = (ReplacementBackoff::default(), Instant::now());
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
