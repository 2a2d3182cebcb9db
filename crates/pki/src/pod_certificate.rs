//! The cryptography of PodCertificateRequests: a pod's key, the empty signing request that proves its possession, and the issued chain.
//! The error texts of the checks are those of Kubernetes.

use p256::elliptic_curve::Generate;
use p256::pkcs8::EncodePrivateKey;
use rustls::SignatureScheme;
use rustls::crypto::KeyProvider;
use rustls::pki_types::{AlgorithmIdentifier, PrivateKeyDer, alg_id};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

use crate::inspect::parse;
use crate::pair::{CERTIFICATE, blocks};
use crate::provider::KeyLoader;
use crate::requested::{has_key_type, is_self_signed};
use crate::{AlternativeNames, Error, der};

/// The values of `keyType` in a `podCertificate` projection.
pub const POD_KEY_TYPES: [&str; 6] = ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

/// How each kind of key signs its request.
const SIGNATURES: [(SignatureScheme, AlgorithmIdentifier); 5] = [
    (SignatureScheme::RSA_PKCS1_SHA256, alg_id::RSA_PKCS1_SHA256),
    (SignatureScheme::ECDSA_NISTP256_SHA256, alg_id::ECDSA_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, alg_id::ECDSA_SHA384),
    (SignatureScheme::ECDSA_NISTP521_SHA512, alg_id::ECDSA_SHA512),
    (SignatureScheme::ED25519, alg_id::ED25519),
];

/// A new private key of a pod.
#[derive(Clone)]
pub struct PodKey {
    /// The key, as a PEM block with PKCS #8.
    pub pem: String,
    /// A signing request (DER) with no subject and no attributes, for `spec.stubPKCS10Request`.
    pub stub_request: Vec<u8>,
}

impl PodKey {
    /// Generates a key of one of [`POD_KEY_TYPES`]. An RSA key takes seconds.
    pub fn generate(key_type: &str) -> Result<Self, Error> {
        let generate = || -> Result<_, Box<dyn std::error::Error>> {
            let pkcs8 = generate_pkcs8(key_type)?;
            Ok(Self { pem: der::pem("PRIVATE KEY", &pkcs8), stub_request: stub_request(pkcs8)? })
        };
        generate().map_err(|error| Error::create(format!("a key of type {key_type:?}"), error))
    }
}

fn generate_pkcs8(key_type: &str) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    let rng = &mut rand::rng();
    let document = match key_type {
        "RSA3072" => rsa::PrivateKey::new(rng, 3072)?.to_pkcs8_der()?,
        "RSA4096" => rsa::PrivateKey::new(rng, 4096)?.to_pkcs8_der()?,
        "ECDSAP256" => p256::SecretKey::generate_from_rng(rng).to_pkcs8_der()?,
        "ECDSAP384" => p384::SecretKey::generate_from_rng(rng).to_pkcs8_der()?,
        "ECDSAP521" => p521::SecretKey::generate_from_rng(rng).to_pkcs8_der()?,
        // ring would write version 2 of PKCS #8, which OpenSSL 3.0 cannot read.
        "ED25519" => {
            let seed = der::value(der::OCTET_STRING, &der::value(der::OCTET_STRING, &rand::random::<[u8; 32]>()));
            return Ok(der::sequence(&[&der::value(der::INTEGER, &[0]), &der::value(der::SEQUENCE, &alg_id::ED25519), &seed]));
        }
        _ => return Err(format!("the type must be one of {}", POD_KEY_TYPES.join(", ")).into()),
    };
    Ok(document.as_bytes().to_vec())
}

fn stub_request(pkcs8: Vec<u8>) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    let key = KeyLoader.load_private_key(PrivateKeyDer::Pkcs8(pkcs8.into()))?;
    let public = key.public_key().ok_or("it has no public key")?;
    let (subject, attributes) = (der::sequence(&[]), der::value(der::CONTEXT_CONSTRUCTED, &[]));
    let content = der::sequence(&[&der::value(der::INTEGER, &[0]), &subject, &public, &attributes]);
    let signer = SIGNATURES.iter().find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[*scheme])?, algorithm)));
    let (signer, algorithm) = signer.ok_or("no signature algorithm fits it")?;
    Ok(der::sequence(&[&content, &der::value(der::SEQUENCE, algorithm), &der::bits(&signer.sign(&content)?)]))
}

/// Checks the key type and the signature of a `spec.stubPKCS10Request` (DER). Its other content is left to the signer.
pub fn check_stub_request(der: &[u8]) -> Result<(), &'static str> {
    let Ok(([], request)) = X509CertificationRequest::from_der(der) else { return Err("must be a valid PKCS#10 CSR") };
    let key = &request.certification_request_info.subject_pki;
    let is_on_allowed_curve = [alg_id::ECDSA_P256, alg_id::ECDSA_P384, alg_id::ECDSA_P521].iter().any(|curve| has_key_type(key, curve));
    match key.parsed() {
        Ok(PublicKey::RSA(rsa)) if matches!(rsa.modulus.iter().skip_while(|byte| **byte == 0).count() * 8, 3072 | 4096) => {}
        Ok(PublicKey::RSA(_)) => return Err("RSA keys must have modulus size 3072 or 4096"),
        Ok(PublicKey::EC(_)) if is_on_allowed_curve => {}
        Ok(PublicKey::EC(_)) => return Err("elliptic public keys must use curve P256, P384, or P521"),
        _ if has_key_type(key, &alg_id::ED25519) => {}
        _ => return Err("unknown public key type; supported types are Ed25519, ECDSA, and RSA"),
    }
    if is_self_signed(&request) { Ok(()) } else { Err("invalid signature") }
}

