//! The problems and notes that concern the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::report::ServerReport;
use super::summary::{ClusterStatus, ServerState};
use crate::skew::{Skew, skew};

const DAY_SECONDS: i64 = 86_400;
/// Servers renew their certificates long before this, so one that gets this close has a fault.
const CERTIFICATE_WARNING_DAYS: i64 = 30;
const AUTHORITY_WARNING_DAYS: i64 = 180;
/// A backup is overdue after this many of its intervals.
const OVERDUE_INTERVALS: u64 = 2;

/// Adds them to `status`. `now` is in Unix seconds.
pub(super) fn add(status: &mut ClusterStatus, reports: &[&ServerReport], now: i64) {
    if status.tolerated_failures.is_none() {
        status.problems.insert(0, missing_quorum(status));
    }
    let alarms = status.alarms.iter().map(|alarm| format!("alarm {alarm}: see `tricorn quota`"));
    let errors = reports.iter().flat_map(|report| report.errors.iter().map(|error| format!("{} {error}", report.name)));
    let found: Vec<String> = alarms
        .chain(errors)
        .chain(vip(status))
        .chain(expiries(status, now))
        .chain(backup(status, reports, now))
        .chain(differing_settings(reports))
        .collect();
    status.problems.extend(found);
    add_versions(status, reports);
    if status.voters > 0 && status.voters.is_multiple_of(2) {
        status.notes.push(format!("{} voters tolerate no more failures than {}: add or remove one", status.voters, status.voters - 1));
    }
}

/// From the wrong side of a partition a working cluster looks dead, and an operator who believes that may force a second one.
fn missing_quorum(status: &ClusterStatus) -> String {
    let (needed, voters) = (status.voters / 2 + 1, status.voters);
    let is_unknown = |state| matches!(state, ServerState::Unreachable | ServerState::Silent | ServerState::Error);
    if status.servers.iter().filter(|server| !server.learner && is_unknown(server.state)).count() >= needed {
        return "no server that answered has a quorum, but the others may have one: check them from another machine".to_owned();
    }
    format!("there is no quorum: {needed} of the {voters} voters must run and reach each other")
}

fn vip(status: &ClusterStatus) -> Option<String> {
    let (vip, leader) = (status.vip.as_ref()?, status.leader.as_ref()?);
    // A leader that did not answer may well hold it.
    let has_answered = status.servers.iter().any(|server| server.name == *leader && server.version.is_some());
    match vip.holders.len() {
        0 if has_answered => {
            Some(format!("no server holds the virtual IP {}: check --vip and the log of the leader {leader}", vip.address))
        }
        0 | 1 => None,
        _ => Some(format!("the virtual IP {} is held by {}", vip.address, vip.holders.join(" and "))),
    }
}

fn expiries(status: &ClusterStatus, now: i64) -> Vec<String> {
    let soon = |expires: Option<i64>, warning_days: i64| {
        let left = expires.map(|expires| expires.saturating_sub(now)).filter(|left| *left < warning_days * DAY_SECONDS)?;
        Some(if left < 0 { "has expired".to_owned() } else { format!("expires within {} days", left / DAY_SECONDS + 1) })
    };
    let certificates = status.servers.iter().filter_map(|server| {
        let when = soon(server.certificates_expire, CERTIFICATE_WARNING_DAYS)?;
        Some(format!("a certificate of {0} {when}: run `tricorn certs rotate {0}`", server.name))
    });
    let authority = soon(status.authorities_expire, AUTHORITY_WARNING_DAYS);
    certificates.chain(authority.map(|when| format!("a certificate authority {when}: rotate it (see `tricorn certs --help`)"))).collect()
}

fn backup(status: &ClusterStatus, reports: &[&ServerReport], now: i64) -> Option<String> {
    let last = status.last_backup.as_ref()?;
    if let Some(error) = &last.error {
        return Some(format!("the latest backup failed: {error}"));
    }
    let interval = reports.iter().filter_map(|report| report.backup_interval_seconds).max()?;
    let age = u64::try_from(now.saturating_sub(last.time)).ok()?;
    (age > interval.saturating_mul(OVERDUE_INTERVALS)).then(|| "a scheduled backup is overdue: check the servers' logs".to_owned())
}

/// A flag that some release does not report is compared among the others.
fn differing_settings(reports: &[&ServerReport]) -> Vec<String> {
    let flags: BTreeSet<&String> = reports.iter().flat_map(|report| report.settings.keys()).collect();
    let differing = flags.into_iter().filter_map(|flag| {
        let groups = group(reports.iter().filter_map(|report| Some((report.settings.get(flag)?.as_str(), report.name.clone()))));
        (groups.len() > 1).then(|| format!("--{flag} differs: {}", describe(&groups)))
    });
    differing.collect()
}

fn add_versions(status: &mut ClusterStatus, reports: &[&ServerReport]) {
    let servers = reports.iter().map(|report| (report.version.as_str(), report.name.clone()));
    let workers = status.nodes.iter().flat_map(|nodes| &nodes.versions);
    let workers = workers.map(|(version, count)| (version.as_str(), format!("{count} worker{}", if *count == 1 { "" } else { "s" })));
    let groups = group(servers.chain(workers));
    let (skew, versions) = (skew(groups.keys().copied()), describe(&groups));
    match skew {
        Skew::None => {}
        Skew::Supported => status.notes.push(format!("the versions differ, as during an upgrade: {versions}")),
        Skew::Unsupported => status.problems.push(format!("the versions are too far apart to run together: {versions}")),
    }
}

/// Who has each value.
fn group<'a>(values: impl Iterator<Item = (&'a str, String)>) -> BTreeMap<&'a str, Vec<String>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    values.for_each(|(value, owner)| groups.entry(value).or_default().push(owner));
    groups
}

fn describe(groups: &BTreeMap<&str, Vec<String>>) -> String {
    groups.iter().map(|(value, owners)| format!("{value} on {}", owners.join(", "))).collect::<Vec<_>>().join("; ")
}
