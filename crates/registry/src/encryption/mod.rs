//! Encryption at rest. An object is sealed before it is proposed, so that neither the log nor the state nor a snapshot ever holds it in the clear;
//! caches hold it opened.

mod cipher;
mod config;
mod kms;

use crate::keys::StoredResource;
use arc_swap::ArcSwap;
use bytes::Bytes;
use cipher::Cipher;
use config::Pattern;
use kms::Kms;
use std::sync::Arc;
use tokio::sync::watch;
use tricorn_meta::Status;

/// What every encrypted value begins with.
const MARK: &str = "k8s:enc:";
const TOO_LONG: &str = "it is too long for the cipher";
const WRONG_KEY: &str = "it is damaged, or the key of its name is another than it was";
const IN_PROTOBUF: &str = "kube-apiserver has stored it in protobuf: have that write it again with --storage-media-type=application/json";

/// Which resources are encrypted with which keys; by default none. Clones share everything.
#[derive(Clone, Default)]
pub struct Encryption {
    rules: Arc<ArcSwap<Vec<Rule>>>,
    reconfigured: watch::Sender<()>,
}

struct Rule {
    patterns: Vec<Pattern>,
    /// The first one writes, all read.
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

    /// What stands behind the prefix, if the value is one of this provider's.
    fn part_of(&self, stored: &Bytes) -> Option<Bytes> {
        let is_mine = if let Self::Identity = self { !is_sealed(stored) } else { stored.starts_with(self.prefix().as_bytes()) };
        is_mine.then(|| stored.slice(self.prefix().len()..))
    }
}

fn is_sealed(stored: &[u8]) -> bool {
    stored.starts_with(MARK.as_bytes())
}

fn providers<'a>(rules: &'a [Rule], resource: &StoredResource) -> &'a [Provider] {
    // Both groups of events are the same objects.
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
    /// Goes by the text of an `EncryptionConfiguration` from now on.
    ///
    /// # Errors
    /// Which field is wrong, and why; or that a KMS plug-in does not work, unless this is the first configuration, with which a server may
    /// start before its plug-in. Nothing has changed then.
    pub async fn configure(&self, text: &str) -> Result<(), String> {
        let rules = config::read(text)?;
        probe(&rules).await;
        if self.is_on() && !is_healthy(&rules) {
            return Err("a KMS plug-in that it names does not work".to_owned());
        }
        self.rules.store(Arc::new(rules));
        self.reconfigured.send_replace(());
        Ok(())
    }

    /// Asks those KMS plug-ins for their keys that have not been asked for a while. To be called every second or so.
    pub async fn probe(&self) {
        probe(&self.rules.load_full()).await;
    }

    /// Whether all KMS plug-ins worked when they were last asked; `None`: there is none.
    pub fn kms_health(&self) -> Option<bool> {
        let rules = self.rules.load();
        plugins(&rules).next().map(|_| is_healthy(&rules))
    }

    /// Whether there is a configuration.
    fn is_on(&self) -> bool {
        !self.rules.load().is_empty()
    }

    /// Whether anything but plain text is read or written for a resource.
    pub(crate) fn concerns(&self, resource: &StoredResource) -> bool {
        !matches!(providers(&self.rules.load(), resource), [Provider::Identity])
    }

    /// Tells of each new configuration.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.reconfigured.subscribe()
    }

    /// What is stored at `key` for this text.
    pub(crate) fn seal(&self, resource: &StoredResource, key: &[u8], plain: Bytes) -> Result<Bytes, Status> {
        let rules = self.rules.load();
        let (prefix, sealed) = match providers(&rules, resource).first() {
            None | Some(Provider::Identity) => return Ok(plain),
            Some(Provider::Key { prefix, cipher }) => (prefix, cipher.seal(key, &plain).ok_or_else(|| TOO_LONG.to_owned())),
            Some(Provider::Kms { prefix, kms }) => (prefix, kms.seal(key, &plain)),
        };
        let sealed = sealed.map_err(|why| Status::internal(format_args!("encrypt {}: {why}", String::from_utf8_lossy(key))))?;
        Ok([prefix.as_bytes(), &sealed].concat().into())
    }

    /// The text that is stored as `stored` at `key`.
    ///
    /// # Errors
    /// When no provider of the resource opens it. The message names the key that is missing.
    pub async fn open(&self, resource: &StoredResource, key: &[u8], stored: &Bytes) -> Result<Bytes, Status> {
        let found = providers(&self.rules.load(), resource).iter().find_map(|provider| Some((provider.part_of(stored)?, provider.clone())));
        let opened = match found {
            Some((plain, Provider::Identity)) => return Ok(plain),
            Some((sealed, Provider::Key { cipher, .. })) => cipher.open(key, &sealed).ok_or_else(|| WRONG_KEY.to_owned()),
            Some((sealed, Provider::Kms { kms, .. })) => kms.open(key, sealed).await,
            None => Err(missing(stored)),
        };
        // AES-CBC takes one wrong key of some hundred for the right one.
        let is_object = |plain: &[u8]| plain.starts_with(b"{") && std::str::from_utf8(plain).is_ok();
        let opened = opened.and_then(|plain| match plain {
            plain if is_object(&plain) => Ok(plain.into()),
            plain if plain.starts_with(b"k8s\0") => Err(IN_PROTOBUF.to_owned()),
            _ => Err(WRONG_KEY.to_owned()),
        });
        opened.map_err(|why| Status::internal(format_args!("decrypt {}: {why}", String::from_utf8_lossy(key))))
    }

    /// Whether a value is stored as it would be stored now.
    pub(crate) fn is_current(&self, resource: &StoredResource, stored: &Bytes) -> bool {
        providers(&self.rules.load(), resource).first().is_some_and(|first| match (first, first.part_of(stored)) {
            (Provider::Kms { kms, .. }, Some(sealed)) => kms.is_current(sealed),
            (_, part) => part.is_some(),
        })
    }
}

/// What is to be done about a value that no provider is there for.
fn missing(stored: &[u8]) -> String {
    let remedy = "to its resource's providers in this server's --encryption-provider-config";
    if !is_sealed(stored) {
        return format!("it is not encrypted: add `identity: {{}}` {remedy}");
    }
    let head = String::from_utf8_lossy(&stored[MARK.len()..stored.len().min(256)]);
    let mut words = head.split(':');
    let (sort, name) = (words.next().unwrap_or_default(), words.nth(1).unwrap_or_default());
    format!("it is encrypted by {sort:?} with the key {name:?}: add that {remedy}")
}

#[cfg(test)]
mod tests;
