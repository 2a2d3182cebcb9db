//! A key management service behind its plug-in, in version 2 of Kubernetes' interface. The service encrypts nothing but seeds, one for each start of a
//! server and each of its own keys: a write never waits for it, and a read only for a seed that it has not seen.

use super::cipher::{self, Cipher, SEED_BYTES};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tricorn_proto::kms::key_management_service_client::KeyManagementServiceClient;
use tricorn_proto::kms::{DecryptRequest, EncryptRequest, EncryptedDekSourceType, EncryptedObject, StatusRequest};

/// How often a plug-in that works is asked for its key.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Values are written for so long after the plug-in has last said that their key is the current one.
const GRACE: Duration = Duration::from_secs(180);
/// So many opened seeds are kept.
const MOST_SEEDS: usize = 10_000;
/// What a plug-in has stored with every value: its key's name, the seed, and annotations.
const MOST_ENVELOPE_BYTES: usize = 34 << 10;

/// One plug-in.
pub(super) struct Kms {
    name: String,
    client: KeyManagementServiceClient<Channel>,
    timeout: Duration,
    state: Mutex<State>,
    /// By their envelopes.
    seeds: Mutex<HashMap<Vec<u8>, Arc<dyn Cipher>>>,
}

#[derive(Default)]
struct State {
    /// What values are sealed with, and when the plug-in last confirmed it.
    current: Option<(Arc<Seed>, Instant)>,
    /// What was wrong when it was last asked.
    trouble: Option<String>,
}

struct Seed {
    /// A stored value without its data.
    envelope: EncryptedObject,
    cipher: Arc<dyn Cipher>,
}

impl Kms {
    /// Nothing is connected to yet. A socket whose name begins with `/@` is an abstract one.
    pub(super) fn new(name: &str, socket: &str, timeout: Duration) -> Result<Self, String> {
        let socket = socket.strip_prefix("/@").map_or_else(|| socket.to_owned(), |name| format!("\0{name}"));
        let channel = Endpoint::from_shared(format!("unix://{socket}")).map_err(|error| error.to_string())?.connect_lazy();
        let client = KeyManagementServiceClient::new(channel);
        Ok(Self { name: name.to_owned(), client, timeout, state: Mutex::default(), seeds: Mutex::default() })
    }

