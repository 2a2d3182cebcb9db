//! The names of backups, and the decisions that need only those: which to delete, and which is the newest.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, bail};
use jiff::Timestamp;

/// The end of every name.
pub(super) const EXTENSION: &str = ".backup";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// `tricorn-TIME-CLUSTER-REVISION[-manual].backup`. The default order is by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackupName {
    pub time: i64,
    pub revision: i64,
    /// The store's cluster id. It changes with a restore, so a restored cluster does not take the old one's backups for its own.
    pub cluster: u64,
    pub is_manual: bool,
}

impl fmt::Display for BackupName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = Timestamp::from_second(self.time).unwrap_or_default().strftime(TIME_FORMAT);
        let manual = if self.is_manual { "-manual" } else { "" };
        write!(formatter, "tricorn-{time}-{:016x}-{}{manual}{EXTENSION}", self.cluster, self.revision)
    }
}

impl BackupName {
    /// Accepts only what [`fmt::Display`] writes, so a file that someone has renamed is never deleted.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix("tricorn-")?.strip_suffix(EXTENSION)?.split('-');
        let time = parts.next()?.parse::<Timestamp>().ok()?.as_second();
        let cluster = u64::from_str_radix(parts.next()?, 16).ok()?;
        let name = Self { time, cluster, revision: parts.next()?.parse().ok()?, is_manual: parts.next().is_some() };
        (name.to_string() == text).then_some(name)
    }

    /// The order within one cluster. The revision comes first, since a clock can be wrong.
    fn age_order(&self) -> (i64, i64) {
        (self.revision, self.time)
    }
}

/// The backups to delete once `verified` is saved: those of its cluster and kind beyond the newest `retention`.
pub(super) fn expired(all: impl Iterator<Item = BackupName>, verified: BackupName, retention: usize) -> Vec<BackupName> {
    let Some(others_kept) = retention.checked_sub(1) else { return Vec::new() };
    let is_alike = |name: &BackupName| (name.cluster, name.is_manual) == (verified.cluster, verified.is_manual);
    let mut older: Vec<_> = all.filter(|name| is_alike(name) && name.age_order() < verified.age_order()).collect();
    older.sort_by_key(BackupName::age_order);
    older.truncate(older.len().saturating_sub(others_kept));
    older
}

/// The newest backup among the clusters whose newest one `has_secret`. `None` if there is no such cluster.
///
/// A restored cluster keeps the secret, and normally follows the old one. If two saved backups side by side, one may be a rehearsal, and
/// only the operator knows which.
pub(super) fn newest(all: &[BackupName], mut has_secret: impl FnMut(&BackupName) -> Result<bool>) -> Result<Option<BackupName>> {
    let mut clusters = BTreeMap::<u64, (i64, BackupName)>::new();
    for name in all {
        let (first_time, last) = clusters.entry(name.cluster).or_insert((name.time, *name));
        (*first_time, *last) = (name.time.min(*first_time), std::cmp::max_by_key(*last, *name, BackupName::age_order));
    }
    let mut clusters: Vec<_> = clusters.into_values().collect();
    clusters.sort_by_key(|(_, last)| std::cmp::Reverse(*last));
    let mut found: Option<(i64, BackupName)> = None;
    for (first_time, last) in clusters {
        if found.is_some_and(|(since, _)| last.time < since) || !has_secret(&last)? {
            continue;
        }
        if let Some((_, other)) = found {
            bail!("two clusters with this secret saved backups at the same time: name one, such as {other} or {last}");
        }
        found = Some((first_time, last));
    }
    Ok(found.map(|(_, last)| last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(cluster: u64, time: i64, revision: i64) -> BackupName {
        BackupName { time, revision, cluster, is_manual: false }
    }

    #[test]
    fn only_exact_names_are_parsed() {
        let manual = BackupName { is_manual: true, ..name(0xab, 1_800_000_000, 7) };
        let text = "tricorn-20270115T080000Z-00000000000000ab-7-manual.backup";
        assert_eq!((manual.to_string().as_str(), BackupName::parse(text)), (text, Some(manual)));
        for (part, other) in [("manual", "keep"), (".backup", ".backup.old"), ("-7", "-07"), ("tricorn", "a/tricorn")] {
            assert_eq!(BackupName::parse(&text.replace(part, other)), None, "{other}");
        }
    }

    #[test]
    fn only_older_backups_of_the_same_cluster_and_kind_expire() {
        let (wrong_clock, verified) = (name(1, 9999, 10), name(1, 40, 40));
        let manual = BackupName { is_manual: true, ..name(1, 5, 5) };
        let all = [name(1, 30, 30), wrong_clock, name(1, 20, 20), verified, name(1, 50, 50), name(2, 1, 1), manual];
        assert_eq!(expired(all.into_iter(), verified, 2), [wrong_clock, name(1, 20, 20)]);
        assert_eq!([0, 1, 4].map(|retention| expired(all.into_iter(), verified, retention).len()), [0, 3, 0]);
    }

    #[test]
    fn the_newest_is_of_a_cluster_with_the_secret_and_never_a_guess() {
        let pick = |all: &[BackupName]| newest(all, |name| Ok(name.cluster != 9));
        let (old, restored) = ([name(1, 10, 1), name(1, 20, 2)], [name(2, 30, 500), name(2, 50, 501)]);
        assert_eq!(pick(&[old[0], old[1], name(9, 99, 1)]).unwrap(), Some(old[1]));
        assert_eq!(pick(&[old, restored].concat()).unwrap(), Some(restored[1]));
        assert_eq!(pick(&[name(9, 99, 1)]).unwrap(), None);
        assert!(pick(&[old[0], restored[0], name(1, 40, 3), restored[1]]).unwrap_err().to_string().contains("two clusters"));
    }
}
