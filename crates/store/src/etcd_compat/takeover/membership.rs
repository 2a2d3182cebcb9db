//! Reconstructs an etcd cluster's membership as etcd 3.4 and 3.5 do at startup: from the last snapshot and the later changes in the log.
//! The database has a member list too, but some releases leave it wrong after a restore or a promotion.

use super::wal::{is_change, named};
use crate::etcd_compat::import::invalid_data;
use crate::types::{LogId, Member, log_id};
use prost::Message;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};
use tricorn_proto::takeover::conf_change::Kind;
use tricorn_proto::takeover::{ConfChange, ConfState, Entry, Snapshot, SnapshotFile, SnapshotMark, entry};

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct EtcdMembership {
    /// Each member publishes its name and client URLs when it runs.
    pub members: BTreeMap<u64, Member>,
    pub voters: BTreeSet<u64>,
    removed: BTreeSet<u64>,
    /// The snapshot also has client keys of the v2 API.
    pub has_v2_keys: bool,
}

/// A member, or a part of one, in etcd's JSON.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Attributes {
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    is_promote: bool,
}

impl From<Attributes> for Member {
    fn from(Attributes { name, peer_urls, .. }: Attributes) -> Self {
        Self { name, peer_urls: peer_urls.unwrap_or_default(), ..Self::default() }
    }
}

/// The children of a v2 store directory, by the id that each is named after.
fn by_id(dir: &Value) -> impl Iterator<Item = io::Result<(u64, &Value)>> {
    dir["Children"].as_object().into_iter().flatten().map(|(id, node)| Ok((u64::from_str_radix(id, 16).map_err(invalid_data)?, node)))
}

impl EtcdMembership {
    /// The newest committed snapshot in `dir` that the log has a record of, and the membership at its entry.
    pub fn saved(dir: &Path, marks: &[SnapshotMark], committed: u64) -> io::Result<(LogId, Self)> {
        let mark = marks.iter().filter(|mark| mark.index <= committed).max_by_key(|mark| mark.index);
        let SnapshotMark { term, index } = *mark.ok_or_else(|| invalid_data("the log has no snapshot record"))?;
        if index == 0 {
            return Ok((log_id(0, 0), Self::default()));
        }
        let path = dir.join(format!("{term:016x}-{index:016x}.snap"));
        let group = fs::read(&path).and_then(|file| Self::of_snapshot(&file));
        Ok((log_id(term, index), group.map_err(|error| named(&path, error))?))
    }

    fn of_snapshot(file: &[u8]) -> io::Result<Self> {
        let file = SnapshotFile::decode(file).map_err(invalid_data)?;
        if file.crc != crc32c::crc32c(&file.data) {
            return Err(invalid_data("its checksum does not match"));
        }
        let Snapshot { data, metadata } = Snapshot::decode(file.data).map_err(invalid_data)?;
        let store: Value = serde_json::from_slice(&data).map_err(invalid_data)?;
        let [cluster, keys] = ["0", "1"].map(|name| &store["Root"]["Children"][name]["Children"]);
        let member = |(id, node): (u64, &Value)| {
            let part = |name: &str| serde_json::from_str::<Attributes>(node["Children"][name]["Value"].as_str().unwrap_or("{}"));
            Ok((id, Attributes { name: part("attributes")?.name, ..part("raftAttributes")? }.into()))
        };
        let ConfState { voters, learners } = metadata.and_then(|metadata| metadata.conf_state).unwrap_or_default();
        let mut members: BTreeMap<u64, Member> = by_id(&cluster["members"]).map(|found| member(found?)).collect::<io::Result<_>>()?;
        // etcd 3.6 lists the members of its database, which is ahead during log replay. Their add entries would look like refused ones.
        members.retain(|id, _| voters.contains(id) || learners.contains(id));
        Ok(Self {
            members,
            // Take the voters from Raft: etcd's own list shows a learner as a voter after its URLs are updated (etcd issue 21694).
            voters: voters.into_iter().collect(),
            removed: by_id(&cluster["removed_members"]).map(|found| found.map(|(id, _)| id)).collect::<io::Result<_>>()?,
            has_v2_keys: keys.as_object().is_some_and(|keys| !keys.is_empty()),
        })
    }

    /// The membership after some entries. The log also has changes that etcd refused when it applied them. Whether a learner exceeded the
    /// limit depends on a flag, so a learner counts if the database knows its id, or if it is the only one and comes after `applied`.
    pub fn after(self, entries: &[Entry], known_ids: &BTreeSet<u64>, applied: u64) -> io::Result<Self> {
        entries.iter().filter(|entry| is_change(entry)).try_fold(self, |group, entry| group.changed(entry, known_ids, applied))
    }

