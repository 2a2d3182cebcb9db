//! Informer checker: a list-and-watch cache must end equal to the store, never see an object go back, and miss no change while it watches.

use super::object::{CREATE, Create, UPDATE, Update, Written};
use crate::check::{Checker, Verdict};
use crate::history::{Call, History, Malformed};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Reports an informer's current cache. Request: [`Informer`]. Response: [`Cache`].
pub const INFORMER: &str = "informer";
/// A linearizable list made after all writes have stopped. Request: [`FinalList`]. Response: [`Cache`].
pub const FINAL_LIST: &str = "truth";

/// `{"informer": "s1-pods-0", "resource": "pods"}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Informer {
    /// The informer's name in this run. An informer that restarts gets a new name.
    pub informer: String,
    /// The resource that it watches, compared with the final list of the same resource.
    #[serde(default)]
    pub resource: String,
}

/// `{"resource": "pods"}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FinalList {
    /// What was listed.
    #[serde(default)]
    pub resource: String,
}

/// `{"revision": 40, "objects": {"default/a": 31}}`. An informer adds the events since its last report: `"seen": [["default/a", 30],
/// ["default/a", 31]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cache {
    /// The list's resourceVersion, or the highest one that the informer has seen.
    pub revision: i64,
    /// The resourceVersion of each object.
    pub objects: BTreeMap<String, i64>,
    /// Objects and their resourceVersions in the order received. A deletion has the revision of the deletion.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seen: Vec<(String, i64)>,
    /// The first and last resourceVersion received by watch, for each interval between two lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub watched: Vec<(i64, i64)>,
}

/// An informer's report, and its entry index.
type Report<'a> = (&'a Call<Informer, Cache>, &'a Cache, usize);

/// An object, a version written to it, and the entry index of the write.
type Write<'a> = (&'a String, i64, usize);

/// Checks the informers of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("informer", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("informer");
    let caches: Vec<Call<Informer, Cache>> = history.calls(INFORMER)?;
    let final_lists: Vec<Call<FinalList, Cache>> = history.calls(FINAL_LIST)?;
    let mut informers: BTreeMap<&str, Vec<Report<'_>>> = BTreeMap::new();
    for call in &caches {
        let (Some(cache), Some(index)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        informers.entry(&call.request.informer).or_default().push((call, cache, index));
    }
    let mut last_lists: BTreeMap<&str, (&Call<FinalList, Cache>, &Cache, usize)> = BTreeMap::new();
    for call in &final_lists {
        if let (Some(final_list), Some(index)) = (call.response(), call.returned) {
            last_lists.insert(&call.request.resource, (call, final_list, index));
        }
    }
    let (creates, updates) = (history.calls::<Create, Written>(CREATE)?, history.calls::<Update, Written>(UPDATE)?);
    let made = creates.iter().filter_map(|call| Some((&call.request.name, call.response()?.resource_version, call.returned?)));
    let changed = updates.iter().filter_map(|call| Some((&call.request.name, call.response()?.resource_version, call.returned?)));
    let writes: Vec<Write<'_>> = made.chain(changed).collect();
    for (name, reports) in &informers {
        check_monotonic(&mut checker, name, reports);
        reports.iter().for_each(|report| check_complete(&mut checker, name, report, &writes));
        let Some((call, cache, index)) = reports.last() else { continue };
        match last_lists.get(call.request.resource.as_str()) {
            None => checker.inconclusive(format!("{name}: the history has no final list"), [*index]),
            // The cache must match if it has reached the list's revision, or was reported after the list.
            Some((list_call, final_list, evidence)) if cache.revision >= final_list.revision || call.started > list_call.started => {
                check_end(&mut checker, name, cache, final_list, [*evidence, *index]);
            }
            Some((_, _, evidence)) => checker.inconclusive(format!("{name} last reported before the final list"), [*evidence, *index]),
        }
    }
    checker.stat("informers", informers.len());
    Ok(checker.verdict())
}

fn check_end(checker: &mut Checker, name: &str, cache: &Cache, final_list: &Cache, indexes: [usize; 2]) {
    let mut differences = Vec::new();
    for (key, version) in &final_list.objects {
        match cache.objects.get(key) {
            Some(has) if has == version => {}
            Some(has) => differences.push(format!("{key} at {has} instead of {version}")),
            None => differences.push(format!("not {key}")),
        }
    }
    let more = cache.objects.keys().filter(|key| !final_list.objects.contains_key(*key));
    differences.extend(more.map(|key| format!("{key}, which is gone")));
    if !differences.is_empty() {
        let count = differences.len();
        differences.truncate(5);
        checker.anomaly(format!("{name} differs from the store in {count} objects: it has {}", differences.join(", ")), indexes);
    }
}

/// A watch must deliver every change; only a relist may skip some.
fn check_complete(checker: &mut Checker, name: &str, (_, cache, index): &Report<'_>, writes: &[Write<'_>]) {
    let seen: HashSet<(&String, i64)> = cache.seen.iter().map(|(key, version)| (key, *version)).collect();
    for (key, version, evidence) in writes {
        if !seen.contains(&(key, *version)) && cache.watched.iter().any(|(first, last)| (first..=last).contains(&version)) {
            checker.anomaly(format!("{name} did not see {key} at {version}, while it watched"), [*evidence, *index]);
        }
    }
}

/// Revisions and object versions must never go back.
fn check_monotonic(checker: &mut Checker, name: &str, reports: &[Report<'_>]) {
    let mut latest: HashMap<&str, (i64, usize)> = HashMap::new();
    let mut revision = (0, 0);
    for (_, cache, index) in reports {
        if cache.revision < revision.0 {
            checker.anomaly(format!("{name} went back from revision {} to {}", revision.0, cache.revision), [revision.1, *index]);
        }
        revision = (cache.revision, *index);
        let seen = cache.seen.iter().map(|(key, version)| (key, version));
        for (key, version) in seen.chain(&cache.objects) {
            let before = latest.entry(key).or_insert((0, *index));
            if *version < before.0 {
                checker.anomaly(format!("{name} saw {key} at {version} after it saw it at {}", before.0), [before.1, *index]);
            }
            *before = (before.0.max(*version), *index);
        }
    }
}
