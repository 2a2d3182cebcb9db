//! etcd's `--feature-gates`.

use anyhow::{Result, bail};

/// The flag.
#[derive(clap::Args)]
pub struct Gates {
    /// Features of etcd's, as NAME=true: InitialCorruptCheck, CompactHashCheck, SetMemberLocalAddr, or AllAlpha for these three. Others are passed over
    #[arg(long, env = "ETCD_FEATURE_GATES", value_delimiter = ',', value_parser = gate)]
    feature_gates: Vec<Gate>,
}

/// A feature, and whether it is on.
#[derive(Clone)]
struct Gate {
    name: String,
    is_on: bool,
}

impl Gates {
    /// Whether a feature is on that etcd 3.6 calls alpha.
    pub fn has(&self, feature: &str) -> bool {
        let said = |name: &str| self.feature_gates.iter().rfind(|gate| gate.name == name);
        said(feature).or_else(|| said("AllAlpha")).is_some_and(|gate| gate.is_on)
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
