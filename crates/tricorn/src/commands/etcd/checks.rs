//! When members of `tricorn etcd` check and compare what they hold.

use std::time::Duration;

use tricorn_store::CorruptionChecks;

use super::gates::Gates;
use super::{age, age_or_none};

/// The flags.
#[derive(clap::Args)]
pub struct CheckArgs {
    /// Compare what this member holds with the others before it takes part, and do not start if most of them hold something else
    #[arg(long, env = "ETCD_INITIAL_CORRUPT_CHECK")]
    initial_corrupt_check: bool,
    /// How often the leader compares what all members hold, such as 12h; 0 for never. Whoever differs has the alarm CORRUPT
    #[arg(long, env = "ETCD_CORRUPT_CHECK_TIME", default_value = "0s", value_parser = age_or_none)]
    corrupt_check_time: Duration,
    /// Have the leader do so after compactions
    #[arg(long, env = "ETCD_COMPACT_HASH_CHECK_ENABLED")]
    compact_hash_check_enabled: bool,
    /// How often it looks whether there has been one
    #[arg(long, env = "ETCD_COMPACT_HASH_CHECK_TIME", default_value = "1m", value_parser = age)]
    compact_hash_check_time: Duration,
    /// How often the store's state and log are read back from the disk, to find damage before it matters; 0 for never
    #[arg(long, env = "ETCD_SCRUB_INTERVAL", default_value = "24h", value_parser = age_or_none)]
    pub scrub_interval: Duration,
}

impl CheckArgs {
    /// The store's settings.
    pub fn config(&self, gates: &Gates) -> CorruptionChecks {
        let after_compactions = self.compact_hash_check_enabled || gates.has("CompactHashCheck");
        CorruptionChecks {
            at_start: self.initial_corrupt_check || gates.has("InitialCorruptCheck"),
            newest_every: self.corrupt_check_time,
            compacted_every: if after_compactions { self.compact_hash_check_time } else { Duration::ZERO },
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        checks: CheckArgs,
        #[command(flatten)]
        gates: Gates,
    }

    fn parsed(flags: &str) -> Result<CorruptionChecks, clap::Error> {
        Line::try_parse_from(std::iter::once("etcd").chain(flags.split_whitespace())).map(|line| line.checks.config(&line.gates))
    }

    #[test]
    fn etcds_flags_say_when_members_are_compared() {
        let minute = Duration::from_secs(60);
        let never = CorruptionChecks::default();
        let at_start = CorruptionChecks { at_start: true, ..never };
        for (flags, expected) in [
            ("", never),
            ("--corrupt-check-time 0 --compact-hash-check-time 5s", never),
            ("--corrupt-check-time 1m0s", CorruptionChecks { newest_every: minute, ..never }),
            ("--compact-hash-check-enabled", CorruptionChecks { compacted_every: minute, ..never }),
            ("--initial-corrupt-check", at_start),
            ("--feature-gates=InitialCorruptCheck=true", at_start),
            ("--feature-gates=LeaseCheckpoint=true,InitialCorruptCheck=false", never),
            (
                "--feature-gates CompactHashCheck=1,InitialCorruptCheck=T --compact-hash-check-time 2m",
                CorruptionChecks { compacted_every: minute * 2, ..at_start },
            ),
            ("--feature-gates=", never),
            ("--feature-gates=CompactHashCheck=false --feature-gates=AllAlpha=true", at_start),
        ] {
            assert_eq!(parsed(flags).unwrap(), expected, "{flags}");
        }
        for refused in ["--feature-gates InitialCorruptCheck", "--feature-gates InitialCorruptCheck=yes", "--compact-hash-check-time 0s"] {
            assert!(parsed(refused).is_err(), "{refused}");
        }
    }
}
