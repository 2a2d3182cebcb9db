//! Which pod has which address. Statuses lag behind sandboxes, so two pods can claim one address for a while.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use super::pod::{Endpoint, Labels, PodInfo};

/// What the kubelet has said about a pod's sandbox since the agent started.
#[derive(Default)]
enum Sandbox {
    /// Nothing, so the pod's status counts.
    #[default]
    Unreported,
    Running {
        addresses: Vec<IpAddr>,
        bridge_port: Option<String>,
    },
    Stopped,
}

#[derive(Default)]
struct KnownPod {
    info: Arc<PodInfo>,
    sandbox: Sandbox,
    is_watched: bool,
}

impl KnownPod {
    fn addresses(&self) -> &[IpAddr] {
        match &self.sandbox {
            Sandbox::Unreported => &self.info.addresses,
            Sandbox::Running { addresses, .. } => addresses,
            Sandbox::Stopped => &[],
        }
    }

    fn is_attached(&self) -> bool {
        matches!(self.sandbox, Sandbox::Running { .. })
    }

    fn is_on(&self, node_name: &str) -> bool {
        self.is_attached() || self.info.node_name == node_name
    }

    /// The kubelet's watch and this module's run at different speeds.
    fn keep_newer(&mut self, info: Arc<PodInfo>) {
        if info.version >= self.info.version {
            self.info = info;
        }
    }
}

/// The known pods and namespaces, and the addresses whose pod has changed.
#[derive(Default)]
pub struct Addresses {
    node_name: String,
    /// By uid.
    pods: HashMap<String, KnownPod>,
    namespaces: HashMap<String, Arc<Labels>>,
    /// The uids of the pods that claim each address.
    claims: HashMap<IpAddr, Vec<String>>,
    /// The bridge ports that the agent's previous run knew. They count until the kubelet reports the sandboxes again.
    adopted_ports: HashMap<IpAddr, String>,
    changed: BTreeSet<IpAddr>,
    changed_namespaces: BTreeSet<String>,
}

impl Addresses {
    pub fn new(node_name: &str) -> Self {
        Self { node_name: node_name.to_owned(), ..Self::default() }
    }

    pub fn set_pod(&mut self, info: Arc<PodInfo>) {
        self.update(&info.uid.clone(), |pod| {
            pod.is_watched = true;
            pod.keep_newer(info);
        });
    }

    /// An attached pod stays until it is detached.
    pub fn remove_pod(&mut self, uid: &str) {
        self.update(uid, |pod| pod.is_watched = false);
    }

    pub fn attach(&mut self, info: Arc<PodInfo>, addresses: &[IpAddr], bridge_port: Option<String>) {
        // A sandbox that had one of these addresses is gone, and its pod must not get the address back later.
        let previous: Vec<String> = addresses.iter().filter_map(|address| self.claims.get(address)).flatten().cloned().collect();
        for uid in previous {
            if self.pods.get(&uid).is_some_and(|pod| pod.is_on(&self.node_name)) {
                self.detach(&uid);
            }
        }
        self.update(&info.uid.clone(), |pod| {
            pod.sandbox = Sandbox::Running { addresses: addresses.to_vec(), bridge_port };
            pod.keep_newer(info);
        });
    }

    pub fn detach(&mut self, uid: &str) {
        self.update(uid, |pod| pod.sandbox = Sandbox::Stopped);
    }

    pub fn adopt_bridge_port(&mut self, address: IpAddr, port: String) {
        self.adopted_ports.insert(address, port);
        self.changed.insert(address);
    }

