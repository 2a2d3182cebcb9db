//! Encryption at rest: the storage transformer. An object is encrypted before it is proposed, so the Raft log, the database and snapshots never
//! hold its plaintext. Watch caches hold objects decrypted.

mod cipher;
mod config;
mod kms;

use crate::keys::StoredResource;
use arc_swap::ArcSwap;
use bytes::Bytes;
use cipher::Cipher;
use config::Pattern;
use kms::Kms;
use sha2::{Digest, Sha256};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tricorn_meta::Status;

/// The prefix of every encrypted value.
const ENCRYPTED_PREFIX: &str = "k8s:enc:";
const TOO_LONG: &str = "the value is too long for the cipher";
const WRONG_KEY: &str = "the value is corrupt, or the configured key of that name differs from the one that encrypted it";
const STORED_AS_PROTOBUF: &str = "the value is protobuf: have kube-apiserver rewrite it with --storage-media-type=application/json";

/// The storage transformer: which resources are encrypted with which keys. The default encrypts nothing. Clones share all state.
#[derive(Clone, Default)]
pub struct Encryption {
    rules: Arc<ArcSwap<Vec<Rule>>>,
    cluster_key: Arc<OnceLock<Provider>>,
    reconfigured: watch::Sender<()>,
}

/// The name of a cluster's own key in the values that it encrypts. It is derived from the key, so two different keys never share it.
pub fn cluster_key_name(key: &[u8; 32]) -> String {
    Sha256::digest(key).iter().take(6).fold("tricorn-".to_owned(), |name, byte| format!("{name}{byte:02x}"))
}

struct Rule {
    patterns: Vec<Pattern>,
    /// The first provider encrypts; all of them decrypt.
    providers: Vec<Provider>,
}

impl Rule {
    fn covers(&self, group: &str, plural: &str) -> bool {
        self.patterns.iter().any(|pattern| pattern.covers(group, plural))
    }
}

#[derive(Clone)]
enum Provider {
    Identity,
    Key { prefix: String, cipher: Arc<dyn Cipher> },
    Kms { prefix: String, kms: Arc<Kms> },
}

impl Provider {
    fn prefix(&self) -> &str {
        match self {
            Self::Identity => "",
            Self::Key { prefix, .. } | Self::Kms { prefix, .. } => prefix,
        }
    }

    /// Returns the value without this provider's prefix, or `None` if another provider wrote it.
    fn strip_prefix(&self, stored: &Bytes) -> Option<Bytes> {
        let matches = if let Self::Identity = self { !is_encrypted(stored) } else { stored.starts_with(self.prefix().as_bytes()) };
        matches.then(|| stored.slice(self.prefix().len()..))
    }
}

fn is_encrypted(stored: &[u8]) -> bool {
    stored.starts_with(ENCRYPTED_PREFIX.as_bytes())
}

fn providers<'a>(rules: &'a [Rule], resource: &StoredResource) -> &'a [Provider] {
    // Both API groups serve the same Event objects.
    let group = if &*resource.group == "events.k8s.io" { "" } else { &resource.group };
    rules
        .iter()
        .find(|rule| !resource.is_internal && rule.covers(group, &resource.plural))
        .map_or(&[Provider::Identity], |rule| &rule.providers)
}

fn plugins(rules: &[Rule]) -> impl Iterator<Item = &Kms> {
    let all = rules.iter().flat_map(|rule| &rule.providers);
    all.filter_map(|provider| if let Provider::Kms { kms, .. } = provider { Some(kms.as_ref()) } else { None })
}

async fn probe(rules: &[Rule]) {
    futures::future::join_all(plugins(rules).map(Kms::probe)).await;
}

fn is_healthy(rules: &[Rule]) -> bool {
    plugins(rules).all(Kms::is_healthy)
}

impl Encryption {
    /// Parses an `EncryptionConfiguration` and puts it into effect.
    ///
    /// # Errors
    /// If the configuration is invalid, or names an unhealthy KMS plugin. The previous configuration then stays in effect. The first
    /// configuration may name an unhealthy plugin, so that a server can start before its plugin.
    pub async fn configure(&self, text: &str) -> Result<(), String> {
        let rules = config::parse(text)?;
        probe(&rules).await;
        if self.is_configured() && !is_healthy(&rules) {
            return Err("a KMS plugin of the new configuration is unhealthy".to_owned());
        }
        self.rules.store(Arc::new(rules));
        self.reconfigured.send_replace(());
        Ok(())
    }

    /// Sets the cluster's own key, once, before the first object is read. It always decrypts Secrets, and it encrypts them unless the
    /// configuration puts another key first. So no Secret is stored in plain text, whatever configuration is added or removed.
    pub fn set_cluster_key(&self, key: &[u8; 32]) {
        // Unlike AES-GCM with random nonces, secretbox does not limit the number of writes with one key.
        if let Some(cipher) = cipher::secretbox(key) {
            let prefix = format!("{ENCRYPTED_PREFIX}secretbox:v1:{}:", cluster_key_name(key));
            self.cluster_key.get_or_init(|| Provider::Key { prefix, cipher });
        }
    }

