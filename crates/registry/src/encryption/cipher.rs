//! The ciphers that values are stored in, laid out as kube-apiserver lays them out: what it has written can be read here, and the other way round.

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

/// Of a seed, of what makes it another key for each value, and of that key.
pub(super) const SEED_BYTES: usize = 32;
const BLOCK_BYTES: usize = 16;

/// A cipher with its key. `place` is the value's key in the store: a cipher that binds a value to it does not open what was copied elsewhere.
pub(super) trait Cipher: Send + Sync {
    /// `None`: the value is too long for the cipher.
    fn seal(&self, place: &[u8], plain: &[u8]) -> Option<Vec<u8>>;
    /// `None`: this key has not made it.
    fn open(&self, place: &[u8], sealed: &[u8]) -> Option<Vec<u8>>;
}

/// AES-CBC with PKCS#7 padding, behind its initialization vector. `None`: the key is not of 16, 24 or 32 bytes.
pub(super) fn aes_cbc(key: &[u8]) -> Option<Arc<dyn Cipher>> {
    Some(match key.len() {
        16 => Arc::new(Cbc(Aes128::new_from_slice(key).ok()?)),
        24 => Arc::new(Cbc(Aes192::new_from_slice(key).ok()?)),
        _ => Arc::new(Cbc(Aes256::new_from_slice(key).ok()?)),
    })
}

/// AES-GCM behind a random nonce, bound to the place. `None`: the key is not of 16, 24 or 32 bytes.
pub(super) fn aes_gcm(key: &[u8]) -> Option<Arc<dyn Cipher>> {
    match key.len() {
        16 => Gcm::<AesGcm<Aes128, U12>>::with(key),
        24 => Gcm::<AesGcm<Aes192, U12>>::with(key),
        _ => Gcm::<AesGcm<Aes256, U12>>::with(key),
    }
}

/// NaCl's secretbox behind a random nonce. `None`: the key is not of 32 bytes.
pub(super) fn secretbox(key: &[u8]) -> Option<Arc<dyn Cipher>> {
    Some(Arc::new(Secretbox(XSalsa20Poly1305::new_from_slice(key).ok()?)))
}

/// AES-GCM with a key for each value, so that no number of writes wears it out: HKDF-SHA256 expands the seed with random bytes that stand first.
/// `None`: the seed is too short.
pub(super) fn seeded(seed: &[u8]) -> Option<Arc<dyn Cipher>> {
    Some(Arc::new(Seeded(Hkdf::from_prk(seed).ok()?)))
}

/// Bytes that nobody can guess.
pub(super) fn random(bytes: usize) -> Vec<u8> {
    let mut random = vec![0; bytes];
    rand::rng().fill_bytes(&mut random);
    random
}

struct Cbc<C>(C);

impl<C: BlockCipherEncrypt + BlockCipherDecrypt + Clone + Send + Sync> Cipher for Cbc<C> {
    fn seal(&self, _: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let vector = random(BLOCK_BYTES);
        let sealed = cbc::Encryptor::inner_iv_slice_init(self.0.clone(), &vector).ok()?.encrypt_padded_vec::<Pkcs7>(plain);
        Some([vector, sealed].concat())
    }

    fn open(&self, _: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (vector, sealed) = sealed.split_at_checked(BLOCK_BYTES)?;
        cbc::Decryptor::inner_iv_slice_init(self.0.clone(), vector).ok()?.decrypt_padded_vec::<Pkcs7>(sealed).ok()
    }
}

struct Gcm<A>(A);

impl<A: Aead + KeyInit + Send + Sync + 'static> Gcm<A> {
    fn with(key: &[u8]) -> Option<Arc<dyn Cipher>> {
        Some(Arc::new(Self(A::new_from_slice(key).ok()?)))
    }
}

impl<A: Aead + Send + Sync> Cipher for Gcm<A> {
    fn seal(&self, place: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = Nonce::<A>::default();
        rand::rng().fill_bytes(&mut nonce);
        let sealed = self.0.encrypt(&nonce, Payload { msg: plain, aad: place }).ok()?;
        Some([&*nonce, &sealed].concat())
    }

    fn open(&self, place: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = sealed.split_at_checked(size_of::<Nonce<A>>())?;
        self.0.decrypt(nonce.try_into().ok()?, Payload { msg: sealed, aad: place }).ok()
    }
}

struct Secretbox(XSalsa20Poly1305);

impl Cipher for Secretbox {
    fn seal(&self, _: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let nonce: [u8; XSalsa20Poly1305::NONCE_SIZE] = rand::random();
        let sealed = self.0.encrypt(&nonce.into(), plain).ok()?;
        Some([&nonce[..], &sealed].concat())
    }

    fn open(&self, _: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = sealed.split_first_chunk::<{ XSalsa20Poly1305::NONCE_SIZE }>()?;
        self.0.decrypt(nonce.into(), sealed).ok()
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
    fn seal(&self, place: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let info = random(SEED_BYTES);
        let sealed = self.derived(&info)?.seal(place, plain)?;
        Some([info, sealed].concat())
    }

    fn open(&self, place: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (info, sealed) = sealed.split_at_checked(SEED_BYTES)?;
        self.derived(info)?.open(place, sealed)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    type Make = fn(&[u8]) -> Option<Arc<dyn Cipher>>;
    /// With the lengths of its keys, whether it notices any change, and whether it knows a value's place.
    const ALL: [(Make, &[usize], bool, bool); 4] = [
        (aes_cbc, &[16, 24, 32], false, false),
        (aes_gcm, &[16, 24, 32], true, true),
        (secretbox, &[32], true, false),
        (seeded, &[32], true, true),
    ];

    #[test]
    fn what_is_sealed_is_opened_by_its_key_alone() {
        for (make, lengths, authenticates, binds) in ALL {
            assert!(make(&[]).is_none() && make(&[0; 31]).is_none());
            for (length, plain) in lengths.iter().flat_map(|length| [0, 15, 16, 1000].map(|bytes| (*length, vec![b'x'; bytes]))) {
                let (cipher, other) = (make(&vec![1; length]).unwrap(), make(&vec![2; length]).unwrap());
                let sealed = cipher.seal(b"here", &plain).unwrap();
                assert_ne!(sealed, cipher.seal(b"here", &plain).unwrap(), "the same is never sealed the same");
                assert_eq!(cipher.open(b"here", &sealed), Some(plain.clone()));
                assert_eq!(cipher.open(b"there", &sealed).is_none(), binds);
                assert_ne!(other.open(b"here", &sealed), Some(plain.clone()));
                for at in 0..sealed.len().min(80) {
                    let mut spoilt = sealed.clone();
                    spoilt[at] ^= 1;
                    let opened = [cipher.open(b"here", &spoilt), cipher.open(b"here", &sealed[..at])];
                    assert!(opened.iter().all(|opened| opened.as_ref().is_none_or(|text| !authenticates && *text != plain)), "{at}");
                }
            }
        }
    }
}
