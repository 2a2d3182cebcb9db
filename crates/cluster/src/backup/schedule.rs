//! When backups are due.
//!
//! Every server saves to its own disk, so that whichever machine survives has a recent backup. The leader uploads to S3. The times are
//! in the store, so neither a restart nor a new leader skips or repeats a backup.

use std::time::Duration;

use anyhow::Result;

use super::blocking;
use super::outcomes::{Destination, outcomes};
use super::saver::Saver;
use crate::tokens::seconds_now;

/// A server that has just started has more urgent work, and a new cluster has nothing to save yet.
const START_DELAY_SECONDS: i64 = 120;
/// The offset between the servers' first backups, so that no quorum of disks is busy at once.
const STAGGER_SECONDS: i64 = 60;
const RETRY_SECONDS: i64 = 300;
/// How long a follower leaves an overdue upload to the leader, which may lack the S3 settings or run an older release.
const TAKEOVER_SECONDS: i64 = 1800;
/// A recorded time that is further ahead came from a wrong clock, and would suspend the backups.
const MAX_CLOCK_SKEW_SECONDS: i64 = 600;
/// The schedule is in wall-clock time, which may be stepped during a sleep.
const MAX_SLEEP_SECONDS: i64 = 300;

/// The times of the latest scheduled backup and of the latest failure, in seconds since 1970.
#[derive(Clone, Copy, Default)]
struct History {
    success: Option<i64>,
    failure: Option<i64>,
}

/// One server's part in the schedule. All values are seconds.
#[derive(Clone, Copy)]
struct Timetable {
    interval: i64,
    started: i64,
    /// How many members have a lower id.
    rank: i64,
    is_leader: bool,
}

impl Timetable {
    fn due(self, destination: Destination, histories: [History; 2], now: i64) -> i64 {
        let capped = |seconds: i64| seconds.min(self.interval);
        let after = |time: Option<i64>, delay: i64| Some(time.filter(|time| *time <= now + MAX_CLOCK_SKEW_SECONDS)?.saturating_add(delay));
        let waits = histories.into_iter().flat_map(|past| [after(past.success, self.interval), after(past.failure, capped(RETRY_SECONDS))]);
        let (stagger, takeover) = match destination {
            Destination::Disk => (self.rank * STAGGER_SECONDS.min(self.interval / 4), 0),
            Destination::S3 if self.is_leader => (0, 0),
            Destination::S3 => (0, (self.rank + 1) * capped(TAKEOVER_SECONDS)),
        };
        waits.flatten().fold(self.started + capped(START_DELAY_SECONDS) + stagger, i64::max).saturating_add(takeover)
    }
}

/// Saves backups when they are due, until the future is dropped or the store stops.
pub async fn run_schedule(saver: &Saver) {
    keep_secret(saver).await;
    let (started, mut leadership) = (tokio::time::Instant::now(), saver.store.leadership());
    // What this process has done, since a store that is out of space records nothing.
    let mut own: Vec<_> = saver.destinations().into_iter().map(|destination| (destination, History::default())).collect();
    // Without a leader the data may be stale, and backups of it would replace the older ones.
    while leadership.wait_for(|now| now.is_receiving_updates()).await.is_ok() {
        let seconds = save_due(saver, started.elapsed(), &mut own).await.unwrap_or_else(|error| {
            tracing::warn!(error = format!("{error:#}"), "failed to read the backup schedule");
            RETRY_SECONDS
        });
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(seconds.clamp(1, MAX_SLEEP_SECONDS).unsigned_abs())) => {}
            _ = leadership.changed() => {}
        }
    }
}

/// Saves the backups that are due, and returns the seconds until it should be called again.
async fn save_due(saver: &Saver, uptime: Duration, own: &mut [(Destination, History)]) -> Result<i64> {
    if let Err(error) = correct_outcomes(saver).await {
        tracing::warn!(error = format!("{error:#}"), "failed to record that the backup settings have changed");
    }
    let (store, mut wait) = (&saver.store, i64::MAX);
    if saver.config.interval.is_zero() {
        return Ok(wait);
    }
    let rank = store.members(false).await?.iter().filter(|member| member.id < store.member_id()).count().try_into()?;
    let (interval, started) = (saver.config.interval.as_secs().try_into()?, seconds_now() - i64::try_from(uptime.as_secs())?);
    for (destination, own) in own {
        let recorded = saver.outcome(*destination).await?;
        let recorded = recorded.map(|outcome| History { success: outcome.scheduled, failure: outcome.failure.map(|failure| failure.time) });
        let (timetable, now) = (Timetable { interval, started, rank, is_leader: store.leadership().borrow().is_leader }, seconds_now());
        let due = timetable.due(*destination, [*own, recorded.unwrap_or_default()], now);
        if due <= now {
            let attempt = saver.save(*destination, false).await;
            *own = History { success: attempt.saved.map(|saved| saved.time), failure: attempt.failure.map(|failure| failure.time) };
        }
        wait = wait.min(due - now);
    }
    Ok(wait)
}

/// Brings this server's outcomes in line with its flags, so that a bucket or a schedule that was switched off raises no alert.
async fn correct_outcomes(saver: &Saver) -> Result<()> {
    let interval_seconds = saver.config.interval.as_secs();
    for mut outcome in outcomes(&saver.store).await?.into_iter().filter(|outcome| outcome.member == saver.store.member_id()) {
        if !saver.destinations().contains(&outcome.destination) {
            outcome.delete(&saver.store).await?;
        } else if std::mem::replace(&mut outcome.interval_seconds, interval_seconds) != interval_seconds {
            outcome.write(&saver.store).await?;
        }
    }
    Ok(())
}

/// A failure is only logged, because a server whose disk is full must still start.
async fn keep_secret(saver: &Saver) {
    let saver = saver.clone();
    match blocking(move || saver.secret()?.keep_copy(&saver.data_dir)).await {
        Ok(Some(path)) => {
            tracing::info!(file = %path.display(), "keep a copy of the backup secret outside this cluster: no backup can be restored without it");
        }
        Ok(None) => {}
        Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to write the copy of the backup secret"),
    }
}

#[cfg(test)]
mod tests {
    use super::Destination::{Disk, S3};
    use super::*;

    #[test]
    fn backups_follow_the_recorded_times() {
        let leader = Timetable { interval: 10_000, started: 1000, rank: 2, is_leader: true };
        let (follower, restarted) = (Timetable { is_leader: false, ..leader }, Timetable { started: 50_000, ..leader });
        for (timetable, destination, success, failure, due, why) in [
            (leader, S3, None, None, 1120, "a new cluster"),
            (leader, Disk, None, None, 1240, "servers take turns"),
            (follower, Disk, Some(900), None, 10_900, "a restart does not move the schedule"),
            (leader, S3, Some(900), None, 10_900, "nor does a new leader"),
            (follower, S3, Some(900), None, 16_300, "a follower uploads only if the leader has not"),
            (restarted, S3, Some(900), None, 50_120, "a missed backup is made up"),
            (leader, S3, Some(900), Some(11_000), 11_300, "a failure is retried"),
            (leader, S3, Some(900), Some(1000), 10_900, "but not one that only left old backups"),
            (leader, S3, Some(999_000), None, 1120, "a clock was wrong"),
        ] {
            assert_eq!(timetable.due(destination, [History::default(), History { success, failure }], 11_000), due, "{why}");
        }
    }
}
