//! The runtime's containers and sandboxes as last listed, and the pods that own them.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use tricorn_proto::cri;

use crate::cri::Cri;
use crate::error::Result;
use crate::metrics::{self, Event};
use crate::pod::labels;

/// A container or a sandbox.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Item {
    pub pod_uid: String,
    pub pod_namespace: Option<String>,
    pub pod_name: Option<String>,
    is_sandbox: bool,
    state: i32,
}

impl Item {
    /// `None` if it is not a pod's.
    fn new(mut pod: HashMap<String, String>, is_sandbox: bool, state: i32) -> Option<Self> {
        let (pod_namespace, pod_name) = (pod.remove(labels::POD_NAMESPACE), pod.remove(labels::POD_NAME));
        Some(Self { pod_uid: pod.remove(labels::POD_UID)?, pod_namespace, pod_name, is_sandbox, state })
    }

    pub fn is_ready_sandbox(&self) -> bool {
        self.is_sandbox && self.state == i32::from(cri::PodSandboxState::SandboxReady)
    }
}

#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// By ID.
    items: HashMap<String, Item>,
}

impl Inventory {
    /// Lists everything again, and returns the UIDs of the pods for which something has changed.
    pub async fn relist(&mut self, cri: &Cri) -> Result<HashSet<String>> {
        let began = Instant::now();
        let mut items = containers(cri, "").await?;
        items.extend(sandboxes(cri, "").await?);
        metrics::record(Event::Relist(began.elapsed()));
        let old = std::mem::replace(&mut self.items, items);
        let changed = old.iter().chain(&self.items).filter(|(id, _)| old.get(*id) != self.items.get(*id));
        Ok(changed.map(|(_, item)| item.pod_uid.clone()).collect())
    }

    /// The UID of the pod that owns a container or sandbox. The runtime is asked only about an unknown ID, and only about that one.
    pub async fn owner(&mut self, cri: &Cri, id: &str) -> Option<String> {
        if !self.items.contains_key(id) {
            let found = containers(cri, id).await.ok()?;
            self.items.extend(if found.is_empty() { sandboxes(cri, id).await.ok()? } else { found });
        }
        self.items.get(id).map(|item| item.pod_uid.clone())
    }

    /// Forgets a pod whose worker has removed it.
    pub fn forget(&mut self, pod_uid: &str) {
        self.items.retain(|_, item| item.pod_uid != pod_uid);
    }

    pub fn items(&self) -> impl Iterator<Item = &Item> {
        self.items.values()
    }

    pub fn has_sandbox(&self, pod_uid: &str) -> bool {
        self.items().any(|item| item.is_sandbox && item.pod_uid == pod_uid)
    }

    pub fn has_ready_sandbox(&self, pod_uid: &str) -> bool {
        self.items().any(|item| item.is_ready_sandbox() && item.pod_uid == pod_uid)
    }
}

/// The container with this ID, or all if it is empty.
async fn containers(cri: &Cri, id: &str) -> Result<HashMap<String, Item>> {
    let filter = Some(cri::ContainerFilter { id: id.to_owned(), ..Default::default() });
    let listed = cri.list_containers("the node", cri::ListContainersRequest { filter }).await?.containers;
    Ok(listed.into_iter().filter_map(|container| Some((container.id, Item::new(container.labels, false, container.state)?))).collect())
}

/// The sandbox with this ID, or all if it is empty.
async fn sandboxes(cri: &Cri, id: &str) -> Result<HashMap<String, Item>> {
    let filter = Some(cri::PodSandboxFilter { id: id.to_owned(), ..Default::default() });
    let listed = cri.list_pod_sandbox("the node", cri::ListPodSandboxRequest { filter }).await?.items;
    Ok(listed.into_iter().filter_map(|sandbox| Some((sandbox.id, Item::new(sandbox.labels, true, sandbox.state)?))).collect())
}
