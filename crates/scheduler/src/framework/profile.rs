//! A profile: the plugins that schedule the pods of one `schedulerName`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Deserialize;

use super::Plugin;

/// The keys below `plugins` in a KubeSchedulerConfiguration. Some have no plugin here.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Stage {
    /// Stands for all stages that a plugin has.
    MultiPoint,
    PreEnqueue,
    QueueSort,
    PreFilter,
    Filter,
    PostFilter,
    PreScore,
    Score,
    Reserve,
    Permit,
    PreBind,
    Bind,
    PostBind,
    PlacementGenerate,
    PlacementScore,
    PodGroupPostFilter,
}

impl fmt::Display for Stage {
    /// Writes the stage's key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut key = format!("{self:?}");
        key[..1].make_ascii_lowercase();
        f.write_str(&key)
    }
}

/// A plugin with its weight, which only Score uses.
pub(crate) type Weighted = (Arc<dyn Plugin>, i64);

pub(crate) struct Profile {
    pub(crate) name: String,
    /// 0 lets the size of the cluster decide.
    pub(crate) percentage_of_nodes_to_score: usize,
    pub(crate) stages: BTreeMap<Stage, Vec<Weighted>>,
}

impl Profile {
    /// The plugins of a stage, in the order in which they run.
    pub(crate) fn plugins(&self, stage: Stage) -> impl Iterator<Item = &dyn Plugin> {
        self.weighted(stage).iter().map(|(plugin, _)| plugin.as_ref())
    }

    pub(crate) fn weighted(&self, stage: Stage) -> &[Weighted] {
        self.stages.get(&stage).map(Vec::as_slice).unwrap_or_default()
    }

    pub(crate) fn runs(&self, stage: Stage, name: &str) -> bool {
        self.plugins(stage).any(|plugin| plugin.name() == name)
    }
}
