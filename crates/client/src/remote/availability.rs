//! Decides when to log that the API is unavailable, or available again. Pure.
//!
//! Every watch, lease renewal and status update fails and retries during an outage. They all use the same servers, so the outage is logged
//! here once instead of by each of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time between two warnings during one outage.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// A change that is worth a log line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// Every server has failed since the last success.
    Unavailable,
    /// The outage has lasted this long.
    StillUnavailable(Duration),
    /// A request succeeded after an outage of this length.
    Recovered(Duration),
    /// A request succeeded after a failure of another server.
    FailedOver,
}

#[derive(Debug)]
struct Outage {
    started: Instant,
    last_reported: Instant,
}

/// The failures since the last successful request.
#[derive(Debug, Default)]
pub(super) struct Availability {
    /// The latest error of each server.
    errors: BTreeMap<String, String>,
    outage: Option<Outage>,
}

impl Availability {
    /// Records that a request to `server`, which is one of `all_servers`, failed.
    pub(super) fn failed(&mut self, server: &str, error: &str, all_servers: &[&str], now: Instant) -> Option<Report> {
        self.errors.insert(server.to_owned(), error.to_owned());
        self.errors.retain(|failed, _| all_servers.contains(&failed.as_str()));
        match &mut self.outage {
            None if all_servers.iter().all(|server| self.errors.contains_key(*server)) => {
                self.outage = Some(Outage { started: now, last_reported: now });
                Some(Report::Unavailable)
            }
            Some(outage) if now - outage.last_reported >= REMINDER_INTERVAL => {
                outage.last_reported = now;
                Some(Report::StillUnavailable(now - outage.started))
            }
            _ => None,
        }
    }

    /// Records that `server` responded, and forgets all failures.
    pub(super) fn succeeded(&mut self, server: &str, now: Instant) -> Option<Report> {
        let Self { errors, outage } = std::mem::take(self);
        match outage {
            Some(outage) => Some(Report::Recovered(now - outage.started)),
            None => (!errors.is_empty() && !errors.contains_key(server)).then_some(Report::FailedOver),
        }
    }

    /// `SERVER: ERROR` for each server that has failed.
    pub(super) fn describe_errors(&self) -> String {
        self.errors.iter().map(|(server, error)| format!("{server}: {error}")).collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVERS: [&str; 2] = ["a:6443", "b:6443"];

    #[test]
    fn an_outage_is_reported_once_then_every_minute_and_when_it_ends() {
        let (mut availability, start) = (Availability::default(), Instant::now());
        let seconds = Duration::from_secs;
        let attempts = (0..150).flat_map(|second| [SERVERS; 20].concat().into_iter().map(move |server| (server, start + seconds(second))));
        let reports: Vec<_> = attempts.filter_map(|(server, now)| availability.failed(server, "refused", &SERVERS, now)).collect();
        assert_eq!(reports, [Report::Unavailable, Report::StillUnavailable(seconds(60)), Report::StillUnavailable(seconds(120))]);
        assert_eq!(availability.describe_errors(), "a:6443: refused; b:6443: refused");
        assert_eq!(availability.succeeded("b:6443", start + seconds(150)), Some(Report::Recovered(seconds(150))));
        assert_eq!(availability.succeeded("b:6443", start + seconds(150)), None);
    }

    #[test]
    fn the_failure_of_one_server_is_a_failover_and_no_outage() {
        let (mut availability, now) = (Availability::default(), Instant::now());
        for _ in 0..5 {
            assert_eq!(availability.failed("a:6443", "refused", &SERVERS, now), None);
        }
        assert_eq!(availability.succeeded("b:6443", now), Some(Report::FailedOver));
        assert_eq!(availability.failed("b:6443", "refused", &SERVERS, now), None, "a has not failed since the last success");
    }
}
