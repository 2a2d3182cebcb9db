//! Real-time order: an operation that completed before another was invoked must precede it.

use super::Options;
use super::observations::{Calls, KvCall, Observations};
use super::store::changed;
use crate::check::Checker;
use crate::history::Outcome;
use crate::kv::{Range, Request, Response, Result, Transfer};

/// Whether the response may come from a member's local state. A keep-alive carries the revision of the member that forwards it.
pub(crate) fn may_be_stale(request: &Request) -> bool {
    match request {
        Request::Range(range) => range.serializable,
        Request::Txn(txn) => {
            let mut ops = txn.then.iter().chain(&txn.otherwise).peekable();
            ops.peek().is_some() && ops.all(|op| matches!(op, crate::kv::Op::Range(Range { serializable: true, .. })))
        }
        Request::KeepAlive { .. } | Request::Defragment => true,
        Request::Grant { .. } | Request::Revoke { .. } | Request::Compact { .. } => false,
    }
}

/// A response must be at or after every revision observed before its invocation, and a write strictly after.
pub(super) fn check(checker: &mut Checker, calls: &Calls, observations: &Observations) {
    for call in &calls.kv {
        let Some(Response { revision, result }) = call.response() else { continue };
        if may_be_stale(&call.request) || *revision == 0 || matches!(result, Result::Refused(_)) {
            continue;
        }
        let (seen, by) = observations.seen_before(call.started);
        let wrote = matches!(result, Result::Txn { results, .. } if changed(results));
        let what = if wrote { "a write" } else { "a response" };
        if *revision < seen || (wrote && *revision == seen) {
            checker.anomaly(
                format!("{what} has revision {revision}, but revision {seen} was observed before its invocation"),
                by.into_iter().chain([call.invoked]).chain(call.returned),
            );
        }
    }
}

struct Compaction {
    revision: i64,
    started: u64,
    ended: Option<u64>,
}

fn compactions(calls: &[KvCall]) -> Vec<Compaction> {
    let of = |call: &KvCall| match (&call.request, &call.outcome) {
        (_, Outcome::Failed(_)) | (_, Outcome::Ok(Response { result: Result::Refused(_), .. })) => None,
        (Request::Compact { revision }, outcome) => {
            let ended = call.ended.filter(|_| matches!(outcome, Outcome::Ok(_)));
            Some(Compaction { revision: *revision, started: call.started, ended })
        }
        _ => None,
    };
    calls.iter().filter_map(of).collect()
}

/// Reads of compacted and future revisions must fail, and reads of all others must succeed.
pub(super) fn check_window(checker: &mut Checker, calls: &Calls, observations: &Observations, options: Options) {
    let compactions = compactions(&calls.kv);
    for call in &calls.kv {
        let (Some(response), Some(ended)) = (call.response(), call.ended) else { continue };
        let at = match &call.request {
            Request::Range(range) if range.revision > 0 => range.revision,
            Request::Compact { revision } => *revision,
            // The revision at which a paged or streamed read started may be compacted before it finishes.
            Request::Range(range) if range.pieces != Transfer::One && is_compacted(&response.result) => {
                observations.seen_before(call.started).0
            }
            Request::Range(_) if is_compacted(&response.result) => {
                checker
                    .anomaly("a read of the latest revision was rejected as compacted", std::iter::once(call.invoked).chain(call.returned));
                continue;
            }
            _ => continue,
        };
        let mut wrong = |what: String| checker.anomaly(what, std::iter::once(call.invoked).chain(call.returned));
        match &response.result {
            result if is_compacted(result) => {
                let possible = |compaction: &Compaction| {
                    compaction.started < ended && (compaction.revision > at || (is_compact(&call.request) && compaction.revision >= at))
                };
                if options.exclusive && !compactions.iter().any(possible) {
                    wrong(format!("revision {at} was rejected as compacted, but no compaction passed it"));
                }
            }
            Result::Refused(why) if why.contains("future revision") => {
                let (seen, _) = observations.seen_before(call.started);
                if !may_be_stale(&call.request) && seen >= at {
                    wrong(format!("revision {at} was rejected as a future revision, but revision {seen} had been observed"));
                }
            }
            Result::Refused(_) => {}
            _ if response.revision > 0 && at > response.revision => {
                wrong(format!("future revision {at} was served at revision {}", response.revision));
            }
            _ => {
                let before =
                    |compaction: &&Compaction| compaction.ended.is_some_and(|ended| ended < call.started) && compaction.revision > at;
                if let Some(compaction) = compactions.iter().find(before).filter(|_| !may_be_stale(&call.request)) {
                    wrong(format!("revision {at} was served after a compaction at {}", compaction.revision));
                }
            }
        }
    }
}

fn is_compacted(result: &Result) -> bool {
    matches!(result, Result::Refused(why) if why.contains("compacted"))
}

fn is_compact(request: &Request) -> bool {
    matches!(request, Request::Compact { .. })
}
