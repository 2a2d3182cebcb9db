//! Device plugins: the devices that each one offers, and the containers that hold them.

mod assignment;
mod headers;
mod plugin;
mod registration;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use assignment::Assignment;
use k8s_openapi::api::core::v1::{Pod, ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use plugin::Plugin;
pub(super) use registration::serve;

use super::Amounts;
use super::checkpoint::Checkpoints;
use crate::config::KubeletConfig;
use crate::pod::spec;

/// How long a plugin may be away, as for its own upgrade, before its devices leave the Node's capacity and new pods are rejected.
const PLUGIN_GRACE_PERIOD: Duration = Duration::from_secs(300);
const NAMES_KEY: &str = "resources";

/// The extended resource of one plugin.
#[derive(Debug)]
struct Resource {
    /// Whether each device is healthy, by ID.
    devices: BTreeMap<String, bool>,
    /// The plugin, from its first list of devices until it goes away.
    plugin: Option<Plugin>,
    /// When the plugin went away, or the kubelet started.
    lost_at: Instant,
}

impl Resource {
    fn is_abandoned(&self, now: Instant) -> bool {
        self.plugin.is_none() && now.duration_since(self.lost_at) >= PLUGIN_GRACE_PERIOD
    }

    fn healthy(&self) -> impl Iterator<Item = &String> {
        self.devices.iter().filter(|(_, is_healthy)| **is_healthy && self.plugin.is_some()).map(|(id, _)| id)
    }
}

#[derive(Debug)]
struct State {
    resources: BTreeMap<String, Resource>,
    /// By pod UID.
    assignments: HashMap<String, Vec<Assignment>>,
}

/// The devices of all plugins.
#[derive(Debug)]
pub(super) struct Devices {
    state: Mutex<State>,
    /// Held from the choice of devices until they are recorded, so that no two pods choose the same.
    assigning: tokio::sync::Mutex<()>,
    /// The assignments. They end with a boot, after which plugins must prepare their devices again.
    checkpoints: Checkpoints,
    /// The names of the resources. They outlive a boot, so that no container starts without its devices before its plugin is back.
    names: Checkpoints,
}

impl Devices {
    pub(super) fn new(config: &KubeletConfig, now: Instant) -> Self {
        let (checkpoints, names) = (Checkpoints(config.checkpoints_dir().join("devices")), Checkpoints(config.root_dir.join("devices")));
        let known = names.load::<Vec<String>>().into_iter().flat_map(|(_, names)| names);
        let resources = known.map(|name| (name, Resource { devices: BTreeMap::new(), plugin: None, lost_at: now })).collect();
        let state = Mutex::new(State { resources, assignments: checkpoints.load().into_iter().collect() });
        Self { state, assigning: tokio::sync::Mutex::default(), checkpoints, names }
    }

    pub(super) fn capacity(&self, now: Instant) -> Amounts {
        self.count(|resource| if resource.is_abandoned(now) { 0 } else { resource.devices.len() })
    }

    pub(super) fn allocatable(&self) -> Amounts {
        self.count(|resource| resource.healthy().count())
    }

    fn count(&self, devices: impl Fn(&Resource) -> usize) -> Amounts {
        self.state.lock().resources.iter().map(|(name, resource)| (name.clone(), devices(resource) as i64)).collect()
    }

    /// Whether the plugin of a resource is away, and expected back.
    pub(super) fn is_awaited(&self, name: &str, now: Instant) -> bool {
        self.state.lock().resources.get(name).is_some_and(|resource| resource.plugin.is_none() && !resource.is_abandoned(now))
    }

    /// The resources whose plugins are no longer expected back.
    pub(super) fn abandoned(&self, now: Instant) -> Vec<String> {
        self.state.lock().resources.iter().filter(|(_, resource)| resource.is_abandoned(now)).map(|(name, _)| name.clone()).collect()
    }

    /// Forgets a resource, unless its plugin is back.
    pub(super) fn forget(&self, name: &str) {
        let mut state = self.state.lock();
        state.resources.retain(|known, resource| known != name || resource.plugin.is_some());
        self.save_names(&state);
    }

    fn save_names(&self, state: &State) {
        self.names.save(NAMES_KEY, &state.resources.keys().collect::<Vec<_>>());
    }

    /// Records a plugin's list of devices.
    fn update(&self, plugin: &Plugin, devices: BTreeMap<String, bool>, now: Instant) {
        let mut state = self.state.lock();
        if state.resources.insert(plugin.resource.clone(), Resource { devices, plugin: Some(plugin.clone()), lost_at: now }).is_none() {
            self.save_names(&state);
        }
    }

    fn disconnect(&self, name: &str, now: Instant) {
        if let Some(resource) = self.state.lock().resources.get_mut(name)
            && resource.plugin.take().is_some()
        {
            resource.lost_at = now;
        }
    }

    /// The UIDs of the pods that hold devices.
    pub(super) fn holders(&self) -> Vec<String> {
        self.state.lock().assignments.keys().cloned().collect()
    }

    pub(super) fn release(&self, uid: &str) {
        if self.state.lock().assignments.remove(uid).is_some() {
            self.checkpoints.remove(uid);
        }
    }

    /// The health of a container's devices. It is unknown while their plugin is away or does not list them.
    pub(super) fn health(&self, pod: &Pod, container: &str) -> Vec<ResourceStatus> {
        let state = self.state.lock();
        let status = |assignment: &Assignment| {
            let resource = state.resources.get(&assignment.resource).filter(|resource| resource.plugin.is_some());
            let health = |id: &String| {
                let is_healthy = resource.and_then(|resource| resource.devices.get(id));
                let health = is_healthy.map_or("Unknown", |is_healthy| if *is_healthy { "Healthy" } else { "Unhealthy" });
                ResourceHealth { resource_id: id.clone(), health: Some(health.into()), message: None }
            };
            ResourceStatus { name: assignment.resource.clone(), resources: Some(assignment.ids.iter().map(health).collect()) }
        };
        state.of_pod(pod).iter().filter(|assignment| assignment.container == container).map(status).collect()
    }
}

impl State {
    fn of_pod(&self, pod: &Pod) -> &[Assignment] {
        self.assignments.get(spec::uid(pod)).map_or(&[], Vec::as_slice)
    }

    fn plugin(&self, resource: &str) -> Result<Plugin, String> {
        let plugin = self.resources.get(resource).and_then(|resource| resource.plugin.clone());
        plugin.ok_or_else(|| format!("the device plugin of {resource} is not running"))
    }
}
