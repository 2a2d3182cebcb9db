//! Checker for client-go style leader election on a Lease: two holders never lead at once, and every transition is counted.
//!
//! All candidates share the history's clock, so the checker can tell whether a holder stopped in time.

use crate::check::{Checker, Verdict};
use crate::history::{Call, History, Malformed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Acquires an expired or released Lease. Request: [`Hold`]. Response: [`HeldAt`].
pub const TAKE: &str = "take";
/// Renews the Lease. Request: [`Hold`]. Response: [`HeldAt`].
pub const RENEW: &str = "renew";
/// Releases the Lease. Request: [`Hold`]. Response: [`HeldAt`].
pub const YIELD: &str = "yield";

/// `{"lease": "a", "holder": "p1-7", "seconds": 2.0}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hold {
    /// The lease.
    pub lease: String,
    /// The holder's identity, unique to one term.
    pub holder: String,
    /// The renew deadline: how long after this request the holder considers itself leader. Shorter than the lease duration.
    pub seconds: f64,
}

/// `{"version": 12, "transitions": 3}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldAt {
    /// The resulting resourceVersion.
    pub version: i64,
    /// The Lease's `leaseTransitions`.
    pub transitions: i64,
}

/// The interval in which a holder considered itself leader.
#[derive(Debug, Clone)]
struct Term<'a> {
    holder: &'a str,
    from: u64,
    until: u64,
    taken: HeldAt,
    index: usize,
}

/// Checks the Lease operations of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("holders", &error))
}

type Holding = Call<Hold, HeldAt>;

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("holders");
    let takes: Vec<Holding> = history.calls(TAKE)?;
    let renewals: Vec<Holding> = history.calls(RENEW)?;
    let yields: Vec<Holding> = history.calls(YIELD)?;
    let mut leases: BTreeMap<&str, Vec<Term<'_>>> = BTreeMap::new();
    for take in &takes {
        let (Some(taken), Some(from), Some(index)) = (take.response(), take.ended, take.returned) else { continue };
        checker.checked(1);
        let mine = |call: &&Holding| call.request.lease == take.request.lease && call.request.holder == take.request.holder;
        let deadline = |call: &Holding| call.started.saturating_add((call.request.seconds * 1e9) as u64);
        let renewed = renewals.iter().filter(mine).filter(|call| call.response().is_some());
        let mut until = renewed.map(deadline).fold(deadline(take), u64::max);
        // A holder stops leading when it sends its release.
        if let Some(yielded) = yields.iter().filter(mine).map(|call| call.started).min() {
            until = until.min(yielded);
        }
        let term = Term { holder: &take.request.holder, from, until, taken: *taken, index };
        leases.entry(&take.request.lease).or_default().push(term);
    }
    for (lease, terms) in &mut leases {
        check_exclusive(&mut checker, lease, terms);
        check_counted(&mut checker, lease, terms, &takes);
    }
    check_writes(&mut checker, [&takes, &renewals, &yields]);
    checker.stat("terms", leases.values().map(Vec::len).sum::<usize>());
    Ok(checker.verdict())
}

/// Terms must not overlap.
fn check_exclusive(checker: &mut Checker, lease: &str, terms: &mut [Term<'_>]) {
    terms.sort_by_key(|term| (term.from, term.until));
    // A candidate whose response arrived after its deadline never led.
    let led: Vec<&Term<'_>> = terms.iter().filter(|term| term.from < term.until).collect();
    for [before, after] in led.array_windows() {
        if after.from < before.until {
            let seconds = (before.until.min(after.until).saturating_sub(after.from)) as f64 / 1e9;
            let what = format!("{lease}: {} and {} both led, for {seconds:.3} s", before.holder, after.holder);
            checker.anomaly(what, [before.index, after.index]);
        }
    }
}

/// Each acquisition adds one transition; indeterminate acquisitions may add more.
fn check_counted(checker: &mut Checker, lease: &str, terms: &mut [Term<'_>], takes: &[Holding]) {
    terms.sort_by_key(|term| term.taken.version);
    let unknown = takes.iter().filter(|take| take.request.lease == lease && take.response().is_none()).count();
    let unknown = i64::try_from(unknown).unwrap_or(i64::MAX);
    for [before, after] in terms.array_windows() {
        let more = after.taken.transitions - before.taken.transitions;
        if more < 1 || more > 1 + unknown {
            let (one, other) = (before.taken.transitions, after.taken.transitions);
            let what = format!("{lease} had {one} transitions when {} acquired it, and then {other} for {}", before.holder, after.holder);
            checker.anomaly(what, [before.index, after.index]);
        }
    }
}

/// Two writes must not produce the same resourceVersion.
fn check_writes(checker: &mut Checker, kinds: [&Vec<Holding>; 3]) {
    let mut made: BTreeMap<(&str, i64), usize> = BTreeMap::new();
    for call in kinds.into_iter().flatten() {
        let (Some(held), Some(index)) = (call.response(), call.returned) else { continue };
        if let Some(before) = made.insert((&call.request.lease, held.version), index) {
            checker.anomaly(format!("{}: two writes made version {}", call.request.lease, held.version), [before, index]);
        }
    }
}
