//! Beginning a group anew with the one member that is left of it.
//!
//! What the member's directory holds is kept, log entries too that nobody knows to have been committed: a client may have been told that
//! they were. The others are not asked, for they are gone; should one come back it finds another cluster's id here, and is refused.

use crate::damage::is_damage;
use crate::engine::{Disk, Purpose};
use crate::error::{Error, Result};
use crate::identity::Identity;
use crate::log;
use crate::members::amended;
use crate::mend;
use crate::position::Position;
use crate::start::random_id;
use crate::types::{Member, Members, log_id};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Makes the stopped member on `disk` the only one of a new cluster. Blocks.
pub(crate) fn alone(disk: &dyn Disk, mine: &Member) -> Result<()> {
    forget_others(disk, mine)?;
    // Nobody is left to whom anything was promised.
    disk.replace(log::LOST, &[]).map_err(|error| Error::disk(format!("remove {} in {}", log::LOST, disk.location()), &error))
}

fn forget_others(disk: &dyn Disk, mine: &Member) -> Result<()> {
    let Some(identity) = Identity::read(disk)? else { return Ok(()) };
    let failed = |error: io::Error| Error::disk(format!("begin a new cluster in {}", disk.location()), &error);
    let position = Position::stored(disk).map_err(failed)?;
    let cure = match position.applied {
        Some(_) => "move the files in raft away to go on with the state alone, which lacks the latest writes",
        None => "restore a snapshot: there is no state to go on with",
    };
    let with_cure = |error: io::Error| if is_damage(&error) { io::Error::new(error.kind(), format!("{error}: {cure}")) } else { error };
    let log = disk.open(log::ENGINE, Purpose::Log).map_err(with_cure).map_err(failed)?;
    // A snapshot, or what the others had committed, may have come to the state and not to the log: that goes on behind it then.
    position.applied.map_or(Ok(()), |applied| log::fit(log.as_ref(), applied, identity.member_id)).map_err(failed)?;
    let tail = log::tail(log.as_ref()).map_err(failed)?;
    // Under a new id no other member would send it a state any more.
    mend::reaches(&position, tail.purged).map_err(|error| {
        let reason = format!("{error}: start once without --force-new-cluster, to have another member send it; or {cure}");
        Error::DataDir { path: disk.location(), reason }
    })?;
    // The new group goes on behind the state also where the log is gone.
    let ahead = position.applied.filter(|applied| Some(*applied) > tail.last);
    if ahead.is_some() && tail.last.is_none() {
        tracing::warn!("the log is gone: the latest writes, which only it had, are lost");
    }
    let members = tail.members.as_ref().filter(|_| ahead.is_none()).unwrap_or_else(|| position.members.membership());
    let me = identity.member_id;
    let known: BTreeSet<u64> = members.nodes().map(|(id, _)| *id).collect();
    if known.is_empty() || (ahead.is_none() && known.len() == 1 && members.voter_ids().eq([me])) {
        tracing::info!("no other members are known here: nothing is forced");
        return Ok(());
    }
    let names: Vec<&str> = members.nodes().filter(|(id, _)| **id != me).map(|(_, member)| member.name.as_str()).collect();
    tracing::warn!(forgotten = ?names, "beginning a new cluster with this member alone");
    let mine = match members.get_node(&me) {
        Some(known) => amended(known, mine),
        None if !mine.peer_urls.is_empty() => mine.clone(),
        None => {
            return Err(Error::Config("this member's group does not list it: say where it is with --initial-advertise-peer-urls".into()));
        }
    };
    let alone = Members::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, mine)])).map_err(|error| Error::Config(error.to_string()))?;
    // First: from here on nobody of the old group is listened to, whatever becomes of the rest. By chance: a copy of this directory may
    // have been forced before.
    let fresh = Identity { cluster_id: random_id(), has_log: true, ..identity };
    fresh.write(disk)?;
    let last = tail.last.max(position.applied);
    let term = last.map_or(0, |last| last.leader_id.term).max(tail.term);
    let next = log_id(term, last.map_or(0, |last| last.index) + 1);
    log::append_members(log.as_ref(), next, alone, me, ahead).map_err(failed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::current;
    use crate::engine::MemoryDisk;
    use crate::identity::FORMAT;
    use crate::position::RAFT;
    use crate::types::{LogId, StoredMembers};
    use bytes::Bytes;
    use prost::Message;
    use tricorn_mvcc::{Change, Table};

    fn group(ids: &[u64]) -> Members {
        let nodes: BTreeMap<u64, Member> = ids.iter().map(|id| (*id, Member::default())).collect();
        Members::new(vec![ids.iter().copied().collect()], nodes).unwrap()
    }

    /// One of three, whose state has `applied` an entry.
    fn member_at(applied: LogId) -> MemoryDisk {
        let disk = MemoryDisk::default();
        Identity { format: FORMAT, cluster_id: 7, member_id: 1, name: "a".into(), has_log: false }.write(&disk).unwrap();
        let position =
            Position { applied: Some(applied), members: StoredMembers::new(Some(applied), group(&[1, 2, 3])), ..Position::default() };
        let row = Change { table: Table::META, key: Bytes::from_static(RAFT), value: Some(position.to_wire().encode_to_vec().into()) };
        disk.open(current::FIRST, Purpose::State).unwrap().write(vec![row], true).unwrap();
        disk
    }

    #[test]
    fn where_the_state_is_ahead_of_the_log_the_new_group_goes_on_behind_the_state() {
        // A snapshot has come, and the member was lost before its log knew.
        let disk = member_at(log_id(3, 150));
        let raft = disk.open(log::ENGINE, Purpose::Log).unwrap();
        log::append_members(raft.as_ref(), log_id(0, 0), group(&[1, 2]), 1, None).unwrap();
        alone(&disk, &Member::default()).unwrap();
        let tail = log::tail(raft.as_ref()).unwrap();
        assert_eq!(tail.last, Some(log_id(3, 151)));
        assert!(tail.members.unwrap().voter_ids().eq([1]));
    }

    #[test]
    fn a_state_that_the_log_does_not_reach_is_left_to_be_mended() {
        let (earlier, gone) = (member_at(log_id(3, 5)), member_at(log_id(3, 100)));
        gone.remove(current::FIRST).unwrap();
        for disk in [earlier, gone] {
            log::seed(disk.open(log::ENGINE, Purpose::Log).unwrap().as_ref(), log_id(3, 100), 1).unwrap();
            let refusal = alone(&disk, &Member::default()).unwrap_err().to_string();
            assert!(refusal.contains("start once without --force-new-cluster"), "{refusal}");
            assert_eq!(Identity::read(&disk).unwrap().unwrap().cluster_id, 7);
        }
    }

    /// A crash has come between a state that was sent anew and the log that is made to fit it.
    #[test]
    fn entries_that_the_state_has_overruled_are_not_forced_in() {
        let disk = member_at(log_id(3, 1));
        let raft = disk.open(log::ENGINE, Purpose::Log).unwrap();
        for index in 0..4 {
            log::append_members(raft.as_ref(), log_id(1, index), group(&[1, 2]), 1, None).unwrap();
        }
        alone(&disk, &Member::default()).unwrap();
        assert_eq!(log::tail(raft.as_ref()).unwrap().last, Some(log_id(3, 2)));
    }
}
