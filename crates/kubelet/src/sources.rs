//! Where the kubelet's pods and Services come from: the API, a directory of static pods, and checkpoints while no server answers.

pub(crate) mod checkpoints;
#[cfg(test)]
pub(crate) mod fake_api;
mod manifest;
pub(crate) mod mirror;
mod services;
mod static_pods;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::KubeletConfig;
use crate::context::Context;
use crate::error::Result;
use crate::pod::spec;
use checkpoints::Checkpoints;
use mirror::Mirrors;
use services::Services;

const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
const SEEN_ANNOTATION: &str = "kubernetes.io/config.seen";
const FILE_SOURCE: &str = "file";
/// The hex digits in a static pod's UID. The API's UIDs have 36 characters.
const STATIC_UID_LENGTH: usize = 32;
const POD_CHECKPOINTS: &str = "pods";
/// How long a container start waits for the first list of Services.
const SERVICES_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of the sources that other parts read.
#[derive(Debug)]
pub struct Sources {
    synced: watch::Sender<bool>,
    checkpoints: Checkpoints,
    services: Services,
    /// The UIDs of the pods that are known only from their checkpoints.
    unconfirmed: Mutex<HashSet<String>>,
    /// The UIDs of the pods that must not be checkpointed again.
    discarded: Mutex<HashSet<String>>,
    /// The pods in the manifest directory, once it has been read.
    pub(crate) static_pods: watch::Sender<Option<Vec<Arc<Pod>>>>,
    /// The static pods that have workers, and the mirror pods in the API.
    pub(crate) mirrors: watch::Sender<Mirrors>,
}

impl Sources {
    /// Reads the checkpoints, if there are any.
    pub fn new(config: &KubeletConfig) -> Result<Self> {
        let checkpoints = Checkpoints::new(config.checkpoints_dir());
        Ok(Self {
            synced: watch::Sender::default(),
            services: Services::restore(&checkpoints),
            checkpoints,
            unconfirmed: Mutex::default(),
            discarded: Mutex::default(),
            static_pods: watch::Sender::default(),
            mirrors: watch::Sender::default(),
        })
    }

    /// Whether the API has listed the node's pods, the static pods have been read, and each has its worker in [`Context::pods`]. Before
    /// that, nothing on the node may be taken for an orphan.
    pub fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// Waits until [`Self::is_synced`], which is never while no server answers.
    pub async fn synced(&self) {
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Declares that all pods are known.
    pub(crate) fn mark_synced(&self) {
        self.synced.send_replace(true);
    }

    /// Lets containers start in a test that has no API.
    #[cfg(test)]
    pub(crate) fn mark_services_listed(&self) {
        self.services.mark_listed();
    }

    /// Declares that the workers are about to end although their pods go on.
    pub(crate) fn mark_unsynced(&self) {
        self.synced.send_replace(false);
    }

    /// Whether the pod is known only from a checkpoint. It may have been deleted since, so it must not get a new sandbox.
    pub fn is_unconfirmed(&self, pod: &Pod) -> bool {
        self.unconfirmed.lock().contains(spec::uid(pod))
    }

    /// Records whether a pod is known only from a checkpoint.
    pub(crate) fn set_unconfirmed(&self, pod_uid: &str, is_unconfirmed: bool) {
        let mut unconfirmed = self.unconfirmed.lock();
        if is_unconfirmed {
            unconfirmed.insert(pod_uid.to_owned());
        } else {
            unconfirmed.remove(pod_uid);
        }
    }

    /// The pods that the previous kubelet ran, by UID.
    pub(crate) fn checkpointed_pods(&self) -> HashMap<String, Arc<Pod>> {
        self.checkpoints.load::<Pod>(POD_CHECKPOINTS).into_iter().map(|pod| (spec::uid(&pod).to_owned(), Arc::new(pod))).collect()
    }

    /// Schedules a pod's checkpoint. `pod` is called when it is written, and returns `None` if there is to be none.
    pub(crate) fn save_checkpoint(&self, pod_uid: &str, pod: impl FnOnce() -> Option<Arc<Pod>> + Send + 'static) {
        // Held during the call, so that a concurrent `discard_checkpoint` cannot be overtaken.
        let discarded = self.discarded.lock();
        if !discarded.contains(pod_uid) {
            self.checkpoints.save_with(POD_CHECKPOINTS, pod_uid, move || serde_json::to_vec(&*pod()?).ok());
        }
    }

    /// Removes a pod's checkpoint at once, because it is out of date. A later one may replace it.
    pub(crate) fn remove_checkpoint(&self, pod_uid: &str) {
        self.checkpoints.remove(POD_CHECKPOINTS, pod_uid);
    }

    /// Removes the checkpoint of a pod that the kubelet stops for good, so that a restarted kubelet does not start it again.
    pub fn discard_checkpoint(&self, pod_uid: &str) {
        if self.discarded.lock().insert(pod_uid.to_owned()) {
            self.remove_checkpoint(pod_uid);
        }
    }

    /// Drops all that is kept about a pod that is gone.
    pub(crate) fn forget(&self, pod_uid: &str) {
        self.remove_checkpoint(pod_uid);
        self.discarded.lock().remove(pod_uid);
        self.set_unconfirmed(pod_uid, false);
    }

    /// The UID of the API object that gets the pod's status: its own, or that of a static pod's mirror pod once there is one.
    pub fn api_uid(&self, pod: &Pod) -> Option<String> {
        if is_static(pod) { self.mirrors.borrow().of(pod)?.metadata.uid.clone() } else { pod.metadata.uid.clone() }
    }

    /// The variables by which a pod's containers find Services. It waits until the Services are known, except for a static pod.
    pub async fn service_variables(&self, pod: &Pod) -> Result<Vec<(String, String)>, String> {
        // A container finds the API server through these variables, and they cannot change after its start.
        let has_enough = is_static(pod) || (self.is_unconfirmed(pod) && self.services.has_api_server());
        if !has_enough && tokio::time::timeout(SERVICES_SYNC_TIMEOUT, self.services.listed()).await.is_err() {
            return Err("services have not yet been read at least once, cannot construct envvars".into());
        }
        let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
        Ok(self.services.variables(spec::namespace(pod), links))
    }
}

/// Whether the pod comes from a file. The annotation alone would not do, since users can set it.
pub fn is_static(pod: &Pod) -> bool {
    is_static_uid(spec::uid(pod)) && annotation(pod, SOURCE_ANNOTATION) == Some(FILE_SOURCE)
}

/// Whether a UID has the form of a static pod's.
pub(crate) fn is_static_uid(uid: &str) -> bool {
    uid.len() == STATIC_UID_LENGTH && uid.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether two pods have the same namespace and name.
pub(crate) fn has_same_name(one: &Pod, other: &Pod) -> bool {
    spec::name(one) == spec::name(other) && spec::namespace(one) == spec::namespace(other)
}

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Runs the watches other than that of pods, and writes the checkpoints, until cancelled.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    let sources = &context.sources;
    tokio::join!(
        sources.services.watch(context.client.clone(), &sources.checkpoints, stop.clone()),
        stop.run_until_cancelled(static_pods::watch(&context.config, sources)),
        stop.run_until_cancelled(mirror::run(&context)),
        sources.checkpoints.run(&stop),
        context.objects.run(&context.pods, &stop),
    );
}
