//! What a member does next in a takeover, by what it has just heard of the others.

use crate::types::LogId;
use std::collections::{BTreeMap, BTreeSet};

/// Where another member stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Heard {
    /// Nothing runs there, or etcd.
    Silent,
    /// It waits, and has changed nothing.
    Here,
    /// It has shut etcd out, whose log ends with this entry.
    Shut(LogId),
    /// It has a state. In its group the asking member votes, or does not; none if it is not in it.
    Running { votes: Option<bool> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    AwaitVoters(Vec<u64>),
    Shut,
    /// Make the state.
    Found,
    /// This member makes it.
    AwaitState(u64),
    /// These have it.
    Fetch(Vec<u64>),
    Refuse(&'static str),
}

const REMOVED: &str =
    "another member has gone on in a group without this one: if that group serves, add this member anew, with an empty directory";
const EARLIER: &str = "another member has gone on from another copy of these files. If its group serves, remove this member and add it anew, with an \
                       empty directory. If it is etcd that has served since, that member is the one that is out of date: give it back to etcd";

/// `last` is where this member's log ends, once it has shut etcd out.
pub(super) fn next(me: u64, last: Option<LogId>, voters: &BTreeSet<u64>, others: &BTreeMap<u64, Heard>) -> Step {
    let running = others.iter().filter_map(|(id, heard)| if let Heard::Running { votes } = heard { Some((*id, *votes)) } else { None });
    let (from, votes): (Vec<u64>, Vec<Option<bool>>) = running.unzip();
    if !from.is_empty() {
        return match last {
            _ if votes.contains(&None) => Step::Refuse(REMOVED),
            Some(_) => Step::Fetch(from),
            // No group is made before its voters have shut etcd out. So this is a backup, or etcd has run here since.
            None if votes.contains(&Some(true)) => Step::Refuse(EARLIER),
            None => Step::Shut,
        };
    }
    let of_voters = || others.iter().filter(|(id, _)| voters.contains(id));
    let Some(last) = last else {
        let missing: Vec<u64> = of_voters().filter(|(_, heard)| **heard == Heard::Silent).map(|(id, _)| *id).collect();
        // Who was stopped early may still count members that have gone since.
        let has_begun = others.values().any(|heard| matches!(heard, Heard::Shut(_)));
        return if missing.is_empty() || has_begun { Step::Shut } else { Step::AwaitVoters(missing) };
    };
    let (mut logs, mut missing) = (Vec::from_iter(voters.contains(&me).then_some((last, me))), Vec::new());
    for (id, heard) in of_voters() {
        if let Heard::Shut(last) = heard { logs.push((*last, *id)) } else { missing.push(*id) }
    }
    match logs.into_iter().max().filter(|_| missing.is_empty()) {
        Some((_, first)) if first == me => Step::Found,
        Some((_, first)) => Step::AwaitState(first),
        None => Step::AwaitVoters(missing),
    }
}

#[cfg(test)]
mod tests {
    use super::Heard::{Here, Running, Silent};
    use super::*;
    use crate::types::log_id;
    use proptest::prelude::*;

    #[test]
    fn nothing_is_changed_before_all_voters_are_here_and_nothing_made_before_all_have_shut_etcd_out() {
        let (own, shut) = (Some(log_id(3, 50)), |term, index| Heard::Shut(log_id(term, index)));
        let running = |votes| Running { votes };
        // This member is 2; 1 and 3 vote, too, and 4 does not.
        for (last, others, step) in [
            (None, [Here, Silent, Here], Step::AwaitVoters(vec![3])),
            (None, [Here, Here, Silent], Step::Shut),
            (None, [shut(1, 1), Silent, Silent], Step::Shut),
            (own, [shut(3, 49), Here, Silent], Step::AwaitVoters(vec![3])),
            (own, [shut(3, 49), Silent, shut(3, 49)], Step::AwaitVoters(vec![3])),
            (own, [shut(3, 50), shut(2, 90), shut(4, 60)], Step::Found),
            (own, [shut(4, 40), shut(3, 51), Silent], Step::AwaitState(1)),
            (own, [shut(3, 50), shut(3, 50), Silent], Step::AwaitState(3)),
            (own, [shut(3, 49), running(Some(true)), Silent], Step::Fetch(vec![3])),
            (own, [running(Some(true)), running(None), Silent], Step::Refuse(REMOVED)),
            (None, [Here, running(Some(true)), Silent], Step::Refuse(EARLIER)),
            (None, [Silent, running(Some(false)), Silent], Step::Shut),
        ] {
            assert_eq!(next(2, last, &[1, 2, 3].into(), &[1, 3, 4].into_iter().zip(others).collect()), step, "{last:?} {others:?}");
        }
    }

    proptest! {
        #[test]
        fn one_makes_the_state_and_no_voter_has_more(logs in prop::collection::vec((1..3_u64, 1..4_u64), 1..8), learners in 0..3_usize) {
            let logs: BTreeMap<u64, LogId> = (1..).zip(logs).map(|(id, (term, index))| (id, log_id(term, index))).collect();
            let voters: BTreeSet<u64> = logs.keys().copied().skip(learners.min(logs.len() - 1)).collect();
            let step = |me: u64| {
                let others = logs.iter().filter(|(id, _)| **id != me).map(|(id, last)| (*id, Heard::Shut(*last)));
                next(me, Some(logs[&me]), &voters, &others.collect())
            };
            let first: Vec<u64> = logs.keys().copied().filter(|id| step(*id) == Step::Found).collect();
            prop_assert_eq!(first.len(), 1);
            prop_assert!(voters.iter().all(|id| logs[id] <= logs[&first[0]]));
            prop_assert!(logs.keys().all(|id| *id == first[0] || step(*id) == Step::AwaitState(first[0])));
        }
    }
}
