//! Exports the state as an etcd database file, which etcd's tools accept as a snapshot and can restore.

use crate::engine::Engine;
use crate::etcd_compat::bolt::write::{Bucket, Take, write};
use crate::etcd_compat::import::{CLUSTER, Lease};
use crate::snapshot::{ChunkSink, HeaderSender, SnapshotHeader};
use crate::state::position::Position;
use bytes::Bytes;
use prost::Message;
use ring::digest::{Context, SHA256};
use serde_json::json;
use std::cell::RefCell;
use std::io;
use tricorn_mvcc::{HistoryLimits, Reader, Span};

type Rows = Vec<(Vec<u8>, Vec<u8>)>;
/// The key's length, and the key and value in one buffer.
type Whole = (usize, Box<[u8]>);

/// Streams the current state as bbolt pages, followed by their SHA-256 as the last chunk.
pub(crate) fn stream_database(engine: &dyn Engine, cluster_id: u64, header_tx: HeaderSender, chunks: ChunkSink<'_>) -> io::Result<()> {
    let chunks = RefCell::new(chunks);
    let view = engine.view()?;
    let reader = Reader::open(view.as_ref())?;
    let head = SnapshotHeader { cluster_id, revision: reader.revision(), position: Position::read(view.as_ref())? };
    let small = |name, rows: Rows| Box::new((name, rows)) as Box<dyn Bucket>;
    let auth = auth(&reader)?;
    let mut buckets: Vec<Box<dyn Bucket + '_>> = vec![
        // Alarms name members that a restored cluster does not have.
        small("alarm", Vec::new()),
        small("auth", auth.state),
        small("authRoles", auth.roles),
        small("authUsers", auth.users),
        small("cluster", Vec::new()),
        Box::new(History { reader, chunks: &chunks, all: None }),
        small("lease", leases(&reader)?),
        small("members", members(&head)),
        small("members_removed", Vec::new()),
        small("meta", meta(&reader, &head.position)?),
    ];
    if header_tx.send(head).is_err() {
        return Ok(());
    }
    let mut digest = Context::new(&SHA256);
    write(&mut buckets, &mut |pages| {
        digest.update(&pages);
        chunks.borrow_mut()(Ok(pages))
    })?;
    chunks.borrow_mut()(Ok(Bytes::copy_from_slice(digest.finish().as_ref())))
}

/// The `key` bucket: every retained revision.
struct History<'v, 'c> {
    reader: Reader<'v>,
    /// Gets empty chunks during sorting, for throttling and cancellation.
    chunks: &'v RefCell<ChunkSink<'c>>,
    /// All rows, kept from the first pass if they fit in memory.
    all: Option<Vec<Whole>>,
}

impl Bucket for History<'_, '_> {
    fn name(&self) -> &'static str {
        "key"
    }

    fn rows(&mut self, values: bool, take: &mut Take<'_>) -> io::Result<()> {
        let mut pause = || self.chunks.borrow_mut()(Ok(Bytes::new()));
        let mut emit = |key: usize, row: &[u8]| {
            let (key, value) = row.split_at(key);
            take(key, value.len(), value)
        };
        if values {
            return match self.all.take() {
                // Free each row once it is written: the client may read slowly.
                Some(all) => all.into_iter().try_for_each(|(key, row)| emit(key, &row)),
                None => self.reader.export_rows(&mut pause, &mut |key, value| take(key, value.len(), value)),
            };
        }
        self.all = self.reader.export_all::<io::Error>(&mut pause)?;
        match &self.all {
            Some(all) => all.iter().try_for_each(|(key, row)| emit(*key, row)),
            None => self.reader.export_lengths(&mut pause, &mut |key, length| take(key, length, &[])),
        }
    }
}

struct Auth {
    state: Rows,
    roles: Rows,
    users: Rows,
}

fn auth(reader: &Reader<'_>) -> io::Result<Auth> {
    let state = reader.auth_state()?;
    let (users, roles) = reader.users_and_roles()?;
    Ok(Auth {
        state: vec![
            (b"authEnabled".to_vec(), vec![u8::from(state.enabled)]),
            (b"authRevision".to_vec(), state.revision.to_be_bytes().to_vec()),
        ],
        roles: roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect(),
        users: users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec())).collect(),
    })
}

/// Leases are exported with their full TTL. By default etcd never clears a remaining TTL, so every renewal would last only that long.
fn leases(reader: &Reader<'_>) -> io::Result<Rows> {
    let leases = reader.leases()?;
    let row = |lease: &tricorn_mvcc::Lease| {
        let wire = Lease { id: lease.id, ttl: lease.granted, remaining: 0 };
        (lease.id.to_be_bytes().to_vec(), wire.encode_to_vec())
    };
    Ok(leases.iter().map(row).collect())
}

