//! The drivers that are registered on the node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tricorn_proto::csi::NodeGetInfoResponse;

use super::driver::Driver;

/// How long an operation waits for its driver, which registers a moment after the kubelet or the driver has started.
const REGISTRATION_WAIT: Duration = Duration::from_secs(2);

/// A driver, and what it says about this node.
#[derive(Debug, Clone)]
pub struct Registered {
    /// Its registration socket.
    pub socket: PathBuf,
    pub driver: Arc<Driver>,
    pub info: NodeGetInfoResponse,
}

/// The contents of the [`Registry`].
#[derive(Debug, Clone, Default)]
pub struct Drivers {
    /// Oldest first. During a rolling update one driver can have two sockets, and the newer one counts.
    pub registered: Vec<Registered>,
    /// The sockets that were there when the kubelet started, until each has been tried. `None` before they are listed.
    untried: Option<BTreeSet<PathBuf>>,
}

impl Drivers {
    /// Whether a driver that is not registered is known to be absent.
    pub fn is_complete(&self) -> bool {
        self.untried.as_ref().is_some_and(BTreeSet::is_empty)
    }

    fn find(&self, name: &str) -> Option<Arc<Driver>> {
        self.registered.iter().rfind(|it| it.driver.name == name).map(|it| it.driver.clone())
    }
}

/// The registered drivers, with notice of changes.
#[derive(Default)]
pub struct Registry(watch::Sender<Drivers>);

impl Registry {
    pub fn subscribe(&self) -> watch::Receiver<Drivers> {
        self.0.subscribe()
    }

    pub fn driver(&self, name: &str) -> Option<Arc<Driver>> {
        self.0.borrow().find(name)
    }

    /// A driver that is registered, or is about to be.
    pub async fn wait_for(&self, name: &str) -> Result<Arc<Driver>, String> {
        let mut drivers = self.subscribe();
        let registered = async { drivers.wait_for(|drivers| drivers.find(name).is_some()).await.ok()?.find(name) };
        let found = tokio::time::timeout(REGISTRATION_WAIT, registered).await.ok().flatten();
        found.ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    /// Starts over with the sockets of the first listing.
    pub fn reset(&self, sockets: BTreeSet<PathBuf>) {
        self.0.send_replace(Drivers { registered: Vec::new(), untried: Some(sockets) });
    }

    /// Records the driver behind a socket, or that there is none.
    pub fn set(&self, socket: &Path, driver: Option<Registered>) {
        self.0.send_if_modified(|drivers| {
            let was_untried = drivers.untried.as_mut().is_some_and(|untried| untried.remove(socket));
            let was_registered = drivers.registered.extract_if(.., |it| it.socket == socket).count() > 0;
            let is_changed = was_untried || was_registered || driver.is_some();
            drivers.registered.extend(driver);
            is_changed
        });
    }

    /// Asks a driver again for the number of volumes that the node can attach.
    pub async fn update_limit(&self, driver: &Arc<Driver>) {
        match driver.node_get_info(Default::default()).await {
            Ok(info) => drop(self.0.send_if_modified(|drivers| {
                let limit = info.max_volumes_per_node;
                let registered = drivers.registered.iter_mut().find(|it| Arc::ptr_eq(&it.driver, driver));
                registered.is_some_and(|it| std::mem::replace(&mut it.info.max_volumes_per_node, limit) != limit)
            })),
            Err(error) => tracing::warn!(driver = driver.name, %error, "failed to update the volume limit of a CSI driver"),
        }
    }
}
