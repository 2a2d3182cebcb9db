//! Publishes the API server's CA as a ConfigMap in every namespace, so that pods can verify the server.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tricorn_client::{Informer, Key, Next, Objects, RequestError};

use super::{enqueue_namespace, is_active};
use crate::framework::{Builder, Context, ControllerError};

const NAME: &str = "kube-root-ca.crt";
const DESCRIPTION: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as the \
    internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes clusters.";

struct Controller {
    namespaces: Informer<Namespace>,
    config_maps: Informer<ConfigMap>,
    ca_pem: String,
    objects: Objects,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "root_ca_cert_publisher");
    let this = Controller {
        namespaces: builder.watches(),
        config_maps: context.informers.named(NAME),
        ca_pem: context.config.root_ca_pem.clone(),
        objects: context.objects(),
    };
    builder.on_change(&this.config_maps, enqueue_namespace);
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        if self.ca_pem.is_empty() || !is_active(&self.namespaces, &key) {
            return Ok(Next::Done);
        }
        let data = Some([("ca.crt".to_owned(), self.ca_pem.clone())].into());
        let result = match self.config_maps.get(&Key::new(&key.name, NAME)) {
            Some(current) if current.data == data => return Ok(Next::Done),
            Some(current) => self.objects.update(&ConfigMap { data, binary_data: None, ..current.as_ref().clone() }).await,
            None => {
                let metadata = ObjectMeta {
                    namespace: Some(key.name),
                    name: Some(NAME.to_owned()),
                    annotations: Some([("kubernetes.io/description".to_owned(), DESCRIPTION.to_owned())].into()),
                    ..ObjectMeta::default()
                };
                self.objects.create(&ConfigMap { metadata, data, ..ConfigMap::default() }).await
            }
        };
        match result {
            Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => Err(error),
            _ => Ok(Next::Done),
        }
    }
}
