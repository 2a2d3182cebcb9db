//! Signs and verifies service account tokens (JWTs), and publishes the key set with which OIDC clients verify them.

use std::sync::{Arc, PoisonError, RwLock};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use rcgen::{KeyPair, PublicKeyData};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::Error;
use crate::authority::key_pair;

/// The allowed clock skew: a token is accepted this long before its `nbf`.
const LEEWAY_SECONDS: i64 = 60;
/// The issuer of the tokens that are kept in Secrets.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// Name and uid of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    /// metadata.name
    pub name: String,
    /// metadata.uid
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The claim `kubernetes.io`: the service account, and the objects to which the token is bound.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesClaims {
    /// Namespace of the service account, and of pod and secret.
    pub namespace: String,
    /// The node the pod runs on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
    /// The pod that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    /// The secret that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    /// The service account.
    pub serviceaccount: Reference,
    /// From this time (Unix seconds) on, use of the token causes a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// All claims of a service account token. Times are Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The audiences.
    pub aud: Vec<String>,
    /// Expiry time.
    pub exp: i64,
    /// Issued at.
    pub iat: i64,
    /// The issuer.
    pub iss: String,
    /// The token's own id.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub jti: String,
    /// The claims of Kubernetes.
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: KubernetesClaims,
    /// Not valid before.
    pub nbf: i64,
    /// `system:serviceaccount:NAMESPACE:NAME`
    pub sub: String,
}

/// The claims of a token that is kept in a Secret. It has no audience and does not expire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyClaims {
    iss: String,
    /// Namespace of the service account and the Secret.
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub namespace: String,
    /// The name of the Secret.
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub secret: String,
    /// The name of the service account.
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub account: String,
    /// Its UID.
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub account_uid: String,
    /// `system:serviceaccount:NAMESPACE:NAME`
    pub sub: String,
}

impl LegacyClaims {
    /// The type of the Secrets that hold such tokens.
    pub const SECRET_TYPE: &str = "kubernetes.io/service-account-token";
    /// The Secret's label with the date on which the token was last used.
    pub const LAST_USED_LABEL: &str = "kubernetes.io/legacy-token-last-used";
    /// The Secret's label with the date since which the token is refused, because it was unused for too long.
    pub const INVALID_SINCE_LABEL: &str = "kubernetes.io/legacy-token-invalid-since";
    /// The Secret's annotation with the SHA-256 of the token that a key rotation replaced. That token works until its key is dropped.
    pub const REPLACED_ANNOTATION: &str = "tricorn.dev/replaced-token-sha256";

    /// The claims for a token of `account` in the Secret called `secret`.
    pub fn new(namespace: &str, account: Reference, secret: &str) -> Self {
        Self {
            iss: LEGACY_ISSUER.to_owned(),
            sub: format!("system:serviceaccount:{namespace}:{}", account.name),
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: account.name,
            account_uid: account.uid,
        }
    }
}

/// Why a token is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Not a service account token, or from another issuer. Another authenticator may accept it.
    #[error("not a service account token of this cluster")]
    NotOurs,
    /// The signature or the format is invalid.
    #[error("invalid service account token: {0}")]
    Invalid(String),
    /// It has expired.
    #[error("service account token has expired")]
    Expired,
    /// Its `nbf` is in the future.
    #[error("service account token is not valid yet")]
    NotYetValid,
    /// None of its audiences is accepted here.
    #[error("token audiences {} is invalid for the target audiences {}", quoted(.found), quoted(.expected))]
    Audience {
        /// In the token.
        found: Vec<String>,
        /// Accepted here.
        expected: Vec<String>,
    },
}

/// Formats a list like Go's `%q`.
fn quoted(texts: &[String]) -> String {
    format!("[{}]", texts.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(" "))
}

/// The key that signs tokens (ECDSA P-256, ES256). It can be replaced at runtime, and its verifiers follow.
#[derive(Debug)]
pub struct ServiceAccountKey(Arc<SharedKeys>);

/// The signing key, and during a rotation a second key whose tokens are accepted too.
struct SharedKeys(RwLock<(Arc<Key>, Option<Arc<Key>>)>);

impl SharedKeys {
    fn signing(&self) -> Arc<Key> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    fn accepted(&self) -> impl Iterator<Item = Arc<Key>> + use<> {
        let (signing, other) = self.0.read().unwrap_or_else(PoisonError::into_inner).clone();
        std::iter::once(signing).chain(other)
    }
}

impl std::fmt::Debug for SharedKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.accepted().map(|key| key.id.clone())).finish()
    }
}

struct Key {
    pair: KeyPair,
    private: EncodingKey,
    public: DecodingKey,
    id: String,
}

impl ServiceAccountKey {
    /// Generates a new key.
    pub fn create() -> Result<Self, Error> {
        Ok(Self::from_pair(key_pair().map_err(|error| Error::create("service account key", error))?))
    }