    fn cluster_key(&self, resource: &StoredResource) -> Option<&Provider> {
        self.cluster_key.get().filter(|_| !resource.is_internal && resource.group.is_empty() && &*resource.plural == "secrets")
    }

    /// The provider with which the resource is written.
    fn writer<'a>(&'a self, rules: &'a [Rule], resource: &StoredResource) -> Option<&'a Provider> {
        match providers(rules, resource).first() {
            identity @ (None | Some(Provider::Identity)) => self.cluster_key(resource).or(identity),
            first => first,
        }
    }

    /// Polls the status of each KMS plugin that is due. Call this about once a second.
    pub async fn probe(&self) {
        probe(&self.rules.load_full()).await;
    }

    /// Whether all KMS plugins were healthy when last polled, or `None` if there are none.
    pub fn kms_health(&self) -> Option<bool> {
        let rules = self.rules.load();
        plugins(&rules).next().map(|_| is_healthy(&rules))
    }

    /// Whether a configuration is loaded.
    fn is_configured(&self) -> bool {
        !self.rules.load().is_empty()
    }

    /// Whether the resource has any provider other than `identity`.
    pub(crate) fn applies_to(&self, resource: &StoredResource) -> bool {
        self.cluster_key(resource).is_some() || !matches!(providers(&self.rules.load(), resource), [Provider::Identity])
    }

    /// Subscribes to configuration changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.reconfigured.subscribe()
    }

    /// Transforms plaintext into the value to store at `key`.
    pub(crate) fn encrypt(&self, resource: &StoredResource, key: &[u8], plaintext: Bytes) -> Result<Bytes, Status> {
        let rules = self.rules.load();
        let (prefix, ciphertext) = match self.writer(&rules, resource) {
            None | Some(Provider::Identity) => return Ok(plaintext),
            Some(Provider::Key { prefix, cipher }) => (prefix, cipher.encrypt(key, &plaintext).ok_or_else(|| TOO_LONG.to_owned())),
            Some(Provider::Kms { prefix, kms }) => (prefix, kms.encrypt(key, &plaintext)),
        };
        let ciphertext = ciphertext.map_err(|why| Status::internal(format_args!("encrypt {}: {why}", String::from_utf8_lossy(key))))?;
        Ok([prefix.as_bytes(), &ciphertext].concat().into())
    }

    /// Transforms the value `stored` at `key` into plaintext.
    ///
    /// # Errors
    /// If no provider of the resource can decrypt the value. The message names the missing key.
    pub async fn decrypt(&self, resource: &StoredResource, key: &[u8], stored: &Bytes) -> Result<Bytes, Status> {
        let found = self
            .cluster_key(resource)
            .into_iter()
            .chain(providers(&self.rules.load(), resource))
            .find_map(|provider| Some((provider.strip_prefix(stored)?, provider.clone())));
        let decrypted = match found {
            Some((plaintext, Provider::Identity)) => return Ok(plaintext),
            Some((ciphertext, Provider::Key { cipher, .. })) => cipher.decrypt(key, &ciphertext).ok_or_else(|| WRONG_KEY.to_owned()),
            Some((ciphertext, Provider::Kms { kms, .. })) => kms.decrypt(key, ciphertext).await,
            None => Err(no_provider_error(stored)),
        };
        // AES-CBC is not authenticated: about one wrong key in a few hundred yields valid padding. So check that the result looks like JSON.
        let is_object = |plaintext: &[u8]| plaintext.starts_with(b"{") && std::str::from_utf8(plaintext).is_ok();
        let decrypted = decrypted.and_then(|plaintext| match plaintext {
            plaintext if is_object(&plaintext) => Ok(plaintext.into()),
            plaintext if plaintext.starts_with(b"k8s\0") => Err(STORED_AS_PROTOBUF.to_owned()),
            _ => Err(WRONG_KEY.to_owned()),
        });
        decrypted.map_err(|why| Status::internal(format_args!("decrypt {}: {why}", String::from_utf8_lossy(key))))
    }

    /// Whether a value was written with the provider and key that would be used now.
    pub(crate) fn is_current(&self, resource: &StoredResource, stored: &Bytes) -> bool {
        self.writer(&self.rules.load(), resource).is_some_and(|first| match (first, first.strip_prefix(stored)) {
            (Provider::Kms { kms, .. }, Some(ciphertext)) => kms.is_current(ciphertext),
            (_, part) => part.is_some(),
        })
    }
}

/// The error for a value that no configured provider matches, with the remedy.
fn no_provider_error(stored: &[u8]) -> String {
    let remedy = "to its resource's providers in this server's --encryption-provider-config";
    if !is_encrypted(stored) {
        return format!("the value is not encrypted: add `identity: {{}}` {remedy}");
    }
    let head = String::from_utf8_lossy(&stored[ENCRYPTED_PREFIX.len()..stored.len().min(256)]);
    let mut parts = head.split(':');
    let (provider, name) = (parts.next().unwrap_or_default(), parts.nth(1).unwrap_or_default());
    format!("the value is encrypted by {provider:?} with the key {name:?}: add that key {remedy}")
}

#[cfg(test)]
mod tests;
