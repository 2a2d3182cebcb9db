//! Periodically reads all files of the state and the log. Damage in rarely read data would otherwise go unnoticed until that is the last
//! copy.

use crate::cluster::membership::{MembershipManager, undamaged};
use crate::engine::Engine;
use crate::raft::node::RaftNode;
use crate::runtime::failure::StopReason;
use crate::runtime::{CancelOnDrop, host};
use crate::state::State;
use crate::state::damage::is_damage;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tricorn_mvcc::Reader;
use tricorn_proto::peer::GroupReply;

/// The read rate, which is small next to client I/O: 25 GB take an hour.
const SCRUB_BYTES_PER_SECOND: f64 = (8 << 20) as f64;
/// How often in a period to check whether a scrub is due: hourly by default.
const CHECKS_PER_PERIOD: u32 = 24;
/// The most log rotations in one scrub. Entries go into a damaged file until the first, and the next file may be damaged before it is used.
const MAX_LOG_ROTATIONS: usize = 4;
/// How long to wait for the entries in damaged files to be purged. After that, the next check tries again.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Verifies the files of one member in the background.
pub(crate) struct Scrubber {
    pub node: Arc<RaftNode>,
    pub state: Arc<State>,
    pub members: Arc<MembershipManager>,
}

impl Scrubber {
    /// Scrubs at the first check, one period after a clean scrub, and at every check while damage is marked. Damage that only a scrub finds
    /// has harmed no client yet, so the member stops only if it can be repaired and the quorum does not need it.
    pub async fn drive(self, period: Duration) {
        let (damage, pause) = (&self.state.damage, period / CHECKS_PER_PERIOD);
        // A repair that has just failed may fail every time, perhaps for lack of disk space, so do not stop again for a period.
        let stays_until = if damage.is_marked() { u64::from(CHECKS_PER_PERIOD) } else { 0 };
        let mut due = 0;
        // Jitter, so that members that start together do not scrub together.
        tokio::time::sleep(pause.mul_f64(0.5 + (host::random() % 500) as f64 / 1000.0)).await;
        for check in 0..u64::MAX {
            if check >= due || damage.is_marked() {
                let of_log = self.scrub_log().await;
                let scrubbed = self.scrub_state().await.and(of_log);
                self.node.counters.scrubs.add(scrubbed.as_ref().err().is_none_or(is_damage).into());
                match scrubbed {
                    Ok(()) => due = check + u64::from(CHECKS_PER_PERIOD),
                    Err(error) if is_damage(&error) => self.handle_damage(error.to_string(), check >= stays_until).await,
                    Err(error) => tracing::warn!(%error, "scrub did not complete"),
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn read_back(&self, engine: Arc<dyn Engine>) -> io::Result<()> {
        let mut steps = host::blocking(move || engine.scrub()).await.map_err(io::Error::other)?;
        loop {
            let step;
            (step, steps) = host::blocking(move || (steps.next(), steps)).await.map_err(io::Error::other)?;
            let Some(bytes) = step.transpose()? else { return Ok(()) };
            self.node.counters.scrubbed_bytes.add(bytes);
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / SCRUB_BYTES_PER_SECOND)).await;
        }
    }

    /// A running member repairs its log by itself: it has its vote in memory, and the entries reach its state. So no error from here counts
    /// as damage.
    async fn scrub_log(&self) -> io::Result<()> {
        for round in 0..MAX_LOG_ROTATIONS {
            match self.read_back(self.node.log.engine.clone()).await {
                Err(reason) if is_damage(&reason) => tracing::error!(%reason, "the log is damaged; rotating to new files. Check the disk"),
                read => return read,
            }
            self.node.counters.damaged_logs.add((round == 0).into());
            let last = self.node.log.last_index();
            self.node.log.set_purge_target(last);
            let wait = self.node.raft.wait(Some(PURGE_TIMEOUT));
            let purged = wait.metrics(|now| now.purged.is_some_and(|purged| purged.index >= last), "purged").await;
            purged.map_err(|_| io::Error::other(format!("damaged files of the log are still needed, up to entry {last}")))?;
            self.node.log.reclaim().await.map_err(io::Error::other)?;
        }
        Err(io::Error::other("new files of the log have been damaged, too"))
    }

    async fn scrub_state(&self) -> io::Result<()> {
        self.read_back(self.state.engine()).await?;
        if !self.state.damage.is_marked() {
            return Ok(());
        }
        // A snapshot or a RocksDB compaction may have removed the damage. But intact files can hold wrong rows, so read all history first.
        let (state, waiting) = (self.state.clone(), CancelOnDrop::default());
        let abandoned = waiting.0.clone();
        let clear = move || {
            let engine = state.engine();
            Reader::open(engine.view()?.as_ref())?.with_cancel_flag(&abandoned).hash(0)?;
            state.damage.clear()
        };
        host::blocking_io(clear).await
    }

    async fn handle_damage(&self, reason: String, may_leave: bool) {
        let (damage, noted) = (self.state.damage.clone(), reason.clone());
        // Without the marker, a restart would not repair it.
        if let Err(error) = host::blocking_io(move || damage.mark(&noted)).await {
            return tracing::error!(%reason, %error, "the state is damaged, and writing the damage marker failed. Check the disk");
        }
        let answers = if may_leave { caught_up_voters(&self.node).await } else { Vec::new() };
        if !can_stop_for_repair(self.node.id, self.node.membership().membership().get_joint_config(), &answers) {
            return tracing::error!(
                %reason,
                "the state is damaged; this member keeps running because the quorum needs it or no peer can repair it"
            );
        }
        self.members.try_transfer(&undamaged(&answers)).await;
        self.node.failure.end(StopReason::Damaged(reason));
    }
}

/// The status of the other voters that soon apply everything this member has applied. Having a leader is not enough: a member that receives
/// a snapshot or has a hung disk acknowledges nothing.
pub(crate) async fn caught_up_voters(node: &RaftNode) -> Vec<(u64, GroupReply)> {
    let applied = node.applied.borrow().index;
    tokio::time::sleep(node.election_timeout).await;
    node.voter_statuses().await.into_iter().filter(|(_, group)| group.applied >= applied).collect()
}

/// Whether the other members that respond and have a leader are a quorum of each set of `voters`, and one has an undamaged state. Two
/// damaged members do not both count on each other: the one with the lower id stops first.
fn can_stop_for_repair(me: u64, voters: &[BTreeSet<u64>], answers: &[(u64, GroupReply)]) -> bool {
    let there = || answers.iter().filter(|(id, group)| group.leader != 0 && (!group.damaged || *id > me));
    let are_quorum = |set: &BTreeSet<u64>| there().filter(|(id, _)| set.contains(id)).count() * 2 > set.len();
    voters.iter().all(are_quorum) && there().any(|(_, group)| !group.damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_stops_for_repair_only_if_a_quorum_and_an_undamaged_peer_remain() {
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
            // This member is a learner.
            (&[&[2]], &[&well], true),
            (&[&[1, 2, 3], &[1, 2, 3, 4]], &[&well, &well], false),
        ] {
            let sets: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            let answers: Vec<(u64, GroupReply)> = (2..).zip(others.iter().copied().cloned()).collect();
            assert_eq!(can_stop_for_repair(1, &sets, &answers), expected, "{voters:?} {others:?}");
        }
        assert!(!can_stop_for_repair(3, &[[1, 2, 3].into()], &[(1, damaged), (2, well)]));
    }
}
