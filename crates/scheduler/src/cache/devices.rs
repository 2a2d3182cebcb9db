//! The objects of dynamic resource allocation: classes, claims, taint rules, and the devices that ResourceSlices offer.

mod claims;
mod pools;

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule};
use kube::ResourceExt;
use parking_lot::Mutex;
use tricorn_cel::{CompileError, DeviceSelector};
use tricorn_client::Key;
use tricorn_meta::Quantity;

pub(crate) use self::claims::{AssumedAllocation, Claims, allocation_of, is_same_allocation};
pub(crate) use self::pools::{DeviceId, DeviceInfo, Pool, PoolState, Pools};
use super::{Delta, Store};

/// Every class can be requested as an extended resource with this prefix and its name.
const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// The cache of compiled selectors is emptied when it has this many.
const MAX_COMPILED_SELECTORS: usize = 256;

#[derive(Clone, Default)]
pub(crate) struct Devices {
    pub(crate) claims: Claims,
    pub(crate) pools: Pools,
    pub(crate) taint_rules: Store<DeviceTaintRule>,
    classes: Store<DeviceClass>,
    /// By `spec.extendedResourceName`.
    classes_by_resource: HashMap<String, Arc<DeviceClass>>,
    selectors: Arc<Mutex<HashMap<String, DeviceSelector>>>,
}

impl Devices {
    pub(crate) fn apply_class(&mut self, delta: &Delta<DeviceClass>) {
        self.classes.apply(delta);
        // Of the classes that name one resource the newest wins, and then the first by name.
        let mut classes: Vec<&Arc<DeviceClass>> = self.classes.all().collect();
        classes.reverse();
        classes.sort_by_key(|class| class.metadata.creation_timestamp.as_ref().map(|time| time.0));
        let entry = |class: &Arc<DeviceClass>| Some((class.spec.as_ref()?.extended_resource_name.clone()?, class.clone()));
        self.classes_by_resource = classes.into_iter().filter_map(entry).collect();
    }

    pub(crate) fn class(&self, name: &str) -> Option<&DeviceClass> {
        self.classes.get(&Key::new("", name)).map(Arc::as_ref)
    }

    /// The name of the class whose devices provide an extended resource on nodes that do not list it as allocatable.
    pub(crate) fn class_for_resource(&self, resource: &str) -> Option<String> {
        match resource.strip_prefix(CLASS_RESOURCE_PREFIX) {
            Some(name) => self.class(name).map(ResourceExt::name_any),
            None => self.classes_by_resource.get(resource).map(|class| class.name_any()),
        }
    }

    /// Compiles a selector, unless that was done recently.
    pub(crate) fn selector(&self, expression: &str) -> Result<DeviceSelector, CompileError> {
        let mut selectors = self.selectors.lock();
        if let Some(selector) = selectors.get(expression) {
            return Ok(selector.clone());
        }
        let selector = DeviceSelector::compile(expression)?;
        if selectors.len() >= MAX_COMPILED_SELECTORS {
            selectors.clear();
        }
        selectors.insert(expression.to_owned(), selector.clone());
        Ok(selector)
    }
}

/// A quantity of the API, which has checked its syntax.
pub(crate) fn amount(quantity: &k8s_openapi::apimachinery::pkg::api::resource::Quantity) -> Quantity {
    quantity.0.parse().unwrap_or(Quantity::ZERO)
}
