//! Bootstrap tokens: deletes expired ones, and signs the ConfigMap `cluster-info` with the others, so that their holders can trust it.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use tricorn_client::{Clock, Deletion, Informer, Key, Next, Objects, RequestError};
use tricorn_pki::BootstrapSecret;

use crate::framework::{Builder, Context, ControllerError};

const CLUSTER_INFO_NAMESPACE: &str = "kube-public";
const CLUSTER_INFO: &str = "cluster-info";
/// The signature of a token is under this prefix and the token's id.
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

struct Controller {
    secrets: Informer<Secret>,
    objects: Objects,
    clock: Clock,
}

/// Runs the token cleaner until shutdown.
pub(super) async fn run_cleaner(context: Context) -> Result<(), ControllerError> {
    let (mut builder, this) = (Builder::new(&context, "token_cleaner"), Controller::new(&context));
    builder.on_change(&this.secrets, |change, queue| queue.add(Key::of(change.latest().as_ref())));
    builder.reconcile(this, Controller::clean).await
}

/// Runs the signer until shutdown.
pub(super) async fn run_signer(context: Context) -> Result<(), ControllerError> {
    let (mut builder, this) = (Builder::new(&context, "bootstrap_signer_queue"), Controller::new(&context));
    let config_maps = context.informers.named::<ConfigMap>(CLUSTER_INFO);
    builder.on_change(&this.secrets, |_, queue| queue.add(Key::new(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO)));
    builder.on_change(&config_maps, |_, queue| queue.add(Key::new(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO)));
    builder.reconcile(this, move |this, key| this.sign(config_maps.get(&key))).await
}

impl Controller {
    fn new(context: &Context) -> Arc<Self> {
        let selector = format!("metadata.namespace={},type={}", BootstrapSecret::NAMESPACE, BootstrapSecret::TYPE);
        Arc::new(Self { secrets: context.informers.selected(selector), objects: context.objects(), clock: context.clock.clone() })
    }

    async fn clean(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(secret) = self.secrets.get(&key) else { return Ok(Next::Done) };
        match self.remaining(&read(&secret)) {
            Some(Duration::ZERO) => {
                // Its expiration may have just been extended.
                let deletion = Deletion { resource_version: secret.resource_version(), ..Deletion::default() };
                self.objects.delete::<Secret>(key.namespace(), &key.name, &deletion).await.map(|()| Next::Done)
            }
            remaining => Ok(Next::earliest([remaining])),
        }
    }

    async fn sign(self: Arc<Self>, current: Option<Arc<ConfigMap>>) -> Result<Next, RequestError> {
        let Some(current) = current else { return Ok(Next::Done) };
        let mut data = current.data.clone().unwrap_or_default();
        let Some(kubeconfig) = data.get("kubeconfig").cloned() else { return Ok(Next::Done) };
        data.retain(|key, _| !key.starts_with(SIGNATURE_PREFIX));
        for token in self.secrets.all().iter().map(|secret| read(secret)) {
            match token.sign(&kubeconfig, self.clock.now().as_second()) {
                Ok(signature) => data.extend(signature.map(|signature| (format!("{SIGNATURE_PREFIX}{}", token.id()), signature))),
                Err(error) => tracing::warn!(token = token.id(), %error, "failed to sign cluster-info"),
            }
        }
        if current.data.as_ref() != Some(&data) {
            self.objects.update(&ConfigMap { data: Some(data), ..current.as_ref().clone() }).await?;
        }
        // The cleaner deletes a token when it expires, which brings the key back.
        Ok(Next::Done)
    }

    fn remaining(&self, token: &BootstrapSecret) -> Option<Duration> {
        Some(self.clock.until(Timestamp::from_second(token.expiry()?).ok()?))
    }
}

fn read(secret: &Secret) -> BootstrapSecret {
    BootstrapSecret::read(&secret.name_any(), |key| Some(secret.data.as_ref()?.get(key)?.0.clone()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::framework::harness::Harness;

    #[tokio::test]
    async fn tokens_sign_cluster_info_until_they_expire_and_are_deleted() {
        let h = Harness::start(&["token-cleaner", "bootstrap-signer"]).await;
        let soon = (h.clock.now() + Duration::from_hours(1)).to_string();
        for (namespace, id, expiration, signs) in [
            ("kube-system", "aaaaaa", "", "true"),
            ("kube-system", "bbbbbb", soon.as_str(), "true"),
            ("kube-system", "cccccc", "", "false"),
            ("kube-system", "dddddd", "not a time", "true"),
            ("default", "eeeeee", "not a time", "true"),
        ] {
            let data =
                json!({"token-id": id, "token-secret": "0123456789abcdef", "expiration": expiration, "usage-bootstrap-signing": signs});
            let metadata = json!({"namespace": namespace, "name": format!("bootstrap-token-{id}")});
            h.create::<Secret>(json!({"metadata": metadata, "type": BootstrapSecret::TYPE, "stringData": data})).await;
        }
        let data = json!({"kubeconfig": "first", "jws-kubeconfig-ffffff": "stale"});
        h.create::<ConfigMap>(json!({"metadata": {"namespace": "kube-public", "name": "cluster-info"}, "data": data})).await;
        let wait_for_keys = async |keys: &[&str]| {
            h.wait_for::<ConfigMap>("kube-public/cluster-info", |map| map.data.as_ref().unwrap().keys().eq(keys)).await.data.unwrap()
        };
        let first = wait_for_keys(&["jws-kubeconfig-aaaaaa", "jws-kubeconfig-bbbbbb", "kubeconfig"]).await;
        h.wait_gone::<Secret>("kube-system/bootstrap-token-dddddd").await;

        h.patch::<ConfigMap>("kube-public/cluster-info", json!({"data": {"kubeconfig": "second"}})).await;
        h.advance(Duration::from_hours(1)).await;
        let second = wait_for_keys(&["jws-kubeconfig-aaaaaa", "kubeconfig"]).await;
        assert_ne!(first["jws-kubeconfig-aaaaaa"], second["jws-kubeconfig-aaaaaa"]);
        let left: Vec<String> = h.list::<Secret>().await.iter().map(ResourceExt::name_any).collect();
        assert_eq!(left, ["bootstrap-token-eeeeee", "bootstrap-token-aaaaaa", "bootstrap-token-cccccc"]);
    }
}