    /// Loads a key from the output of [`Self::private_pem`].
    pub fn from_pem(private_pem: &str) -> Result<Self, Error> {
        let pair = KeyPair::from_pem(private_pem).map_err(|error| Error::read("service account key", error))?;
        if pair.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
            return Err(Error::read("service account key", "only ECDSA P-256 keys are supported"));
        }
        Ok(Self::from_pair(pair))
    }

    fn from_pair(pair: KeyPair) -> Self {
        let (private, public) = (EncodingKey::from_ec_der(pair.serialized_der()), DecodingKey::from_ec_der(pair.public_key_raw()));
        let id = URL_SAFE_NO_PAD.encode(Sha256::digest(pair.subject_public_key_info()));
        Self(Arc::new(SharedKeys(RwLock::new((Arc::new(Key { pair, private, public, id }), None)))))
    }

    /// Signs with the key of `signing` from now on. Verifiers accept only its tokens and those of `also_accepted`.
    pub fn replace(&self, signing: &Self, also_accepted: Option<&Self>) {
        let signing = signing.0.signing();
        let other = also_accepted.map(|other| other.0.signing()).filter(|other| other.id != signing.id);
        *self.0.0.write().unwrap_or_else(PoisonError::into_inner) = (signing, other);
    }

    /// The private key (PKCS#8 PEM).
    pub fn private_pem(&self) -> String {
        self.0.signing().pair.serialize_pem()
    }

    /// The public key (PEM), for servers that only check tokens.
    pub fn public_pem(&self) -> String {
        self.0.signing().pair.public_key_pem()
    }

    /// The key id (`kid`) in the header of its tokens.
    pub fn id(&self) -> String {
        self.0.signing().id.clone()
    }

    /// Returns a signed token with `claims`, which are [`Claims`] or [`LegacyClaims`].
    pub fn sign(&self, claims: &impl Serialize) -> Result<String, Error> {
        let (key, mut header) = (self.0.signing(), Header::new(Algorithm::ES256));
        header.typ = None;
        header.kid = Some(key.id.clone());
        jsonwebtoken::encode(&header, claims, &key.private).map_err(|error| Error::create("service account token", error))
    }

    /// A verifier for the tokens of this key.
    pub fn verifier(&self, issuers: Vec<String>) -> Verifier {
        Verifier { keys: self.0.clone(), issuers }
    }
}

/// Checks tokens against the current keys of a [`ServiceAccountKey`].
#[derive(Clone, Debug)]
pub struct Verifier {
    keys: Arc<SharedKeys>,
    issuers: Vec<String>,
}

impl Verifier {
    /// Checks signature, issuer, times and audience of `token`; `now` in Unix seconds. One of `audiences` must be among the
    /// token's. Whether service account, pod and node still exist is for the caller to look up.
    pub fn verify(&self, token: &str, now: i64, audiences: &[String]) -> Result<Claims, TokenError> {
        let claims: Claims = self.signed_claims(token, |issuer| self.issuers.iter().any(|known| known == issuer))?;
        if now >= claims.exp {
            return Err(TokenError::Expired);
        }
        if now + LEEWAY_SECONDS < claims.nbf {
            return Err(TokenError::NotYetValid);
        }
        if !claims.aud.iter().any(|audience| audiences.contains(audience)) {
            return Err(TokenError::Audience { found: claims.aud, expected: audiences.to_vec() });
        }
        Ok(claims)
    }

    /// Checks the signature of a token from a Secret. Whether the Secret still holds it is for the caller to look up.
    pub fn verify_legacy(&self, token: &str) -> Result<LegacyClaims, TokenError> {
        self.signed_claims(token, |issuer| issuer == LEGACY_ISSUER)
    }

    /// Checks the issuer and the signature. Tries the key that the token names, or all of them when it names none.
    fn signed_claims<C: DeserializeOwned>(&self, token: &str, is_issuer: impl Fn(&str) -> bool) -> Result<C, TokenError> {
        if !crate::has_short_header(token) || !unverified_issuer(token).is_some_and(|issuer| is_issuer(&issuer)) {
            return Err(TokenError::NotOurs);
        }
        let header = jsonwebtoken::decode_header(token).map_err(|_| TokenError::NotOurs)?;
        let id = header.kid.as_deref();
        let mut validation = Validation::new(Algorithm::ES256);
        validation.required_spec_claims.clear();
        // The caller checks the times and the audience, with the time that it was given.
        validation.validate_exp = false;
        validation.validate_aud = false;
        let mut last = TokenError::Invalid("signed by a key that is not known".to_owned());
        for key in self.keys.accepted().filter(|key| id.is_none_or(|id| id == key.id)) {
            match jsonwebtoken::decode::<C>(token, &key.public, &validation) {
                Ok(data) => return Ok(data.claims),
                Err(error) => last = TokenError::Invalid(error.to_string()),
            }
        }
        Err(last)
    }

    /// The JSON Web Key Set to be served at `/openid/v1/jwks`.
    pub fn key_set(&self) -> Value {
        let keys: Vec<Value> = self
            .keys
            .accepted()
            .map(|key| {
                // An uncompressed point: the byte 4, and both coordinates.
                let point = key.pair.public_key_raw().get(1..).unwrap_or_default();
                let (x, y) = point.split_at(point.len() / 2);
                json!({
                    "use": "sig", "kty": "EC", "kid": key.id, "crv": "P-256", "alg": "ES256",
                    "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y),
                })
            })
            .collect();
        json!({ "keys": keys })
    }

    /// The document to be served at `/.well-known/openid-configuration`.
    pub fn discovery(&self, keys_url: &str) -> Value {
        json!({
            "issuer": self.issuers.first(),
            "jwks_uri": keys_url,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256"],
        })
    }
}

/// The id of the key that a token names in its header. The signature is not checked.
pub fn token_key_id(token: &str) -> Option<String> {
    crate::has_short_header(token).then(|| jsonwebtoken::decode_header(token).ok()?.kid)?
}

/// The `iss` claim of a token whose signature has not been verified.
fn unverified_issuer(token: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Issuer {
        iss: String,
    }
    let payload = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    serde_json::from_slice::<Issuer>(&payload).ok().map(|claims| claims.iss)
}
