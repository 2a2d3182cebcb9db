//! The ConfigMaps, Secrets and tokens that the node's pods use. They are watched, so that changes reach volumes at once, and checkpointed,
//! so that containers can restart while the API is unavailable. Trust bundles and pod certificates are only kept in memory.

mod certificates;
mod on_demand;
mod store;
#[cfg(test)]
mod tests;
mod tokens;
mod trust_bundles;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ClusterTrustBundleProjection, ConfigMap, Pod, Secret};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tricorn_client::Recorder;
use tricorn_net::Backoff;

use crate::pod::{env, spec};
use crate::pod_manager::Pods;
use crate::sources::checkpoints::Checkpoints;
use crate::volumes::payload::{Credentials, Objects};
use certificates::Certificates;
use store::Store;
use tokens::Tokens;
use trust_bundles::TrustBundles;

/// The kubelet has one HTTP/2 connection, on which a server allows 1,000 streams. Beyond that, its other requests would queue forever.
const MAX_WATCHES: usize = 700;
/// How long the API may take when there is a cached value to fall back on.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a volume waits for the first list of trust bundles, or for a first certificate. Then it fails, and is retried when they arrive.
const FIRST_ANSWER_WAIT: Duration = Duration::from_secs(5);
/// The Node authorizer may see a pod's binding later than the kubelet does, and denies requests for its objects until then.
const DENIAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
const DENIAL_RETRIES: u32 = 7;

/// What the stores have in common.
struct Shared {
    client: kube::Client,
    watches: Semaphore,
    /// The UIDs of the pods whose objects have changed.
    changed_pods: Mutex<HashSet<String>>,
    changed: Notify,
}

impl Shared {
    fn new(client: kube::Client) -> Arc<Self> {
        Arc::new(Self { client, watches: Semaphore::new(MAX_WATCHES), changed_pods: Mutex::default(), changed: Notify::new() })
    }

    /// Has the volumes of the pods with these UIDs refreshed.
    fn report_change(&self, uids: impl IntoIterator<Item = String>) {
        self.changed_pods.lock().extend(uids);
        self.changed.notify_one();
    }
}

/// Fetches objects from the API, and caches each as long as a pod uses it.
pub struct ObjectCache {
    shared: Arc<Shared>,
    checkpoints: Checkpoints,
    config_maps: Arc<Store<ConfigMap>>,
    secrets: Arc<Store<Secret>>,
    tokens: Tokens,
    trust_bundles: TrustBundles,
    certificates: Certificates,
}

impl ObjectCache {
    /// A cache with what the previous kubelet has checkpointed.
    pub fn new(config: &crate::KubeletConfig, client: kube::Client, recorder: Recorder) -> Self {
        let checkpoints = Checkpoints::new(config.checkpoints_dir());
        let confidential = checkpoints.is_in_memory().then(|| checkpoints.clone());
        if confidential.is_none() {
            tracing::warn!(path = %config.run_dir.display(), "--run-dir is not on a tmpfs, so Secrets and tokens are not checkpointed");
        }
        let shared = Shared::new(client.clone());
        Self {
            config_maps: Store::new(shared.clone(), Some(checkpoints.clone())),
            secrets: Store::new(shared.clone(), confidential.clone()),
            tokens: Tokens::new(client, confidential),
            trust_bundles: TrustBundles::new(shared.clone()),
            certificates: Certificates::new(shared.clone(), &config.node_name, recorder),
            shared,
            checkpoints,
        }
    }

    /// Evicts the entries that no pod uses. `is_user` gets a pod's UID.
    pub fn evict_unused(&self, is_user: impl Fn(&str) -> bool) {
        self.config_maps.evict_unused(&is_user);
        self.secrets.evict_unused(&is_user);
        self.tokens.evict_unused(&is_user);
        self.trust_bundles.evict_unused(&is_user);
        self.certificates.evict_unused(&is_user);
    }

    /// The number of `podCertificate` projections, by signer and by upstream's name of their state.
    pub fn certificate_counts(&self) -> BTreeMap<(String, &'static str), u64> {
        self.certificates.counts()
    }

    /// Caches the objects in the environment of a pod that already runs. Nothing else would read them before a container restarts.
    pub(crate) async fn prefetch(&self, pod: &Pod) {
        for pod_container in spec::all_containers(pod) {
            let (config_maps, secrets) = env::references(&pod_container.container);
            // The container's next start reports what fails here.
            for name in config_maps {
                let _ = self.config_maps.get(pod, &name).await;
            }
            for name in secrets {
                let _ = self.secrets.get(pod, &name).await;
            }
        }
    }

    /// Tells the workers about changed objects, and writes the checkpoints, until cancelled.
    pub(crate) async fn run(&self, pods: &Pods, stop: &CancellationToken) {
        self.config_maps.watch_all();
        self.secrets.watch_all();
        let refresh = async {
            loop {
                self.shared.changed.notified().await;
                let changed = std::mem::take(&mut *self.shared.changed_pods.lock());
                let pods = pods.lock();
                changed.iter().filter_map(|uid| pods.get(uid)).for_each(|handle| handle.refresh_volumes());
            }
        };
        tokio::join!(stop.run_until_cancelled(refresh), self.checkpoints.run(stop));
    }
}

/// Why a request failed.
struct Failure {
    message: String,
    /// Whether the API is unavailable, as opposed to having denied the request.
    is_temporary: bool,
}

/// Sends a request, and repeats it for about a second while it is forbidden.
async fn request<T, F>(has_fallback: bool, send: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = kube::Result<T>>,
{
    let timeout = if has_fallback { FALLBACK_TIMEOUT } else { REQUEST_TIMEOUT };
    let mut denials = 0;
    loop {
        let (message, is_temporary) = match tokio::time::timeout(timeout, send()).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(kube::Error::Api(status))) if status.code == 403 && denials < DENIAL_RETRIES => {
                tokio::time::sleep(DENIAL_BACKOFF.delay(denials)).await;
                denials += 1;
                continue;
            }
            Ok(Err(kube::Error::Api(status))) => (status.message.clone(), status.code >= 500 || status.code == 429),
            Ok(Err(error)) => (error.to_string(), true),
            Err(_) => (format!("timed out after {} s", timeout.as_secs()), true),
        };
        return Err(Failure { message, is_temporary });
    }
}

#[async_trait::async_trait]
impl Objects for ObjectCache {
    async fn config_map(&self, pod: &Pod, name: &str) -> Result<Option<ConfigMap>, String> {
        self.config_maps.get(pod, name).await
    }

    async fn secret(&self, pod: &Pod, name: &str) -> Result<Option<Secret>, String> {
        self.secrets.get(pod, name).await
    }

    async fn token(&self, pod: &Pod, audience: Option<&str>, seconds: i64) -> Result<String, String> {
        self.tokens.get(pod, audience, seconds).await
    }

    async fn trust_anchors(&self, pod: &Pod, source: &ClusterTrustBundleProjection) -> Result<String, String> {
        self.trust_bundles.get(pod, source).await
    }

    async fn credentials(&self, pod: &Pod, volume: &str, index: usize) -> Result<Credentials, String> {
        self.certificates.get(pod, volume, index).await
    }
}
