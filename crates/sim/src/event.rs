//! The observations of members and clients that the invariants check.

use bytes::Bytes;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::mvccpb::{Event as Change, KeyValue};
use tricorn_proto::peer;

/// One row of a member's log as it was written.
#[derive(Debug, Clone)]
pub struct LogRow {
    /// Its index.
    pub index: u64,
    /// The term it was appended in.
    pub term: u64,
    /// The term of the entry before it in that log, when that is known.
    pub previous_term: Option<u64>,
    /// The entry, encoded.
    pub entry: Bytes,
    /// The term of the next entry in that log, if there is one.
    pub next_term: Option<u64>,
}

/// The outcome of a write, as its client saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// It was acknowledged.
    Acknowledged,
    /// It was definitely not applied.
    Rejected,
    /// It may or may not be applied.
    Unknown,
}

/// An observation.
#[derive(Debug, Clone)]
pub enum Event {
    /// A member has persisted a vote, or the leader that it follows.
    Voted {
        /// The member.
        member: usize,
        /// The vote.
        vote: peer::Vote,
    },
    /// A member has written log entries.
    Logged {
        /// The member.
        member: usize,
        /// The entries.
        rows: Vec<LogRow>,
    },
    /// A member has applied entries.
    Applied {
        /// The member.
        member: usize,
        /// The last applied entry and the membership at that point.
        meta: peer::SnapshotMeta,
        /// The revision, when it has changed.
        revision: Option<i64>,
    },
    /// A member has replaced its state with a snapshot.
    Installed {
        /// The member.
        member: usize,
        /// The snapshot's last entry and membership.
        meta: peer::SnapshotMeta,
    },
    /// A member has removed its log.
    LogRemoved {
        /// The member.
        member: usize,
    },
    /// A member was started from its disk.
    Started {
        /// The member.
        member: usize,
        /// Index and term of each entry of its log.
        log: Vec<(u64, u64)>,
    },
    /// A client's write has ended.
    Wrote {
        /// The value, which no other write has.
        value: Bytes,
        /// The outcome that the client saw.
        outcome: WriteOutcome,
        /// The revision in the response, if it was acknowledged.
        revision: i64,
        /// The term that it was fenced to.
        fence: Option<u64>,
        /// For a compare-and-swap, the expected modification revision.
        expected: Option<i64>,
    },
    /// A client's read has succeeded.
    Read {
        /// The request.
        request: RangeRequest,
        /// The newest revision applied anywhere when the read started.
        min_revision: i64,
        /// The revision of the response.
        revision: i64,
        /// The returned keys.
        kvs: Vec<KeyValue>,
    },
    /// A lease was granted or renewed.
    Renewed {
        /// The lease.
        lease: i64,
        /// When the client sent the request.
        requested_ms: u64,
        /// The TTL in the response.
        ttl_ms: u64,
    },
    /// A watch has delivered all matching changes of one revision.
    Watched {
        /// The watch.
        watch: usize,
        /// The revision.
        revision: i64,
        /// The changes.
        changes: Vec<Change>,
    },
    /// A watch says that everything up to a revision has been delivered.
    Progressed {
        /// The watch.
        watch: usize,
        /// The revision.
        revision: i64,
    },
    /// A watch starts or resumes after a revision.
    WatchBegan {
        /// The watch.
        watch: usize,
        /// The range.
        range: (Bytes, Bytes),
        /// The last revision that it has seen.
        seen: i64,
    },
    /// A watch was canceled because its start revision is compacted.
    WatchCompacted {
        /// The watch.
        watch: usize,
        /// The oldest revision that can still be watched.
        compacted: i64,
    },
}
