//! JSON Web Tokens with etcd's claims: the user name, the auth revision and the expiry.

use std::fmt;
use std::fs;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ed25519_dalek::pkcs8::{DecodePrivateKey, DecodePublicKey, EncodePrivateKey};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use p256::elliptic_curve::sec1::ToSec1Point;
use rsa::pkcs1::{DecodeRsaPrivateKey, DecodeRsaPublicKey, EncodeRsaPrivateKey, EncodeRsaPublicKey};
use serde::{Deserialize, Serialize};
use tricorn_store::Caller;

use super::es512::Es512;

/// The lifetime of a token without the `ttl` option.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

/// Signs and verifies tokens. Without a private key it only verifies.
pub struct SignedTokens {
    method: Method,
    ttl: Duration,
}

enum Method {
    /// An algorithm that `jsonwebtoken` supports.
    Standard {
        algorithm: Algorithm,
        keys: Keys,
        validation: Validation,
    },
    Es512(Es512),
}

impl fmt::Debug for SignedTokens {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("SignedTokens").field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

/// etcd's claims.
#[derive(Serialize, Deserialize)]
struct Claims {
    username: String,
    revision: u64,
    exp: u64,
    /// "Not before". We never set it, but external issuers may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nbf: Option<f64>,
}

struct Keys {
    signer: Option<EncodingKey>,
    verifier: DecodingKey,
}

impl SignedTokens {
    /// Reads etcd's options: `sign-method`, `priv-key`, `pub-key`, `ttl`.
    pub fn new(options: &[(&str, &str)]) -> Result<Self, String> {
        let option = |name: &str| options.iter().find(|(known, value)| *known == name && !value.is_empty()).map(|(_, value)| *value);
        for (name, _) in options {
            if !["sign-method", "priv-key", "pub-key", "ttl"].contains(name) {
                tracing::warn!(option = name, "ignoring an unknown JWT option");
            }
        }
        let method = option("sign-method").ok_or("JWT tokens need a sign-method")?;
        let read = |name: &str| option(name).map(|file| fs::read(file).map_err(|error| format!("failed to read {name} {file}: {error}")));
        let (private, public) = (read("priv-key").transpose()?, read("pub-key").transpose()?);
        let duration = |text| tricorn_meta::time::parse_duration(text).ok().filter(|ttl| !ttl.is_zero());
        let ttl = option("ttl").map_or(Ok(DEFAULT_TTL), |text| {
            duration(text).ok_or_else(|| format!("invalid ttl {text}: expected a duration such as 5m or 90s"))
        })?;
        Ok(Self { method: Method::read(method, private.as_deref(), public.as_deref())?, ttl })
    }

    /// Returns a token for `caller`, or `None` without a private key.
    pub(crate) fn sign(&self, caller: &Caller) -> Option<Result<String, String>> {
        let until = now().saturating_add(self.ttl);
        self.method.sign(&Claims { username: caller.user.clone(), revision: caller.revision, exp: until.as_secs(), nbf: None })
    }

    /// Returns a token's user and its expiry in Unix seconds, if the signature is valid and the token is current.
    pub(crate) fn verify(&self, token: &str) -> Option<(Caller, u64)> {
        let claims = match &self.method {
            _ if !tricorn_pki::has_short_header(token) => None,
            Method::Standard { keys, validation, .. } => match jsonwebtoken::decode::<Claims>(token, &keys.verifier, validation) {
                Ok(token) => Some(token.claims),
                Err(error) => {
                    tracing::debug!(%error, "rejected a JWT");
                    None
                }
            },
            Method::Es512(keys) => keys.verify::<Claims>(token).filter(|claims| claims.exp >= now().as_secs()),
        };
        let claims = claims.filter(|claims| claims.nbf.is_none_or(|from| from <= now().as_secs_f64()));
        claims.map(|claims| (Caller { user: claims.username, revision: claims.revision }, claims.exp))
    }
}

/// The time since the Unix epoch.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl Method {
    fn read(name: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, String> {
        if name == "ES512" {
            return read_keys(name, private, public, Es512::read, Es512::same_public_key).map(Self::Es512);
        }
        let algorithm = Algorithm::from_str(name).map_err(|_| format!("unknown sign-method {name}"))?;
        let mut validation = Validation::new(algorithm);
        validation.leeway = 0;
        validation.validate_aud = false;
        Ok(Self::Standard { algorithm, keys: Keys::read(name, algorithm, private, public)?, validation })
    }

    fn sign(&self, claims: &Claims) -> Option<Result<String, String>> {
        match self {
            Self::Standard { algorithm, keys, .. } => {
                let signed = jsonwebtoken::encode(&Header::new(*algorithm), claims, keys.signer.as_ref()?);
                Some(signed.map_err(|error| error.to_string()))
            }
            Self::Es512(keys) => keys.sign(claims),
        }
    }
}

impl Keys {
    fn read(name: &str, algorithm: Algorithm, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, String> {
        let read = match algorithm {
            Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512 => {
                // The file's bytes are the secret. An empty file is rejected, because anyone could sign with it.
                let keys = private.and_then(Self::hmac);
                return keys.ok_or_else(|| "an HMAC sign-method needs priv-key to name a non-empty file with the secret".into());
            }
            Algorithm::ES256 => Self::p256,
            Algorithm::ES384 => Self::p384,
            Algorithm::EdDSA => Self::ed25519,
            _ => Self::rsa,
        };
        read_keys(name, private, public, read, Self::same_public_key)
    }

    /// Whether both have the same verification key.
    fn same_public_key(&self, other: &Self) -> bool {
        self.verifier.try_get_as_bytes().ok() == other.verifier.try_get_as_bytes().ok()
    }

    fn hmac(secret: &[u8]) -> Option<Self> {
        Some(Self { signer: Some(EncodingKey::from_secret(secret).ok()?), verifier: DecodingKey::from_secret(secret).ok()? })
    }

    fn rsa(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = rsa::PrivateKey::from_pkcs8_pem(pem).ok().or_else(|| rsa::PrivateKey::from_pkcs1_pem(pem).ok())?;
            (Some(EncodingKey::from_rsa_der(key.to_pkcs1_der().ok()?.as_bytes())), key.to_public_key())
        } else {
            (None, rsa::PublicKey::from_public_key_pem(pem).ok().or_else(|| rsa::PublicKey::from_pkcs1_pem(pem).ok())?)
        };
        Some(Self { signer, verifier: DecodingKey::from_rsa_der(public.to_pkcs1_der().ok()?.as_bytes()) })
    }

