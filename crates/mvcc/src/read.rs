//! Reads: the latest records are one scan; an older revision is that scan merged with what has been superseded since. Of a recent one the
//! log tells that: see `recent`.

use crate::answers::Answers;
use crate::counts::{Counts, Then};
use crate::ordered::HELD_BYTES;
use crate::page::PIECE_BYTES;
use crate::record::{Record, Revision, Value, behind_old, log_key, old_key, old_prefix, read_i64, split_old_key};
use crate::span::Span;
use crate::table::{Table, View};
use crate::{Error, Result};
use bytes::Bytes;
use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::sync::atomic::{self, AtomicBool};
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use tricorn_proto::mvccpb::KeyValue;

/// Shown each key and its record, in order, until it breaks off.
pub(crate) type Visit<'f> = &'f mut dyn FnMut(&[u8], Record<'_>) -> Result<ControlFlow<()>>;

pub(crate) const REVISION: &[u8] = b"revision";
pub(crate) const COMPACTED: &[u8] = b"compacted";

/// Bytes that an answer may have: more go into no message of gRPC's.
pub(crate) const ANSWER_BYTES: usize = i32::MAX as usize;

/// What an answer may still take.
pub(crate) struct Room {
    most: usize,
    taken: usize,
}

impl Room {
    pub fn new(most: usize) -> Self {
        Self { most, taken: 0 }
    }

    /// Room for a key with its value.
    pub fn take(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.grow(weight(key, value))
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        self.taken = self.taken.saturating_add(bytes);
        if self.taken > self.most { Err(Error::AnswerTooLarge { bytes: self.taken, most: self.most }) } else { Ok(()) }
    }
}

fn weight(key: &[u8], value: &[u8]) -> usize {
    size_of::<KeyValue>() + key.len() + value.len()
}

/// Answers questions about rows at one moment.
#[derive(Clone, Copy)]
pub struct Reader<'v> {
    pub(crate) view: &'v dyn View,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// It reads within a transaction that has written at `revision`, and may go on.
    pub(crate) is_writing: bool,
    /// Bytes of rows that are held while they are sorted.
    pub(crate) held: usize,
    /// Bytes of a piece of an encoded range.
    pub(crate) piece_bytes: usize,
    pub(crate) counts: Option<&'v Counts>,
    pub(crate) answers: Option<&'v Answers>,
    pub(crate) abandoned: Option<&'v AtomicBool>,
    pub(crate) meter: Option<&'v Meter>,
}

/// Is told, as an answer grows, how many bytes it has by now, and says whether there is room for them.
pub type Meter = dyn Fn(usize) -> bool + Send + Sync;

pub(crate) fn counter(view: &dyn View, name: &[u8], unset: i64) -> Result<i64> {
    match view.get(Table::META, name)? {
        Some(row) => read_i64(&row, "counter"),
        None => Ok(unset),
    }
}

/// The newest revision, which always has a next one. A snapshot that was made elsewhere may hold any number.
pub(crate) fn newest(view: &dyn View) -> Result<i64> {
    let revision = counter(view, REVISION, 1)?;
    if (1..i64::MAX).contains(&revision) { Ok(revision) } else { Err(Error::State(format!("the newest revision cannot be {revision}"))) }
}

/// The header inside a transaction's answers: only the revision; the host fills in the rest on the outermost.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

impl<'v> Reader<'v> {
    pub(crate) fn new(view: &'v dyn View, revision: i64, compacted: i64) -> Self {
        Self {
            view,
            revision,
            compacted,
            is_writing: false,
            held: HELD_BYTES,
            piece_bytes: PIECE_BYTES,
            counts: None,
            answers: None,
            abandoned: None,
            meter: None,
        }
    }

    /// Reads the counters that belong to `view`.
    pub fn open(view: &'v dyn View) -> Result<Self> {
        Ok(Self::new(view, newest(view)?, counter(view, COMPACTED, -1)?))
    }

    /// Holds no more than so many bytes of rows in memory while it puts history in order.
    #[must_use]
    pub fn holding(self, bytes: usize) -> Self {
        Self { held: bytes, ..self }
    }

    /// Gives up walks through many rows, with [`Error::Abandoned`], once `abandoned` is set.
    #[must_use]
    pub fn until(self, abandoned: &'v AtomicBool) -> Self {
        Self { abandoned: Some(abandoned), ..self }
    }

