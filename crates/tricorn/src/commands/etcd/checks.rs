//! When members of `tricorn etcd` check and compare what they hold.

use std::time::Duration;

use anyhow::{Result, bail};
use tricorn_store::CorruptionChecks;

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
    /// The same switches under other names: InitialCorruptCheck=true, CompactHashCheck=true. Other features are passed over
    #[arg(long, env = "ETCD_FEATURE_GATES", value_delimiter = ',', value_parser = gate)]
    feature_gates: Vec<Gate>,
    /// How often the store's state and log are read back from the disk, to find damage before it matters; 0 for never
    #[arg(long, env = "ETCD_SCRUB_INTERVAL", default_value = "24h", value_parser = age_or_none)]
    pub scrub_interval: Duration,
}

/// A feature of etcd's, and whether it is on.
#[derive(Clone)]
struct Gate {
    name: String,
    is_on: bool,
}

impl CheckArgs {
    /// The store's settings.
    pub fn config(&self) -> CorruptionChecks {
        let has = |name: &str| self.feature_gates.iter().rfind(|gate| gate.name == name).is_some_and(|gate| gate.is_on);
        let after_compactions = self.compact_hash_check_enabled || has("CompactHashCheck");
        CorruptionChecks {
            at_start: self.initial_corrupt_check || has("InitialCorruptCheck"),
            newest_every: self.corrupt_check_time,
            compacted_every: if after_compactions { self.compact_hash_check_time } else { Duration::ZERO },
        }
    }
}

/// What stands between two commas, with the words that Go takes for true and false.
fn gate(text: &str) -> Result<Gate> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let is_on = match value.trim() {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => true,
        "0" | "f" | "F" | "false" | "False" | "FALSE" => false,
        "" if text.is_empty() => false,
        _ => bail!("want NAME=true or NAME=false"),
    };
    Ok(Gate { name: name.trim().to_owned(), is_on })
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
    }

    fn parsed(flags: &str) -> Result<CorruptionChecks, clap::Error> {
        Line::try_parse_from(std::iter::once("etcd").chain(flags.split_whitespace())).map(|line| line.checks.config())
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
        ] {
            assert_eq!(parsed(flags).unwrap(), expected, "{flags}");
        }
        for refused in ["--feature-gates InitialCorruptCheck", "--feature-gates InitialCorruptCheck=yes", "--compact-hash-check-time 0s"] {
            assert!(parsed(refused).is_err(), "{refused}");
        }
    }
}