/// The members, for information: etcd drops them on restore. The cluster id is stored with them so that it is dropped too.
fn members(head: &SnapshotHeader) -> Rows {
    let row = |id: &u64, member: &crate::types::Member| {
        let about = json!({ "id": id, CLUSTER: head.cluster_id, "peerURLs": member.peer_urls, "name": member.name, "clientURLs": member.client_urls });
        (format!("{id:x}").into_bytes(), about.to_string().into_bytes())
    };
    let mut rows: Rows = head.position.members.nodes().map(|(id, member)| row(id, member)).collect();
    rows.sort();
    rows
}

/// The `meta` bucket, with the voters where etcd 3.5 and later expect them. The compaction is marked as scheduled but not finished, so that
/// etcd deletes whatever it has left.
fn meta(reader: &Reader<'_>, position: &Position) -> io::Result<Rows> {
    let applied = position.applied.map_or(0, |id| id.index);
    let voters: Vec<u64> = position.members.membership().voter_ids().collect();
    let mut rows = vec![
        (b"confState".to_vec(), json!({ "voters": voters, "auto_leave": false }).to_string().into_bytes()),
        (b"consistent_index".to_vec(), applied.to_be_bytes().to_vec()),
    ];
    if reader.compacted() > 0 {
        let revision = [&reader.compacted().to_be_bytes()[..], b"_", &[0; 8]].concat();
        // etcd takes its current revision from the last row or from a finished compaction. Many versions reject a scheduled compaction that
        // is newer than both as a future revision.
        if reader.compacted() == reader.revision() && !has_row(reader)? {
            rows.push((b"finishedCompactRev".to_vec(), revision.clone()));
        }
        rows.push((b"scheduledCompactRev".to_vec(), revision));
    }
    Ok(rows)
}

/// Whether the latest revision has a row. The bumped first revision of a restored cluster has none.
fn has_row(reader: &Reader<'_>) -> io::Result<bool> {
    let none = HistoryLimits { rows: 0, bytes: 0, prev_kv: false };
    let history = reader.history(reader.revision(), Span::From(&[]), none)?;
    Ok(history.next == reader.revision())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::engine::Disk;
    use crate::engine::MemoryDisk;
    use crate::engine::Purpose;
    use tricorn_mvcc::{Import, PendingWrites};
    use tricorn_proto::mvccpb::KeyValue;

    fn written(engine: &dyn Engine, held: usize) -> Vec<u8> {
        let view = engine.view().unwrap();
        let mut never_ends = |_: io::Result<Bytes>| -> io::Result<()> { Ok(()) };
        let pass: ChunkSink<'_> = &mut never_ends;
        let chunks = RefCell::new(pass);
        let reader = Reader::open(view.as_ref()).unwrap().with_sort_memory(held);
        let mut buckets: Vec<Box<dyn Bucket + '_>> = vec![Box::new(History { reader, chunks: &chunks, all: None })];
        let mut file = Vec::new();
        let done = write(&mut buckets, &mut |pages| {
            file.extend_from_slice(&pages);
            Ok(())
        });
        done.unwrap();
        file
    }

    #[test]
    fn leases_are_exported_without_their_remaining_ttl() {
        let engine = MemoryDisk::default().open("state", Purpose::State).unwrap();
        let before = engine.view().unwrap();
        let mut pending = PendingWrites::new(before.as_ref());
        Import::default().lease(&mut pending, 7, 30, 4);
        pending.store(|changes| engine.write(changes, false)).unwrap();
        let rows = leases(&Reader::open(engine.view().unwrap().as_ref()).unwrap()).unwrap();
        assert_eq!(Lease::decode(&rows[0].1[..]).unwrap(), Lease { id: 7, ttl: 30, remaining: 0 });
    }

    #[test]
    fn the_export_is_the_same_whether_or_not_it_fits_in_memory() {
        let engine = MemoryDisk::default().open("state", Purpose::State).unwrap();
        let before = engine.view().unwrap();
        let (mut import, mut pending) = (Import::default(), PendingWrites::new(before.as_ref()));
        for revision in 2..1002_i64 {
            let key = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
            let name = (revision * 7 % 900).to_string();
            let kv = KeyValue { key: name.into(), mod_revision: revision, value: vec![7_u8; 200].into(), ..KeyValue::default() };
            import.row(&mut pending, &key, kv).unwrap();
        }
        let bumped = [&5000_i64.to_be_bytes()[..], b"_", &[0; 8]].concat();
        import.row(&mut pending, &bumped, KeyValue::default()).unwrap();
        assert_eq!(import.finish(&mut pending, -1), 5000, "the empty row that etcdutl leaves counts as a revision");
        pending.store(|changes| engine.write(changes, false)).unwrap();
        let all = written(engine.as_ref(), usize::MAX);
        assert!(all.len() > 1000 * 200);
        for held in [2000, 100_000] {
            assert!(written(engine.as_ref(), held) == all, "{held}");
        }
    }
}
