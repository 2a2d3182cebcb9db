//! Range reads. The newest revision is one scan of the current records. An older revision merges that scan with the superseded records,
//! or, if it is recent, with the changes in the log: see `recent_range`.

use crate::count_cache::{AfterKey, CountCache};
use crate::record::{Record, Revision, Value, log_key, old_key, old_prefix, old_upper_bound, read_i64, split_old_key};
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

/// Called with each key and its record, in key order, until it returns `Break`.
pub(crate) type Visit<'f> = &'f mut dyn FnMut(&[u8], Record<'_>) -> Result<ControlFlow<()>>;

pub(crate) const REVISION: &[u8] = b"revision";
pub(crate) const COMPACTED: &[u8] = b"compacted";

/// The largest response that fits into a gRPC message.
pub(crate) const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;

/// Memory limit for sorting by revision: eight million rows as pairs of numbers, one million with their keys, or half a million whole rows
/// of 350 bytes. The first count is just below a power of two, so that the vector does not double for the last rows.
const MAX_SORT_BYTES: usize = 190 << 20;

/// Counts a response's bytes against a limit.
pub(crate) struct ResponseSize {
    max_bytes: usize,
    taken: usize,
}

impl ResponseSize {
    pub fn new(max_bytes: usize) -> Self {
        Self { max_bytes, taken: 0 }
    }

    /// Adds a key-value pair.
    pub fn take(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.grow(size_bytes(key, value))
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        self.taken = self.taken.saturating_add(bytes);
        if self.taken > self.max_bytes { Err(Error::ResponseTooLarge { bytes: self.taken, max: self.max_bytes }) } else { Ok(()) }
    }
}

fn size_bytes(key: &[u8], value: &[u8]) -> usize {
    size_of::<KeyValue>() + key.len() + value.len()
}

/// Serves read requests from one view.
#[derive(Clone, Copy)]
pub struct Reader<'v> {
    pub(crate) view: &'v dyn View,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// Whether it reads inside a transaction that has written at `revision` and may write more.
    pub(crate) is_writing: bool,
    /// Memory limit for sorting rows by revision, in bytes.
    pub(crate) sort_bytes: usize,
    pub(crate) counts: Option<&'v CountCache>,
    pub(crate) canceled: Option<&'v AtomicBool>,
    pub(crate) budget: Option<&'v ResponseBudget>,
}

/// Called with a response's total size as it grows. Returns whether memory is available for it.
pub type ResponseBudget = dyn Fn(usize) -> bool + Send + Sync;

pub(crate) fn counter(view: &dyn View, name: &[u8], unset: i64) -> Result<i64> {
    match view.get(Table::META, name)? {
        Some(row) => read_i64(&row, "counter"),
        None => Ok(unset),
    }
}

/// The newest revision, which must have a successor. It is validated because an imported snapshot can hold any number.
pub(crate) fn newest(view: &dyn View) -> Result<i64> {
    let revision = counter(view, REVISION, 1)?;
    if (1..i64::MAX).contains(&revision) { Ok(revision) } else { Err(Error::State(format!("the newest revision cannot be {revision}"))) }
}

/// A response header with only the revision. The store fills in the other fields of the outermost header.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

impl<'v> Reader<'v> {
    pub(crate) fn new(view: &'v dyn View, revision: i64, compacted: i64) -> Self {
        Self { view, revision, compacted, is_writing: false, sort_bytes: MAX_SORT_BYTES, counts: None, canceled: None, budget: None }
    }

    /// Creates a reader, loading the newest and the compacted revision from `view`.
    pub fn open(view: &'v dyn View) -> Result<Self> {
        Ok(Self::new(view, newest(view)?, counter(view, COMPACTED, -1)?))
    }

    /// Limits the memory used for sorting rows by revision.
    #[must_use]
    pub fn with_sort_memory(self, bytes: usize) -> Self {
        Self { sort_bytes: bytes, ..self }
    }

    /// Aborts long scans with [`Error::Canceled`] once the flag is set.
    #[must_use]
    pub fn with_cancel_flag(self, canceled: &'v AtomicBool) -> Self {
        Self { canceled: Some(canceled), ..self }
    }

    /// Aborts a range, page or transaction with [`Error::Canceled`] once the budget has no memory for its response.
    #[must_use]
    pub fn with_budget(self, budget: Option<&'v ResponseBudget>) -> Self {
        Self { budget, ..self }
    }

    pub(crate) fn charge_budget(&self, bytes: usize) -> Result<()> {
        if self.budget.is_none_or(|budget| budget(bytes)) { Ok(()) } else { Err(Error::Canceled) }
    }