/// What the API server checks of the first certificate in a `status.certificateChain`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedLeaf {
    /// The start of its validity, in seconds since 1970.
    pub not_before: i64,
    /// The end of its validity, in seconds since 1970.
    pub not_after: i64,
    /// Its DNS names and email addresses. Other names are left out.
    pub names: AlternativeNames,
}

impl IssuedLeaf {
    /// Reads a PEM chain. It must have only certificates, and the first must be for the key of `stub_request`.
    pub fn read(chain: &str, stub_request: &[u8]) -> Result<Self, &'static str> {
        const MALFORMED_LEAF: &str = "leaf certificate does not parse as valid X.509";
        let blocks = blocks(chain.as_bytes());
        let (leaf, intermediates) = blocks.split_first().ok_or("issued certificate chain must contain at least one certificate")?;
        if blocks.iter().any(|block| block.label != CERTIFICATE) {
            return Err("issued certificate chain must consist entirely of CERTIFICATE PEM blocks");
        }
        let leaf = parse(&leaf.contents).map_err(|_| MALFORMED_LEAF)?;
        if intermediates.iter().any(|block| parse(&block.contents).is_err()) {
            return Err("intermediate certificate does not parse as valid X.509");
        }
        let is_requested = X509CertificationRequest::from_der(stub_request)
            .is_ok_and(|(_, request)| request.certification_request_info.subject_pki.raw == leaf.public_key().raw);
        if !is_requested {
            return Err("leaf certificate was not issued to the requested public key");
        }
        let mut names = AlternativeNames::default();
        for name in leaf.subject_alternative_name().map_err(|_| MALFORMED_LEAF)?.iter().flat_map(|all| &all.value.general_names) {
            match name {
                GeneralName::DNSName(name) => names.dns.push((*name).to_owned()),
                GeneralName::RFC822Name(name) => names.emails.push((*name).to_owned()),
                _ => {}
            }
        }
        Ok(Self { not_before: leaf.validity().not_before.timestamp(), not_after: leaf.validity().not_after.timestamp(), names })
    }
}

/// Each certificate of a PEM document as a block in the strict form of RFC 7468. Other blocks, and text between them, are dropped.
pub fn certificate_blocks(pem: &str) -> impl Iterator<Item = String> + use<> {
    blocks(pem.as_bytes()).into_iter().filter(|block| block.label == CERTIFICATE).map(|block| der::pem(CERTIFICATE, &block.contents))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::{Authority, KeyUsages, SigningRequest, key_pair_error};

    fn issue(key: &PodKey) -> String {
        let (now, hour) = (SystemTime::now(), Duration::from_hours(1));
        let request = SigningRequest::read(der::pem(crate::request::LABEL, &key.stub_request).as_bytes()).unwrap().verify().unwrap();
        let usages = KeyUsages { is_server: false, digital_signature: true, key_encipherment: false };
        Authority::create("ca", now, hour * 2).unwrap().sign_request(&request, usages, now..now + hour).unwrap()
    }

    #[test]
    fn each_type_of_key_proves_its_possession_and_pairs_with_its_certificate() {
        // RSA4096 differs from RSA3072 only in a number, and is slow.
        for key_type in POD_KEY_TYPES.into_iter().filter(|key_type| *key_type != "RSA4096") {
            let mut key = PodKey::generate(key_type).unwrap();
            assert_eq!(check_stub_request(&key.stub_request), Ok(()), "{key_type}");
            let chain = issue(&key);
            assert_eq!(key_pair_error(chain.as_bytes(), key.pem.as_bytes()), None, "{key_type}");
            assert_eq!(IssuedLeaf::read(&chain, &key.stub_request).map(|leaf| leaf.not_after - leaf.not_before), Ok(3600));
            *key.stub_request.last_mut().unwrap() ^= 1;
            assert_eq!(check_stub_request(&key.stub_request), Err("invalid signature"), "{key_type}");
        }
        assert!(PodKey::generate("DSA").is_err());
        assert_eq!(check_stub_request(b"text"), Err("must be a valid PKCS#10 CSR"));
    }

    #[test]
    fn a_chain_has_only_certificates_and_starts_with_the_requested_key() {
        let [key, other] = ["ED25519"; 2].map(|key_type| PodKey::generate(key_type).unwrap());
        let (leaf, malformed) = (issue(&key), der::pem(CERTIFICATE, b"text"));
        for (chain, expected) in [
            (String::new(), "at least one certificate"),
            (format!("{leaf}{}", key.pem), "entirely of CERTIFICATE"),
            (format!("{malformed}{leaf}"), "leaf certificate does not parse"),
            (format!("{leaf}{malformed}"), "intermediate certificate does not parse"),
            (format!("{}{leaf}", issue(&other)), "not issued to the requested public key"),
        ] {
            assert!(IssuedLeaf::read(&chain, &key.stub_request).is_err_and(|why| why.contains(expected)), "{expected}");
        }
        let untidy = format!("first\n{}{}last", leaf.replace('\n', "\r\n"), key.pem);
        assert_eq!(certificate_blocks(&untidy).collect::<Vec<_>>(), [leaf]);
    }
}