    fn p256(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = p256::SecretKey::from_pkcs8_pem(pem).ok().or_else(|| p256::SecretKey::from_sec1_pem(pem).ok())?;
            (Some(EncodingKey::from_ec_der(key.to_pkcs8_der().ok()?.as_bytes())), key.public_key())
        } else {
            (None, p256::PublicKey::from_public_key_pem(pem).ok()?)
        };
        Some(Self { signer, verifier: DecodingKey::from_ec_der(public.to_sec1_point(false).as_bytes()) })
    }

    fn p384(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = p384::SecretKey::from_pkcs8_pem(pem).ok().or_else(|| p384::SecretKey::from_sec1_pem(pem).ok())?;
            (Some(EncodingKey::from_ec_der(key.to_pkcs8_der().ok()?.as_bytes())), key.public_key())
        } else {
            (None, p384::PublicKey::from_public_key_pem(pem).ok()?)
        };
        Some(Self { signer, verifier: DecodingKey::from_ec_der(public.to_sec1_point(false).as_bytes()) })
    }

    fn ed25519(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = ed25519_dalek::SigningKey::from_pkcs8_pem(pem).ok()?;
            (Some(EncodingKey::from_ed_der(key.to_pkcs8_der().ok()?.as_bytes())), key.verifying_key())
        } else {
            (None, ed25519_dalek::VerifyingKey::from_public_key_pem(pem).ok()?)
        };
        Some(Self { signer, verifier: DecodingKey::from_ed_der(public.as_bytes()) })
    }
}

