//! Decides a member's next action in a takeover from the other members' progress.

use crate::types::LogId;
use std::collections::{BTreeMap, BTreeSet};

/// Another member's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerState {
    /// Nothing runs there, or etcd still does.
    Silent,
    /// It is waiting, and has changed nothing.
    Waiting,
    /// It has fenced off etcd, whose log ends with this entry.
    Fenced(LogId),
    /// It has a state. `votes` is whether the asking member is a voter in its membership; `None` if it is not listed.
    Running { votes: Option<bool> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    AwaitVoters(Vec<u64>),
    /// Lock etcd out of its files.
    Fence,
    /// Build the state.
    BuildState,
    /// Wait for this member to build it.
    AwaitState(u64),
    /// Fetch it from one of these members.
    Fetch(Vec<u64>),
    Refuse(&'static str),
}

const REMOVED: &str = "another member has continued in a cluster without this one: if that cluster is in service, add this member again, \
                       with an empty directory";
const EARLIER: &str = "another member has continued from another copy of these files. If its cluster is in service, remove this member \
                       and add it again, with an empty directory. If etcd has been in service since, that member is the outdated \
                       one: return it to etcd";

/// `last` is the end of this member's log, once it has fenced etcd off.
pub(super) fn next(me: u64, last: Option<LogId>, voters: &BTreeSet<u64>, others: &BTreeMap<u64, PeerState>) -> Action {
    let running = others.iter().filter_map(|(id, state)| if let PeerState::Running { votes } = state { Some((*id, *votes)) } else { None });
    let (from, votes): (Vec<u64>, Vec<Option<bool>>) = running.unzip();
    if !from.is_empty() {
        return match last {
            _ if votes.contains(&None) => Action::Refuse(REMOVED),
            Some(_) => Action::Fetch(from),
            // No state is built before all voters have fenced etcd off. So these files are a backup, or etcd has run here since.
            None if votes.contains(&Some(true)) => Action::Refuse(EARLIER),
            None => Action::Fence,
        };
    }
    let of_voters = || others.iter().filter(|(id, _)| voters.contains(id));
    let Some(last) = last else {
        let missing: Vec<u64> = of_voters().filter(|(_, state)| **state == PeerState::Silent).map(|(id, _)| *id).collect();
        // A member that was stopped early may still list members that were removed since.
        let any_fenced = others.values().any(|state| matches!(state, PeerState::Fenced(_)));
        return if missing.is_empty() || any_fenced { Action::Fence } else { Action::AwaitVoters(missing) };
    };
    let (mut logs, mut missing) = (Vec::from_iter(voters.contains(&me).then_some((last, me))), Vec::new());
    for (id, state) in of_voters() {
        if let PeerState::Fenced(last) = state { logs.push((*last, *id)) } else { missing.push(*id) }
    }
    match logs.into_iter().max().filter(|_| missing.is_empty()) {
        Some((_, first)) if first == me => Action::BuildState,
        Some((_, first)) => Action::AwaitState(first),
        None => Action::AwaitVoters(missing),
    }
}

#[cfg(test)]
mod tests {
    use super::PeerState::{Running, Silent, Waiting};
    use super::*;
    use crate::types::log_id;
    use proptest::prelude::*;

    #[test]
    fn fencing_waits_for_all_voters_and_building_waits_for_all_fences() {
        let (own, fenced) = (Some(log_id(3, 50)), |term, index| PeerState::Fenced(log_id(term, index)));
        let running = |votes| Running { votes };
        // This member is 2; 1 and 3 vote, too, and 4 does not.
        for (last, others, action) in [
            (None, [Waiting, Silent, Waiting], Action::AwaitVoters(vec![3])),
            (None, [Waiting, Waiting, Silent], Action::Fence),
            (None, [fenced(1, 1), Silent, Silent], Action::Fence),
            (own, [fenced(3, 49), Waiting, Silent], Action::AwaitVoters(vec![3])),
            (own, [fenced(3, 49), Silent, fenced(3, 49)], Action::AwaitVoters(vec![3])),
            (own, [fenced(3, 50), fenced(2, 90), fenced(4, 60)], Action::BuildState),
            (own, [fenced(4, 40), fenced(3, 51), Silent], Action::AwaitState(1)),
            (own, [fenced(3, 50), fenced(3, 50), Silent], Action::AwaitState(3)),
            (own, [fenced(3, 49), running(Some(true)), Silent], Action::Fetch(vec![3])),
            (own, [running(Some(true)), running(None), Silent], Action::Refuse(REMOVED)),
            (None, [Waiting, running(Some(true)), Silent], Action::Refuse(EARLIER)),
            (None, [Silent, running(Some(false)), Silent], Action::Fence),
        ] {
            assert_eq!(next(2, last, &[1, 2, 3].into(), &[1, 3, 4].into_iter().zip(others).collect()), action, "{last:?} {others:?}");
        }
    }

    proptest! {
        #[test]
        fn one_most_up_to_date_voter_builds_the_state(logs in prop::collection::vec((1..3_u64, 1..4_u64), 1..8), learners in 0..3_usize) {
            let logs: BTreeMap<u64, LogId> = (1..).zip(logs).map(|(id, (term, index))| (id, log_id(term, index))).collect();
            let voters: BTreeSet<u64> = logs.keys().copied().skip(learners.min(logs.len() - 1)).collect();
            let action = |me: u64| {
                let others = logs.iter().filter(|(id, _)| **id != me).map(|(id, last)| (*id, PeerState::Fenced(*last)));
                next(me, Some(logs[&me]), &voters, &others.collect())
            };
            let first: Vec<u64> = logs.keys().copied().filter(|id| action(*id) == Action::BuildState).collect();
            prop_assert_eq!(first.len(), 1);
            prop_assert!(voters.iter().all(|id| logs[id] <= logs[&first[0]]));
            prop_assert!(logs.keys().all(|id| *id == first[0] || action(*id) == Action::AwaitState(first[0])));
        }
    }
}
