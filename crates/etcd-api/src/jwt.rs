//! Tokens that are signed statements: who the client is, at which auth revision, and until when.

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

use crate::es512::Es512;

/// How long a token is good when the options do not say.
const TTL: Duration = Duration::from_secs(300);

/// Signs tokens, or only checks them when there is no private key.
pub struct SignedTokens {
    method: Method,
    ttl: Duration,
}

enum Method {
    /// One that the library knows.
    Known {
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
    /// Not before; others who issue tokens may say it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nbf: Option<f64>,
}

struct Keys {
    signer: Option<EncodingKey>,
    checker: DecodingKey,
}

impl SignedTokens {
    /// Reads etcd's options: `sign-method`, `priv-key`, `pub-key`, `ttl`.
    pub fn new(options: &[(&str, &str)]) -> Result<Self, String> {
        let option = |name: &str| options.iter().find(|(known, value)| *known == name && !value.is_empty()).map(|(_, value)| *value);
        for (name, _) in options {
            if !["sign-method", "priv-key", "pub-key", "ttl"].contains(name) {
                tracing::warn!(option = name, "unknown option of signed tokens");
            }
        }
        let method = option("sign-method").ok_or("signed tokens need a sign-method")?;
        let read = |name: &str| option(name).map(|file| fs::read(file).map_err(|error| format!("{name} {file}: {error}")));
        let (private, public) = (read("priv-key").transpose()?, read("pub-key").transpose()?);
        let duration = |text| tricorn_meta::time::parse_duration(text).ok().filter(|ttl| !ttl.is_zero());
        let ttl = option("ttl").map_or(Ok(TTL), |text| duration(text).ok_or_else(|| format!("ttl {text}: want a time as 5m or 90s")))?;
        Ok(Self { method: Method::read(method, private.as_deref(), public.as_deref())?, ttl })
    }

    /// A token that says who the caller is; none when only a public key was given.
    pub(crate) fn sign(&self, caller: &Caller) -> Option<Result<String, String>> {
        let until = now().saturating_add(self.ttl);
        self.method.sign(&Claims { username: caller.user.clone(), revision: caller.revision, exp: until.as_secs(), nbf: None })
    }

    /// What a token says, and up to which second, if it is ours and its time is not up.
    pub(crate) fn verify(&self, token: &str) -> Option<(Caller, u64)> {
        let claims = match &self.method {
            _ if !tricorn_pki::has_short_header(token) => None,
            Method::Known { keys, validation, .. } => match jsonwebtoken::decode::<Claims>(token, &keys.checker, validation) {
                Ok(token) => Some(token.claims),
                Err(error) => {
                    tracing::debug!(%error, "a token was refused");
                    None
                }
            },
            Method::Es512(keys) => keys.verify::<Claims>(token).filter(|claims| claims.exp >= now().as_secs()),
        };
        let claims = claims.filter(|claims| claims.nbf.is_none_or(|from| from <= now().as_secs_f64()));
        claims.map(|claims| (Caller { user: claims.username, revision: claims.revision }, claims.exp))
    }
}

/// The time since 1970.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl Method {
    fn read(name: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, String> {
        if name == "ES512" {
            return read_keys(name, private, public, Es512::read, Es512::fits).map(Self::Es512);
        }
        let algorithm = Algorithm::from_str(name).map_err(|_| format!("sign-method {name} is not known"))?;
        let mut validation = Validation::new(algorithm);
        validation.leeway = 0;
        validation.validate_aud = false;
        Ok(Self::Known { algorithm, keys: Keys::read(algorithm, private, public)?, validation })
    }

    fn sign(&self, claims: &Claims) -> Option<Result<String, String>> {
        match self {
            Self::Known { algorithm, keys, .. } => {
                let signed = jsonwebtoken::encode(&Header::new(*algorithm), claims, keys.signer.as_ref()?);
                Some(signed.map_err(|error| error.to_string()))
            }
            Self::Es512(keys) => keys.sign(claims),
        }
    }
}

impl Keys {
    fn read(algorithm: Algorithm, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, String> {
        let read = match algorithm {
            Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512 => {
                // The bytes of the file are the secret. An empty one makes no key: everybody could sign.
                let keys = private.and_then(Self::shared);
                return keys.ok_or_else(|| "a sign-method with a shared secret needs it as priv-key, in a file that is not empty".into());
            }
            Algorithm::ES256 => Self::p256,
            Algorithm::ES384 => Self::p384,
            Algorithm::EdDSA => Self::ed25519,
            _ => Self::rsa,
        };
        read_keys(&format!("{algorithm:?}"), private, public, read, Self::fits)
    }

    /// Whether both check with the same key.
    fn fits(&self, other: &Self) -> bool {
        self.checker.try_get_as_bytes().ok() == other.checker.try_get_as_bytes().ok()
    }

    fn shared(secret: &[u8]) -> Option<Self> {
        Some(Self { signer: Some(EncodingKey::from_secret(secret).ok()?), checker: DecodingKey::from_secret(secret).ok()? })
    }

    fn rsa(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = rsa::PrivateKey::from_pkcs8_pem(pem).ok().or_else(|| rsa::PrivateKey::from_pkcs1_pem(pem).ok())?;
            (Some(EncodingKey::from_rsa_der(key.to_pkcs1_der().ok()?.as_bytes())), key.to_public_key())
        } else {
            (None, rsa::PublicKey::from_public_key_pem(pem).ok().or_else(|| rsa::PublicKey::from_pkcs1_pem(pem).ok())?)
        };
        Some(Self { signer, checker: DecodingKey::from_rsa_der(public.to_pkcs1_der().ok()?.as_bytes()) })
    }

