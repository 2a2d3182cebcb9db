//! The rustls crypto provider: ring, plus the ECDSA variants that Go supports and ring does not.
//!
//! These are the curve P-521, which etcd uses for the keys of `--auto-tls`, and SHA-512 with any curve, which `openssl ca` and cfssl can be
//! configured to sign with. RustCrypto implements them.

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

/// The provider for all TLS configurations.
pub fn provider() -> CryptoProvider {
    CryptoProvider { signature_verification_algorithms: algorithms(), key_provider: &KeyLoader, ..ring_provider() }
}

#[expect(deprecated, reason = "ring has no post-quantum key exchange, but aws-lc-rs would add a large C library")]
fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

/// The supported signature algorithms.
pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    /// In TLS 1.3 a scheme means only the first of its algorithms. In TLS 1.2 it does not fix the curve, so it means all of them.
    const EXTRA: [(SignatureScheme, &[Algorithm]); 3] = [
        (SignatureScheme::ECDSA_NISTP256_SHA256, &[&Ecdsa(Curve::P521, Hash::Sha256)]),
        (SignatureScheme::ECDSA_NISTP384_SHA384, &[&Ecdsa(Curve::P521, Hash::Sha384)]),
        (
            SignatureScheme::ECDSA_NISTP521_SHA512,
            &[&Ecdsa(Curve::P521, Hash::Sha512), &Ecdsa(Curve::P384, Hash::Sha512), &Ecdsa(Curve::P256, Hash::Sha512)],
        ),
    ];
    static ALL: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
        let from_ring = ring_provider().signature_verification_algorithms;
        let mut mapping = from_ring.mapping.to_vec();
        for (scheme, extra) in EXTRA {
            match mapping.iter_mut().find(|(known, _)| *known == scheme) {
                Some((_, algorithms)) => *algorithms = [*algorithms, extra].concat().leak(),
                None => mapping.push((scheme, extra)),
            }
        }
        let all: Vec<_> = from_ring.all.iter().chain(EXTRA.iter().flat_map(|(_, extra)| *extra)).copied().collect();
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
                // p521 requires a digest of at least half the curve's size, and SHA-256 is shorter. Leading zeros do not change its value.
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

/// Loads private keys, including those on P-521.
#[derive(Debug)]
pub(crate) struct KeyLoader;

impl KeyProvider for KeyLoader {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        ring::sign::any_supported_type(&der).or_else(|unknown| Ok(Arc::new(P521SigningKey::read(der.secret_der()).ok_or(unknown)?) as _))
    }
}

#[derive(Clone)]
struct P521SigningKey {
    private: p521::ecdsa::SigningKey,
    public: SubjectPublicKeyInfoDer<'static>,
}

impl P521SigningKey {
    fn read(der: &[u8]) -> Option<Self> {
        let key = p521::SecretKey::from_pkcs8_der(der).ok().or_else(|| p521::SecretKey::from_sec1_der(der).ok())?;
        let public = key.public_key().to_public_key_der().ok()?.into_vec().into();
        Some(Self { private: p521::ecdsa::SigningKey::from_bytes(&key.to_bytes()).ok()?, public })
    }
}

impl std::fmt::Debug for P521SigningKey {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("KeyOfP521").finish_non_exhaustive()
    }
}

impl SigningKey for P521SigningKey {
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

impl Signer for P521SigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature: p521::ecdsa::Signature =
            self.private.try_sign(message).map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
