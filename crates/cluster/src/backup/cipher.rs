//! The encryption of a backup: a header, then chunks in the STREAM construction with AES-256-GCM, which detects a changed, reordered
//! or missing chunk.

use std::io::{self, BufRead, Read, Write};

use aead_stream::{NewStream, StreamBE32, StreamPrimitive};
use aes_gcm::Aes256Gcm;
use anyhow::{Result, anyhow, bail};
use hkdf::Hkdf;
use sha2::{Digest, Sha256};

use super::secret::BackupSecret;

/// The first bytes of every backup.
pub(super) const MAGIC: &[u8; 8] = b"TRICBKUP";
const FORMAT: u32 = 1;
const SALT_BYTES: usize = 32;
/// A value derived from the secret, which tells a wrong secret from a damaged file.
const CHECK_BYTES: usize = 16;
/// The start of the SHA-256 of the header, which tells a damaged header from a wrong secret.
const DIGEST_BYTES: usize = 4;
const SALT_OFFSET: usize = MAGIC.len() + size_of::<u32>();
const CHECK_OFFSET: usize = SALT_OFFSET + SALT_BYTES;
const DIGEST_OFFSET: usize = CHECK_OFFSET + CHECK_BYTES;
const HEADER_BYTES: usize = DIGEST_OFFSET + DIGEST_BYTES;
/// The plaintext of every chunk but the last, which is shorter and may be empty.
const CHUNK_BYTES: usize = 64 << 10;
const SEALED_CHUNK_BYTES: usize = CHUNK_BYTES + 16;

/// The unencrypted start of a backup, which every chunk authenticates.
pub(super) struct Header(Vec<u8>);

fn derive<const N: usize>(secret: &BackupSecret, salt: &[u8], purpose: &str) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    let hkdf = Hkdf::<Sha256>::new(Some(salt), secret.expose().as_bytes());
    hkdf.expand(purpose.as_bytes(), &mut bytes).map_err(|error| anyhow!("derive the {purpose}: {error}"))?;
    Ok(bytes)
}

fn secret_check(secret: &BackupSecret, salt: &[u8]) -> Result<[u8; CHECK_BYTES]> {
    derive(secret, salt, "tricorn backup check")
}

impl Header {
    fn new(secret: &BackupSecret) -> Result<Self> {
        let salt: [u8; SALT_BYTES] = rand::random();
        let mut bytes = [MAGIC.as_slice(), &FORMAT.to_be_bytes(), &salt, &secret_check(secret, &salt)?].concat();
        let digest = Sha256::digest(&bytes);
        bytes.extend(&digest[..DIGEST_BYTES]);
        Ok(Self(bytes))
    }

    pub(super) fn read(source: &mut impl Read) -> Result<Self> {
        let mut bytes = Vec::new();
        source.take(HEADER_BYTES as u64).read_to_end(&mut bytes)?;
        if !MAGIC.iter().zip(&bytes).all(|(expected, found)| expected == found) {
            bail!("this is not a backup of Tricorn; for a snapshot of the store, use `tricorn snapshot`");
        }
        if bytes.len() < HEADER_BYTES {
            bail!("the backup is truncated: it ends after {} bytes", bytes.len());
        }
        let format = u32::from_be_bytes(bytes[MAGIC.len()..SALT_OFFSET].try_into()?);
        if format != FORMAT {
            bail!("the backup has format {format}, and this version reads only {FORMAT}: use the version of Tricorn that saved it");
        }
        if Sha256::digest(&bytes[..DIGEST_OFFSET])[..DIGEST_BYTES] != bytes[DIGEST_OFFSET..] {
            bail!("the backup is damaged: its header was altered");
        }
        Ok(Self(bytes))
    }

    /// The one of `secrets` that the backup was encrypted with.
    pub(super) fn find_secret<'a>(&self, secrets: &'a [BackupSecret]) -> Option<&'a BackupSecret> {
        secrets.iter().find(|secret| secret_check(secret, self.salt()).is_ok_and(|check| check == self.0[CHECK_OFFSET..DIGEST_OFFSET]))
    }

    fn salt(&self) -> &[u8] {
        &self.0[SALT_OFFSET..CHECK_OFFSET]
    }
}

/// The state that both directions share.
struct Chunks {
    stream: StreamBE32<Aes256Gcm>,
    header: Header,
    position: u32,
    buffer: Vec<u8>,
}

impl Chunks {
    fn new(header: Header, secret: &BackupSecret) -> Result<Self> {
        let key: [u8; 32] = derive(secret, header.salt(), "tricorn backup key")?;
        // Each file has its own key, so the nonces need no random prefix.
        let stream = StreamBE32::<Aes256Gcm>::new(&key.into(), &Default::default());
        Ok(Self { stream, header, position: 0, buffer: Vec::with_capacity(SEALED_CHUNK_BYTES) })
    }

    fn advance(&mut self) -> io::Result<()> {
        self.position = self.position.checked_add(1).ok_or_else(|| io::Error::other("the backup is too large"))?;
        Ok(())
    }
}

/// Encrypts what is written to it. The output is valid only after [`Self::finish`].
pub(super) struct Encryptor<W> {
    output: W,
    chunks: Chunks,
}

