//! Derives a CA from another CA's key, so that every holder of that key computes the same certificate and nothing has to be distributed.

use hkdf::Hkdf;
use p256::ecdsa::signature::Signer;
use p256::pkcs8::EncodePrivateKey;
use rcgen::{KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey};
use sha2::Sha256;

/// A derived P-256 key. Unlike ring's, its signatures are deterministic (RFC 6979), so a certificate always has the same bytes.
pub(crate) struct DerivedKey {
    signer: p256::ecdsa::SigningKey,
    pub pair: KeyPair,
}

impl DerivedKey {
    /// The key for `purpose`. It reveals nothing about `parent`, or about the keys for other purposes.
    pub(crate) fn new(parent: &KeyPair, purpose: &str) -> Result<Self, String> {
        let hkdf = Hkdf::<Sha256>::new(None, parent.serialized_der());
        // About one output in 2^32 is not below the order of the curve.
        let secret = (0..=u8::MAX).find_map(|attempt| {
            let mut scalar = [0; 32];
            hkdf.expand_multi_info(&[purpose.as_bytes(), &[attempt]], &mut scalar).ok()?;
            p256::SecretKey::from_slice(&scalar).ok()
        });
        let secret = secret.ok_or("no valid key was derived")?;
        let pkcs8 = secret.to_pkcs8_der().map_err(|error| error.to_string())?;
        let pair = KeyPair::try_from(pkcs8.as_bytes()).map_err(|error| error.to_string())?;
        Ok(Self { signer: secret.into(), pair })
    }
}

impl PublicKeyData for DerivedKey {
    fn der_bytes(&self) -> &[u8] {
        self.pair.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.pair.algorithm()
    }
}

impl SigningKey for DerivedKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: p256::ecdsa::Signature = self.signer.try_sign(message).map_err(|_| rcgen::Error::RemoteKeyError)?;
        Ok(signature.to_der().as_bytes().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers of different releases must derive the same key.
    #[test]
    fn the_derivation_never_changes() {
        let parent = p256::SecretKey::from_slice(&[1; 32]).unwrap().to_pkcs8_der().unwrap();
        let derived = DerivedKey::new(&KeyPair::try_from(parent.as_bytes()).unwrap(), "test").unwrap();
        assert_eq!(crate::sha256_hex(derived.der_bytes()), "62735e351c778285be6f8ca88805cb7a3c6feca22e28513d9959e4f2fad92360");
    }
}
