//! Reads past events, for watchers that start at an old revision or have fallen behind.

use crate::read::Reader;
use crate::record::{
    LogRow, Record, Revision, log_key, old_key, old_prefix, old_upper_bound, shared_key_value, split_log_key, split_old_key,
};
use crate::span::Span;
use crate::table::Table;
use crate::{Error, Result};
use bytes::Bytes;
use std::collections::BTreeSet;
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::mvccpb::{Event, KeyValue};

/// Scanning this many bytes costs about as much as one more row.
const BYTES_PER_ROW_COST: usize = 512;

/// Limits on one read. It stops at the end of the revision that exceeds one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Log rows scanned.
    pub rows: usize,
    /// Bytes of the events found.
    pub bytes: usize,
    /// Whether events include `prev_kv`, which can be very large for a revision that deleted many keys.
    pub prev_kv: bool,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { rows: 4096, bytes: 1 << 20, prev_kv: true }
    }
}

/// The events of consecutive revisions.
#[derive(Debug, Default)]
pub struct History {
    /// Revisions that have matching events, in order, each complete.
    pub revisions: Vec<(i64, Vec<Event>)>,
    /// The first revision that was not scanned.
    pub next: i64,
}

impl History {
    /// Appends an event. Returns its size in memory, which for short keys and values is mostly overhead.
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
    /// The events of the keys in `span` from revision `from` on, found by scanning the log.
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
                bytes += self.event(revision, &row, limits.prev_kv)?.map_or(0, |event| found.push(revision, event));
            }
            cursor.advance()?;
        }
        Ok(found)
    }

    /// The same events, found by key instead of through the log. This is cheap for a span with few changes, however busy other keys are: a
    /// key costs two rows plus its changes. Returns `None` if there are more than `limits.rows` events, if more than `max_scanned` rows
    /// would be scanned, or if `from` is not after the compacted revision, whose complete events are only in the log.
    pub fn history_by_key(&self, from: i64, span: Span<'_>, limits: HistoryLimits, max_scanned: usize) -> Result<Option<History>> {
        let Some(versions) = (if from > self.compacted { self.versions(from, span, limits.rows, max_scanned)? } else { None }) else {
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
            bytes += self.event(revision, &LogRow::decode(&row)?, limits.prev_kv)?.map_or(0, |event| found.push(revision, event));
        }
        Ok(Some(found))
    }

    /// The revisions since `from` that changed a key of the span. `None` if there are more than `max` or finding them exceeds
    /// `max_scanned`.
    fn versions(&self, from: i64, span: Span<'_>, max: usize, max_scanned: usize) -> Result<Option<BTreeSet<Revision>>> {
        let end = match span {
            Span::One(key) => Some([key, &[0]].concat()),
            Span::Until(start, end) => Some(end.max(start).to_vec()),
            Span::From(_) => None,
        };
        let (mut versions, mut scanned) = (BTreeSet::new(), 0);
        let (old_start, old_end) = (old_prefix(span.start()), end.as_deref().map(old_prefix));
        for (table, start, end) in [(Table::CURRENT, span.start(), end), (Table::OLD, &old_start[..], old_end)] {
            let mut cursor = self.view.scan(table, start, end.as_deref())?;
            while let Some((key, row)) = cursor.row() {
                let (version_of, revision) = match table == Table::OLD {
                    true => split_old_key(key).map(|(key, revision)| (Some(key), revision))?,
                    false => (None, Record::decode(row)?.modified),
                };
                scanned += 1 + (key.len() + row.len()) / BYTES_PER_ROW_COST;
                if revision.main >= from {
                    versions.insert(revision);
                }
                if scanned > max_scanned || versions.len() > max {
                    return Ok(None);
                }
                match version_of.filter(|_| revision.main < from) {
                    // Versions sort newest first, so the remaining ones are too old.
                    Some(key) => cursor.skip_to(&old_upper_bound(&key))?,
                    None => cursor.advance()?,
                }
            }
        }
        Ok(Some(versions))
    }

    /// `None` for a put at the compacted revision that its own transaction overwrote: its record is purged, but its log row stays.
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

    /// The record that `revision` wrote for a key, whether current or superseded. An empty row is a tombstone.
    pub(crate) fn row_at(&self, key: &[u8], revision: Revision) -> Result<Option<Bytes>> {
        match self.current(key)? {
            Some(current) if Record::decode(&current)?.modified == revision => Ok(Some(current)),
            _ => self.view.get(Table::OLD, &old_key(key, revision)),
        }
    }
}
