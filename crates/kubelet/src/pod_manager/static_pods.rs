//! Keeps a worker for each static pod. None of this needs the API.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::{PodManager, orphans};
use crate::pod::spec;
use crate::sources::{has_same_name, is_static, is_static_uid};

impl PodManager {
    /// The pods in the manifest directory.
    pub(super) fn wanted_static_pods(&self) -> Vec<Arc<Pod>> {
        self.context.sources.static_pods.borrow().clone().unwrap_or_default()
    }

    /// Stops the static pods that were changed or removed, and starts each new one once no other of its name is left.
    pub(super) fn sync_static_pods(&mut self) {
        let wanted = self.wanted_static_pods();
        self.adopt_previous_static_pods(&wanted);
        let mut current = Vec::new();
        for handle in self.handles() {
            let pod = handle.pod();
            if is_static_uid(spec::uid(&pod)) {
                if !handle.is_removed() && wanted.iter().all(|wanted| spec::uid(wanted) != spec::uid(&pod)) {
                    tracing::info!(pod = spec::display(&pod), "stopping a static pod whose manifest was changed or removed");
                    self.context.sources.discard_checkpoint(spec::uid(&pod));
                    handle.mark_missing();
                }
                self.awaits_worker |= handle.is_removed();
                current.push(pod);
            }
        }
        for pod in wanted {
            if !current.iter().any(|other| spec::uid(other) == spec::uid(&pod) || has_same_name(other, &pod)) {
                self.start_static_pod(pod);
            }
        }
    }

    fn start_static_pod(&mut self, pod: Arc<Pod>) {
        let (mirrors, uid) = (&self.context.sources.mirrors, spec::uid(&pod));
        tracing::info!(pod = spec::display(&pod), "running a static pod");
        mirrors.send_modify(|mirrors| drop(mirrors.static_pods.insert(uid.to_owned(), pod.clone())));
        let merged = mirrors.borrow().merge(&pod);
        let saved = self.checkpointed.remove(uid).filter(|_| self.inventory.has_ready_sandbox(uid));
        let restored = || Some(Pod { status: saved?.status.clone(), ..Pod::clone(&pod) });
        self.start_worker(merged.or_else(restored).map_or_else(|| pod.clone(), Arc::new));
    }

    /// Gives workers to the static pods whose manifests were changed or removed while the kubelet was not running.
    fn adopt_previous_static_pods(&mut self, wanted: &[Arc<Pod>]) {
        let is_unwanted = |uid: &str| wanted.iter().all(|pod| spec::uid(pod) != uid);
        let removed: Vec<_> = self.checkpointed.extract_if(|uid, pod| is_static(pod) && is_unwanted(uid)).collect();
        for (uid, pod) in removed {
            self.context.sources.set_unconfirmed(&uid, true);
            self.start_worker(pod);
        }
        let sandboxes = self.inventory.items().filter(|item| item.is_ready_sandbox() && is_static_uid(&item.pod_uid));
        let replaced: Vec<Pod> = sandboxes.map(orphans::pod_of).filter(|old| wanted.iter().any(|new| has_same_name(old, new))).collect();
        replaced.into_iter().for_each(|pod| self.adopt_orphan(pod));
    }

    /// Records a mirror pod, and passes its status to the static pod's worker.
    pub(super) fn update_mirror(&self, mirror: Arc<Pod>) {
        let mirrors = &self.context.sources.mirrors;
        mirrors.send_modify(|mirrors| mirrors.set(mirror.clone()));
        let merged: Vec<Pod> = {
            let mirrors = mirrors.borrow();
            mirrors.static_pods.values().filter(|pod| has_same_name(pod, &mirror)).filter_map(|pod| mirrors.merge(pod)).collect()
        };
        for pod in merged {
            let uid = spec::uid(&pod).to_owned();
            if let Some(handle) = self.handle(&uid) {
                handle.update(Arc::new(pod));
                self.save_checkpoint(&uid, handle);
            }
        }
    }
}
