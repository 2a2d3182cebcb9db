//! Reads all files of the state and of the log now and then. Else damage to what nobody reads would wait for the day on which it is the last copy.

use crate::damage::is_damage;
use crate::engine::Engine;
use crate::host;
use crate::node::Node;
use crate::store::Waiting;
use crate::watchdog::{make_way, sound};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tricorn_mvcc::Reader;
use tricorn_proto::peer::GroupReply;

/// Little beside what clients have the disk do; 25 GB take an hour.
const BYTES_A_SECOND: f64 = (8 << 20) as f64;
/// So often in a period it is looked whether a scrub is due: each hour of a day.
const LOOKS: u32 = 24;
/// So often in one scrub the log moves on. Entries go on into a damaged file until the first time, and the next one may be damaged before it is used.
const RENEWALS: usize = 4;
/// How long it may take until the state has made the entries needless that lie in damaged files. Else that is tried again at the next look.
const PURGE: Duration = Duration::from_secs(60);

/// Scrubs until the member stops: at the first look, a period after one that has found nothing, and at each look while damage is known of.
/// That has harmed nobody yet, so the member ends for it only if it can be mended and is not missed.
pub(crate) async fn drive(node: Arc<Node>, period: Duration) {
    let (damage, pause) = (&node.state.damage, period / LOOKS);
    // Who has just failed to be mended may fail each time, for want of room perhaps.
    let stays_until = if damage.is_noted() { u64::from(LOOKS) } else { 0 };
    let mut due = 0;
    // Members that start together do not read together.
    tokio::time::sleep(pause.mul_f64(0.5 + (host::random() % 500) as f64 / 1000.0)).await;
    for look in 0..u64::MAX {
        if look >= due || damage.is_noted() {
            let of_log = scrub_log(&node).await;
            let scrubbed = scrub_state(&node).await.and(of_log);
            node.counters.scrubs.add(scrubbed.as_ref().err().is_none_or(is_damage).into());
            match scrubbed {
                Ok(()) => due = look + u64::from(LOOKS),
                Err(error) if is_damage(&error) => found(&node, error.to_string(), look >= stays_until).await,
                Err(error) => tracing::warn!(%error, "a scrub has not come to its end"),
            }
        }
        tokio::time::sleep(pause).await;
    }
}

async fn read_back(node: &Node, engine: Arc<dyn Engine>) -> io::Result<()> {
    let mut steps = host::blocking(move || engine.scrub()).await.map_err(io::Error::other)?;
    loop {
        let step;
        (step, steps) = host::blocking(move || (steps.next(), steps)).await.map_err(io::Error::other)?;
        let Some(bytes) = step.transpose()? else { return Ok(()) };
        node.counters.scrubbed_bytes.add(bytes);
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_A_SECOND)).await;
    }
}

/// A member that runs needs nobody for damage to its log, and no error is of that: it knows its vote, and the entries go into its state.
async fn scrub_log(node: &Node) -> io::Result<()> {
    for round in 0..RENEWALS {
        match read_back(node, node.log.engine.clone()).await {
            Err(reason) if is_damage(&reason) => tracing::error!(%reason, "the log is damaged: moving on to new files. See to the disk"),
            read => return read,
        }
        node.counters.damaged_logs.add((round == 0).into());
        let last = node.log.last_index();
        node.doomed.store(last, Ordering::Relaxed);
        let wait = node.raft.wait(Some(PURGE));
        let purged = wait.metrics(|now| now.purged.is_some_and(|purged| purged.index >= last), "purged").await;
        purged.map_err(|_| io::Error::other(format!("damaged files of the log are still needed, up to entry {last}")))?;
        node.log.reclaim().await.map_err(io::Error::other)?;
    }
    Err(io::Error::other("new files of the log have been damaged, too"))
}

async fn scrub_state(node: &Node) -> io::Result<()> {
    read_back(node, node.state.engine()).await?;
    if !node.state.damage.is_noted() {
        return Ok(());
    }
    // A snapshot or a merge may have done away with what was noted. But rows can be wrong in sound files, so all of history is read first.
    let (state, waiting) = (node.state.clone(), Waiting::default());
    let abandoned = waiting.0.clone();
    let clear = move || {
        let engine = state.engine();
        Reader::open(engine.view()?.as_ref())?.until(&abandoned).hash(0)?;
        state.damage.clear()
    };
    host::blocking_io(clear).await
}

async fn found(node: &Node, reason: String, may_leave: bool) {
    let (damage, noted) = (node.state.damage.clone(), reason.clone());
    // Who could not write it down would come back as it is.
    if let Err(error) = host::blocking_io(move || damage.note(&noted)).await {
        return tracing::error!(%reason, %error, "the state is damaged, and that cannot be written down: see to the disk");
    }
    let answers = if may_leave { level_voters(node).await } else { Vec::new() };
    if !can_be_spared(node.id, node.membership().membership().get_joint_config(), &answers) {
        return tracing::error!(%reason, "the state is damaged: this member goes on for now, since it would be missed or cannot be mended");
    }
    make_way(node, &sound(&answers)).await;
    node.failure.end(crate::End::Damaged(reason));
}

/// The answers of the other voters that soon have all that this one has. One that is being sent a state, or whose disk hangs, has a leader too,
/// and acknowledges nothing.
pub(crate) async fn level_voters(node: &Node) -> Vec<(u64, GroupReply)> {
    let applied = node.state.applied.borrow().index;
    tokio::time::sleep(node.election_timeout).await;
    node.ask_voters().await.into_iter().filter(|(_, group)| group.applied >= applied).collect()
}

/// Whether the others that have answered and have a leader are a quorum of each set of `voters`, and one of them has a state to give.
/// Two that are damaged do not both count on the other: the one with the lower id goes first.
fn can_be_spared(me: u64, voters: &[BTreeSet<u64>], answers: &[(u64, GroupReply)]) -> bool {
    let there = || answers.iter().filter(|(id, group)| group.leader != 0 && (!group.damaged || *id > me));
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
            assert_eq!(can_be_spared(1, &sets, &answers), expected, "{voters:?} {others:?}");
        }
        assert!(!can_be_spared(3, &[[1, 2, 3].into()], &[(1, damaged), (2, well)]));
    }
}