/// Parses the private key, or the public key if there is no private one. If both are given they must match.
fn read_keys<K>(
    method: &str,
    private: Option<&[u8]>,
    public: Option<&[u8]>,
    read: fn(&str, bool) -> Option<K>,
    matches: fn(&K, &K) -> bool,
) -> Result<K, String> {
    let wrong_key = || format!("the key is not a PEM-encoded {method} key");
    let read = |pem: &[u8], is_private| tricorn_pki::first_key(pem).and_then(|key| read(&key, is_private)).ok_or_else(wrong_key);
    let given = private.or(public).ok_or("JWT tokens need a priv-key, or a pub-key to only verify them")?;
    let keys = read(given, private.is_some())?;
    if let (Some(_), Some(public)) = (private, public)
        && !matches(&keys, &read(public, false)?)
    {
        return Err("priv-key and pub-key do not match".into());
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use p256::pkcs8::{EncodePublicKey, LineEnding};
    use std::path::Path;

    fn file(dir: &Path, name: &str, text: impl AsRef<[u8]>) -> String {
        let path = dir.join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn alice() -> Caller {
        Caller { user: "alice".into(), revision: 7 }
    }

    /// Checks that a token verifies with the public key alone, and with no other key.
    fn assert_round_trip(method: &str, private: &str, public: &str) {
        let dir = tempfile::tempdir().unwrap();
        let (private, public) = (file(dir.path(), "private", private), file(dir.path(), "public", public));
        let both = SignedTokens::new(&[("sign-method", method), ("priv-key", &private), ("pub-key", &public)]).unwrap();
        let verify_only = SignedTokens::new(&[("sign-method", method), ("pub-key", &public), ("ttl", "")]).unwrap();
        let token = both.sign(&alice()).unwrap().unwrap();
        assert_eq!(both.verify(&token).map(|(caller, _)| caller), Some(alice()), "{method}");
        assert_eq!(verify_only.verify(&token).map(|(caller, _)| caller), Some(alice()), "{method}");
        assert!(verify_only.sign(&alice()).is_none());
        let (body, signature) = token.rsplit_once('.').unwrap();
        assert_eq!(verify_only.verify(&format!("{body}x.{signature}")), None);
        let other = file(dir.path(), "secret", "another secret");
        let other_signer = SignedTokens::new(&[("sign-method", "HS256"), ("priv-key", &other)]).unwrap();
        assert_eq!(verify_only.verify(&other_signer.sign(&alice()).unwrap().unwrap()), None);
        assert_eq!(other_signer.verify(&token), None);
    }

    #[test]
    fn every_key_type_signs_and_verifies() {
        let bytes = [7; 32];
        let key = p256::SecretKey::from_slice(&bytes).unwrap();
        let public = key.public_key().to_public_key_pem(LineEnding::LF).unwrap();
        assert_round_trip("ES256", &key.to_sec1_pem(LineEnding::LF).unwrap(), &public);
        assert_round_trip("ES256", &key.to_pkcs8_pem(LineEnding::LF).unwrap(), &public);
        let key = p384::SecretKey::from_slice(&[7; 48]).unwrap();
        assert_round_trip(
            "ES384",
            &key.to_pkcs8_pem(LineEnding::LF).unwrap(),
            &key.public_key().to_public_key_pem(LineEnding::LF).unwrap(),
        );
        let key = p521::SecretKey::from_slice(&[1; 66]).unwrap();
        let public = key.public_key().to_public_key_pem(LineEnding::LF).unwrap();
        assert_round_trip("ES512", &key.to_sec1_pem(LineEnding::LF).unwrap(), &public);
        assert_round_trip("ES512", &key.to_pkcs8_pem(LineEnding::LF).unwrap(), &public);
        let key = rsa::PrivateKey::new(&mut rand::rng(), 2048).unwrap();
        let public = key.to_public_key().to_public_key_pem(LineEnding::LF).unwrap();
        assert_round_trip("RS256", &rsa::pkcs8::EncodePrivateKey::to_pkcs8_pem(&key, LineEnding::LF).unwrap(), &public);
        assert_round_trip("PS384", &key.to_pkcs1_pem(LineEnding::LF).unwrap(), &key.to_public_key().to_pkcs1_pem(LineEnding::LF).unwrap());
        let key = ed25519_dalek::SigningKey::from_bytes(&bytes);
        assert_round_trip(
            "EdDSA",
            &key.to_pkcs8_pem(LineEnding::LF).unwrap(),
            &key.verifying_key().to_public_key_pem(LineEnding::LF).unwrap(),
        );
    }

    #[test]
    fn keys_are_found_in_certificates_and_pem_bundles() {
        let authority = tricorn_pki::Authority::create("a", SystemTime::now(), DEFAULT_TTL).unwrap();
        let (key, certificate) = (authority.key_pem(), authority.certificate_pem());
        assert_round_trip("ES256", &format!("{key}\n{certificate}"), &format!("subject=a\n{certificate}\n"));
    }

    #[test]
    fn invalid_options_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let secret = file(dir.path(), "secret", "secret");
        for wrong in [
            &[("sign-method", "HS256")][..],
            &[("priv-key", secret.as_str())],
            &[("sign-method", "HS257"), ("priv-key", &secret)],
            &[("sign-method", "RS256"), ("priv-key", &secret)],
            &[("sign-method", "HS256"), ("priv-key", "/no/such/file")],
            &[("sign-method", "HS256"), ("priv-key", &file(dir.path(), "empty", ""))],
            &[("sign-method", "HS256"), ("priv-key", &secret), ("ttl", "0s")],
            &[("sign-method", "HS256"), ("priv-key", &secret), ("ttl", "soon")],
        ] {
            assert!(SignedTokens::new(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn nbf_and_exp_are_enforced() {
        let dir = tempfile::tempdir().unwrap();
        let key = p521::SecretKey::from_slice(&[1; 66]).unwrap().to_sec1_pem(LineEnding::LF).unwrap();
        for (method, key) in [("HS256", &b"\xffno text"[..]), ("ES512", key.as_bytes())] {
            let file = file(dir.path(), method, key);
            let tokens = SignedTokens::new(&[("sign-method", method), ("priv-key", &file)]).unwrap();
            for (nbf, exp, is_valid) in [(None, 1_000_000_000, false), (Some(1e9), 9_000_000_000, true), (Some(8e9), 9_000_000_000, false)]
            {
                let token = tokens.method.sign(&Claims { username: "alice".into(), revision: 7, exp, nbf }).unwrap().unwrap();
                assert_eq!(tokens.verify(&token).is_some(), is_valid, "{method} {nbf:?} {exp}");
            }
        }
    }
}
