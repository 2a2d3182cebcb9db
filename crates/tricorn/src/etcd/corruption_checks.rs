//! The flags for corruption checks, which compare hashes between members, and for the scrub of local files.

use std::time::Duration;

use tricorn_store::CorruptionChecks;

use super::feature_gates::FeatureGates;
use crate::store::flags::{parse_duration, parse_positive_duration};

#[derive(clap::Args)]
pub struct CheckArgs {
    /// At startup, compare this member's hash with those of the others, and refuse to start if most of them differ
    #[arg(long, env = "ETCD_INITIAL_CORRUPT_CHECK")]
    initial_corrupt_check: bool,
    /// Interval at which the leader compares the hashes of all members, such as 12h; 0 disables it. A member that differs gets a CORRUPT
    /// alarm
    #[arg(long, env = "ETCD_CORRUPT_CHECK_TIME", default_value = "0s", value_parser = parse_duration)]
    corrupt_check_time: Duration,
    /// Make the leader compare hashes after compactions
    #[arg(long, env = "ETCD_COMPACT_HASH_CHECK_ENABLED")]
    compact_hash_check_enabled: bool,
    /// Interval at which the leader looks for a new compaction to check
    #[arg(long, env = "ETCD_COMPACT_HASH_CHECK_TIME", default_value = "1m", value_parser = parse_positive_duration)]
    compact_hash_check_time: Duration,
    /// Interval at which the database and the write-ahead log are read back from disk to detect corruption; 0 disables it
    #[arg(long, env = "ETCD_SCRUB_INTERVAL", default_value = "24h", value_parser = parse_duration)]
    pub scrub_interval: Duration,
}

impl CheckArgs {
    /// The store's settings.
    pub fn config(&self, gates: &FeatureGates) -> CorruptionChecks {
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
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        checks: CheckArgs,
        #[command(flatten)]
        gates: FeatureGates,
    }

    fn parsed(flags: &str) -> Result<CorruptionChecks, clap::Error> {
        TestCli::try_parse_from(std::iter::once("etcd").chain(flags.split_whitespace())).map(|line| line.checks.config(&line.gates))
    }

    #[test]
    fn flags_and_feature_gates_enable_the_checks() {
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
