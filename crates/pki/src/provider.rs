//! The cryptography of all handshakes: ring's, and beside it the ECDSA that Go has and ring has not.
//!
//! That is the curve P-521, on which etcd makes the keys of `--auto-tls`, and SHA-512 with any curve, which `openssl ca` and cfssl sign with when
//! they are asked for something strong. RustCrypto does the arithmetic.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::pkcs8::{DecodePrivateKey, EncodePublicKey};
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};
use sha2::{Digest, Sha256, Sha384, Sha512};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// What settings of TLS are to be made with.
pub fn provider() -> CryptoProvider {
    CryptoProvider { signature_verification_algorithms: algorithms(), key_provider: &Keys, ..rings() }
}

#[expect(deprecated, reason = "it has no post-quantum key exchange: decision 50")]
fn rings() -> CryptoProvider {
    ring::default_provider()
}

/// The signatures that can be checked.
pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    /// In TLS 1.3 a scheme stands for the first of its algorithms. In 1.2 it does not name the curve, and stands for all.
    const MORE: [(SignatureScheme, &[Algorithm]); 3] = [
        (SignatureScheme::ECDSA_NISTP256_SHA256, &[&Ecdsa(Curve::P521, Hash::Sha256)]),
        (SignatureScheme::ECDSA_NISTP384_SHA384, &[&Ecdsa(Curve::P521, Hash::Sha384)]),
        (
            SignatureScheme::ECDSA_NISTP521_SHA512,
            &[&Ecdsa(Curve::P521, Hash::Sha512), &Ecdsa(Curve::P384, Hash::Sha512), &Ecdsa(Curve::P256, Hash::Sha512)],
        ),
    ];
    static ALL: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
        let usual = rings().signature_verification_algorithms;
        let mut mapping = usual.mapping.to_vec();
        for (scheme, more) in MORE {
            match mapping.iter_mut().find(|(known, _)| *known == scheme) {
                Some((_, meant)) => *meant = [*meant, more].concat().leak(),
                None => mapping.push((scheme, more)),
            }
        }
        let all: Vec<_> = usual.all.iter().chain(MORE.iter().flat_map(|(_, more)| *more)).copied().collect();
        WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() }
    });
    *ALL
}

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug)]
struct Ecdsa(Curve, Hash);

impl Ecdsa {
    fn verify(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        let digest = match self.1 {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        };
        match self.0 {
            Curve::P256 => {
                p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(&digest, &p256::ecdsa::Signature::from_der(signature)?)
            }
            Curve::P384 => {
                p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(&digest, &p384::ecdsa::Signature::from_der(signature)?)
            }
            Curve::P521 => {
                // The library wants half the curve's bits at least, and SHA-256 has fewer. With zeros before it a digest is the same number.
                let digest = [vec![0; Sha512::output_size() - digest.len()], digest].concat();
                p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(&digest, &p521::ecdsa::Signature::from_der(signature)?)
            }
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.verify(key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// Reads private keys.
#[derive(Debug)]
pub(crate) struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        ring::sign::any_supported_type(&der).or_else(|unknown| Ok(Arc::new(KeyOfP521::read(der.secret_der()).ok_or(unknown)?) as _))
    }
}

#[derive(Clone)]
struct KeyOfP521 {
    private: p521::ecdsa::SigningKey,
    public: SubjectPublicKeyInfoDer<'static>,
}

impl KeyOfP521 {
    fn read(der: &[u8]) -> Option<Self> {
        let key = p521::SecretKey::from_pkcs8_der(der).ok().or_else(|| p521::SecretKey::from_sec1_der(der).ok())?;
        let public = key.public_key().to_public_key_der().ok()?.into_vec().into();
        Some(Self { private: p521::ecdsa::SigningKey::from_bytes(&key.to_bytes()).ok()?, public })
    }
}

impl std::fmt::Debug for KeyOfP521 {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("KeyOfP521").finish_non_exhaustive()
    }
}

impl SigningKey for KeyOfP521 {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.clone())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for KeyOfP521 {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature: p521::ecdsa::Signature =
            self.private.try_sign(message).map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
