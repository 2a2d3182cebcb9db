//! Applies rules with `iptables-restore`: normally only the changed chains, and all of them after another program has removed rules.

use std::collections::BTreeMap;

use crate::command::run;
use crate::error::Result;
use crate::jumps;
use crate::ruleset::{Ruleset, Table};

/// Keeps the kernel's rules equal to the last ruleset that was applied.
#[derive(Debug, Default)]
pub struct Applier {
    /// The rules in the kernel. `None` if they are unknown.
    applied: Option<Ruleset>,
}

impl Applier {
    /// Applies `wanted`, and returns whether anything was written. After a failure the next call does a full sync.
    pub async fn apply(&mut self, wanted: &Ruleset) -> Result<bool> {
        let Some(applied) = self.applied.take() else {
            self.apply_all(wanted).await?;
            self.applied = Some(wanted.clone());
            return Ok(true);
        };
        let text = wanted.difference(&applied);
        if !text.is_empty() {
            restore(&text).await?;
        }
        self.applied = Some(wanted.clone());
        Ok(!text.is_empty())
    }

    /// Returns whether the kernel still has all chains, jumps and as many rules. If not, the next [`Applier::apply`] does a full sync.
    pub async fn verify(&mut self) -> Result<bool> {
        let Some(applied) = &self.applied else { return Ok(true) };
        let mut intact = true;
        for (name, table) in [("nat", &applied.nat), ("filter", &applied.filter)] {
            let saved = save(name).await?;
            let mut rule_counts: BTreeMap<&str, usize> = chains(&saved).into_iter().map(|chain| (chain, 0)).collect();
            for chain in saved.lines().filter_map(|line| line.strip_prefix("-A ")?.split(' ').next()) {
                *rule_counts.entry(chain).or_default() += 1;
            }
            intact &= table.names().all(|chain| rule_counts.get(chain).copied() >= table.get(chain).map(Vec::len))
                && jumps::missing(name, &saved).is_empty();
        }
        if !intact {
            tracing::warn!("iptables rules were removed by another program; restoring them");
            self.applied = None;
        }
        Ok(intact)
    }

    /// Writes all chains, and deletes those that an earlier run left and that are no longer wanted.
    async fn apply_all(&self, wanted: &Ruleset) -> Result<()> {
        let mut old = Ruleset::default();
        let mut jumps = String::new();
        for (name, table) in [("filter", &mut old.filter), ("nat", &mut old.nat)] {
            let saved = save(name).await?;
            add_placeholders(table, &chains(&saved));
            jumps.push_str(&jumps::missing(name, &saved));
        }
        restore(&(wanted.difference(&old) + &jumps)).await
    }
}

/// Adds the proxy's existing chains to `table` with a placeholder rule, so that the next diff rewrites or deletes each of them.
fn add_placeholders(table: &mut Table, chains: &[&str]) {
    for chain in chains.iter().filter(|c| is_own_chain(c)) {
        table.rule(chain, "unknown");
    }
}

/// Whether a chain of this name belongs to the proxy. KUBE-KUBELET-CANARY and the like belong to other programs.
fn is_own_chain(chain: &str) -> bool {
    const FIXED: [&str; 9] = [
        "KUBE-SERVICES",
        "KUBE-EXTERNAL-SERVICES",
        "KUBE-NODEPORTS",
        "KUBE-POSTROUTING",
        "KUBE-FORWARD",
        "KUBE-FIREWALL",
        "KUBE-PROXY-FIREWALL",
        "TRICORN-POSTROUTING",
        "TRICORN-FORWARD",
    ];
    const PREFIXES: [&str; 6] = ["KUBE-SVC-", "KUBE-SVL-", "KUBE-SEP-", "KUBE-EXT-", "KUBE-FW-", "KUBE-MARK-MASQ"];
    FIXED.contains(&chain) || PREFIXES.iter().any(|prefix| chain.starts_with(prefix))
}

fn chains(saved: &str) -> Vec<&str> {
    saved.lines().filter_map(|line| line.strip_prefix(':')?.split(' ').next()).collect()
}

async fn save(table: &str) -> Result<String> {
    run("read iptables rules", "iptables-save", &["-t", table], None).await
}

async fn restore(text: &str) -> Result<()> {
    run("write iptables rules", "iptables-restore", &["--noflush", "-w", "5"], Some(text)).await.map(drop)
}

/// Removes all rules, chains and routes of the proxy.
pub async fn cleanup() -> Result<()> {
    crate::routes::apply_routes(&BTreeMap::new()).await?;
    for table in ["filter", "nat"] {
        let saved = save(table).await?;
        let mut old = Table::default();
        add_placeholders(&mut old, &chains(&saved));
        let names: Vec<&str> = old.names().collect();
        let mut text = format!("*{table}\n");
        for name in &names {
            text.push_str(&format!(":{name} - [0:0]\n"));
        }
        for line in jumps::removal(table, &saved) {
            text.push_str(&line);
            text.push('\n');
        }
        for name in names {
            text.push_str(&format!("-X {name}\n"));
        }
        text.push_str("COMMIT\n");
        restore(&text).await?;
    }
    Ok(())
}