    fn p256(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = p256::SecretKey::from_pkcs8_pem(pem).ok().or_else(|| p256::SecretKey::from_sec1_pem(pem).ok())?;
            (Some(EncodingKey::from_ec_der(key.to_pkcs8_der().ok()?.as_bytes())), key.public_key())
        } else {
            (None, p256::PublicKey::from_public_key_pem(pem).ok()?)
        };
        Some(Self { signer, checker: DecodingKey::from_ec_der(public.to_sec1_point(false).as_bytes()) })
    }

    fn p384(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = p384::SecretKey::from_pkcs8_pem(pem).ok().or_else(|| p384::SecretKey::from_sec1_pem(pem).ok())?;
            (Some(EncodingKey::from_ec_der(key.to_pkcs8_der().ok()?.as_bytes())), key.public_key())
        } else {
            (None, p384::PublicKey::from_public_key_pem(pem).ok()?)
        };
        Some(Self { signer, checker: DecodingKey::from_ec_der(public.to_sec1_point(false).as_bytes()) })
    }

    fn ed25519(pem: &str, private: bool) -> Option<Self> {
        let (signer, public) = if private {
            let key = ed25519_dalek::SigningKey::from_pkcs8_pem(pem).ok()?;
            (Some(EncodingKey::from_ed_der(key.to_pkcs8_der().ok()?.as_bytes())), key.verifying_key())
        } else {
            (None, ed25519_dalek::VerifyingKey::from_public_key_pem(pem).ok()?)
        };
        Some(Self { signer, checker: DecodingKey::from_ed_der(public.as_bytes()) })
    }
}

