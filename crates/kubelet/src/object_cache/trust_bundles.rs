//! The ClusterTrustBundles that the node's pods project.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ClusterTrustBundleProjection, Pod};
use kube::ResourceExt;
use kube::runtime::watcher::Config;
use parking_lot::Mutex;
use tricorn_client::Informer;
use tricorn_meta::LabelSelector;

use super::on_demand::{OnDemand, Running};
use super::{FIRST_ANSWER_WAIT, Shared};
use crate::pod::spec;

/// A pod that projects bundles.
struct User {
    sources: Vec<ClusterTrustBundleProjection>,
    bundles: Arc<Running<ClusterTrustBundle>>,
}

pub(super) struct TrustBundles {
    shared: Arc<Shared>,
    bundles: OnDemand<ClusterTrustBundle>,
    /// By the pod's UID.
    users: Arc<Mutex<HashMap<String, User>>>,
}

impl TrustBundles {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { bundles: OnDemand::new(shared.client.clone(), Config::default()), shared, users: Arc::default() }
    }

    /// The content of a projection's file. The pod is told when that changes.
    pub async fn get(&self, pod: &Pod, source: &ClusterTrustBundleProjection) -> Result<String, String> {
        let bundles = self.add_user(pod, source);
        if tokio::time::timeout_at(bundles.since + FIRST_ANSWER_WAIT, bundles.informer.synced()).await.is_err() {
            return Err("the ClusterTrustBundles have not been listed yet; the API server must be reachable and serve them".to_owned());
        }
        let selected: Vec<_> = bundles.informer.all().into_iter().filter(|bundle| selects(source, bundle)).collect();
        if selected.is_empty() && source.optional != Some(true) {
            return Err(match &source.name {
                Some(name) => format!("clustertrustbundle \"{name}\" not found"),
                None => "combination of signerName and labelSelector matched zero ClusterTrustBundles".to_owned(),
            });
        }
        // Sorted, so that the file changes only when the set of anchors does.
        let anchors: BTreeSet<_> = selected.iter().flat_map(|bundle| tricorn_pki::certificate_blocks(&bundle.spec.trust_bundle)).collect();
        Ok(anchors.into_iter().collect())
    }

    pub fn evict_unused(&self, is_user: impl Fn(&str) -> bool) {
        self.users.lock().retain(|uid, _| is_user(uid));
    }

    fn add_user(&self, pod: &Pod, source: &ClusterTrustBundleProjection) -> Arc<Running<ClusterTrustBundle>> {
        let bundles = self.bundles.acquire(|informer| self.report_changes(informer));
        let mut users = self.users.lock();
        let user = users.entry(spec::uid(pod).to_owned()).or_insert(User { sources: Vec::new(), bundles });
        if !user.sources.contains(source) {
            user.sources.push(source.clone());
        }
        user.bundles.clone()
    }

    fn report_changes(&self, informer: &Informer<ClusterTrustBundle>) {
        let (shared, users) = (self.shared.clone(), Arc::downgrade(&self.users));
        informer.on_change(move |change| {
            let Some(users) = users.upgrade() else { return };
            let is_affected = |source| change.old().into_iter().chain([change.latest()]).any(|bundle| selects(source, bundle));
            let users = users.lock();
            shared.report_change(users.iter().filter(|(_, user)| user.sources.iter().any(is_affected)).map(|(uid, _)| uid.clone()));
        });
    }
}

/// Whether a projection includes a bundle. An absent label selector matches nothing, and an empty one everything.
fn selects(source: &ClusterTrustBundleProjection, bundle: &ClusterTrustBundle) -> bool {
    if source.name.is_some() {
        return source.name == bundle.metadata.name;
    }
    source.signer_name.is_some()
        && source.signer_name == bundle.spec.signer_name
        && LabelSelector::from_json(&serde_json::json!(source.label_selector)).is_ok_and(|selector| selector.matches(bundle.labels()))
}