    pub(crate) fn check_canceled(&self) -> Result<()> {
        if self.canceled.is_some_and(|canceled| canceled.load(atomic::Ordering::Relaxed)) { Err(Error::Canceled) } else { Ok(()) }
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

    /// Rejects a future or compacted revision. Zero or less means the newest.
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

    /// Calls `visit` for every key of the span as of revision `at`, in key order.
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
            self.check_canceled()?;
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
        // Versions sort newest first. Without the upper bound, a miss would cross all tombstones after the key.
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
            self.check_canceled()?;
            let latest = current.row();
            let order = match (latest, groups.key.as_deref()) {
                (None, None) => return Ok(()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((key, _)), Some(old)) => key.cmp(old),
            };
            let mut visited = false;
            if let Some((key, row)) = latest.filter(|_| order.is_le()) {
                let record = Record::decode(row)?;
                if record.modified.main <= at {
                    visited = true;
                    if visit(key, record)?.is_break() {
                        return Ok(());
                    }
                }
            }
            if order.is_ge()
                && let Some((key, row)) = groups.take((!visited).then_some(at))?
                && visit(&key, Record::decode(&row)?)?.is_break()
            {
                return Ok(());
            }
            if order.is_le() {
                current.advance()?;
            }
        }
    }

    /// Fast path for a Range of one key at the newest revision, without a view. `get` reads the current row, and `revision` was the newest
    /// shortly before. Returns `None` if the full path is needed: for a filter, an old revision, a missing or newer row, or a purged value.
    #[must_use]
    pub fn latest(request: &RangeRequest, revision: i64, get: impl Fn(Table, &[u8]) -> Option<Bytes>) -> Option<RangeResponse> {
        if !request.range_end.is_empty() || request.revision > 0 || is_filtered(request) {
            return None;
        }
        let row = get(Table::CURRENT, &request.key)?;
        let record = Record::decode(&row).ok().filter(|record| record.modified.main <= revision)?;
        let value = match record.value {
            _ if request.keys_only || request.count_only => Bytes::new(),
            Value::Inline(value) => row.slice_ref(value),
            Value::Blob(_) => get(Table::VALUE, &log_key(record.modified))?,
        };
        let kvs = if request.count_only { Vec::new() } else { vec![record.with_value(request.key.clone(), value)] };
        Some(RangeResponse { header: header(revision), kvs, more: false, count: 1 })
    }

    /// etcd's Range. The header holds only the revision.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.range_within(request, &mut ResponseSize::new(MAX_RESPONSE_BYTES))
    }

    /// A Range whose size counts towards a larger response.
    pub(crate) fn range_within(&self, request: &RangeRequest, response_size: &mut ResponseSize) -> Result<RangeResponse> {
        let plan = RangePlan::new(request)?;
        // Sorting by value needs the values even if the response omits them.
        let keys_only = request.keys_only && plan.target != SortTarget::Value;
        // Defer reading blobs until sorting has decided which keys are returned.
        let may_defer = !keys_only && plan.limit.saturating_add(1) < plan.candidates && plan.target != SortTarget::Value;
        let (mut found, mut has_deferred) = (Vec::new(), false);
        let mut response = self.find(&plan, |key, record| {
            let is_deferred = may_defer && record.value.is_blob();
            has_deferred |= is_deferred;
            let next = record.without_value_if(keys_only || is_deferred).to_key_value(key, self.view)?;
            response_size.take(&next.key, &next.value)?;
            self.charge_budget(response_size.taken)?;
            found.push(next);
            if plan.should_trim(found.len()) {
                plan.sort(&mut found);
                response_size.taken -= found.drain(plan.limit..).map(|left| size_bytes(&left.key, &left.value)).sum::<usize>();
            }
            Ok(())
        })?;
        plan.sort(&mut found);
        found.truncate(plan.limit);
        for KeyValue { key, value, .. } in found.iter_mut().filter(|found| has_deferred && found.value.is_empty()) {
            self.visit_one(key, self.resolve(request.revision)?, &mut |_, record| {
                *value = record.read_value(self.view)?.into_owned().into();
                Ok(ControlFlow::Break(()))
            })?;
            response_size.grow(value.len())?;
            self.charge_budget(response_size.taken)?;
        }
        // Release the capacity of the dropped keys, which is not charged to any budget. A short list is not worth reallocating.
        found.shrink_to(found.len() * 2 + 4);
        if request.keys_only {
            for found in &mut found {
                found.value = Bytes::new();
            }
        }
        response.kvs = found;
        Ok(response)
    }

    /// The first keys of an unsorted, unfiltered Range: at most its limit, and ending with the key that reaches `bytes`. `more` says
    /// whether keys were left out. `count` covers the whole range unless the page ended because of `bytes`.
    pub fn page(&self, request: &RangeRequest, bytes: usize) -> Result<RangeResponse> {
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let limit = if request.count_only { 0 } else { limit };
        let (mut kvs, mut taken, mut more) = (Vec::new(), 0, false);
        let count = self.count(request, |key, record| {
            if kvs.len() >= limit || taken >= bytes {
                more = !request.count_only;
                return Ok(if kvs.len() >= limit { AfterKey::Count } else { AfterKey::Stop });
            }
            let next = record.without_value_if(request.keys_only).to_key_value(key, self.view)?;
            taken += size_bytes(&next.key, &next.value);
            self.charge_budget(taken)?;
            kvs.push(next);
            Ok(AfterKey::Next)
        })?;
        Ok(RangeResponse { header: header(self.revision), kvs, more, count })
    }

    /// Calls `emit` in key order for the matching keys that the plan needs. Returns the response without `kvs`.
    pub(crate) fn find(&self, plan: &RangePlan<'_>, mut emit: impl FnMut(&[u8], Record<'_>) -> Result<()>) -> Result<RangeResponse> {
        let request = plan.request;
        let mut matching: usize = 0;
        let count = self.count(request, |key, record| {
            if request.count_only {
                return Ok(AfterKey::Count);
            }
            if plan.matches(&record) {
                matching += 1;
                if matching > plan.candidates {
                    return Ok(AfterKey::Count);
                }
                emit(key, record)?;
            }
            Ok(AfterKey::Next)
        })?;
        Ok(RangeResponse { header: header(self.revision), kvs: Vec::new(), more: matching > plan.limit, count })
    }
}

