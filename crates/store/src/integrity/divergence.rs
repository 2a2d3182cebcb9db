//! Detects that this member has applied other commands than the rest, or reached other revisions. Raft assumes that no member forgets:
//! after a directory is restored from an older copy, members can run with different data forever and all look healthy. Comparing a few
//! numbers is cheap, so unlike the hashes of [`super::corruption`] this check always runs.

use crate::raft::node::RaftNode;
use crate::state::damage::Damage;
use crate::transport::link::Lane;
use crate::types::member_of;
use crate::types::members::is_quorum;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tricorn_proto::peer::{Digest, GroupReply};

/// The interval between comparisons. A reconnected peer or a leadership change triggers one at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

const DIVERGED: &str = "this member holds other data than the majority, perhaps because a data directory was put back from a copy. Keep \
                        this directory, which may have writes that no other has; remove the member and add it again";

/// A member's applied index, its revision at that index, and its digests.
#[derive(Debug, Clone, Copy)]
struct Progress {
    index: u64,
    revision: i64,
    digests: [Option<Digest>; 2],
}

impl Progress {
    /// Whether no single history contains both: revisions never decrease, and an entry has one digest.
    fn contradicts(self, other: Self) -> bool {
        let differs = |mine: &Digest| other.digests.iter().flatten().any(|theirs| mine.index == theirs.index && mine.crc != theirs.crc);
        (self.index <= other.index && self.revision > other.revision)
            || (self.index >= other.index && self.revision < other.revision)
            || self.digests.iter().flatten().any(differs)
    }
}

/// Whether the members that contradict this one are a majority of each set of `voters`, and agree with each other.
fn is_outvoted(against: &[(u64, Progress)], voters: &[BTreeSet<u64>]) -> bool {
    let agree = against.iter().all(|(_, one)| against.iter().all(|(_, other)| !one.contradicts(*other)));
    is_quorum(voters, |voter| against.iter().any(|(id, _)| *id == voter)) && agree
}

/// Compares this member with the voters, and stops it if it has diverged.
pub(crate) async fn drive(node: Arc<RaftNode>, damage: Arc<Damage>) {
    let compare = async {
        let mut leadership = node.leadership.subscribe();
        loop {
            tokio::select! {
                biased;
                () = node.links.peers.reconnected.notified() => {}
                Ok(()) = leadership.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            let members = node.membership();
            let against = contradicting(&node).await;
            if is_outvoted(&against, members.membership().get_joint_config()) {
                return damage.mark_diverged(DIVERGED);
            }
        }
    };
    node.stop.run_until_cancelled(compare).await;
}

/// The voters that respond and contradict this member.
async fn contradicting(node: &RaftNode) -> Vec<(u64, Progress)> {
    let own = || {
        let at = node.applied.borrow();
        Progress { index: at.index, revision: at.revision, digests: at.digests }
    };
    let before = own();
    let answers = node.voter_statuses().await;
    let behind = leader_behind(node, before.index, &answers).await;
    let against = |(id, group): (u64, GroupReply)| {
        let theirs = Progress { index: group.applied, revision: group.revision, digests: [0, 1].map(|n| group.digests.get(n).copied()) };
        // Under load, members are rarely at the same entry, so compare both before and after the request.
        let mine = [before, own()].into_iter().find(|mine| mine.contradicts(theirs));
        let follows = behind.is_some_and(|(leader, committed)| group.leader == leader && theirs.index <= committed);
        let mine = mine.or(follows.then_some(before))?;
        tracing::error!(
        peer = %node.links.describe(id),
        applied_index = mine.index,
        revision = mine.revision,
        peer_applied_index = theirs.index,
        peer_revision = theirs.revision,
        "members hold different data"
        );
        Some((id, theirs))
    };
    answers.into_iter().filter_map(against).collect()
}

/// A leader and its read index, if that is below what this member had `applied` before asking. Digests cannot show that a history is longer
/// than the others', but a read index is never below any member's applied index. An initial member that lost its data and bootstrapped
/// again does not count, because it does not list this member.
async fn leader_behind(node: &RaftNode, applied: u64, answers: &[(u64, GroupReply)]) -> Option<(u64, u64)> {
    let is_it = |id: u64, group: &GroupReply| group.leader == id && group.applied < applied && member_of(group, node.id).is_some();
    let (leader, _) = answers.iter().find(|(id, group)| is_it(*id, group))?;
    let link = node.links.get(*leader, Lane::Control).ok()?;
    let committed = node.confirmed_read_index(link.as_ref()).await?;
    (committed < applied).then_some((*leader, committed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress((index, revision): (u64, i64)) -> Progress {
        Progress { index, revision, digests: [None; 2] }
    }

    #[test]
    fn only_impossible_progress_is_a_contradiction() {
        for (other, contradicts) in
            [((10, 5), false), ((9, 5), false), ((0, 1), false), ((11, 900), false), ((10, 6), true), ((9, 6), true), ((11, 4), true)]
        {
            let (one, other) = (progress((10, 5)), progress(other));
            assert_eq!([one.contradicts(other), other.contradicts(one)], [contradicts; 2], "{other:?}");
        }
    }

    #[test]
    fn digests_are_compared_where_both_have_one() {
        let digested =
            |digests: [(u64, u32); 2]| Progress { digests: digests.map(|(index, crc)| Some(Digest { index, crc })), ..progress((300, 5)) };
        let one = digested([(300, 1), (256, 2)]);
        for (other, contradicts) in [
            ([(300, 1), (256, 2)], false),
            ([(301, 7), (256, 2)], false),
            ([(600, 7), (512, 8)], false),
            ([(300, 7), (256, 2)], true),
            ([(301, 7), (256, 8)], true),
        ] {
            assert_eq!(one.contradicts(digested(other)), contradicts, "{other:?}");
        }
        assert!(!one.contradicts(progress((300, 5))));
    }

    #[test]
    fn divergence_needs_a_majority_that_agrees() {
        // The revisions of members 2, 3 and so on, at one entry.
        for (voters, revisions, expected) in [
            (&[&[1, 2, 3][..]][..], &[7, 7][..], true),
            (&[&[1, 2, 3]], &[7], false),
            (&[&[1, 2, 3]], &[7, 8], false),
            (&[&[1, 2]], &[7], false),
            (&[&[2]], &[7], true),
            (&[&[1, 2, 3], &[1, 2, 3, 4]], &[7, 7], false),
            (&[], &[], false),
        ] {
            let sets: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            let against: Vec<_> = (2..).zip(revisions.iter().map(|revision| progress((10, *revision)))).collect();
            assert_eq!(is_outvoted(&against, &sets), expected, "{voters:?} {revisions:?}");
        }
    }
}