    async fn call<T>(&self, what: &str, call: impl Future<Output = tonic::Result<tonic::Response<T>>>) -> Result<T, String> {
        match tokio::time::timeout(self.timeout, call).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(error)) => Err(self.failed(what, error.message())),
            Err(_) => Err(self.failed(what, &format!("no answer within {:?}", self.timeout))),
        }
    }

    fn failed(&self, what: &str, why: &str) -> String {
        format!("{what} of the KMS plug-in {:?} failed: {why}", self.name)
    }

    /// Asks the plug-in for its key if that is due, and makes a new seed if it is another.
    pub(super) async fn probe(&self) {
        let known = self.state.lock().current.clone();
        if self.is_healthy() && known.as_ref().is_some_and(|(_, confirmed)| confirmed.elapsed() < PROBE_INTERVAL) {
            return;
        }
        let seed = self.current_seed(known.map(|(seed, _)| seed)).await;
        let mut state = self.state.lock();
        match seed {
            Ok(seed) => *state = State { current: Some((seed, Instant::now())), trouble: None },
            Err(why) => {
                if state.trouble.as_ref() != Some(&why) {
                    tracing::warn!("{why}");
                }
                state.trouble = Some(why);
            }
        }
    }

    async fn current_seed(&self, known: Option<Arc<Seed>>) -> Result<Arc<Seed>, String> {
        let status = self.call("Status", self.client.clone().status(StatusRequest {})).await?;
        if status.healthz != "ok" || !matches!(status.version.as_str(), "v2" | "v2beta1") || status.key_id.is_empty() {
            return Err(self.failed("Status", &format!("want version v2, healthz ok and a key, got {status:?}")));
        }
        if let Some(known) = known.filter(|known| known.envelope.key_id == status.key_id) {
            return Ok(known);
        }
        let seed = Bytes::from(cipher::random(SEED_BYTES));
        let cipher = cipher::seeded(&seed).ok_or("a seed is too short")?;
        let request = EncryptRequest { plaintext: seed, uid: uuid::Uuid::new_v4().to_string() };
        let answer = self.call("Encrypt", self.client.clone().encrypt(request)).await?;
        if answer.key_id != status.key_id || answer.ciphertext.is_empty() || answer.encoded_len() > MOST_ENVELOPE_BYTES {
            return Err(self.failed("Encrypt", "its answer is empty, too long, or of another key than its status"));
        }
        let envelope = EncryptedObject {
            encrypted_data: Bytes::new(),
            key_id: answer.key_id,
            encrypted_dek_source: answer.ciphertext,
            annotations: answer.annotations,
            encrypted_dek_source_type: EncryptedDekSourceType::HkdfSha256XnonceAesGcmSeed.into(),
        };
        self.seeds.lock().insert(identity(&envelope), cipher.clone());
        tracing::info!(plugin = self.name, key = envelope.key_id, "values are encrypted with a new seed");
        Ok(Arc::new(Seed { envelope, cipher }))
    }

    /// Whether the plug-in worked when it was last asked.
    pub(super) fn is_healthy(&self) -> bool {
        self.state.lock().trouble.is_none()
    }

    fn seed(&self) -> Result<Arc<Seed>, String> {
        let state = self.state.lock();
        let seed = state.current.as_ref().filter(|(_, confirmed)| confirmed.elapsed() < GRACE).map(|(seed, _)| seed.clone());
        seed.ok_or_else(|| state.trouble.clone().unwrap_or_else(|| self.failed("Status", "it has not answered for long")))
    }

    pub(super) fn seal(&self, place: &[u8], plain: &[u8]) -> Result<Vec<u8>, String> {
        let seed = self.seed()?;
        let encrypted_data = seed.cipher.seal(place, plain).ok_or(super::TOO_LONG)?.into();
        Ok(EncryptedObject { encrypted_data, ..seed.envelope.clone() }.encode_to_vec())
    }

    pub(super) fn open<'a>(&'a self, place: &'a [u8], sealed: Bytes) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        Box::pin(async move {
            let object = EncryptedObject::decode(sealed).map_err(|error| error.to_string())?;
            let cipher = self.cipher_of(&object).await?;
            Ok(cipher.open(place, &object.encrypted_data).ok_or(super::WRONG_KEY)?)
        })
    }

    /// Whether a value is under the key that the service uses now.
    pub(super) fn is_current(&self, sealed: Bytes) -> bool {
        self.seed().is_ok_and(|seed| EncryptedObject::decode(sealed).is_ok_and(|object| object.key_id == seed.envelope.key_id))
    }

    async fn cipher_of(&self, object: &EncryptedObject) -> Result<Arc<dyn Cipher>, String> {
        let identity = identity(object);
        if let Some(known) = self.seeds.lock().get(&identity) {
            return Ok(known.clone());
        }
        let request = DecryptRequest {
            ciphertext: object.encrypted_dek_source.clone(),
            uid: uuid::Uuid::new_v4().to_string(),
            key_id: object.key_id.clone(),
            annotations: object.annotations.clone(),
        };
        let source = self.call("Decrypt", self.client.clone().decrypt(request)).await?.plaintext;
        let cipher = match object.encrypted_dek_source_type() {
            EncryptedDekSourceType::AesGcmKey => cipher::aes_gcm(&source),
            EncryptedDekSourceType::HkdfSha256XnonceAesGcmSeed => cipher::seeded(&source),
        };
        let cipher = cipher.ok_or_else(|| self.failed("Decrypt", "its answer is no key"))?;
        let mut seeds = self.seeds.lock();
        if seeds.len() >= MOST_SEEDS {
            seeds.clear();
        }
        seeds.insert(identity, cipher.clone());
        Ok(cipher)
    }
}

/// All that the plug-in is shown of a value, and what is made of its answer.
fn identity(object: &EncryptedObject) -> Vec<u8> {
    let mut annotations: Vec<_> = object.annotations.iter().collect();
    annotations.sort();
    let mut identity = object.encrypted_dek_source_type.to_be_bytes().to_vec();
    let annotations = annotations.into_iter().flat_map(|(name, value)| [name.as_bytes(), value]);
    for part in [object.key_id.as_bytes(), &object.encrypted_dek_source].into_iter().chain(annotations) {
        identity.extend(part.len().to_be_bytes());
        identity.extend(part);
    }
    identity
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn without_its_plug_in_a_seed_seals_for_three_minutes_and_opens_for_ever() {
        let kms = Kms::new("vault", "/no/such/socket", Duration::from_secs(1)).unwrap();
        let (envelope, cipher, confirmed) = (EncryptedObject::default(), cipher::seeded(&[7; SEED_BYTES]).unwrap(), Instant::now());
        kms.seeds.lock().insert(identity(&envelope), cipher.clone());
        kms.state.lock().current = Some((Arc::new(Seed { envelope, cipher }), confirmed));

        tokio::time::sleep_until(confirmed + Duration::from_secs(178)).await;
        kms.probe().await;
        assert!(!kms.is_healthy());
        let sealed = kms.seal(b"place", b"secret").unwrap();

        tokio::time::sleep_until(confirmed + Duration::from_secs(180)).await;
        assert!(kms.seal(b"place", b"secret").unwrap_err().starts_with("Status of the KMS plug-in \"vault\" failed"));
        assert_eq!(kms.open(b"place", sealed.into()).await.unwrap(), b"secret");
    }
}
