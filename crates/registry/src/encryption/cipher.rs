//! The ciphers of the encryption providers. Their byte layouts are kube-apiserver's, so each server can read what the other wrote.

use aes::{Aes128, Aes192, Aes256};
use aes_gcm::AesGcm;
use aes_gcm::aead::consts::U12;
use aes_gcm::aead::{Aead, KeyInit, Nonce, Payload};
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, BlockModeDecrypt, BlockModeEncrypt, InnerIvInit};
use crypto_secretbox::aead::Aead as _;
use crypto_secretbox::{KeyInit as _, XSalsa20Poly1305};
use hkdf::Hkdf;
use rand::Rng;
use sha2::Sha256;
use std::sync::Arc;

/// The length of a KMS seed, of the per-value HKDF info, and of the derived key.
pub(super) const SEED_BYTES: usize = 32;
const BLOCK_BYTES: usize = 16;

/// A cipher with its key. The AES-GCM ciphers authenticate `store_key`, so they reject a value that was copied to another key of the store.
pub(super) trait Cipher: Send + Sync {
    /// Returns `None` if the value is too long for the cipher.
    fn encrypt(&self, store_key: &[u8], plaintext: &[u8]) -> Option<Vec<u8>>;
    /// Returns `None` if the value is corrupt or was encrypted with another key.
    fn decrypt(&self, store_key: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>>;
}

/// AES-CBC with PKCS#7 padding, prefixed by the IV. Returns `None` unless the key has 16, 24 or 32 bytes.
pub(super) fn aes_cbc(key: &[u8]) -> Option<Arc<dyn Cipher>> {
    Some(match key.len() {
        16 => Arc::new(Cbc(Aes128::new_from_slice(key).ok()?)),
        24 => Arc::new(Cbc(Aes192::new_from_slice(key).ok()?)),
        _ => Arc::new(Cbc(Aes256::new_from_slice(key).ok()?)),
    })
}

/// AES-GCM, prefixed by a random nonce. Returns `None` unless the key has 16, 24 or 32 bytes.
pub(super) fn aes_gcm(key: &[u8]) -> Option<Arc<dyn Cipher>> {
    match key.len() {
        16 => Gcm::<AesGcm<Aes128, U12>>::with(key),
        24 => Gcm::<AesGcm<Aes192, U12>>::with(key),
        _ => Gcm::<AesGcm<Aes256, U12>>::with(key),
    }
}

/// NaCl's secretbox, prefixed by a random nonce. Returns `None` unless the key has 32 bytes.
pub(super) fn secretbox(key: &[u8]) -> Option<Arc<dyn Cipher>> {
    Some(Arc::new(Secretbox(XSalsa20Poly1305::new_from_slice(key).ok()?)))
}

/// AES-GCM with a separate key for each value, so that the number of writes is not limited by nonce collisions. HKDF-SHA256 derives the key from
/// the seed and random bytes that prefix the value. Returns `None` if the seed is too short.
pub(super) fn seeded(seed: &[u8]) -> Option<Arc<dyn Cipher>> {
    Some(Arc::new(Seeded(Hkdf::from_prk(seed).ok()?)))
}

/// Cryptographically secure random bytes.
pub(super) fn random(bytes: usize) -> Vec<u8> {
    let mut random = vec![0; bytes];
    rand::rng().fill_bytes(&mut random);
    random
}

struct Cbc<C>(C);

impl<C: BlockCipherEncrypt + BlockCipherDecrypt + Clone + Send + Sync> Cipher for Cbc<C> {
    fn encrypt(&self, _: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
        let iv = random(BLOCK_BYTES);
        let ciphertext = cbc::Encryptor::inner_iv_slice_init(self.0.clone(), &iv).ok()?.encrypt_padded_vec::<Pkcs7>(plaintext);
        Some([iv, ciphertext].concat())
    }

    fn decrypt(&self, _: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        let (iv, ciphertext) = ciphertext.split_at_checked(BLOCK_BYTES)?;
        cbc::Decryptor::inner_iv_slice_init(self.0.clone(), iv).ok()?.decrypt_padded_vec::<Pkcs7>(ciphertext).ok()
    }
}

struct Gcm<A>(A);

impl<A: Aead + KeyInit + Send + Sync + 'static> Gcm<A> {
    fn with(key: &[u8]) -> Option<Arc<dyn Cipher>> {
        Some(Arc::new(Self(A::new_from_slice(key).ok()?)))
    }
}