    fn changed(mut self, entry: &Entry, known_ids: &BTreeSet<u64>, applied: u64) -> io::Result<Self> {
        let unknown = |what: &dyn std::fmt::Display| invalid_data(format!("entry {}, a change of members: {what}", entry.index));
        let change = ConfChange::decode(entry.data.clone()).map_err(|error| unknown(&error))?;
        let kind = Kind::try_from(change.kind).ok().filter(|_| entry.kind() == entry::Kind::ConfChange);
        let (kind, id) = (kind.ok_or_else(|| unknown(&"of an unknown kind"))?, change.member_id);
        if kind == Kind::RemoveNode {
            self.removed.extend(self.members.remove(&id).map(|_| id));
            self.voters.remove(&id);
            return Ok(self);
        }
        let reported: Attributes = serde_json::from_slice(&change.context).map_err(|error| unknown(&error))?;
        let mut urls = self.members.iter().filter(|(other, _)| **other != id).flat_map(|(_, member)| &member.peer_urls);
        let is_taken = urls.any(|url| reported.peer_urls.iter().flatten().any(|wanted| wanted == url));
        let is_accepted = known_ids.contains(&id) || (entry.index > applied && self.members.len() == self.voters.len());
        match (kind, self.members.get_mut(&id)) {
            _ if self.removed.contains(&id) => {}
            (_, Some(_)) if reported.is_promote => _ = self.voters.insert(id),
            // etcd proposes a promotion only for a member that it has, and a voter must not be missed.
            (_, None) if reported.is_promote => return Err(unknown(&"it promotes one that is not known")),
            _ if is_taken => {}
            (Kind::UpdateNode, Some(member)) => member.peer_urls = reported.peer_urls.unwrap_or_default(),
            (Kind::AddLearnerNode, None) if is_accepted => _ = self.members.insert(id, reported.into()),
            (Kind::AddNode, None) => {
                self.members.insert(id, reported.into());
                self.voters.insert(id);
            }
            _ => {}
        }
        Ok(self)
    }

    /// A member's id and URLs, for messages.
    pub fn describe(&self, id: u64) -> String {
        format!("{id:x} at {}", self.members.get(&id).map(|member| member.peer_urls.join(",")).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;
    use tricorn_proto::takeover::SnapshotMetadata;

    /// The database has applied entries up to 6, and knows member 2.
    fn changed(group: EtcdMembership, kind: Kind, member_id: u64, context: &'static str) -> io::Result<EtcdMembership> {
        let data = ConfChange { kind: kind.into(), member_id, context: context.into() }.encode_to_vec().into();
        group.changed(&Entry { kind: entry::Kind::ConfChange.into(), data, index: member_id, ..Entry::default() }, &[2].into(), 6)
    }

    #[test]
    fn a_member_listed_early_in_a_snapshot_votes_once_it_is_added() {
        let member = |url: &str| json!({"Children": {"raftAttributes": {"Value": json!({"peerURLs": [url]}).to_string()}}});
        let members = json!({"members": {"Children": {"1": member("a"), "2": member("b"), "3": member("c")}}});
        let data = json!({"Root": {"Children": {"0": {"Children": members}}}}).to_string().into();
        let metadata = Some(SnapshotMetadata { conf_state: Some(ConfState { voters: vec![1], learners: vec![2] }) });
        let data = Snapshot { data, metadata }.encode_to_vec();
        let group = EtcdMembership::of_snapshot(&SnapshotFile { crc: crc32c::crc32c(&data), data: data.into() }.encode_to_vec()).unwrap();
        let group = changed(group, Kind::AddNode, 3, r#"{"peerURLs":["c"]}"#).unwrap();
        assert_eq!((group.members.len(), group.voters), (3, [1, 3].into()));
    }

    #[test]
    fn changes_count_unless_etcd_has_refused_them() {
        use Kind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};
        let mut group = EtcdMembership::default();
        for (kind, member_id, context, then) in [
            (AddNode, 1, r#"{"id":1,"peerURLs":["a"],"name":"m"}"#, "1a"),
            (AddNode, 2, r#"{"peerURLs":["a"]}"#, "1a"),
            (AddNode, 1, r#"{"peerURLs":["b"]}"#, "1a"),
            (AddLearnerNode, 6, r#"{"peerURLs":["x"],"isLearner":true}"#, "1a"),
            (AddLearnerNode, 7, r#"{"peerURLs":["x"],"isLearner":true}"#, "1a 7x?"),
            (AddLearnerNode, 9, r#"{"peerURLs":["b"],"isLearner":true}"#, "1a 7x?"),
            (AddLearnerNode, 2, r#"{"peerURLs":["b"],"isLearner":true}"#, "1a 2b? 7x?"),
            (RemoveNode, 7, "", "1a 2b?"),
            (UpdateNode, 2, r#"{"peerURLs":["a"]}"#, "1a 2b?"),
            (UpdateNode, 2, r#"{"peerURLs":["c","b"]}"#, "1a 2c?"),
            (UpdateNode, 3, r#"{"peerURLs":["d"]}"#, "1a 2c?"),
            (AddNode, 2, r#"{"peerURLs":null,"isPromote":true}"#, "1a 2c"),
            (RemoveNode, 3, "", "1a 2c"),
            (RemoveNode, 1, "", "2c"),
            (AddNode, 1, r#"{"peerURLs":["a"]}"#, "2c"),
            (AddNode, 3, r#"{"peerURLs":["a"]}"#, "2c 3a"),
        ] {
            group = changed(group, kind, member_id, context).unwrap();
            let describe =
                |(id, member): (&u64, &Member)| format!("{id}{}{}", member.peer_urls[0], if group.voters.contains(id) { "" } else { "?" });
            assert_eq!(group.members.iter().map(describe).collect::<Vec<_>>().join(" "), then, "{kind:?} {member_id} {context}");
            assert!(group.voters.iter().all(|id| group.members.contains_key(id)));
        }
        assert!(changed(group, AddNode, 9, r#"{"isPromote":true}"#).is_err());
    }
}
