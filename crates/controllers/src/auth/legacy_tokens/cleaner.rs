//! Invalidates a token Secret that was not used for a year, and deletes it a year later.
//!
//! It touches only Secrets that their service account lists, as those were that Kubernetes generated before 1.24.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, ServiceAccount};
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::civil::Date;
use k8s_openapi::jiff::tz::Offset;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::json;
use tricorn_client::{Change, Clock, Deletion, Informer, Key, Next, Objects, RequestError};
use tricorn_pki::LegacyClaims;

use super::{account_key, belongs_to, lists, token_secrets};
use crate::framework::{Builder, Context, ControllerError};

const CHECK_INTERVAL: Duration = Duration::from_hours(24);
const UNUSED_PERIOD: Duration = Duration::from_hours(365 * 24);
/// The ConfigMap in `kube-system` in which the API server records since when it labels the tokens that are used.
const TRACKING: &str = "kube-apiserver-legacy-service-account-token-tracking";

struct Controller {
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    /// Lists pods, which the cleaner's own role does not allow.
    manager: Objects,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "legacy_service_account_token_cleaner");
    let this = Controller {
        secrets: token_secrets(&context),
        accounts: builder.reads(),
        manager: context.objects_of_manager(),
        objects: context.objects(),
        clock: context.clock.clone(),
    };
    // Not on updates: a user who removes the label that invalidates a token needs time to use it.
    builder.on_change(&this.secrets, |change, queue| {
        if let Change::Added(secret) = change {
            queue.add(Key::of(secret.as_ref()));
        }
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(secret) = self.secrets.get(&key) else { return Ok(Next::Done) };
        let (today, cutoff) = (date(self.clock.now()), date(self.clock.now() - UNUSED_PERIOD));
        if is_unused_since(&secret, cutoff)
            && self.is_generated(&secret)
            && self.was_tracked(cutoff).await?
            && !self.is_mounted(&key).await?
        {
            match label_date(&secret, LegacyClaims::INVALID_SINCE_LABEL) {
                None => {
                    let labels = json!({LegacyClaims::INVALID_SINCE_LABEL: today.to_string()});
                    let patch = json!({"metadata": {"resourceVersion": secret.resource_version(), "labels": labels}});
                    self.objects.merge::<Secret>(key.namespace(), &key.name, patch).await?;
                    tracing::info!(secret = %key, "invalidated a service account token that was unused for a year");
                }
                Some(since) if since < cutoff => {
                    let deletion = Deletion { resource_version: secret.resource_version(), ..Deletion::default() };
                    self.objects.delete::<Secret>(key.namespace(), &key.name, &deletion).await?;
                    tracing::info!(secret = %key, "deleted a service account token that was invalid for a year");
                }
                Some(_) => {}
            }
        }
        Ok(Next::After(CHECK_INTERVAL))
    }

    fn is_generated(&self, secret: &Secret) -> bool {
        self.accounts.get(&account_key(secret)).is_some_and(|account| belongs_to(secret, &account) && lists(&account, &secret.name_any()))
    }

    /// Asks the API server, because cached pods lack the fields that name Secrets.
    async fn is_mounted(&self, secret: &Key) -> Result<bool, RequestError> {
        let pods = self.manager.list::<Pod>(secret.namespace(), &ListParams::default()).await?;
        Ok(pods.iter().any(|pod| tricorn_authz::pod_secret_names(&json!(pod)).any(|name| name == secret.name)))
    }

    /// Whether every use since `cutoff` has left a label.
    async fn was_tracked(&self, cutoff: Date) -> Result<bool, RequestError> {
        let tracking = self.objects.get::<ConfigMap>(Some("kube-system"), TRACKING).await?;
        Ok(tracking.and_then(|map| map.data?.get("since")?.parse::<Date>().ok()).is_some_and(|since| since < cutoff))
    }
}

/// Whether the token was created and last used before `cutoff`. An unreadable label counts as a recent use.
fn is_unused_since(secret: &Secret, cutoff: Date) -> bool {
    let was_used = secret.labels().contains_key(LegacyClaims::LAST_USED_LABEL);
    secret.metadata.deletion_timestamp.is_none()
        && secret.creation_timestamp().is_some_and(|created| date(created.0) < cutoff)
        && (!was_used || label_date(secret, LegacyClaims::LAST_USED_LABEL).is_some_and(|used| used < cutoff))
}

fn label_date(secret: &Secret, label: &str) -> Option<Date> {
    secret.labels().get(label)?.parse().ok()
}

fn date(time: Timestamp) -> Date {
    Offset::UTC.to_datetime(time).date()
}