    /// Gives up a range, a page or a transaction, with [`Error::Abandoned`], once `meter` has no room for its answer.
    #[must_use]
    pub fn metered(self, meter: Option<&'v Meter>) -> Self {
        Self { meter, ..self }
    }

    pub(crate) fn afford(&self, bytes: usize) -> Result<()> {
        if self.meter.is_none_or(|meter| meter(bytes)) { Ok(()) } else { Err(Error::Abandoned) }
    }

    pub(crate) fn still_wanted(&self) -> Result<()> {
        if self.abandoned.is_some_and(|abandoned| abandoned.load(atomic::Ordering::Relaxed)) { Err(Error::Abandoned) } else { Ok(()) }
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction; -1 when there was none.
    #[must_use]
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Refuses a revision that is not there yet or not any more; 0 and less mean the newest.
    pub(crate) fn resolve(&self, revision: i64) -> Result<i64> {
        if revision <= 0 {
            return Ok(self.revision);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        if revision < self.compacted {
            return Err(Error::Compacted);
        }
        Ok(revision)
    }

    /// The latest row of one key.
    pub(crate) fn current(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.view.get(Table::CURRENT, key)
    }

    /// Shows `visit` every key of the span as it stood at `at`, in key order.
    pub(crate) fn visit(&self, span: Span<'_>, at: i64, visit: Visit<'_>) -> Result<()> {
        if span.is_empty() {
            return Ok(());
        }
        if let Span::One(key) = span {
            return self.visit_one(key, at, visit);
        }
        if at < self.revision {
            return match self.changed_since(span, at)? {
                Some(changed) => self.visit_recent(span, changed, visit),
                None => self.visit_history(span.start(), span.end(), at, visit),
            };
        }
        let mut cursor = self.view.scan(Table::CURRENT, span.start(), span.end())?;
        while let Some((key, row)) = cursor.row() {
            self.still_wanted()?;
            if visit(key, Record::decode(row)?)?.is_break() {
                break;
            }
            cursor.advance()?;
        }
        Ok(())
    }

    fn visit_one(&self, key: &[u8], at: i64, visit: Visit<'_>) -> Result<()> {
        if let Some(row) = self.current(key)? {
            let record = Record::decode(&row)?;
            if record.modified.main <= at {
                let _done = visit(key, record)?;
                return Ok(());
            }
        }
        if at >= self.revision {
            return Ok(());
        }
        // The newest come first. Without an end, a search that finds none would go through all that is deleted behind the key.
        let (newest, none) = (Revision { main: at, sub: u32::MAX }, Revision::default());
        let cursor = self.view.scan(Table::OLD, &old_key(key, newest), Some(&old_key(key, none)))?;
        if let Some((_, row)) = cursor.row().filter(|(_, row)| !row.is_empty()) {
            let _done = visit(key, Record::decode(row)?)?;
        }
        Ok(())
    }

    fn visit_history(&self, start: &[u8], end: Option<&[u8]>, at: i64, visit: Visit<'_>) -> Result<()> {
        let mut current = self.view.scan(Table::CURRENT, start, end)?;
        let mut groups = OldGroups::new(self.view, start, end)?;
        loop {
            self.still_wanted()?;
            let latest = current.row();
            let order = match (latest, groups.key.as_deref()) {
                (None, None) => return Ok(()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((key, _)), Some(old)) => key.cmp(old),
            };
            let mut shown = false;
            if let Some((key, row)) = latest.filter(|_| order.is_le()) {
                let record = Record::decode(row)?;
                if record.modified.main <= at {
                    shown = true;
                    if visit(key, record)?.is_break() {
                        return Ok(());
                    }
                }
            }
            if order.is_ge()
                && let Some((key, row)) = groups.take((!shown).then_some(at))?
                && visit(&key, Record::decode(&row)?)?.is_break()
            {
                return Ok(());
            }
            if order.is_le() {
                current.advance()?;
            }
        }
    }

    /// etcd's Range of one key at its newest, without a view: `get` reads a row as it is now, and `revision` was the newest one shortly
    /// before. None when there is more to it: a filter, an old revision, no row, one that is newer still, or a value that has gone meanwhile.
    #[must_use]
    pub fn latest(request: &RangeRequest, revision: i64, get: impl Fn(Table, &[u8]) -> Option<Bytes>) -> Option<RangeResponse> {
        if !request.range_end.is_empty() || request.revision > 0 || is_filtered(request) {
            return None;
        }
        let row = get(Table::CURRENT, &request.key)?;
        let record = Record::decode(&row).ok().filter(|record| record.modified.main <= revision)?;
        let value = match record.value {
            _ if request.keys_only || request.count_only => Bytes::new(),
            Value::Here(value) => row.slice_ref(value),
            Value::Apart(_) => get(Table::VALUE, &log_key(record.modified))?,
        };
        let kvs = if request.count_only { Vec::new() } else { vec![record.with_value(request.key.clone(), value)] };
        Some(RangeResponse { header: header(revision), kvs, more: false, count: 1 })
    }

    /// etcd's Range. The header holds only the revision.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.range_within(request, &mut Room::new(ANSWER_BYTES))
    }

    /// The same as a part of an answer that has other parts.
    pub(crate) fn range_within(&self, request: &RangeRequest, room: &mut Room) -> Result<RangeResponse> {
        let plan = Plan::new(request)?;
        // Who sorts by values needs them, even if they are not shown.
        let keys_only = request.keys_only && plan.target != SortTarget::Value;
        // Values that lie apart are read only for the keys that are left after sorting.
        let may_wait = !keys_only && plan.limit.saturating_add(1) < plan.reach && plan.target != SortTarget::Value;
        let (mut found, mut have_waited) = (Vec::new(), false);
        let mut response = self.find(&plan, |key, record| {
            let waits = may_wait && record.value.is_apart();
            have_waited |= waits;
            let next = record.or_bare(keys_only || waits).to_key_value(key, self.view)?;
            room.take(&next.key, &next.value)?;
            self.afford(room.taken)?;
            found.push(next);
            if plan.is_crowded(found.len()) {
                plan.sort(&mut found);
                room.taken -= found.drain(plan.limit..).map(|left| weight(&left.key, &left.value)).sum::<usize>();
            }
            Ok(())
        })?;
        plan.sort(&mut found);
        found.truncate(plan.limit);
        for KeyValue { key, value, .. } in found.iter_mut().filter(|found| have_waited && found.value.is_empty()) {
            self.visit_one(key, self.resolve(request.revision)?, &mut |_, record| {
                *value = record.read_value(self.view)?.into_owned().into();
                Ok(ControlFlow::Break(()))
            })?;
            room.grow(value.len())?;
            self.afford(room.taken)?;
        }
        // Nobody is charged for the room of those that were sorted out. A short list is not worth moving.
        found.shrink_to(found.len() * 2 + 4);
        if request.keys_only {
            for found in &mut found {
                found.value = Bytes::new();
            }
        }
        response.kvs = found;
        Ok(response)
    }

    /// The first keys of a Range without an order or filters of its own: no more than its limit, and none behind the one with which they
    /// have `bytes`. `more` says whether that left any out. All keys are counted, unless it was their bytes that ended the page.
    pub fn page(&self, request: &RangeRequest, bytes: usize) -> Result<RangeResponse> {
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let limit = if request.count_only { 0 } else { limit };
        let (mut kvs, mut taken, mut more) = (Vec::new(), 0, false);
        let count = self.count(request, |key, record| {
            if kvs.len() >= limit || taken >= bytes {
                more = !request.count_only;
                return Ok(if kvs.len() >= limit { Then::Count } else { Then::Stop });
            }
            let next = record.or_bare(request.keys_only).to_key_value(key, self.view)?;
            taken += weight(&next.key, &next.value);
            self.afford(taken)?;
            kvs.push(next);
            Ok(Then::Next)
        })?;
        Ok(RangeResponse { header: header(self.revision), kvs, more, count })
    }

    /// Shows what a Range wants, in the order of the keys and no more of it than its plan needs. The answer has everything else.
    pub(crate) fn find(&self, plan: &Plan<'_>, mut show: impl FnMut(&[u8], Record<'_>) -> Result<()>) -> Result<RangeResponse> {
        let request = plan.request;
        let mut matching: usize = 0;
        let count = self.count(request, |key, record| {
            if request.count_only {
                return Ok(Then::Count);
            }
            if plan.keep(&record) {
                matching += 1;
                if matching > plan.reach {
                    return Ok(Then::Count);
                }
                show(key, record)?;
            }
            Ok(Then::Next)
        })?;
        Ok(RangeResponse { header: header(self.revision), kvs: Vec::new(), more: matching > plan.limit, count })
    }
}

