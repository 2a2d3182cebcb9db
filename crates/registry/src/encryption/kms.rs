//! The client of a KMS v2 plugin. The KMS encrypts only seeds: a server makes a new one at each start and each rotation of the KMS key. So a
//! write never waits for the KMS, and a read waits only for a seed that is not cached yet.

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

/// How often a healthy plugin is polled for its key id.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A seed is used for writes for this long after the plugin last confirmed its key id.
const SEED_VALIDITY: Duration = Duration::from_secs(180);
/// The most decrypted seeds that are cached.
const MAX_CACHED_SEEDS: usize = 10_000;
/// The size limit for what a plugin adds to every value: its key id, the encrypted seed and annotations.
const MAX_ENVELOPE_BYTES: usize = 34 << 10;

/// One KMS plugin.
pub(super) struct Kms {
    name: String,
    client: KeyManagementServiceClient<Channel>,
    timeout: Duration,
    state: Mutex<ProbeState>,
    /// The ciphers of decrypted seeds, by [`seed_cache_key`].
    seeds: Mutex<HashMap<Vec<u8>, Arc<dyn Cipher>>>,
}

#[derive(Default)]
struct ProbeState {
    /// The seed for writes, and when the plugin last confirmed its key id.
    current: Option<(Arc<Seed>, Instant)>,
    /// The error of the last probe, if it failed.
    last_error: Option<String>,
}

struct Seed {
    /// The envelope of a stored value, without the data.
    envelope: EncryptedObject,
    cipher: Arc<dyn Cipher>,
}

impl Kms {
    /// Connects lazily. A path that starts with `/@` names an abstract socket.
    pub(super) fn new(name: &str, socket: &str, timeout: Duration) -> Result<Self, String> {
        let socket = socket.strip_prefix("/@").map_or_else(|| socket.to_owned(), |name| format!("\0{name}"));
        let channel = Endpoint::from_shared(format!("unix://{socket}")).map_err(|error| error.to_string())?.connect_lazy();
        let client = KeyManagementServiceClient::new(channel);
        Ok(Self { name: name.to_owned(), client, timeout, state: Mutex::default(), seeds: Mutex::default() })
    }

