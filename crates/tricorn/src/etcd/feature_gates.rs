//! etcd's `--feature-gates`.

use anyhow::{Result, bail};

#[derive(clap::Args)]
pub struct FeatureGates {
    /// etcd feature gates, as NAME=true: InitialCorruptCheck, CompactHashCheck, SetMemberLocalAddr, or AllAlpha for all three. Others are
    /// ignored
    #[arg(long, env = "ETCD_FEATURE_GATES", value_delimiter = ',', value_parser = gate)]
    feature_gates: Vec<Gate>,
}

/// A feature, and whether it is on.
#[derive(Clone)]
struct Gate {
    name: String,
    is_on: bool,
}

impl FeatureGates {
    /// Whether a feature that is alpha in etcd 3.6 is enabled.
    pub fn has(&self, feature: &str) -> bool {
        let last = |name: &str| self.feature_gates.iter().rfind(|gate| gate.name == name);
        last(feature).or_else(|| last("AllAlpha")).is_some_and(|gate| gate.is_on)
    }
}

/// Parses `NAME=BOOL`, with Go's spellings of true and false.
fn gate(text: &str) -> Result<Gate> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let is_on = match value.trim() {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => true,
        "0" | "f" | "F" | "false" | "False" | "FALSE" => false,
        "" if text.is_empty() => false,
        _ => bail!("expected NAME=true or NAME=false"),
    };
    Ok(Gate { name: name.trim().to_owned(), is_on })
}
