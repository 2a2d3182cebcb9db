//! Secrets of the type `kubernetes.io/service-account-token`: fills in their token, and deletes them with their service account.

pub(super) mod cleaner;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::ResourceExt;
use tricorn_client::{Change, Deletion, Informer, Key, Next, Objects, RequestError};
use tricorn_pki::{LegacyClaims, Reference, sha256_hex, token_key_id};

use crate::Config;
use crate::framework::{Builder, Context, ControllerError};

const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Item {
    secret: Key,
    /// The service account that the Secret named when it was queued. It may still list the Secret after that is deleted.
    account: Key,
}

impl Item {
    fn of(secret: &Secret) -> Self {
        Self { secret: Key::of(secret), account: account_key(secret) }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.secret.fmt(f)
    }
}

struct Controller {
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    config: Arc<Config>,
    objects: Objects,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "serviceaccount_tokens_secret");
    let this = Controller {
        secrets: token_secrets(&context),
        accounts: builder.reads(),
        config: context.config.clone(),
        objects: context.objects_of_manager(),
    };
    builder.on_change(&this.secrets, |change, queue| queue.add(Item::of(change.latest())));
    let by_account = this.secrets.index(|secret| vec![account_key(secret).to_string()]);
    builder.on_change(&this.accounts, move |change, queue| {
        if !matches!(change, Change::Added(_)) {
            by_account.get(&Key::of(change.latest().as_ref()).to_string()).iter().for_each(|secret| queue.add(Item::of(secret)));
        }
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, item: Item) -> Result<Next, RequestError> {
        let Some(secret) = self.secrets.get(&item.secret) else { return self.unlist(&item).await.map(|()| Next::Done) };
        let Some(account) = self.account_of(&secret).await? else {
            let deletion = Deletion { resource_version: secret.resource_version(), ..Deletion::default() };
            return self.objects.delete::<Secret>(item.secret.namespace(), &item.secret.name, &deletion).await.map(|()| Next::Done);
        };
        match filled(&secret, &account, &self.config) {
            Ok(Some(filled)) => drop(self.objects.update(&filled).await?),
            Ok(None) => {}
            Err(error) => tracing::error!(secret = %item, %error, "failed to sign a service account token"),
        }
        Ok(Next::Done)
    }

    /// The Secret's service account. Only the API server may say that there is none, since the Secret is then deleted.
    async fn account_of(&self, secret: &Secret) -> Result<Option<Arc<ServiceAccount>>, RequestError> {
        let key = account_key(secret);
        match self.accounts.get(&key) {
            // A token made for a cached account that has since been replaced would be deleted with its Secret.
            Some(account) if secret.annotations().get(ACCOUNT_UID) == account.metadata.uid.as_ref() => Ok(Some(account)),
            // No account can have such a name, and it must not become part of a URL.
            _ if !tricorn_meta::names::dns1123_subdomain(&key.name).is_empty() => Ok(None),
            _ => Ok(self.objects.get(key.namespace(), &key.name).await?.filter(|account| belongs_to(secret, account)).map(Arc::new)),
        }
    }

    /// Removes a deleted Secret from its service account's `secrets`.
    async fn unlist(&self, item: &Item) -> Result<(), RequestError> {
        let Some(account) = self.accounts.get(&item.account).filter(|account| lists(account, &item.secret.name)) else { return Ok(()) };
        let mut account = account.as_ref().clone();
        account.secrets.get_or_insert_default().retain(|listed| listed.name.as_ref() != Some(&item.secret.name));
        self.objects.update(&account).await.map(drop)
    }
}

/// The Secret with its token, namespace and CA. `None` if it has them already, or cannot be changed.
fn filled(secret: &Secret, account: &ServiceAccount, config: &Config) -> Result<Option<Secret>, tricorn_pki::Error> {
    let (namespace, uid) = (secret.namespace().unwrap_or_default(), account.uid().unwrap_or_default());
    let old = secret.data.clone().unwrap_or_default();
    let is_missing = |key: &str| old.get(key).is_none_or(|value| value.0.is_empty());
    let mut data = old.clone();
    let mut set = |key: &str, value: &str| data.insert(key.to_owned(), ByteString(value.into()));
    if !config.root_ca_pem.is_empty() {
        set("ca.crt", &config.root_ca_pem);
    }
    if is_missing("namespace") {
        set("namespace", &namespace);
    }
    let token = old.get("token").map(|token| String::from_utf8_lossy(&token.0));
    let outdated = token.filter(|token| token_key_id(token).is_some_and(|id| config.former_token_keys.contains(&id)));
    if let Some(key) = config.service_account_key.as_ref().filter(|_| is_missing("token") || outdated.is_some()) {
        let account = Reference { name: account.name_any(), uid: uid.clone() };
        set("token", &key.sign(&LegacyClaims::new(&namespace, account, &secret.name_any()))?);
    }
    if data == old || secret.immutable == Some(true) {
        return Ok(None);
    }
    let mut secret = Secret { data: Some(data), ..secret.clone() };
    secret.annotations_mut().insert(ACCOUNT_UID.to_owned(), uid);
    if let Some(token) = outdated {
        secret.annotations_mut().insert(LegacyClaims::REPLACED_ANNOTATION.to_owned(), sha256_hex(token.as_bytes()));
    } else if is_missing("token") {
        // Removing the token from its Secret revokes it, and so the one before it too.
        secret.annotations_mut().remove(LegacyClaims::REPLACED_ANNOTATION);
    }
    Ok(Some(secret))
}

fn token_secrets(context: &Context) -> Informer<Secret> {
    context.informers.selected(format!("type={}", LegacyClaims::SECRET_TYPE))
}

fn account_key(secret: &Secret) -> Key {
    Key::new(secret.namespace().unwrap_or_default(), secret.annotations().get(ACCOUNT_NAME).cloned().unwrap_or_default())
}

/// Whether the Secret is for this account, and not for an earlier one of the same name.
fn belongs_to(secret: &Secret, account: &ServiceAccount) -> bool {
    secret.annotations().get(ACCOUNT_UID).is_none_or(|uid| uid.is_empty() || Some(uid) == account.metadata.uid.as_ref())
}

fn lists(account: &ServiceAccount, secret: &str) -> bool {
    account.secrets.iter().flatten().any(|listed| listed.name.as_deref() == Some(secret))
}
