//! Virtual IP checker: a server without a quorum gives the address up, two servers share it only briefly, and it ends up on one.

use super::availability::{HEAL, Interval, faults};
use super::{Checker, Verdict};
use crate::history::{Call, History};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Reads from every host's kernel whether it has the address. The request is ignored. Response: [`Holders`].
pub const HOLDERS: &str = "vip-holders";
/// The documented limit on how long a server keeps the address without a quorum, and so on how long two have it.
const MAX_OVERLAP_NANOS: u64 = 4_000_000_000;

/// `{"holders": ["s1"], "servers": ["s1", "s2", "s3"]}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Holders {
    /// The hosts that had the address at some moment of the read.
    pub holders: Vec<String>,
    /// All hosts that were read.
    pub servers: Vec<String>,
}

/// A completed read.
struct Sample<'a> {
    started: u64,
    ended: u64,
    index: usize,
    seen: &'a Holders,
}

impl<'a> Sample<'a> {
    fn of(call: &'a Call<Value, Holders>) -> Option<Self> {
        Some(Self { started: call.started, ended: call.ended?, index: call.returned?, seen: call.response()? })
    }
}

/// Checks the holders of a history. Its reads must come from one process.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("vip");
    let calls = match history.calls::<Value, Holders>(HOLDERS) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("vip", &error),
    };
    let samples: Vec<Sample<'_>> = calls.iter().filter_map(Sample::of).collect();
    checker.checked(samples.len());
    if samples.len() < calls.len() {
        checker.inconclusive(format!("{} reads of the hosts' addresses failed", calls.len() - samples.len()), []);
    }
    check_overlaps(&mut checker, &samples);
    check_servers_without_quorum(&mut checker, &samples, &faults(history));
    // Without this, servers that never take the address would pass.
    if let Some(heal) = history.entries.iter().rev().find(|entry| entry.f == HEAL)
        && let Some(last) = samples.last().filter(|last| last.started > heal.time.saturating_add(MAX_OVERLAP_NANOS))
        && !samples.iter().any(|sample| sample.started > heal.time && sample.seen.holders.len() == 1)
    {
        checker.anomaly("no single server held the address after the heal", [heal.index, last.index]);
    }
    checker.verdict()
}

fn check_overlaps(checker: &mut Checker, samples: &[Sample<'_>]) {
    // For each pair of holders, the first of the consecutive samples that have both. `None` once it is reported.
    let (mut since, mut longest) = (BTreeMap::<(&String, &String), Option<&Sample<'_>>>::new(), 0);
    for sample in samples {
        let holders = &sample.seen.holders;
        since.retain(|(a, b), _| holders.contains(a) && holders.contains(b));
        for (a, b) in holders.iter().flat_map(|a| holders.iter().map(move |b| (a, b))).filter(|(a, b)| a < b) {
            let first = since.entry((a, b)).or_insert(Some(sample));
            let Some(began) = *first else { continue };
            let overlap = sample.started.saturating_sub(began.ended);
            longest = longest.max(overlap);
            if overlap > MAX_OVERLAP_NANOS {
                checker.anomaly(format!("{a} and {b} both held the address for {} s", seconds(overlap)), [began.index, sample.index]);
                *first = None;
            }
        }
    }
    checker.stat("longest-overlap-seconds", seconds(longest));
}

fn check_servers_without_quorum(checker: &mut Checker, samples: &[Sample<'_>], faults: &[Interval]) {
    let (mut longest, mut outlasting) = (0, 0);
    for fault in faults {
        let during = samples
            .iter()
            .filter(|sample| sample.started >= fault.done && fault.healing.or(fault.end).is_none_or(|end| sample.ended <= end));
        let during: Vec<_> = during.map(|sample| (sample, without_quorum(fault, &sample.seen.servers))).collect();
        outlasting +=
            usize::from(during.last().is_some_and(|(last, cut)| !cut.is_empty() && last.started - fault.done > MAX_OVERLAP_NANOS));
        let mut held =
            during.iter().filter_map(|(sample, cut)| Some((sample, cut.iter().find(|name| sample.seen.holders.contains(name))?)));
        let Some((last, name)) = held.next_back() else { continue };
        let kept = last.started - fault.done;
        longest = longest.max(kept);
        if kept > MAX_OVERLAP_NANOS {
            let what = format!("{name} held the address without a quorum {} s after {}", seconds(kept), fault.f);
            checker.anomaly(what, [fault.index, last.index]);
        }
    }
    checker.stat("longest-without-quorum-seconds", seconds(longest));
    checker.stat("faults-longer-than-the-bound", outlasting);
}

/// The servers that certainly have no quorum during `fault`.
fn without_quorum(fault: &Interval, servers: &[String]) -> Vec<String> {
    let names = |field: &str| -> Vec<String> { serde_json::from_value(fault.value[field].clone()).unwrap_or_default() };
    let is_stopped = ["kill-", "pause-", "power-cut-"].iter().any(|kind| fault.f.starts_with(kind));
    match fault.value["mute"].as_str() {
        Some(name) => vec![name.to_owned()],
        None if is_stopped && names("members").len() * 2 >= servers.len() => servers.to_vec(),
        None if is_stopped => names("members"),
        None => names("minority"),
    }
}

fn seconds(nanoseconds: u64) -> f64 {
    (nanoseconds / 1_000_000) as f64 / 1000.0
}