/// The keys of a method: the private one, or a public one to check with. Where both are given they must belong together.
fn read_keys<K>(
    method: &str,
    private: Option<&[u8]>,
    public: Option<&[u8]>,
    read: fn(&str, bool) -> Option<K>,
    fit: fn(&K, &K) -> bool,
) -> Result<K, String> {
    let unfit = || format!("the key is not one for {method}, or not in PEM");
    let read = |pem: &[u8], is_private| tricorn_pki::first_key(pem).and_then(|key| read(&key, is_private)).ok_or_else(unfit);
    let given = private.or(public).ok_or("signed tokens need a priv-key, or a pub-key to check them only")?;
    let keys = read(given, private.is_some())?;
    if let (Some(_), Some(public)) = (private, public)
        && !fit(&keys, &read(public, false)?)
    {
        return Err("priv-key and pub-key do not belong together".into());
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

    /// Signed with the private key, checked with the public one alone, and refused by all others.
    fn round(method: &str, private: &str, public: &str) {
        let dir = tempfile::tempdir().unwrap();
        let (private, public) = (file(dir.path(), "private", private), file(dir.path(), "public", public));
        let both = SignedTokens::new(&[("sign-method", method), ("priv-key", &private), ("pub-key", &public)]).unwrap();
        let checks = SignedTokens::new(&[("sign-method", method), ("pub-key", &public), ("ttl", "")]).unwrap();
        let token = both.sign(&alice()).unwrap().unwrap();
        assert_eq!(both.verify(&token).map(|(caller, _)| caller), Some(alice()), "{method}");
        assert_eq!(checks.verify(&token).map(|(caller, _)| caller), Some(alice()), "{method}");
        assert!(checks.sign(&alice()).is_none());
        let (body, signature) = token.rsplit_once('.').unwrap();
        assert_eq!(checks.verify(&format!("{body}x.{signature}")), None);
        let other = file(dir.path(), "secret", "another secret");
        let foreign = SignedTokens::new(&[("sign-method", "HS256"), ("priv-key", &other)]).unwrap();
        assert_eq!(checks.verify(&foreign.sign(&alice()).unwrap().unwrap()), None);
        assert_eq!(foreign.verify(&token), None);
    }

    #[test]
    fn every_kind_of_key_signs_and_checks() {
        let bytes = [7; 32];
        let key = p256::SecretKey::from_slice(&bytes).unwrap();
        let public = key.public_key().to_public_key_pem(LineEnding::LF).unwrap();
        round("ES256", &key.to_sec1_pem(LineEnding::LF).unwrap(), &public);
        round("ES256", &key.to_pkcs8_pem(LineEnding::LF).unwrap(), &public);
        let key = p384::SecretKey::from_slice(&[7; 48]).unwrap();
        round("ES384", &key.to_pkcs8_pem(LineEnding::LF).unwrap(), &key.public_key().to_public_key_pem(LineEnding::LF).unwrap());
        let key = p521::SecretKey::from_slice(&[1; 66]).unwrap();
        let public = key.public_key().to_public_key_pem(LineEnding::LF).unwrap();
        round("ES512", &key.to_sec1_pem(LineEnding::LF).unwrap(), &public);
        round("ES512", &key.to_pkcs8_pem(LineEnding::LF).unwrap(), &public);
        let key = rsa::PrivateKey::new(&mut rand::rng(), 2048).unwrap();
        let public = key.to_public_key().to_public_key_pem(LineEnding::LF).unwrap();
        round("RS256", &rsa::pkcs8::EncodePrivateKey::to_pkcs8_pem(&key, LineEnding::LF).unwrap(), &public);
        round("PS384", &key.to_pkcs1_pem(LineEnding::LF).unwrap(), &key.to_public_key().to_pkcs1_pem(LineEnding::LF).unwrap());
        let key = ed25519_dalek::SigningKey::from_bytes(&bytes);
        round("EdDSA", &key.to_pkcs8_pem(LineEnding::LF).unwrap(), &key.verifying_key().to_public_key_pem(LineEnding::LF).unwrap());
    }

    #[test]
    fn a_certificate_stands_for_its_key_and_more_may_follow_either() {
        let authority = tricorn_pki::Authority::create("a", SystemTime::now(), TTL).unwrap();
        let (key, certificate) = (authority.key_pem(), authority.certificate_pem());
        round("ES256", &format!("{key}\n{certificate}"), &format!("subject=a\n{certificate}\n"));
    }

    #[test]
    fn what_does_not_fit_is_refused() {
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
    fn a_token_begins_and_ends() {
        let dir = tempfile::tempdir().unwrap();
        let key = p521::SecretKey::from_slice(&[1; 66]).unwrap().to_sec1_pem(LineEnding::LF).unwrap();
        for (method, key) in [("HS256", &b"\xffno text"[..]), ("ES512", key.as_bytes())] {
            let file = file(dir.path(), method, key);
            let tokens = SignedTokens::new(&[("sign-method", method), ("priv-key", &file)]).unwrap();
            for (nbf, exp, holds) in [(None, 1_000_000_000, false), (Some(1e9), 9_000_000_000, true), (Some(8e9), 9_000_000_000, false)] {
                let token = tokens.method.sign(&Claims { username: "alice".into(), revision: 7, exp, nbf }).unwrap().unwrap();
                assert_eq!(tokens.verify(&token).is_some(), holds, "{method} {nbf:?} {exp}");
            }
        }
    }
}
