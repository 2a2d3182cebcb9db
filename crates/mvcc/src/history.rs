//! What happened: events read back from the log, for watchers that begin in the past or fell behind.

use crate::read::Reader;
use crate::record::{LogRow, Record, Revision, behind_old, log_key, old_key, old_prefix, shared_key_value, split_log_key, split_old_key};
use crate::span::Span;
use crate::table::Table;
use crate::{Error, Result};
use bytes::Bytes;
use std::collections::BTreeSet;
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::mvccpb::{Event, KeyValue};

/// To pass so many bytes costs about as much as to look at a row.
const LOOK_BYTES: usize = 512;

/// How much to read. It stops at the end of the revision in which one of the numbers is passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Log rows looked at.
    pub rows: usize,
    /// Bytes of the events found.
    pub bytes: usize,
    /// What the keys were before, too. Of a revision that has deleted very much that is very much.
    pub previous: bool,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { rows: 4096, bytes: 1 << 20, previous: true }
    }
}

/// A run of revisions.
#[derive(Debug, Default)]
pub struct History {
    /// Revisions that have matching events, in order, each complete.
    pub revisions: Vec<(i64, Vec<Event>)>,
    /// The first revision that was not looked at.
    pub next: i64,
}

impl History {
    /// Adds the next event. Gives the bytes that it takes in memory: of short keys and values that is many times their own.
    fn push(&mut self, revision: Revision, event: Event) -> usize {
        let values = [&event.kv, &event.prev_kv].into_iter().flatten().map(|kv| kv.value.len());
        let bytes = size_of::<Event>() + event.kv.as_ref().map_or(0, |kv| kv.key.len()) + values.sum::<usize>();
        match self.revisions.last_mut() {
            Some((main, events)) if *main == revision.main => events.push(event),
            _ => self.revisions.push((revision.main, vec![event])),
        }
        bytes
    }
}

impl Reader<'_> {
    /// The events of `spans` keys from revision `from` on, up to the newest.
    pub fn history(&self, from: i64, span: Span<'_>, limits: HistoryLimits) -> Result<History> {
        if from < self.compacted {
            return Err(Error::Compacted);
        }
        let mut found = History { revisions: Vec::new(), next: self.revision + 1 };
        let mut cursor = self.view.scan(Table::LOG, &log_key(Revision { main: from, sub: 0 }), None)?;
        let (mut rows, mut bytes, mut last) = (0, 0, 0);
        while let Some((revision, row)) = cursor.row() {
            let revision = split_log_key(revision)?;
            if revision.main != last && (rows >= limits.rows || bytes >= limits.bytes) {
                found.next = revision.main;
                break;
            }
            last = revision.main;
            rows += 1;
            let row = LogRow::decode(row)?;
            if span.contains(row.key) {
                bytes += self.event(revision, &row, limits.previous)?.map_or(0, |event| found.push(revision, event));
            }
            cursor.advance()?;
        }
        Ok(found)
    }

    /// The same for a span that has seen few changes: they are found by its keys, however many other keys have changed. None if they are more than
    /// `limits.rows`, if more than `looks` rows would have to be looked at, or if `from` is not behind the compacted revision, of which only the log
    /// knows all. A key costs two looks beside its changes, however many versions it has from before.
    pub fn history_of_few(&self, from: i64, span: Span<'_>, limits: HistoryLimits, looks: usize) -> Result<Option<History>> {
        let Some(versions) = (if from > self.compacted { self.versions(from, span, limits.rows, looks)? } else { None }) else {
            return Ok(None);
        };
        let (mut found, mut bytes, mut last) = (History { revisions: Vec::new(), next: self.revision + 1 }, 0, 0);
        for revision in versions {
            if revision.main != last && bytes >= limits.bytes {
                found.next = revision.main;
                break;
            }
            last = revision.main;
            let row = self.view.get(Table::LOG, &log_key(revision))?;
            let row = row.ok_or_else(|| Error::State(format!("revision {}.{} is not in the log", revision.main, revision.sub)))?;
            bytes += self.event(revision, &LogRow::decode(&row)?, limits.previous)?.map_or(0, |event| found.push(revision, event));
        }
        Ok(Some(found))
    }

    /// When the keys of a span were written or deleted since `from`, unless that was more than `most` times, or takes more than `looks` to find out.
    fn versions(&self, from: i64, span: Span<'_>, most: usize, looks: usize) -> Result<Option<BTreeSet<Revision>>> {
        let end = match span {
            Span::One(key) => Some([key, &[0]].concat()),
            Span::Until(start, end) => Some(end.max(start).to_vec()),
            Span::From(_) => None,
        };
        let (mut versions, mut looked) = (BTreeSet::new(), 0);
        let (old_start, old_end) = (old_prefix(span.start()), end.as_deref().map(old_prefix));
        for (table, start, end) in [(Table::CURRENT, span.start(), end), (Table::OLD, &old_start[..], old_end)] {
            let mut cursor = self.view.scan(table, start, end.as_deref())?;
            while let Some((key, row)) = cursor.row() {
                let (version_of, revision) = match table == Table::OLD {
                    true => split_old_key(key).map(|(key, revision)| (Some(key), revision))?,
                    false => (None, Record::decode(row)?.modified),
                };
                looked += 1 + (key.len() + row.len()) / LOOK_BYTES;
                if revision.main >= from {
                    versions.insert(revision);
                }
                if looked > looks || versions.len() > most {
                    return Ok(None);
                }
                match version_of.filter(|_| revision.main < from) {
                    // The newest come first.
                    Some(key) => cursor.skip_to(&behind_old(&key))?,
                    None => cursor.advance()?,
                }
            }
        }
        Ok(Some(versions))
    }

    /// None for a put at the compacted revision that its own transaction has undone: the record goes, and its log row stays.
    fn event(&self, revision: Revision, row: &LogRow<'_>, previous: bool) -> Result<Option<Event>> {
        let key = Bytes::copy_from_slice(row.key);
        let prev_kv = match row.previous.main {
            0 => None,
            _ if !previous => None,
            _ => match self.view.get(Table::OLD, &old_key(row.key, row.previous))? {
                Some(old) => Some(shared_key_value(key.clone(), &old, self.view)?),
                None => None,
            },
        };
        if row.deleted {
            let kv = KeyValue { key, mod_revision: revision.main, ..KeyValue::default() };
            return Ok(Some(Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv }));
        }
        let Some(record) = self.row_at(row.key, revision)? else {
            return if revision.main == self.compacted { Ok(None) } else { Err(Error::Compacted) };
        };
        Ok(Some(Event { r#type: EventType::Put.into(), kv: Some(shared_key_value(key, &record, self.view)?), prev_kv }))
    }

    /// What a revision has made of a key, wherever that lies by now; an empty row of a deletion.
    pub(crate) fn row_at(&self, key: &[u8], revision: Revision) -> Result<Option<Bytes>> {
        match self.current(key)? {
            Some(current) if Record::decode(&current)?.modified == revision => Ok(Some(current)),
            _ => self.view.get(Table::OLD, &old_key(key, revision)),
        }
    }
}
