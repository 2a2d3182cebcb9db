//! Checks that a PEM certificate and a PEM private key belong together.

use rustls::crypto::KeyProvider;
use rustls::pki_types::PrivateKeyDer;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::der;
use crate::inspect::parse;
use crate::provider::KeyLoader;

pub(crate) const CERTIFICATE: &str = "CERTIFICATE";
pub(crate) const MALFORMED: &str = "x509: malformed certificate";

/// Why a certificate and key (both PEM) are not a valid pair, in the words of Go's `crypto/tls`. `None` if they are, or if the key's type
/// is not supported here.
pub fn key_pair_error(certificate: &[u8], key: &[u8]) -> Option<String> {
    let (certificate, key) = (blocks(certificate), blocks(key));
    let Some(leaf) = certificate.iter().find(|block| block.label == CERTIFICATE) else {
        return Some(no_certificate(&labels(&certificate)));
    };
    let Some(key) = key.iter().find(|block| is_key(&block.label)) else { return Some(no_key(&labels(&key))) };
    let Ok(leaf) = parse(&leaf.contents) else { return Some(MALFORMED.to_owned()) };
    // Every private key format is a sequence.
    let private = PrivateKeyDer::try_from(key.contents.as_slice()).ok().filter(|_| key.contents.first() == Some(&der::SEQUENCE));
    let Some(private) = private else { return Some("tls: failed to parse private key".to_owned()) };
    let private = KeyLoader.load_private_key(private.clone_key()).ok()?;
    let public = private.public_key()?;
    let (_, public) = SubjectPublicKeyInfo::from_der(&public).ok()?;
    let wanted = leaf.public_key();
    if public.algorithm.algorithm != wanted.algorithm.algorithm {
        Some("tls: private key type does not match public key type".to_owned())
    } else if public.subject_public_key.data != wanted.subject_public_key.data {
        Some("tls: private key does not match public key".to_owned())
    } else {
        None
    }
}

/// The first private or public key in a PEM document, re-encoded in the strict form of RFC 7468. A certificate yields its public key.
pub fn first_key(pem: &[u8]) -> Option<String> {
    let block = blocks(pem).into_iter().find(|block| block.label == CERTIFICATE || block.label.ends_with(" KEY"))?;
    Some(match block.label.as_str() {
        CERTIFICATE => der::pem("PUBLIC KEY", parse(&block.contents).ok()?.public_key().raw),
        label => der::pem(label, &block.contents),
    })
}

pub(crate) fn blocks(pem: &[u8]) -> Vec<Pem> {
    Pem::iter_from_buffer(pem).flatten().collect()
}

/// The labels of the blocks, such as `CERTIFICATE`.
fn labels(blocks: &[Pem]) -> Vec<&str> {
    blocks.iter().map(|block| block.label.as_str()).collect()
}

fn is_key(label: &str) -> bool {
    label == "PRIVATE KEY" || label.ends_with(" PRIVATE KEY")
}

fn no_certificate(labels: &[&str]) -> String {
    match labels {
        [] => "tls: failed to find any PEM data in certificate input".to_owned(),
        [only] if is_key(only) => {
            "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may have been switched"
                .to_owned()
        }
        _ => format!(
            "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM blocks of the following types: [{}]",
            labels.join(" ")
        ),
    }
}

fn no_key(labels: &[&str]) -> String {
    match labels {
        [] => "tls: failed to find any PEM data in key input".to_owned(),
        [CERTIFICATE] => "tls: found a certificate rather than a key in the PEM for the private key".to_owned(),
        _ => format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after skipping PEM blocks of the following types: [{}]",
            labels.join(" ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};

    #[test]
    fn an_invalid_pair_gets_gos_error_text() {
        let generate = |algorithm| {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let certificate = CertificateParams::new(vec!["a.test".to_owned()]).unwrap().self_signed(&key).unwrap();
            (certificate.pem(), key.serialize_pem())
        };
        let (certificate, key) = generate(&PKCS_ECDSA_P256_SHA256);
        let (edwards, edwards_key) = generate(&PKCS_ED25519);
        let other = generate(&PKCS_ECDSA_P256_SHA256).1;
        let broken = |label: &str| format!("-----BEGIN {label}-----\nYQ==\n-----END {label}-----\n");
        let (no_certificate, no_key) = (broken("CERTIFICATE"), broken("EC PRIVATE KEY"));
        for (first, second, expected) in [
            (&certificate, &key, None),
            (&edwards, &edwards_key, None),
            (&certificate, &other, Some("tls: private key does not match public key")),
            (&certificate, &edwards_key, Some("tls: private key type does not match public key type")),
            (&certificate, &no_key, Some("tls: failed to parse private key")),
            (&no_certificate, &key, Some("x509: malformed certificate")),
            (&"x".to_owned(), &key, Some("tls: failed to find any PEM data in certificate input")),
            (&certificate, &String::new(), Some("tls: failed to find any PEM data in key input")),
            (
                &key,
                &key,
                Some(
                    "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may have been switched",
                ),
            ),
            (&certificate, &certificate, Some("tls: found a certificate rather than a key in the PEM for the private key")),
        ] {
            assert_eq!(key_pair_error(first.as_bytes(), second.as_bytes()).as_deref(), expected);
        }
    }
}