/// Whether a Range filters keys by revision.
fn is_filtered(request: &RangeRequest) -> bool {
    [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision] != [0; 4]
}

/// Fewer keys than this are not sorted before the scan ends.
const MIN_EARLY_SORT_KEYS: usize = 1024;

/// The sort order, limit and filters of a Range.
pub(crate) struct RangePlan<'a> {
    request: &'a RangeRequest,
    order: SortOrder,
    target: SortTarget,
    /// The most keys in the response.
    pub limit: usize,
    /// How many matching keys, in key order, the response is chosen from.
    candidates: usize,
}

impl<'a> RangePlan<'a> {
    pub fn new(request: &'a RangeRequest) -> Result<Self> {
        let order = SortOrder::try_from(request.sort_order).map_err(|_| Error::InvalidSortOption)?;
        let target = SortTarget::try_from(request.sort_target).map_err(|_| Error::InvalidSortOption)?;
        let limit = if request.limit > 0 { usize::try_from(request.limit).unwrap_or(usize::MAX) } else { usize::MAX };
        let (order, candidates) = match (order, target) {
            // The scan already has this order.
            (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => (SortOrder::None, limit),
            // For other targets, no order means ascending. Without a filter, etcd then sorts only the first limit + 1 keys in key order.
            (SortOrder::None, _) if !is_filtered(request) => (SortOrder::Ascend, limit.saturating_add(1)),
            (SortOrder::None, _) => (SortOrder::Ascend, usize::MAX),
            (order, _) => (order, usize::MAX),
        };
        Ok(Self { request, order, target, limit, candidates })
    }

    /// Whether enough keys have accumulated to sort them now and drop those beyond the limit.
    fn should_trim(&self, found: usize) -> bool {
        found > self.limit.saturating_mul(2).max(MIN_EARLY_SORT_KEYS)
    }

    /// Whether the response is in key order.
    pub fn is_by_key(&self) -> bool {
        self.order == SortOrder::None
    }

    /// Whether the record passes the revision filters.
    pub fn matches(&self, record: &Record<'_>) -> bool {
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
    /// The key whose versions the cursor is at.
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

    /// Moves to the next key. If `at` is given, first returns this key's record as of `at`. Its other versions, possibly thousands, are
    /// skipped.
    fn take(&mut self, at: Option<i64>) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let Some(key) = self.key.take() else { return Ok(None) };
        let upper_bound = old_upper_bound(&key);
        let mut found = None;
        if let Some(at) = at {
            self.cursor.skip_to(&old_key(&key, Revision { main: at, sub: u32::MAX }))?;
            found = self.cursor.row().filter(|(old, row)| *old < &upper_bound[..] && !row.is_empty()).map(|(_, row)| row.to_vec());
        }
        self.cursor.skip_to(&upper_bound)?;
        self.read_key()?;
        Ok(found.map(|row| (key, row)))
    }
}