/// Whether a Range leaves keys out by their revisions.
fn is_filtered(request: &RangeRequest) -> bool {
    [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision] != [0; 4]
}

/// Keys that are not worth sorting before all have been found.
const CROWD: usize = 1024;

/// What a Range wants besides its keys.
pub(crate) struct Plan<'a> {
    request: &'a RangeRequest,
    order: SortOrder,
    target: SortTarget,
    /// Keys in the answer at most.
    pub limit: usize,
    /// Matching keys, in their own order, that those are chosen from.
    reach: usize,
}

impl<'a> Plan<'a> {
    pub fn new(request: &'a RangeRequest) -> Result<Self> {
        let order = SortOrder::try_from(request.sort_order).map_err(|_| Error::InvalidSortOption)?;
        let target = SortTarget::try_from(request.sort_target).map_err(|_| Error::InvalidSortOption)?;
        let limit = if request.limit > 0 { usize::try_from(request.limit).unwrap_or(usize::MAX) } else { usize::MAX };
        let (order, reach) = match (order, target) {
            // They come in this order already.
            (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => (SortOrder::None, limit),
            // By anything else, no order means ascending. No more than the limit and one are taken by their keys then, and those are sorted:
            // so etcd does, unless there is a filter.
            (SortOrder::None, _) if !is_filtered(request) => (SortOrder::Ascend, limit.saturating_add(1)),
            (SortOrder::None, _) => (SortOrder::Ascend, usize::MAX),
            (order, _) => (order, usize::MAX),
        };
        Ok(Self { request, order, target, limit, reach })
    }

    /// Whether enough have been found that most of them can be let go: what comes last in the wanted order will not be in the answer.
    fn is_crowded(&self, found: usize) -> bool {
        found > self.limit.saturating_mul(2).max(CROWD)
    }

    /// No other order than that of the keys is wanted.
    pub fn is_by_key(&self) -> bool {
        self.order == SortOrder::None
    }

    /// Every key is wanted, with its value.
    pub fn is_plain(&self) -> bool {
        !(self.request.keys_only || self.request.count_only || is_filtered(self.request))
    }

    /// Whether no filter leaves the record out.
    pub fn keep(&self, record: &Record<'_>) -> bool {
        let request = self.request;
        let Revision { main, .. } = record.modified;
        (request.min_mod_revision == 0 || main >= request.min_mod_revision)
            && (request.max_mod_revision == 0 || main <= request.max_mod_revision)
            && (request.min_create_revision == 0 || record.create >= request.min_create_revision)
            && (request.max_create_revision == 0 || record.create <= request.max_create_revision)
    }

    fn sort(&self, found: &mut [KeyValue]) {
        if self.order == SortOrder::None {
            return;
        }
        let ascending = |a: &KeyValue, b: &KeyValue| match self.target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        if self.order == SortOrder::Descend {
            found.sort_by(|a, b| ascending(b, a));
        } else {
            found.sort_by(ascending);
        }
    }
}

/// The superseded records of a range, one key at a time.
struct OldGroups<'a> {
    cursor: Box<dyn crate::table::Cursor + 'a>,
    /// The key the cursor stands in.
    key: Option<Vec<u8>>,
}

