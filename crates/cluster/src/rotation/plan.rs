//! Decides a server's next step in a rotation.

use crate::keys::ClusterKeys;
use crate::protocol::{Rotation, RotationPhase};

/// What a server knows of the others.
#[derive(Clone, Copy, Default)]
pub(super) struct Servers {
    pub is_leader: bool,
    /// Whether this server has acknowledged the stored phase.
    pub has_acknowledged: bool,
    /// How many other members have.
    pub current: usize,
    /// How many have not.
    pub lagging: usize,
}

/// What a server does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing, until the records or the keys change.
    Idle,
    /// Nothing, but look again soon: no event tells of a removed member or a new leader.
    Wait,
    /// Save and use the keys of the stored phase.
    Apply,
    /// Tell the others that it has.
    Acknowledge,
    /// Generate the new keys.
    Generate,
    /// Send the new keys to the servers that lack them.
    SendKeys,
    /// Replace the stored rotation.
    Write(Option<Rotation>),
    /// Report that its keys are not those of the stored rotation.
    Mismatch,
}

/// The next step of a server that has `keys`, while the store holds `stored`.
pub(super) fn next_step(keys: &ClusterKeys, stored: Option<&Rotation>, servers: Servers) -> Step {
    // The store was restored from a snapshot that is older than the keys. Keys cannot go back.
    if keys.rotation.as_ref().map(Rotation::position) > stored.map(Rotation::position) {
        return Step::Write(keys.rotation.clone());
    }
    let Some(stored) = stored else { return Step::Idle };
    if keys.rotation.as_ref() == Some(stored) {
        let advance = |phase| Step::Write(Some(Rotation { phase, ..stored.clone() }));
        return match (stored.phase, servers.lagging) {
            _ if !servers.has_acknowledged => Step::Acknowledge,
            (RotationPhase::Trust, 0) => advance(RotationPhase::Sign),
            (RotationPhase::Trust, _) => Step::SendKeys,
            (RotationPhase::Sign, 0) => advance(RotationPhase::Renew),
            (RotationPhase::Sign, _) => Step::Wait,
            (RotationPhase::Renew | RotationPhase::Finished, _) => Step::Idle,
        };
    }
    if keys.at(stored, None).is_some() {
        Step::Apply
    } else if stored.phase == RotationPhase::Trust && stored.old_keys == keys.digest() {
        // If no server has acknowledged the new keys, the one that generated them may be gone. Nothing is signed with them yet.
        if servers.is_leader && servers.current == 0 { Step::Generate } else { Step::Wait }
    } else if servers.current + servers.lagging == 0 {
        // The snapshot is newer than the keys, and no other server exists that could have its keys.
        Step::Write(None)
    } else {
        Step::Mismatch
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use RotationPhase::{Finished, Renew, Sign, Trust};

    use super::*;
    use crate::protocol::RotationScope;

    #[test]
    fn a_phase_ends_only_when_every_server_has_acknowledged_it() {
        let first = ClusterKeys::create().unwrap();
        let new = first.successor(RotationScope::All, SystemTime::now()).unwrap();
        let state = |phase| Rotation { id: 7, scope: RotationScope::All, phase, old_keys: first.digest(), new_keys: Some(new.digest()) };
        let [trust, sign, renew] = [Trust, Sign, Renew].map(|phase| first.at(&state(phase), Some(&new)).unwrap());
        let others = |current, lagging| Servers { is_leader: false, has_acknowledged: true, current, lagging };
        let leader = |current, lagging| Servers { is_leader: true, has_acknowledged: false, current, lagging };
        for (case, keys, stored, servers, expected) in [
            ("no rotation", &first, None, leader(2, 0), Step::Idle),
            ("nobody has the new keys", &first, Some(Trust), leader(0, 2), Step::Generate),
            ("only the leader generates", &first, Some(Trust), others(0, 2), Step::Wait),
            ("another server has them", &first, Some(Trust), leader(1, 1), Step::Wait),
            ("saved", &trust, Some(Trust), leader(2, 0), Step::Acknowledge),
            ("one lacks them", &trust, Some(Trust), others(1, 1), Step::SendKeys),
            ("all have them", &trust, Some(Trust), others(2, 0), Step::Write(Some(state(Sign)))),
            ("was down", &trust, Some(Sign), leader(2, 0), Step::Apply),
            ("one is down", &sign, Some(Sign), others(1, 1), Step::Wait),
            ("all sign", &sign, Some(Sign), others(2, 0), Step::Write(Some(state(Renew)))),
            ("the administrator decides", &renew, Some(Renew), others(2, 0), Step::Idle),
            ("has decided", &renew, Some(Finished), leader(0, 2), Step::Apply),
            ("a snapshot from before the rotation", &renew, None, leader(0, 0), Step::Write(Some(state(Renew)))),
            ("a snapshot of an earlier phase", &renew, Some(Trust), leader(0, 0), Step::Write(Some(state(Renew)))),
            ("keys from before the snapshot", &first, Some(Finished), leader(0, 0), Step::Write(None)),
            ("old keys on one of three servers", &first, Some(Renew), leader(0, 2), Step::Mismatch),
        ] {
            assert_eq!(next_step(keys, stored.map(state).as_ref(), servers), expected, "{case}");
        }
    }
}
