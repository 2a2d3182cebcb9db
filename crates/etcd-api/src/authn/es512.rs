//! JWTs signed with ES512 (ECDSA on P-521; RFC 7518, section 3.4), which the `jsonwebtoken` crate does not support.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use ed25519_dalek::pkcs8::{DecodePrivateKey, DecodePublicKey};
use p521::ecdsa::signature::{Signer, Verifier};
use p521::ecdsa::{Signature, SigningKey, VerifyingKey};
use p521::{PublicKey, SecretKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const ALGORITHM: &str = "ES512";

/// The JOSE header.
#[derive(Serialize, Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    typ: String,
}

/// An ES512 key pair, or only the public key.
pub(crate) struct Es512 {
    signer: Option<SigningKey>,
    verifier: VerifyingKey,
}

impl Es512 {
    /// Parses a PEM key. Returns `None` if it is not a P-521 key.
    pub fn read(pem: &str, is_private: bool) -> Option<Self> {
        let (signer, public) = if is_private {
            let key = SecretKey::from_pkcs8_pem(pem).ok().or_else(|| SecretKey::from_sec1_pem(pem).ok())?;
            (Some(SigningKey::from_bytes(&key.to_bytes()).ok()?), key.public_key())
        } else {
            (None, PublicKey::from_public_key_pem(pem).ok()?)
        };
        Some(Self { signer, verifier: VerifyingKey::from_affine(*public.as_affine()).ok()? })
    }

    /// Whether both have the same public key.
    pub fn same_public_key(&self, other: &Self) -> bool {
        self.verifier.as_affine() == other.verifier.as_affine()
    }

    /// Returns the signed token, or `None` without a private key.
    pub fn sign(&self, claims: &impl Serialize) -> Option<Result<String, String>> {
        let signer = self.signer.as_ref()?;
        let signed = || -> serde_json::Result<_> {
            let header = serde_json::to_vec(&Header { alg: ALGORITHM.into(), typ: "JWT".into() })?;
            let signing_input = format!("{}.{}", BASE64.encode(header), BASE64.encode(serde_json::to_vec(claims)?));
            let signature: Result<Signature, _> = signer.try_sign(signing_input.as_bytes());
            Ok(signature.map(|signature| format!("{signing_input}.{}", BASE64.encode(signature.to_bytes()))))
        };
        Some(match signed() {
            Ok(signed) => signed.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        })
    }

    /// Returns the claims if the signature is valid. The caller checks the expiry.
    pub fn verify<T: DeserializeOwned>(&self, token: &str) -> Option<T> {
        let (signing_input, signature) = token.rsplit_once('.')?;
        let (header, claims) = signing_input.split_once('.')?;
        let header: Header = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        let signature = Signature::from_slice(&BASE64.decode(signature).ok()?).ok()?;
        if header.alg != ALGORITHM || self.verifier.verify(signing_input.as_bytes(), &signature).is_err() {
            return None;
        }
        serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()
    }
}