impl<'a> OldGroups<'a> {
    fn new(view: &'a dyn View, start: &[u8], end: Option<&[u8]>) -> Result<Self> {
        let end = end.map(old_prefix);
        let cursor = view.scan(Table::OLD, &old_prefix(start), end.as_deref())?;
        let mut groups = Self { cursor, key: None };
        groups.read_key()?;
        Ok(groups)
    }

    fn read_key(&mut self) -> Result<()> {
        self.key = self.cursor.row().map(|(row, _)| split_old_key(row)).transpose()?.map(|(key, _)| key);
        Ok(())
    }

    /// The key's record as of `at`, if that is wanted and it was there; goes to the next key. Its other versions, which may be thousands, are not read.
    fn take(&mut self, at: Option<i64>) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let Some(key) = self.key.take() else { return Ok(None) };
        let behind = behind_old(&key);
        let mut found = None;
        if let Some(at) = at {
            self.cursor.skip_to(&old_key(&key, Revision { main: at, sub: u32::MAX }))?;
            found = self.cursor.row().filter(|(old, row)| *old < &behind[..] && !row.is_empty()).map(|(_, row)| row.to_vec());
        }
        self.cursor.skip_to(&behind)?;
        self.read_key()?;
        Ok(found.map(|row| (key, row)))
    }
}
