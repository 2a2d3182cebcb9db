//! Publishes the API server's CA as the only ClusterTrustBundle of the signer `kubernetes.io/kube-apiserver-serving`.

use std::sync::Arc;

use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, ClusterTrustBundleSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use tricorn_client::{Deletion, Informer, Key, Next, Objects, RequestError};

use crate::framework::{Builder, Context, ControllerError};

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
/// How much of the content's SHA-256 is in the bundle's name. Upstream's publisher makes the same name, so either can take over.
const HASH_DIGITS: usize = 24;

struct Controller {
    bundles: Informer<ClusterTrustBundle>,
    ca_pem: String,
    objects: Objects,
}

/// Runs the controller until shutdown. The controllers are restarted when a rotation changes the CA.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "ca_cert_publisher_cluster_trust_bundles");
    let this = Controller {
        bundles: context.informers.selected(format!("spec.signerName={SIGNER}")),
        ca_pem: context.config.root_ca_pem.clone(),
        objects: context.objects(),
    };
    let hash = tricorn_pki::sha256_hex(this.ca_pem.as_bytes());
    let key = Key::new("", format!("{}:{}", SIGNER.replace('/', ":"), &hash[..HASH_DIGITS]));
    builder.queue().add(key.clone());
    builder.on_change(&this.bundles, move |_, queue| queue.add(key.clone()));
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        if self.ca_pem.is_empty() {
            return Ok(Next::Done);
        }
        let spec = ClusterTrustBundleSpec { signer_name: Some(SIGNER.to_owned()), trust_bundle: self.ca_pem.clone() };
        let current = self.bundles.get(&key);
        if current.as_ref().is_none_or(|current| current.spec != spec) {
            let named = || ObjectMeta { name: Some(key.name.clone()), ..ObjectMeta::default() };
            let bundle = ClusterTrustBundle { metadata: current.as_ref().map_or_else(named, |current| current.metadata.clone()), spec };
            if current.is_some() { self.objects.update(&bundle).await } else { self.objects.create(&bundle).await }?;
        }
        // Only now, so that a pod never finds the signer without a bundle.
        for other in self.bundles.all().iter().filter(|bundle| bundle.name_any() != key.name) {
            self.objects.delete::<ClusterTrustBundle>(None, &other.name_any(), &Deletion::default()).await?;
        }
        Ok(Next::Done)
    }
}
