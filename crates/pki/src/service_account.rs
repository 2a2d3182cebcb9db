//! Signs and verifies service account tokens (JWTs), and publishes the key set with which OIDC clients verify them.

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

/// A key that signs tokens (ECDSA P-256, ES256).
pub struct ServiceAccountKey {
    pair: KeyPair,
    signer: EncodingKey,
    id: String,
}

impl std::fmt::Debug for ServiceAccountKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServiceAccountKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl ServiceAccountKey {
    /// Generates a new key.
    pub fn create() -> Result<Self, Error> {
        Self::from_pair(key_pair().map_err(|error| Error::create("service account key", error))?)
    }

    /// Loads a key from the output of [`Self::private_pem`].
    pub fn from_pem(private_pem: &str) -> Result<Self, Error> {
        let pair = KeyPair::from_pem(private_pem).map_err(|error| Error::read("service account key", error))?;
        if pair.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
            return Err(Error::read("service account key", "only ECDSA P-256 keys are supported"));
        }
        Self::from_pair(pair)
    }

    fn from_pair(pair: KeyPair) -> Result<Self, Error> {
        let signer = EncodingKey::from_ec_der(pair.serialized_der());
        let id = key_id(&pair.subject_public_key_info());
        Ok(Self { pair, signer, id })
    }

    /// The private key (PKCS#8 PEM).
    pub fn private_pem(&self) -> String {
        self.pair.serialize_pem()
    }

    /// The public key (PEM), for servers that only check tokens.
    pub fn public_pem(&self) -> String {
        self.pair.public_key_pem()
    }

    /// The key id (`kid`) in the header of its tokens.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns a signed token with `claims`, which are [`Claims`] or [`LegacyClaims`].
    pub fn sign(&self, claims: &impl Serialize) -> Result<String, Error> {
        let mut header = Header::new(Algorithm::ES256);
        header.typ = None;
        header.kid = Some(self.id.clone());
        jsonwebtoken::encode(&header, claims, &self.signer).map_err(|error| Error::create("service account token", error))
    }

    /// A verifier for the tokens of this key.
    pub fn verifier(&self, issuers: Vec<String>) -> Verifier {
        Verifier { keys: vec![VerifyingKey::new(self.pair.public_key_raw(), self.id.clone())], issuers }
    }
}

/// One public key.
#[derive(Clone, Debug)]
struct VerifyingKey {
    id: String,
    /// Both coordinates, uncompressed, without the leading 4.
    point: Vec<u8>,
    key: DecodingKey,
}

impl VerifyingKey {
    fn new(raw: &[u8], id: String) -> Self {
        Self { id, point: raw.get(1..).unwrap_or_default().to_vec(), key: DecodingKey::from_ec_der(raw) }
    }
}

/// Checks tokens against one or more keys.
#[derive(Clone, Debug)]
pub struct Verifier {
    keys: Vec<VerifyingKey>,
    issuers: Vec<String>,
}

impl Verifier {
    /// Also accepts the tokens of another public key (PEM), as during a key rotation.
    pub fn add_public_pem(&mut self, public_pem: &str) -> Result<(), Error> {
        let (raw, id) = public_key_from_pem(public_pem)?;
        self.keys.push(VerifyingKey::new(&raw, id));
        Ok(())
    }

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
        for key in self.keys.iter().filter(|key| id.is_none_or(|id| id == key.id)) {
            match jsonwebtoken::decode::<C>(token, &key.key, &validation) {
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
            .iter()
            .map(|key| {
                let (x, y) = key.point.split_at(key.point.len() / 2);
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

/// A public key's raw point and id, from PEM.
pub fn public_key_from_pem(public_pem: &str) -> Result<(Vec<u8>, String), Error> {
    let info = rcgen::SubjectPublicKeyInfo::from_pem(public_pem).map_err(|error| Error::read("service account public key", error))?;
    if info.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
        return Err(Error::read("service account public key", "only ECDSA P-256 keys are supported"));
    }
    Ok((info.der_bytes().to_vec(), key_id(&info.subject_public_key_info())))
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

fn key_id(public_key_info: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(public_key_info))
}
