//! ResourceSlices, grouped into their pools. A pool is checked when an allocation first needs it after a change.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, ResourceSlice, ResourceSliceSpec};
use kube::ResourceExt;
use tricorn_cel::DeviceAttribute as Attribute;
use tricorn_client::scheduling::matches_selector;
use tricorn_meta::Quantity;

use super::amount;
use crate::cache::{Delta, Store};

/// The names of the driver and of the pool.
type PoolId = (String, String);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DeviceId {
    pub(crate) driver: String,
    pub(crate) pool: String,
    pub(crate) name: String,
}

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.driver, self.pool, self.name)
    }
}

#[derive(Clone, Default)]
pub(crate) struct Pools {
    slices: Store<ResourceSlice>,
    pools: HashMap<PoolId, Members>,
    /// The pool of each slice, by the slice's `spec.nodeName`, which may be empty, and then by its name.
    by_node: HashMap<String, HashMap<String, PoolId>>,
}

/// The slices of one pool, of any generation.
#[derive(Clone, Default)]
struct Members {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    checked: OnceLock<Pool>,
}

impl Pools {
    pub(crate) fn apply(&mut self, delta: &Delta<ResourceSlice>) {
        let name = delta.object.name_any();
        let keys = |spec: &ResourceSliceSpec| ((spec.driver.clone(), spec.pool.name.clone()), spec.node_name.clone().unwrap_or_default());
        if let Some((id, node)) = self.slices.apply(delta).map(|old| keys(&old.spec)) {
            if let Some(mut members) = self.pools.remove(&id) {
                members.slices.remove(&name);
                members.checked.take();
                self.pools.extend((!members.slices.is_empty()).then_some((id, members)));
            }
            if let Some(mut slices) = self.by_node.remove(&node) {
                slices.remove(&name);
                self.by_node.extend((!slices.is_empty()).then_some((node, slices)));
            }
        }
        if !delta.deleted {
            let (id, node) = keys(&delta.object.spec);
            self.by_node.entry(node).or_default().insert(name.clone(), id.clone());
            let members = self.pools.entry(id).or_default();
            members.slices.insert(name, delta.object.clone());
            members.checked.take();
        }
    }

    /// The pools that offer something to a node, by name. Those whose devices would delay a binding come last.
    pub(crate) fn on_node(&self, node: &Node) -> Vec<&Pool> {
        let names = ["", node.metadata.name.as_deref().unwrap_or("")];
        let ids: BTreeSet<&PoolId> = names.into_iter().filter_map(|name| self.by_node.get(name)).flat_map(HashMap::values).collect();
        let pools = ids.into_iter().filter_map(|id| self.pools.get(id)).map(|members| members.checked.get_or_init(|| Pool::new(members)));
        let mut pools: Vec<&Pool> = pools.filter(|pool| pool.slices.iter().any(|slice| slice.is_on(node))).collect();
        pools.sort_by_key(|pool| pool.has_binding_conditions);
        pools
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PoolState {
    Usable,
    /// The driver has not yet published every slice of the newest generation.
    Incomplete,
    Invalid(String),
}

/// The newest generation of a pool.
#[derive(Clone)]
pub(crate) struct Pool {
    /// `driver/pool`.
    pub(crate) name: String,
    pub(crate) state: PoolState,
    /// The values of the counters of all counter sets.
    pub(crate) counters: Vec<Quantity>,
    slices: Vec<SliceInfo>,
    has_binding_conditions: bool,
}

/// Positions in [`Pool::counters`], by the names of the counter set and the counter.
type CounterIndex<'a> = HashMap<&'a str, HashMap<&'a str, usize>>;

impl Pool {
    fn new(members: &Members) -> Self {
        let newest = members.slices.values().map(|slice| slice.spec.pool.generation).max();
        let current: Vec<_> = members.slices.values().filter(|slice| Some(slice.spec.pool.generation) == newest).collect();
        let (mut counters, mut index, mut mistake) = (Vec::new(), CounterIndex::new(), None);
        for set in current.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten()) {
            let positions = set.counters.keys().map(String::as_str).zip(counters.len()..).collect();
            counters.extend(set.counters.values().map(|counter| amount(&counter.value)));
            if index.insert(&set.name, positions).is_some() {
                mistake = Some(format!("duplicate counter set name {}", set.name));
            }
        }
        let (mut slices, mut names) = (Vec::new(), HashSet::new());
        for &slice in &current {
            let mut devices = Vec::new();
            for (position, device) in slice.spec.devices.iter().flatten().enumerate() {
                if !names.insert(&device.name) {
                    mistake = Some(format!("duplicate device name {}", device.name));
                }
                let counters = consumed_counters(device, &index).map_err(|why| mistake = Some(why)).unwrap_or_default();
                let id = DeviceId { driver: slice.spec.driver.clone(), pool: slice.spec.pool.name.clone(), name: device.name.clone() };
                devices.push(DeviceInfo { id, counters, slice: slice.clone(), position, for_selectors: OnceLock::new() });
            }
            slices.push(SliceInfo { slice: slice.clone(), devices });
        }
        let is_complete = current.iter().all(|slice| usize::try_from(slice.spec.pool.resource_slice_count) == Ok(current.len()));
        let delays = |device: &DeviceInfo| device.spec().binding_conditions.as_ref().is_some_and(|conditions| !conditions.is_empty());
        let has_binding_conditions = slices.iter().flat_map(|slice| &slice.devices).any(delays);
        Self {
            name: current.first().map(|slice| format!("{}/{}", slice.spec.driver, slice.spec.pool.name)).unwrap_or_default(),
            state: if is_complete { mistake.map_or(PoolState::Usable, PoolState::Invalid) } else { PoolState::Incomplete },
            counters,
            slices,
            has_binding_conditions,
        }
    }

    pub(crate) fn devices(&self) -> impl Iterator<Item = &DeviceInfo> {
        self.slices.iter().flat_map(|slice| &slice.devices)
    }

    /// The devices that a node can reach, in the order of their slices' names and then as listed.
    pub(crate) fn devices_on<'a>(&'a self, node: &Node) -> impl Iterator<Item = &'a DeviceInfo> {
        let slices = self.slices.iter().filter(move |slice| slice.is_on(node));
        slices.flat_map(|slice| &slice.devices).filter(move |device| device.reach().includes(node))
    }
}