    /// Sets or removes a namespace.
    pub fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        if self.namespaces.get(name).map(Arc::as_ref) == labels.as_ref() {
            return;
        }
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), Arc::new(labels)),
            None => self.namespaces.remove(name),
        };
        self.changed_namespaces.insert(name.to_owned());
    }

    pub fn namespace_labels(&self, name: &str) -> Option<Arc<Labels>> {
        self.namespaces.get(name).cloned()
    }

    /// Forgets the namespaces, and the pods of other nodes.
    pub fn forget_peers(&mut self) {
        let remote: Vec<String> = self.pods.iter().filter(|(_, pod)| !pod.is_on(&self.node_name)).map(|(uid, _)| uid.clone()).collect();
        remote.iter().for_each(|uid| self.remove_pod(uid));
        self.changed_namespaces.extend(std::mem::take(&mut self.namespaces).into_keys());
    }

    /// Marks every address as changed.
    pub fn touch_all(&mut self) {
        self.changed.extend(self.claims.keys());
    }

    /// The namespaces whose labels have changed since the last call.
    pub fn take_changed_namespaces(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed_namespaces)
    }

    /// The addresses whose pod may have changed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.changed)
    }

    /// The pod that has `address`. Among statuses, the pod that is most likely to be running wins.
    pub fn endpoint(&self, address: IpAddr) -> Option<Endpoint> {
        let claimants = self.claims.get(&address)?.iter().filter_map(|uid| self.pods.get(uid));
        // A static pod is attached under its own UID, while its mirror pod has the same address in its status.
        let pod = claimants.max_by_key(|&pod| {
            (pod.is_attached(), pod.is_on(&self.node_name), !pod.info.is_terminating, &pod.info.created, &pod.info.uid)
        })?;
        Some(Endpoint {
            pod: pod.info.clone(),
            namespace_labels: self.namespace_labels(&pod.info.namespace),
            is_local: pod.is_on(&self.node_name),
            bridge_port: match &pod.sandbox {
                Sandbox::Running { bridge_port, .. } => bridge_port.clone(),
                _ => self.adopted_ports.get(&address).cloned(),
            },
        })
    }

    fn update(&mut self, uid: &str, change: impl FnOnce(&mut KnownPod)) {
        let mut pod = self.pods.remove(uid).unwrap_or_default();
        for address in pod.addresses() {
            self.changed.insert(*address);
            if let Some(claims) = self.claims.get_mut(address) {
                claims.retain(|claimant| claimant != uid);
                if claims.is_empty() {
                    self.claims.remove(address);
                }
            }
        }
        change(&mut pod);
        if pod.is_watched || pod.is_attached() {
            for address in pod.addresses() {
                self.changed.insert(*address);
                self.claims.entry(*address).or_default().push(uid.to_owned());
            }
            self.pods.insert(uid.to_owned(), pod);
        }
    }
}

/// The pod of each address, as the rules and sets last saw it.
#[derive(Default)]
pub struct Endpoints {
    all: HashMap<IpAddr, Endpoint>,
    local: BTreeSet<IpAddr>,
    by_namespace: HashMap<String, BTreeSet<IpAddr>>,
}

impl Endpoints {
    /// Sets or removes the pod of an address, and returns the previous one.
    pub fn replace(&mut self, address: IpAddr, new: Option<Endpoint>) -> Option<Endpoint> {
        let old = self.all.remove(&address);
        self.local.remove(&address);
        if let Some(old) = &old
            && let Some(addresses) = self.by_namespace.get_mut(&old.pod.namespace)
            && addresses.remove(&address)
            && addresses.is_empty()
        {
            self.by_namespace.remove(&old.pod.namespace);
        }
        if let Some(new) = new {
            self.local.extend(new.is_local.then_some(address));
            self.by_namespace.entry(new.pod.namespace.clone()).or_default().insert(address);
            self.all.insert(address, new);
        }
        old
    }

    pub fn all(&self) -> impl Iterator<Item = (IpAddr, &Endpoint)> {
        self.all.iter().map(|(address, endpoint)| (*address, endpoint))
    }

    /// Those of this node, ordered by address.
    pub fn local(&self) -> impl Iterator<Item = (IpAddr, &Endpoint)> {
        self.local.iter().filter_map(|address| Some((*address, self.all.get(address)?)))
    }

    pub fn in_namespace<'a>(&'a self, namespace: &str) -> impl Iterator<Item = (IpAddr, &'a Endpoint)> + use<'a> {
        self.by_namespace.get(namespace).into_iter().flatten().filter_map(|address| Some((*address, self.all.get(address)?)))
    }
}

/// The pod of an address before and after a change.
pub struct Transition {
    pub address: IpAddr,
    pub old: Option<Endpoint>,
    pub new: Option<Endpoint>,
}