    async fn call<T>(&self, method: &str, call: impl Future<Output = tonic::Result<tonic::Response<T>>>) -> Result<T, String> {
        match tokio::time::timeout(self.timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(error)) => Err(self.failed(method, error.message())),
            Err(_) => Err(self.failed(method, &format!("no response within {} ms", self.timeout.as_millis()))),
        }
    }

    fn failed(&self, method: &str, why: &str) -> String {
        format!("the {method} call to the KMS plugin {:?} failed: {why}", self.name)
    }

    /// Polls the plugin's status if that is due, and generates a new seed if the key id has changed.
    pub(super) async fn probe(&self) {
        let known = self.state.lock().current.clone();
        if self.is_healthy() && known.as_ref().is_some_and(|(_, confirmed)| confirmed.elapsed() < PROBE_INTERVAL) {
            return;
        }
        let seed = self.current_seed(known.map(|(seed, _)| seed)).await;
        let mut state = self.state.lock();
        match seed {
            Ok(seed) => {
                if state.last_error.is_some() {
                    tracing::info!(plugin = self.name, "the KMS plugin is healthy again");
                }
                *state = ProbeState { current: Some((seed, Instant::now())), last_error: None };
            }
            Err(why) => {
                if state.last_error.as_ref() != Some(&why) {
                    tracing::warn!(plugin = self.name, error = %why, "the KMS plugin is unhealthy");
                }
                state.last_error = Some(why);
            }
        }
    }

    async fn current_seed(&self, known: Option<Arc<Seed>>) -> Result<Arc<Seed>, String> {
        let status = self.call("Status", self.client.clone().status(StatusRequest {})).await?;
        if status.healthz != "ok" || !matches!(status.version.as_str(), "v2" | "v2beta1") || status.key_id.is_empty() {
            let got = format!("version {:?}, healthz {:?} and key id {:?}", status.version, status.healthz, status.key_id);
            return Err(self.failed("Status", &format!("expected version v2, healthz ok and a key id, got {got}")));
        }
        if let Some(known) = known.filter(|known| known.envelope.key_id == status.key_id) {
            return Ok(known);
        }
        let seed = Bytes::from(cipher::random(SEED_BYTES));
        let cipher = cipher::seeded(&seed).ok_or("the seed is too short")?;
        let request = EncryptRequest { plaintext: seed, uid: uuid::Uuid::new_v4().to_string() };
        let response = self.call("Encrypt", self.client.clone().encrypt(request)).await?;
        if response.key_id != status.key_id || response.ciphertext.is_empty() || response.encoded_len() > MAX_ENVELOPE_BYTES {
            return Err(self.failed("Encrypt", "the response is empty, too long, or has a different key id than Status reported"));
        }
        let envelope = EncryptedObject {
            encrypted_data: Bytes::new(),
            key_id: response.key_id,
            encrypted_dek_source: response.ciphertext,
            annotations: response.annotations,
            encrypted_dek_source_type: EncryptedDekSourceType::HkdfSha256XnonceAesGcmSeed.into(),
        };
        self.seeds.lock().insert(seed_cache_key(&envelope), cipher.clone());
        tracing::info!(plugin = self.name, key = envelope.key_id, "values are encrypted with a new seed");
        Ok(Arc::new(Seed { envelope, cipher }))
    }

    /// Whether the last probe succeeded.
    pub(super) fn is_healthy(&self) -> bool {
        self.state.lock().last_error.is_none()
    }

    fn seed(&self) -> Result<Arc<Seed>, String> {
        let state = self.state.lock();
        let seed = state.current.as_ref().filter(|(_, confirmed)| confirmed.elapsed() < SEED_VALIDITY).map(|(seed, _)| seed.clone());
        seed.ok_or_else(|| state.last_error.clone().unwrap_or_else(|| self.failed("Status", "no recent response")))
    }

    pub(super) fn encrypt(&self, store_key: &[u8], plaintext: &[u8]) -> Result<Vec<u8>, String> {
        let seed = self.seed()?;
        let encrypted_data = seed.cipher.encrypt(store_key, plaintext).ok_or(super::TOO_LONG)?.into();
        Ok(EncryptedObject { encrypted_data, ..seed.envelope.clone() }.encode_to_vec())
    }

    pub(super) fn decrypt<'a>(&'a self, store_key: &'a [u8], ciphertext: Bytes) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        Box::pin(async move {
            let object = EncryptedObject::decode(ciphertext).map_err(|error| error.to_string())?;
            let cipher = self.cipher_of(&object).await?;
            Ok(cipher.decrypt(store_key, &object.encrypted_data).ok_or(super::WRONG_KEY)?)
        })
    }

    /// Whether a value is encrypted under the current KMS key.
    pub(super) fn is_current(&self, ciphertext: Bytes) -> bool {
        self.seed().is_ok_and(|seed| EncryptedObject::decode(ciphertext).is_ok_and(|object| object.key_id == seed.envelope.key_id))
    }

    async fn cipher_of(&self, object: &EncryptedObject) -> Result<Arc<dyn Cipher>, String> {
        let seed_cache_key = seed_cache_key(object);
        if let Some(known) = self.seeds.lock().get(&seed_cache_key) {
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
        let cipher = cipher.ok_or_else(|| self.failed("Decrypt", "the response is not a valid key or seed"))?;
        let mut seeds = self.seeds.lock();
        if seeds.len() >= MAX_CACHED_SEEDS {
            seeds.clear();
        }
        seeds.insert(seed_cache_key, cipher.clone());
        Ok(cipher)
    }
}

/// Identifies a seed by everything in its `Decrypt` request, and by the type that says how the response is used.
fn seed_cache_key(object: &EncryptedObject) -> Vec<u8> {
    let mut annotations: Vec<_> = object.annotations.iter().collect();
    annotations.sort();
    let mut seed_cache_key = object.encrypted_dek_source_type.to_be_bytes().to_vec();
    let annotations = annotations.into_iter().flat_map(|(name, value)| [name.as_bytes(), value]);
    for part in [object.key_id.as_bytes(), &object.encrypted_dek_source].into_iter().chain(annotations) {
        seed_cache_key.extend(part.len().to_be_bytes());
        seed_cache_key.extend(part);
    }
    seed_cache_key
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn without_its_plugin_a_seed_encrypts_for_three_minutes_and_decrypts_forever() {
        let kms = Kms::new("vault", "/no/such/socket", Duration::from_secs(1)).unwrap();
        let (envelope, cipher, confirmed) = (EncryptedObject::default(), cipher::seeded(&[7; SEED_BYTES]).unwrap(), Instant::now());
        kms.seeds.lock().insert(seed_cache_key(&envelope), cipher.clone());
        kms.state.lock().current = Some((Arc::new(Seed { envelope, cipher }), confirmed));

        tokio::time::sleep_until(confirmed + Duration::from_secs(178)).await;
        kms.probe().await;
        assert!(!kms.is_healthy());
        let ciphertext = kms.encrypt(b"key", b"secret").unwrap();

        tokio::time::sleep_until(confirmed + Duration::from_secs(180)).await;
        assert!(kms.encrypt(b"key", b"secret").unwrap_err().starts_with("the Status call to the KMS plugin \"vault\" failed"));
        assert_eq!(kms.decrypt(b"key", ciphertext.into()).await.unwrap(), b"secret");
    }
}
