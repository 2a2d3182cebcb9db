//! Reads all files of the state now and then. Else damage to what nobody reads would wait for the day on which it is the last copy.

use crate::damage::is_damage;
use crate::host;
use crate::link::Lane;
use crate::node::Node;
use crate::watchdog::make_way;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tricorn_proto::peer::GroupReply;

/// Little beside what clients have the disk do; 25 GB take an hour.
const BYTES_A_SECOND: f64 = (8 << 20) as f64;
/// The first scrub comes within this part of the period, and so does the next after one that has not ended well: an hour of a day.
const SOON: u32 = 24;

/// Scrubs until the member stops. What is found has harmed nobody yet, so the member ends for it only if it can be mended and is not missed.
pub(crate) async fn drive(node: Arc<Node>, period: Duration) {
    let soon = period / SOON;
    // Members that start together do not read together.
    let mut pause = soon.mul_f64(0.5 + (host::random() % 500) as f64 / 1000.0);
    loop {
        tokio::time::sleep(pause).await;
        let scrubbed = scrub(&node).await;
        node.counters.scrubs.add(scrubbed.as_ref().err().is_none_or(is_damage).into());
        pause = match scrubbed {
            Ok(()) => period,
            Err(error) if is_damage(&error) => {
                found(&node, error.to_string()).await;
                soon
            }
            Err(error) => {
                tracing::warn!(%error, "the state's files could not be checked");
                soon
            }
        };
    }
}

async fn scrub(node: &Node) -> io::Result<()> {
    let engine = node.state.engine();
    let mut steps = host::blocking(move || engine.scrub()).await.map_err(io::Error::other)?;
    loop {
        let step;
        (step, steps) = host::blocking(move || (steps.next(), steps)).await.map_err(io::Error::other)?;
        let Some(bytes) = step.transpose()? else { break };
        node.counters.scrubbed_bytes.add(bytes);
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_A_SECOND)).await;
    }
    // A snapshot or a merge may have done away with what was noted, or a read had failed for another reason.
    let damage = node.state.damage.clone();
    host::blocking(move || damage.clear()).await.map_err(io::Error::other)?
}

async fn found(node: &Node, reason: String) {
    let (damage, noted) = (node.state.damage.clone(), reason.clone());
    // Who could not write it down would come back as it is.
    if let Err(error) = host::blocking(move || damage.note(&noted)).await.unwrap_or_else(|error| Err(io::Error::other(error))) {
        return tracing::error!(%reason, %error, "the state is damaged, and that cannot be written down: see to the disk");
    }
    let members = node.membership();
    let ask = async |id: u64| {
        let group = node.links.get(id, Lane::Control).ok()?.group(node.election_timeout * 2).await.ok()?;
        (group.cluster_id == node.cluster_id).then_some((id, group))
    };
    let others = members.voter_ids().filter(|id| *id != node.id);
    let answers: Vec<(u64, GroupReply)> = join_all(others.map(ask)).await.into_iter().flatten().collect();
    if !can_be_spared(members.membership().get_joint_config(), &answers) {
        return tracing::error!(%reason, "the state is damaged: this member goes on for now, since it would be missed or nobody could mend it");
    }
    make_way(node, &answers.iter().filter(|(_, group)| !group.damaged).map(|(id, _)| *id).collect()).await;
    node.failure.end(crate::End::Damaged(reason));
}

/// Whether the others that have answered and have a leader are a quorum of each set of `voters`, and one of them has a state to give.
fn can_be_spared(voters: &[BTreeSet<u64>], answers: &[(u64, GroupReply)]) -> bool {
    let there = || answers.iter().filter(|(_, group)| group.leader != 0);
    let are_quorum = |set: &BTreeSet<u64>| there().filter(|(id, _)| set.contains(id)).count() * 2 > set.len();
    voters.iter().all(are_quorum) && there().any(|(_, group)| !group.damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_spared_where_a_quorum_stays_and_somebody_is_sound() {
        let well = GroupReply { leader: 1, ..GroupReply::default() };
        let (damaged, lost) = (GroupReply { damaged: true, ..well.clone() }, GroupReply::default());
        for (voters, others, expected) in [
            (&[&[1, 2, 3][..]][..], &[&well, &well][..], true),
            (&[&[1, 2, 3]], &[&well, &damaged], true),
            (&[&[1, 2, 3]], &[&damaged, &damaged], false),
            (&[&[1, 2, 3]], &[&well, &lost], false),
            (&[&[1, 2, 3]], &[&well], false),
            (&[&[1, 2, 3, 4, 5]], &[&well, &well, &well], true),
            (&[&[1, 2]], &[&well], false),
            (&[&[1]], &[], false),
            // It only follows.
            (&[&[2]], &[&well], true),
            (&[&[1, 2, 3], &[1, 2, 3, 4]], &[&well, &well], false),
        ] {
            let sets: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            let answers: Vec<(u64, GroupReply)> = (2..).zip(others.iter().copied().cloned()).collect();
            assert_eq!(can_be_spared(&sets, &answers), expected, "{voters:?} {others:?}");
        }
    }
}