fn consumed_counters(device: &Device, index: &CounterIndex<'_>) -> Result<Vec<(usize, Quantity)>, String> {
    let mut consumed = Vec::new();
    for consumption in device.consumes_counters.iter().flatten() {
        let set = &consumption.counter_set;
        let positions = index.get(set.as_str()).ok_or_else(|| format!("counter set {set} not found"))?;
        for (name, counter) in &consumption.counters {
            let position = positions.get(name.as_str()).ok_or_else(|| format!("counter {name} not found in counter set {set}"))?;
            consumed.push((*position, amount(&counter.value)));
        }
    }
    Ok(consumed)
}

#[derive(Clone)]
struct SliceInfo {
    slice: Arc<ResourceSlice>,
    devices: Vec<DeviceInfo>,
}

impl SliceInfo {
    fn is_on(&self, node: &Node) -> bool {
        match Reach::of_slice(&self.slice.spec) {
            Some(reach) => reach.includes(node),
            None => self.devices.iter().any(|device| device.reach().includes(node)),
        }
    }
}

/// The nodes that can use a device.
pub(crate) struct Reach<'a> {
    pub(crate) node_name: Option<&'a str>,
    pub(crate) selector: Option<&'a NodeSelector>,
    all_nodes: bool,
}

impl<'a> Reach<'a> {
    fn new(node_name: Option<&'a str>, selector: Option<&'a NodeSelector>, all_nodes: Option<bool>) -> Self {
        Self { node_name: node_name.filter(|name| !name.is_empty()), selector, all_nodes: all_nodes == Some(true) }
    }

    /// `None` if each device has its own.
    fn of_slice(spec: &'a ResourceSliceSpec) -> Option<Self> {
        (spec.per_device_node_selection != Some(true))
            .then(|| Self::new(spec.node_name.as_deref(), spec.node_selector.as_ref(), spec.all_nodes))
    }

    fn includes(&self, node: &Node) -> bool {
        match self.node_name {
            Some(name) => node.metadata.name.as_deref() == Some(name),
            None => self.all_nodes || self.selector.is_some_and(|selector| matches_selector(selector, node)),
        }
    }
}

#[derive(Clone)]
pub(crate) struct DeviceInfo {
    pub(crate) id: DeviceId,
    /// What it consumes while it is allocated, by position in [`Pool::counters`].
    pub(crate) counters: Vec<(usize, Quantity)>,
    slice: Arc<ResourceSlice>,
    position: usize,
    for_selectors: OnceLock<Result<tricorn_cel::Device, tricorn_cel::Error>>,
}

impl DeviceInfo {
    pub(crate) fn spec(&self) -> &Device {
        &self.slice.spec.devices.as_deref().unwrap_or_default()[self.position]
    }

    /// Whether several requests can each get a share of it.
    pub(crate) fn is_shareable(&self) -> bool {
        self.spec().allow_multiple_allocations == Some(true)
    }

    pub(crate) fn reach(&self) -> Reach<'_> {
        let device = self.spec();
        Reach::of_slice(&self.slice.spec)
            .unwrap_or_else(|| Reach::new(device.node_name.as_deref(), device.node_selector.as_ref(), device.all_nodes))
    }

    /// An attribute by its name with a domain. The slice may leave out the domain if that is the driver's name.
    pub(crate) fn attribute(&self, name: &str) -> Option<Attribute<'_>> {
        let attributes = self.spec().attributes.as_ref()?;
        let short = || attributes.get(name.strip_prefix(&self.id.driver)?.strip_prefix('/')?);
        attributes.get(name).or_else(short).and_then(attribute_value)
    }

    /// The value of `device` in selectors.
    pub(crate) fn for_selectors(&self) -> Result<&tricorn_cel::Device, tricorn_cel::Error> {
        let built = self.for_selectors.get_or_init(|| {
            let device = self.spec();
            let attributes = device.attributes.iter().flatten().filter_map(|(name, value)| Some((name.as_str(), attribute_value(value)?)));
            let capacity = device.capacity.iter().flatten().map(|(name, capacity)| (name.as_str(), capacity.value.0.as_str()));
            tricorn_cel::Device::new(&self.id.driver, self.is_shareable(), attributes, capacity)
        });
        built.as_ref().map_err(Clone::clone)
    }
}

fn attribute_value(attribute: &DeviceAttribute) -> Option<Attribute<'_>> {
    let text = attribute.string.as_deref().map(Attribute::String).or(attribute.version.as_deref().map(Attribute::Version));
    text.or(attribute.int.map(Attribute::Int)).or(attribute.bool.map(Attribute::Bool))
}
