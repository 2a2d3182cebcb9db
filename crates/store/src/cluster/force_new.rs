//! `--force-new-cluster`: makes a surviving member the only one of a new cluster.
//!
//! Everything in its directory is kept, including log entries not known to be committed, because a client may have had them acknowledged.
//! The other members are not asked. If one comes back, it finds a different cluster id here and is rejected.

use crate::data_dir::identity::Identity;
use crate::data_dir::{LOG_ENGINE, LOG_LOST_FILE};
use crate::engine::{Disk, Purpose};
use crate::error::{Error, Result};
use crate::raft::log;
use crate::state::damage::is_damage;
use crate::state::position::Position;
use crate::types::members::{merged, random_id};
use crate::types::{Member, Members, log_id};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Makes the stopped member on `disk` the only one of a new cluster. Blocks.
pub(crate) fn force_single_member(disk: &dyn Disk, mine: &Member) -> Result<()> {
    forget_others(disk, mine)?;
    // A lost log no longer matters: no member is left that relies on its votes or entries.
    disk.replace(LOG_LOST_FILE, &[]).map_err(|error| Error::disk(format!("remove {} in {}", LOG_LOST_FILE, disk.location()), &error))
}

fn forget_others(disk: &dyn Disk, mine: &Member) -> Result<()> {
    let Some(identity) = Identity::read(disk)? else { return Ok(()) };
    let failed = |error: io::Error| Error::disk(format!("force a new cluster in {}", disk.location()), &error);
    let position = Position::stored(disk).map_err(failed)?;
    let remedy = match position.applied {
        Some(_) => "move the files in raft away to continue with the state alone, which lacks the latest writes",
        None => "restore a snapshot: there is no state to continue from",
    };
    let with_remedy = |error: io::Error| if is_damage(&error) { io::Error::new(error.kind(), format!("{error}: {remedy}")) } else { error };
    let log = disk.open(LOG_ENGINE, Purpose::Log).map_err(with_remedy).map_err(failed)?;
    // The state may be ahead of the log after a snapshot or a repair; the log then continues from the state.
    position.applied.map_or(Ok(()), |applied| log::align_with_state(log.as_ref(), applied, identity.member_id)).map_err(failed)?;
    let tail = log::tail(log.as_ref()).map_err(failed)?;
    // Under a new cluster id, no other member would repair its state.
    position.reaches(tail.purged).map_err(|error| {
        let reason = format!("{error}: start once without --force-new-cluster, to fetch the state from another member; or {remedy}");
        Error::DataDir { path: disk.location(), reason }
    })?;
    // If the log is gone, the new cluster continues from the state.
    let ahead = position.applied.filter(|applied| Some(*applied) > tail.last);
    if ahead.is_some() && tail.last.is_none() {
        tracing::warn!("the log is gone: writes that were not yet flushed to the state are lost");
    }
    let members = tail.members.as_ref().filter(|_| ahead.is_none()).unwrap_or_else(|| position.members.membership());
    let me = identity.member_id;
    let known: BTreeSet<u64> = members.nodes().map(|(id, _)| *id).collect();
    if known.is_empty() || (ahead.is_none() && known.len() == 1 && members.voter_ids().eq([me])) {
        tracing::info!("--force-new-cluster has no effect: no other members are known");
        return Ok(());
    }
    let removed: Vec<_> = members.nodes().filter(|(id, _)| **id != me).map(|(id, member)| format!("{} ({id:x})", member.name)).collect();
    tracing::warn!(removed = %removed.join(", "), "forcing a new cluster with only this member");
    let mine = match members.get_node(&me) {
        Some(known) => merged(known, mine),
        None if !mine.peer_urls.is_empty() => mine.clone(),
        None => {
            return Err(Error::Config(
                "this member is not in its own membership: give its address with --initial-advertise-peer-urls".into(),
            ));
        }
    };
    let force_single_member =
        Members::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, mine)])).map_err(|error| Error::Config(error.to_string()))?;
    // Change the cluster id first, so that the old members are rejected even after a crash. It is random because a copy of this directory
    // may have been forced before.
    let fresh = Identity { cluster_id: random_id(), has_log: true, ..identity };
    fresh.write(disk)?;
    let last = tail.last.max(position.applied);
    let term = last.map_or(0, |last| last.leader_id.term).max(tail.term);
    let next = log_id(term, last.map_or(0, |last| last.index) + 1);
    log::append_members(log.as_ref(), next, force_single_member, me, ahead).map_err(failed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::data_dir::current;
    use crate::data_dir::identity::FORMAT;
    use crate::engine::MemoryDisk;
    use crate::state::position::POSITION_KEY;
    use crate::types::LogId;
    use crate::types::StoredMembers;
    use bytes::Bytes;
    use prost::Message;
    use tricorn_mvcc::{Change, Table};

    fn group(ids: &[u64]) -> Members {
        let nodes: BTreeMap<u64, Member> = ids.iter().map(|id| (*id, Member::default())).collect();
        Members::new(vec![ids.iter().copied().collect()], nodes).unwrap()
    }

    /// One of three members, whose state has `applied` an entry.
    fn member_at(applied: LogId) -> MemoryDisk {
        let disk = MemoryDisk::default();
        Identity { format: FORMAT, cluster_id: 7, member_id: 1, name: "a".into(), has_log: false }.write(&disk).unwrap();
        let position =
            Position { applied: Some(applied), members: StoredMembers::new(Some(applied), group(&[1, 2, 3])), ..Position::default() };
        let row =
            Change { table: Table::META, key: Bytes::from_static(POSITION_KEY), value: Some(position.to_wire().encode_to_vec().into()) };
        disk.open(current::FIRST, Purpose::State).unwrap().write(vec![row], true).unwrap();
        disk
    }

    #[test]
    fn the_new_cluster_continues_from_a_state_that_is_ahead_of_the_log() {
        // The member installed a snapshot and crashed before its log recorded that.
        let disk = member_at(log_id(3, 150));
        let raft = disk.open(LOG_ENGINE, Purpose::Log).unwrap();
        log::append_members(raft.as_ref(), log_id(0, 0), group(&[1, 2]), 1, None).unwrap();
        force_single_member(&disk, &Member::default()).unwrap();
        let tail = log::tail(raft.as_ref()).unwrap();
        assert_eq!(tail.last, Some(log_id(3, 151)));
        assert!(tail.members.unwrap().voter_ids().eq([1]));
    }

    #[test]
    fn a_state_older_than_the_log_is_left_for_repair() {
        let (earlier, gone) = (member_at(log_id(3, 5)), member_at(log_id(3, 100)));
        gone.remove(current::FIRST).unwrap();
        for disk in [earlier, gone] {
            log::seed(disk.open(LOG_ENGINE, Purpose::Log).unwrap().as_ref(), log_id(3, 100), 1).unwrap();
            let refusal = force_single_member(&disk, &Member::default()).unwrap_err().to_string();
            assert!(refusal.contains("start once without --force-new-cluster"), "{refusal}");
            assert_eq!(Identity::read(&disk).unwrap().unwrap().cluster_id, 7);
        }
    }

    /// The member crashed after fetching a state and before aligning its log with it.
    #[test]
    fn entries_that_conflict_with_the_state_are_discarded() {
        let disk = member_at(log_id(3, 1));
        let raft = disk.open(LOG_ENGINE, Purpose::Log).unwrap();
        for index in 0..4 {
            log::append_members(raft.as_ref(), log_id(1, index), group(&[1, 2]), 1, None).unwrap();
        }
        force_single_member(&disk, &Member::default()).unwrap();
        assert_eq!(log::tail(raft.as_ref()).unwrap().last, Some(log_id(3, 2)));
    }
}
