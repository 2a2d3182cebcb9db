//! Creates the ServiceAccount `default` in every namespace.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tricorn_client::{Informer, Key, Next, Objects, RequestError};

use super::{enqueue_namespace, is_active};
use crate::framework::{Builder, Context, ControllerError};

/// The account of pods that name no other.
const NAME: &str = "default";

struct Controller {
    namespaces: Informer<Namespace>,
    accounts: Informer<ServiceAccount>,
    objects: Objects,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "serviceaccount");
    let this = Controller { namespaces: builder.watches(), accounts: context.informers.named(NAME), objects: context.objects() };
    builder.on_change(&this.accounts, enqueue_namespace);
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        if !is_active(&self.namespaces, &key) || self.accounts.get(&Key::new(&key.name, NAME)).is_some() {
            return Ok(Next::Done);
        }
        let metadata = ObjectMeta { namespace: Some(key.name), name: Some(NAME.to_owned()), ..ObjectMeta::default() };
        match self.objects.create(&ServiceAccount { metadata, ..ServiceAccount::default() }).await {
            Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => Err(error),
            _ => Ok(Next::Done),
        }
    }
}
