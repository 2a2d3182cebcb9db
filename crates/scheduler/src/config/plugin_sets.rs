//! A profile's `plugins`: which plugins run in which stage, in what order and with what weight.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::framework::args::{check_each, ensure};
use crate::framework::{Profile, Stage, Weighted};
use crate::plugins::Registration;

/// In `disabled`, it stands for all plugins that are enabled by default or by `multiPoint`.
const ALL: &str = "*";
/// Upstream's plugins that are off by default or have been removed. Disabling one asks for nothing.
const NEVER_ENABLED: [&str; 8] = [
    "AzureDiskLimits",
    "CinderLimits",
    "DeferredPodScheduling",
    "EBSLimits",
    "GCEPDLimits",
    "GangScheduling",
    "PodGroupPodsCount",
    "TopologyPlacementGenerator",
];

#[derive(Default, Deserialize)]
pub(super) struct PluginSets(BTreeMap<Stage, PluginSet>);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginSet {
    enabled: Vec<Entry>,
    disabled: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    /// 0 stands for 1, not for the plugin's default weight.
    #[serde(default)]
    weight: u32,
}

/// The index of a plugin. The error is that of a field `name`.
pub(super) fn find(plugins: &[Registration], name: &str) -> Result<usize, String> {
    plugins.iter().position(|known| known.plugin.name() == name).ok_or_else(|| {
        let names: Vec<&str> = plugins.iter().map(|known| known.plugin.name()).collect();
        format!("name: unknown plugin {name:?}, expected one of {}", names.join(", "))
    })
}

impl PluginSets {
    fn enabled<'a>(&self, stage: Stage, plugins: &'a [Registration]) -> Vec<(&'a Registration, i64)> {
        let entries = self.0.get(&stage).into_iter().flat_map(|set| &set.enabled);
        entries.filter_map(|entry| Some((&plugins[find(plugins, &entry.name).ok()?], i64::from(entry.weight.max(1))))).collect()
    }

    fn disables(&self, stage: Stage, known: &Registration) -> bool {
        self.0.get(&stage).is_some_and(|set| set.disabled.iter().any(|entry| entry.name == ALL || entry.name == known.plugin.name()))
    }

    /// Checks each entry by itself.
    pub(super) fn check(&self, plugins: &[Registration]) -> Result<(), String> {
        for (stage, set) in &self.0 {
            check_each(&set.disabled, &format!("plugins.{stage}.disabled"), |_, Entry { name, .. }| {
                if name == ALL || NEVER_ENABLED.contains(&name.as_str()) { Ok(()) } else { find(plugins, name).map(drop) }
            })?;
            check_each(&set.enabled, &format!("plugins.{stage}.enabled"), |at, Entry { name, weight }| {
                let stages = plugins[find(plugins, name)?].stages;
                ensure(*stage == Stage::MultiPoint || stages.contains(stage), "name", format!("{name} has no {stage} stage"))?;
                ensure(set.enabled[..at].iter().all(|other| other.name != *name), "name", format!("{name} is listed twice"))?;
                let scores = matches!(stage, Stage::MultiPoint | Stage::Score) && stages.contains(&Stage::Score);
                ensure(scores || *weight == 0, "weight", "remove it: only the score stage has weights")
            })?;
        }
        Ok(())
    }

    /// Applies the sets to the default profile.
    pub(super) fn resolve(&self, plugins: &[Registration]) -> BTreeMap<Stage, Vec<Weighted>> {
        let position = |list: &[(&Registration, i64)], known: &Registration| list.iter().position(|(other, _)| std::ptr::eq(*other, known));
        let defaults = plugins.iter().filter(|known| !self.disables(Stage::MultiPoint, known));
        let mut multi_point: Vec<(&Registration, i64)> = defaults.map(|known| (known, known.weight)).collect();
        for (known, weight) in self.enabled(Stage::MultiPoint, plugins) {
            match position(&multi_point, known) {
                Some(at) => multi_point[at].1 = weight,
                None => multi_point.push((known, weight)),
            }
        }
        let resolve = |stage: Stage| {
            let mut inherited = multi_point.clone();
            inherited.retain(|(known, _)| known.stages.contains(&stage) && !self.disables(stage, known));
            // A stage's own entries come first if they override an inherited one, and otherwise last.
            let (first, last): (Vec<_>, Vec<_>) =
                self.enabled(stage, plugins).into_iter().partition(|(known, _)| position(&inherited, known).is_some());
            inherited.retain(|(known, _)| position(&first, known).is_none());
            let all = first.into_iter().chain(inherited).chain(last);
            (stage, all.map(|(known, weight)| (known.plugin.clone(), weight)).collect())
        };
        plugins.iter().flat_map(|known| known.stages).copied().map(resolve).collect()
    }

    /// Refuses combinations with which no pod could be scheduled, and stages that cannot be separated.
    pub(super) fn check_result(&self, profile: &Profile, plugins: &[Registration]) -> Result<(), String> {
        for (stage, name) in [(Stage::QueueSort, "PrioritySort"), (Stage::Bind, "DefaultBinder")] {
            ensure(profile.runs(stage, name), format!("plugins.{stage}"), format!("{name} must be enabled"))?;
        }
        for known in plugins {
            let name = known.plugin.name();
            let needs = |stage: Stage, other: Stage, has_other: bool| {
                let problem = format!("{name} must be enabled here, since it is enabled in {stage}");
                ensure(has_other || !profile.runs(stage, name), format!("plugins.{other}"), problem)
            };
            // Filter and Score include the stage before them, so they are refused only if that was switched off explicitly.
            for (stage, before) in [(Stage::Filter, Stage::PreFilter), (Stage::Score, Stage::PreScore)] {
                needs(stage, before, profile.runs(before, name) || !known.stages.contains(&before) || !self.disables(before, known))?;
            }
            // A pod that is bound without its claims never starts, so these three run together or not at all.
            for (stage, other) in [(Stage::Filter, Stage::Reserve), (Stage::Reserve, Stage::PreBind), (Stage::PreBind, Stage::Filter)] {
                needs(stage, other, profile.runs(other, name) || !known.stages.contains(&other))?;
            }
        }
        Ok(())
    }
}
