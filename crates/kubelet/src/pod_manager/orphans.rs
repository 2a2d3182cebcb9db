//! Terminates the pods that were deleted while the kubelet was not running.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::api::ObjectMeta;

use super::PodManager;
use super::inventory::Item;
use crate::pod::spec;
use crate::sources::is_static_uid;

/// All that the runtime knows of a pod.
pub(super) fn pod_of(item: &Item) -> Pod {
    let (uid, namespace, name) = (Some(item.pod_uid.clone()), item.pod_namespace.clone(), item.pod_name.clone());
    Pod { metadata: ObjectMeta { uid, namespace, name, ..Default::default() }, ..Default::default() }
}

impl PodManager {
    /// Adopts the runtime's pods that have no worker. All sources must have been read.
    pub(super) fn adopt_orphans(&mut self) {
        let orphans: Vec<Pod> = self.inventory.items().filter(|item| self.handle(&item.pod_uid).is_none()).map(pod_of).collect();
        orphans.into_iter().for_each(|pod| self.adopt_orphan(pod));
    }

    /// Adopts orphaned pod directories. The runtime does not know a pod that never had a sandbox, but it may still have Secrets mounted.
    pub(super) fn adopt_directories(&mut self) {
        let entries = std::fs::read_dir(self.context.config.pods_dir()).into_iter().flatten().flatten();
        let names =
            entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).flat_map(|entry| entry.file_name().into_string());
        let is_api_uid = |name: &str| name.len() == 36 && name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        for uid in names.filter(|name| is_api_uid(name) || is_static_uid(name)) {
            self.adopt_orphan(Pod { metadata: ObjectMeta { uid: Some(uid), ..Default::default() }, ..Default::default() });
        }
    }

    /// Starts a worker that terminates a pod without a grace period, unless the pod has a worker or waits for one.
    pub(super) fn adopt_orphan(&mut self, pod: Pod) {
        let uid = spec::uid(&pod);
        if self.handle(uid).is_none() && self.wanted_static_pods().iter().all(|wanted| spec::uid(wanted) != uid) {
            tracing::info!(pod = spec::display(&pod), "terminating an orphaned pod");
            self.context.sources.discard_checkpoint(uid);
            self.context.sources.set_unconfirmed(uid, true);
            self.start_worker(Arc::new(pod)).mark_deleted();
        }
    }
}
