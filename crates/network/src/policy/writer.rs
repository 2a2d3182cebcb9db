//! Writes steps to the kernel.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tricorn_meta::IpFamily;

use super::frames::FrameFilter;
use super::rules::{OWNER, SOURCE, parse_source_rule};
use super::sets::{SET_PREFIX, SetChange};
use super::state::Step;
use crate::Result;
use crate::kernel::ipset::Sets;
use crate::kernel::iptables::{self, Applier, Ruleset, Table};
use crate::kernel::sysctl;

/// A new writer adopts what is in the kernel, and expects steps that write everything.
pub struct Writer {
    sets: Sets,
    /// The families that have rules.
    families: BTreeMap<IpFamily, Applier>,
    /// The bridge port of each local address, for the families whose sources are checked.
    bindings: BTreeMap<IpFamily, Vec<(IpAddr, String)>>,
    frames: FrameFilter,
}

impl Default for Writer {
    fn default() -> Self {
        Self { sets: Sets::new(SET_PREFIX), families: BTreeMap::new(), bindings: BTreeMap::new(), frames: FrameFilter::default() }
    }
}

impl Writer {
    /// Writes each step before it starts the next. After an error, the writer must be replaced.
    pub async fn write(&mut self, steps: Vec<Step>) -> Result<()> {
        let wrote_rules = steps.iter().any(|step| matches!(step, Step::Rules(..)));
        for step in steps {
            match step {
                Step::Sets(changes) => self.write_sets(changes).await?,
                Step::Rules(family, rules) => self.write_rules(family, rules).await?,
            }
        }
        if wrote_rules {
            self.write_frame_filter().await?;
            self.sets.destroy_removed().await?;
        }
        Ok(())
    }

    /// The families that have rules.
    pub fn families(&self) -> Vec<IpFamily> {
        self.families.keys().copied().collect()
    }

    /// Whether the kernel still holds what was written.
    pub async fn verify(&mut self) -> Result<bool> {
        for (family, applier) in &mut self.families {
            sysctl::enable_bridge_filtering(*family).await?;
            if !applier.verify().await? {
                return Ok(false);
            }
        }
        if !self.frames.verify().await? {
            return Ok(false);
        }
        // Ports can come and go without a change to any pod.
        self.write_frame_filter().await?;
        // The kernel releases the sets of replaced rules in the background, so some may have been in use at the last attempt.
        self.sets.destroy_removed().await?;
        self.sets.verify().await
    }

    async fn write_frame_filter(&mut self) -> Result<()> {
        let bindings: Vec<_> = self.bindings.values().flatten().cloned().collect();
        self.frames.write((!self.bindings.is_empty()).then_some(bindings.as_slice())).await
    }

    async fn write_sets(&mut self, changes: Vec<SetChange>) -> Result<()> {
        for change in changes {
            match change {
                SetChange::Create { name, kind, family, entries } => {
                    self.sets.create(&name, kind, family);
                    self.sets.replace(&name, entries);
                }
                SetChange::Add(name, entry) => self.sets.add(&name, entry),
                SetChange::Delete(name, entry) => self.sets.delete(&name, &entry),
                SetChange::Remove(name) => self.sets.remove(&name),
            }
        }
        self.sets.commit().await
    }

    async fn write_rules(&mut self, family: IpFamily, rules: Ruleset) -> Result<()> {
        match rules.get(Table::Raw, SOURCE).unwrap_or_default() {
            [] => self.bindings.remove(&family),
            sources => self.bindings.insert(family, sources.iter().map(String::as_str).filter_map(parse_source_rule).collect()),
        };
        if family == IpFamily::V6 && sysctl::read("net/ipv6/conf/all/disable_ipv6").is_none() {
            // The kernel has no IPv6, so neither have the pods.
            return Ok(());
        }
        if rules.chains().next().is_none() {
            self.families.remove(&family);
            return iptables::cleanup(family, &OWNER).await;
        }
        if !self.families.contains_key(&family) {
            sysctl::enable_bridge_filtering(family).await?;
        }
        let applier = self.families.entry(family).or_insert_with(|| Applier::new(family, OWNER));
        // A family with rules always has the same chains, so there is none to remove.
        applier.replace(&Ruleset::default(), &rules);
        applier.commit().await.map(drop)
    }
}
