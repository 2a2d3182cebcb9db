//! The plugins, under upstream's names.

mod default_binder;
mod default_preemption;
mod dynamic_resources;
mod image_locality;
mod inter_pod_affinity;
mod node_affinity;
mod node_declared_features;
mod node_ports;
mod node_resources;
mod node_unschedulable;
mod node_volume_limits;
mod pod_topology_spread;
mod scheduling_gates;
mod shape;
mod taint_toleration;
#[cfg(test)]
mod tests;
mod volume_binding;
mod volume_restrictions;
mod volume_zone;

use std::sync::{Arc, LazyLock};

use crate::framework::Stage::{Bind, Filter, PostFilter, PreBind, PreEnqueue, PreFilter, PreScore, QueueSort, Reserve, Score};
use crate::framework::{Plugin, Stage};

/// A plugin as upstream's default profile has it.
#[derive(Clone)]
pub(crate) struct Registration {
    pub(crate) plugin: Arc<dyn Plugin>,
    /// The stages in which a configuration may enable it.
    pub(crate) stages: &'static [Stage],
    /// Its weight in Score.
    pub(crate) weight: i64,
}

/// All plugins with their default arguments, in the order of upstream's default profile. It decides which reason a node is rejected with.
pub(crate) static PLUGINS: LazyLock<Vec<Registration>> = LazyLock::new(|| {
    const FILTER: &[Stage] = &[PreFilter, Filter];
    const FILTER_AND_SCORE: &[Stage] = &[PreFilter, Filter, PreScore, Score];
    fn register(plugin: impl Plugin + 'static, stages: &'static [Stage], weight: i64) -> Registration {
        Registration { plugin: Arc::new(plugin), stages, weight }
    }
    vec![
        register(scheduling_gates::SchedulingGates, &[PreEnqueue], 0),
        register(PartOfQueue("PrioritySort"), &[QueueSort], 0),
        register(PartOfQueue("NodeName"), FILTER, 0),
        register(node_unschedulable::NodeUnschedulable, FILTER, 0),
        register(taint_toleration::TaintToleration, FILTER_AND_SCORE, 3),
        register(node_affinity::NodeAffinity::default(), FILTER_AND_SCORE, 2),
        register(node_ports::NodePorts, FILTER, 0),
        register(node_resources::NodeResourcesFit::default(), FILTER_AND_SCORE, 1),
        register(volume_restrictions::VolumeRestrictions, FILTER, 0),
        register(node_volume_limits::NodeVolumeLimits, FILTER, 0),
        register(volume_binding::VolumeBinding::default(), &[PreFilter, Filter, PreScore, Score, Reserve, PreBind], 1),
        register(volume_zone::VolumeZone, FILTER, 0),
        register(pod_topology_spread::PodTopologySpread::default(), FILTER_AND_SCORE, 2),
        register(inter_pod_affinity::InterPodAffinity::default(), FILTER_AND_SCORE, 2),
        register(dynamic_resources::DynamicResources::default(), &[PreEnqueue, PreFilter, Filter, PostFilter, Score, Reserve, PreBind], 2),
        register(default_preemption::DefaultPreemption::default(), &[PreEnqueue, PostFilter], 0),
        register(node_resources::NodeResourcesBalancedAllocation::default(), &[PreScore, Score], 1),
        register(image_locality::ImageLocality, &[Score], 1),
        register(default_binder::DefaultBinder, &[Bind], 0),
        register(node_declared_features::NodeDeclaredFeatures, FILTER, 0),
    ]
});

/// A plugin whose work the queue does: it is ordered by priority, and no pod with a `nodeName` enters it.
struct PartOfQueue(&'static str);

impl Plugin for PartOfQueue {
    fn name(&self) -> &'static str {
        self.0
    }
}