impl<W: Write> Encryptor<W> {
    pub(super) fn new(mut output: W, secret: &BackupSecret) -> Result<Self> {
        let header = Header::new(secret)?;
        output.write_all(&header.0)?;
        Ok(Self { output, chunks: Chunks::new(header, secret)? })
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write_chunk(true)
    }

    fn write_chunk(&mut self, is_last: bool) -> io::Result<()> {
        let Chunks { stream, header, position, buffer } = &mut self.chunks;
        stream.encrypt_in_place(*position, is_last, &header.0, buffer).map_err(|_| io::Error::other("failed to encrypt a chunk"))?;
        let written = self.output.write_all(buffer);
        // Also after a failure: the compressor writes again when it is dropped, and a nonce must not be used twice.
        buffer.clear();
        self.chunks.advance().and(written)
    }
}

impl<W: Write> Write for Encryptor<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunks.buffer.len());
        self.chunks.buffer.extend_from_slice(&bytes[..taken]);
        if self.chunks.buffer.len() == CHUNK_BYTES {
            self.write_chunk(false)?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decrypts what follows the header. It yields only authenticated bytes, and ends only after the last chunk.
pub(super) struct Decryptor<R> {
    source: R,
    chunks: Chunks,
    consumed: usize,
    has_ended: bool,
}

impl<R: Read> Decryptor<R> {
    pub(super) fn new(source: R, header: Header, secret: &BackupSecret) -> Result<Self> {
        Ok(Self { source, chunks: Chunks::new(header, secret)?, consumed: 0, has_ended: false })
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        let Chunks { stream, header, position, buffer } = &mut self.chunks;
        let length = self.source.by_ref().take(SEALED_CHUNK_BYTES as u64).read_to_end(buffer)?;
        let is_last = length < SEALED_CHUNK_BYTES;
        if stream.decrypt_in_place(*position, is_last, &header.0, buffer).is_err() {
            let offset = HEADER_BYTES as u64 + u64::from(*position) * SEALED_CHUNK_BYTES as u64;
            let what = if is_last { "truncated, or its end was altered" } else { "damaged or was altered" };
            let message = format!("the backup is {what}: it is valid only up to byte {offset}; use another copy, or an earlier backup");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        self.has_ended = is_last;
        self.chunks.advance()
    }
}

impl<R: Read> BufRead for Decryptor<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.chunks.buffer.len() && !self.has_ended {
            self.chunks.buffer.clear();
            self.consumed = 0;
            self.read_chunk().inspect_err(|_| self.chunks.buffer.clear())?;
        }
        Ok(&self.chunks.buffer[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl<R: Read> Read for Decryptor<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(output)?;
        self.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encrypt(plain: &[u8]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut encryptor = Encryptor::new(&mut file, &BackupSecret::example("a")).unwrap();
        encryptor.write_all(plain).unwrap();
        encryptor.finish().unwrap();
        file
    }

    fn decrypt(mut file: &[u8]) -> Result<Vec<u8>> {
        let (header, mut plain) = (Header::read(&mut file)?, Vec::new());
        Decryptor::new(file, header, &BackupSecret::example("a"))?.read_to_end(&mut plain)?;
        Ok(plain)
    }

    #[test]
    fn any_length_round_trips() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1] {
            assert_eq!(decrypt(&encrypt(&vec![7; length])).unwrap(), vec![7; length]);
        }
    }

    #[test]
    fn each_file_has_its_own_key_and_recognizes_its_secret() {
        let (file, secrets) = (encrypt(b"same"), ["b", "a"].map(BackupSecret::example));
        assert_ne!(file[HEADER_BYTES..], encrypt(b"same")[HEADER_BYTES..]);
        let header = Header::read(&mut file.as_slice()).unwrap();
        assert_eq!((header.find_secret(&secrets), header.find_secret(&secrets[..1])), (Some(&secrets[1]), None));
    }

    #[test]
    fn every_change_is_detected_and_named() {
        let file = encrypt(&vec![7; 2 * CHUNK_BYTES + 9]);
        let flipped = |offset: usize| [&file[..offset], &[file[offset] ^ 2], &file[offset + 1..]].concat();
        let (second, last) = (HEADER_BYTES + SEALED_CHUNK_BYTES, HEADER_BYTES + 2 * SEALED_CHUNK_BYTES);
        for (changed, message) in [
            (Vec::new(), "truncated"),
            (file[..HEADER_BYTES].to_vec(), "truncated"),
            (file[..last].to_vec(), "truncated"),
            (file[..file.len() - 1].to_vec(), "truncated"),
            ([file.as_slice(), b"\n"].concat(), "its end was altered"),
            ([&file[..HEADER_BYTES], &file[second..]].concat(), "damaged"),
            (flipped(0), "not a backup"),
            (flipped(SALT_OFFSET - 1), "format 3"),
            (flipped(SALT_OFFSET), "header was altered"),
            (flipped(second + 5), "up to byte 65616"),
        ] {
            let error = decrypt(&changed).unwrap_err().to_string();
            assert!(error.contains(message), "{message}: {error}");
        }
    }
}
