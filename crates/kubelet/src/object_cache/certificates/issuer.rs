//! One PodCertificateRequest, from generating the key to the signer's answer.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::runtime::watcher::Config;
use kube::{Api, Resource};
use tokio::sync::{Notify, Semaphore};
use tricorn_client::{Key, Kind};
use tricorn_pki::PodKey;

use crate::object_cache::on_demand::OnDemand;
use crate::object_cache::{Shared, request};
use crate::pod::spec;
use crate::volumes::payload::Credentials;

/// An RSA key keeps a core busy for seconds, which the pods need too. Other types take milliseconds.
const MAX_CONCURRENT_RSA_KEYS: usize = 1;
/// A request that the watch has not shown by then was deleted before the watch began.
const UNSEEN_TIMEOUT: Duration = Duration::from_mins(10);

/// A certificate with its key.
pub(super) struct Issued {
    pub credentials: Credentials,
    pub begin_refresh_at: Timestamp,
    pub not_after: Timestamp,
}

/// The signer's answer.
pub(super) enum Outcome {
    Issued(Issued),
    /// The condition `Denied`, or else `Failed`.
    Refused {
        is_denied: bool,
        message: String,
    },
}

pub(super) struct Issuer {
    pub shared: Arc<Shared>,
    node_name: String,
    /// The node's requests, watched while one of them awaits its answer.
    requests: OnDemand<PodCertificateRequest>,
    rsa_keys: Arc<Semaphore>,
}

impl Issuer {
    pub fn new(shared: Arc<Shared>, node_name: &str) -> Self {
        let requests = OnDemand::new(shared.client.clone(), Config::default().fields(&format!("spec.nodeName={node_name}")));
        Self { shared, node_name: node_name.to_owned(), requests, rsa_keys: Arc::new(Semaphore::new(MAX_CONCURRENT_RSA_KEYS)) }
    }

    /// Creates a request and waits for the answer. `key` is generated if it is `None`, and left for the next attempt.
    pub async fn request(&self, pod: &Pod, source: &PodCertificateProjection, key: &mut Option<PodKey>) -> Result<Outcome, String> {
        let key = match key {
            Some(key) => key,
            None => key.insert(self.generate_key(source.key_type.clone()).await?),
        };
        let (client, namespace) = (&self.shared.client, spec::namespace(pod));
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
        let spec = PodCertificateRequestSpec {
            signer_name: source.signer_name.clone(),
            pod_name: spec::name(pod).to_owned(),
            pod_uid: spec::uid(pod).to_owned(),
            service_account_name: account.to_owned(),
            service_account_uid: uid_of(Api::<ServiceAccount>::namespaced(client.clone(), namespace), account).await?,
            node_name: self.node_name.clone(),
            node_uid: uid_of(Api::<Node>::all(client.clone()), &self.node_name).await?,
            max_expiration_seconds: source.max_expiration_seconds,
            stub_pkc_s10_request: ByteString(key.stub_request.clone()),
            unverified_user_annotations: source.user_annotations.clone(),
        };
        let owner_references = pod.owner_ref(&()).map(|owner| vec![owner]);
        let metadata = ObjectMeta {
            namespace: Some(namespace.to_owned()),
            generate_name: Some("req-".to_owned()),
            owner_references,
            ..ObjectMeta::default()
        };
        let (api, params) = (Api::namespaced(client.clone(), namespace), PostParams::default());
        let new = PodCertificateRequest { metadata, spec, status: None };
        let created = request(false, || api.create(&params, &new)).await;
        let name = Key::of(&created.map_err(|failure| format!("failed to create a PodCertificateRequest: {}", failure.message))?);
        self.answer(name, key).await
    }

    async fn generate_key(&self, key_type: String) -> Result<PodKey, String> {
        let permit = if key_type.starts_with("RSA") { self.rsa_keys.clone().acquire_owned().await.ok() } else { None };
        let generating = tokio::task::spawn_blocking(move || {
            // Held here, because the work goes on even if the pod is deleted.
            let _permit = permit;
            PodKey::generate(&key_type)
        });
        generating.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    async fn answer(&self, name: Key, key: &PodKey) -> Result<Outcome, String> {
        let (requests, changed) = (self.requests.acquire(|_| {}), Arc::new(Notify::new()));
        let (own_name, notify) = (name.clone(), changed.clone());
        let _subscription = requests.informer.subscribe(move |change| {
            if Key::of(change.latest().as_ref()) == own_name {
                notify.notify_one();
            }
        });
        loop {
            let _ = tokio::time::timeout(UNSEEN_TIMEOUT, changed.notified()).await;
            let Some(request) = requests.informer.get(&name) else {
                return Err(format!("PodCertificateRequest {name} was deleted before its signer answered"));
            };
            if let Some(outcome) = outcome(&request, key) {
                return Ok(outcome);
            }
        }
    }
}

async fn uid_of<K: Kind>(api: Api<K>, name: &str) -> Result<String, String> {
    let found = request(false, || api.get(name)).await;
    let found = found.map_err(|failure| format!("failed to get {} {name}: {}", K::kind(&()), failure.message))?;
    Ok(found.meta().uid.clone().unwrap_or_default())
}

/// The answer in a request's status, if there is one. The API server allows one condition, and has checked an issued certificate.
fn outcome(request: &PodCertificateRequest, key: &PodKey) -> Option<Outcome> {
    let status = request.status.as_ref()?;
    let condition = status.conditions.as_ref()?.first()?;
    if condition.type_ != "Issued" {
        let is_denied = condition.type_ == "Denied";
        let (name, verb) = (Key::of(request), if is_denied { "was denied" } else { "failed" });
        let message = format!("PodCertificateRequest {name} {verb}, reason={:?}, message={:?}", condition.reason, condition.message);
        return Some(Outcome::Refused { is_denied, message });
    }
    let chain = tricorn_pki::certificate_blocks(status.certificate_chain.as_ref()?).collect();
    Some(Outcome::Issued(Issued {
        credentials: Credentials { key: key.pem.clone(), chain },
        begin_refresh_at: status.begin_refresh_at.as_ref()?.0,
        not_after: status.not_after.as_ref()?.0,
    }))
}