impl<A: Aead + Send + Sync> Cipher for Gcm<A> {
    fn encrypt(&self, store_key: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = Nonce::<A>::default();
        rand::rng().fill_bytes(&mut nonce);
        let ciphertext = self.0.encrypt(&nonce, Payload { msg: plaintext, aad: store_key }).ok()?;
        Some([&*nonce, &ciphertext].concat())
    }

    fn decrypt(&self, store_key: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        let (nonce, ciphertext) = ciphertext.split_at_checked(size_of::<Nonce<A>>())?;
        self.0.decrypt(nonce.try_into().ok()?, Payload { msg: ciphertext, aad: store_key }).ok()
    }
}

struct Secretbox(XSalsa20Poly1305);

impl Cipher for Secretbox {
    fn encrypt(&self, _: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
        let nonce: [u8; XSalsa20Poly1305::NONCE_SIZE] = rand::random();
        let ciphertext = self.0.encrypt(&nonce.into(), plaintext).ok()?;
        Some([&nonce[..], &ciphertext].concat())
    }

    fn decrypt(&self, _: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        let (nonce, ciphertext) = ciphertext.split_first_chunk::<{ XSalsa20Poly1305::NONCE_SIZE }>()?;
        self.0.decrypt(nonce.into(), ciphertext).ok()
    }
}

struct Seeded(Hkdf<Sha256>);

impl Seeded {
    fn derived(&self, info: &[u8]) -> Option<Arc<dyn Cipher>> {
        let mut key = [0; SEED_BYTES];
        self.0.expand(info, &mut key).ok()?;
        aes_gcm(&key)
    }
}

impl Cipher for Seeded {
    fn encrypt(&self, store_key: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
        let info = random(SEED_BYTES);
        let ciphertext = self.derived(&info)?.encrypt(store_key, plaintext)?;
        Some([info, ciphertext].concat())
    }

    fn decrypt(&self, store_key: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        let (info, ciphertext) = ciphertext.split_at_checked(SEED_BYTES)?;
        self.derived(info)?.decrypt(store_key, ciphertext)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    type NewCipher = fn(&[u8]) -> Option<Arc<dyn Cipher>>;
    /// Each cipher with its key lengths, whether it is authenticated, and whether it is bound to the store key.
    const ALL: [(NewCipher, &[usize], bool, bool); 4] = [
        (aes_cbc, &[16, 24, 32], false, false),
        (aes_gcm, &[16, 24, 32], true, true),
        (secretbox, &[32], true, false),
        (seeded, &[32], true, true),
    ];

    #[test]
    fn only_the_right_key_decrypts_and_tampering_is_detected() {
        for (new_cipher, lengths, authenticates, binds) in ALL {
            assert!(new_cipher(&[]).is_none() && new_cipher(&[0; 31]).is_none());
            for (length, plaintext) in lengths.iter().flat_map(|length| [0, 15, 16, 1000].map(|bytes| (*length, vec![b'x'; bytes]))) {
                let (cipher, other) = (new_cipher(&vec![1; length]).unwrap(), new_cipher(&vec![2; length]).unwrap());
                let ciphertext = cipher.encrypt(b"here", &plaintext).unwrap();
                assert_ne!(ciphertext, cipher.encrypt(b"here", &plaintext).unwrap(), "encryption must be randomized");
                assert_eq!(cipher.decrypt(b"here", &ciphertext), Some(plaintext.clone()));
                assert_eq!(cipher.decrypt(b"there", &ciphertext).is_none(), binds);
                assert_ne!(other.decrypt(b"here", &ciphertext), Some(plaintext.clone()));
                for at in 0..ciphertext.len().min(80) {
                    let mut tampered = ciphertext.clone();
                    tampered[at] ^= 1;
                    let decrypted = [cipher.decrypt(b"here", &tampered), cipher.decrypt(b"here", &ciphertext[..at])];
                    assert!(
                        decrypted.iter().all(|decrypted| decrypted.as_ref().is_none_or(|text| !authenticates && *text != plaintext)),
                        "{at}"
                    );
                }
            }
        }
    }
}
