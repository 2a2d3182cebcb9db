//! Requests for certificates (PKCS #10), and what signers answer. Complaints are in the words of Go and Kubernetes, which people search for.

use x509_parser::error::X509Error;
use x509_parser::oid_registry::{OID_X509_COMMON_NAME, OID_X509_ORGANIZATION_NAME, Oid};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

use crate::inspect::parse;
use crate::pair::{CERTIFICATE, MALFORMED, blocks};

/// Bits of the RSA keys whose signatures ring checks.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

const LABEL: &str = "CERTIFICATE REQUEST";

/// The first block of a PEM document, which says that it is a request. Each question fails with a complaint if it is none.
pub struct SigningRequest(Pem);

impl SigningRequest {
    /// Finds the block. Readers of PEM differ in which faulty blocks they skip: among several requests, a signer might find another than
    /// the one that was judged here, so there must be no second.
    pub fn read(pem: &[u8]) -> Result<Self, String> {
        if String::from_utf8_lossy(pem).matches(&format!("-----BEGIN {LABEL}")).count() > 1 {
            return Err(format!("must contain only one {LABEL} PEM block"));
        }
        let first = blocks(pem).into_iter().next().filter(|block| block.label == LABEL);
        first.map(Self).ok_or_else(|| format!("PEM block type must be {LABEL}"))
    }

    /// All common names of the subject.
    pub fn common_names(&self) -> Result<Vec<String>, String> {
        self.in_subject(&OID_X509_COMMON_NAME)
    }

    /// All its organizations.
    pub fn organizations(&self) -> Result<Vec<String>, String> {
        self.in_subject(&OID_X509_ORGANIZATION_NAME)
    }

    /// Fails unless its own key has signed it. Keys and algorithms that are not known here pass, such as P-521: who signs has to look again.
    pub fn check_signature(&self) -> Result<(), String> {
        let request = self.parsed()?;
        let complaint = match request.certification_request_info.subject_pki.parsed() {
            Ok(PublicKey::RSA(key)) if !RSA_BITS.contains(&key.key_size()) => return Ok(()),
            Ok(PublicKey::RSA(_)) => "crypto/rsa: verification error",
            Ok(PublicKey::EC(_)) => "x509: ECDSA verification failure",
            _ => "x509: Ed25519 verification failure",
        };
        match request.verify_signature() {
            Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm) => Ok(()),
            Err(_) => Err(complaint.to_owned()),
        }
    }

    fn parsed(&self) -> Result<X509CertificationRequest<'_>, String> {
        X509CertificationRequest::from_der(&self.0.contents).map(|(_, request)| request).map_err(|error| error.to_string())
    }

    fn in_subject(&self, part: &Oid<'_>) -> Result<Vec<String>, String> {
        let request = self.parsed()?;
        // Others may read what this cannot, and find superusers in it.
        let names = request.certification_request_info.subject.iter_by_oid(part);
        names.map(|name| name.as_str().map(str::to_owned).map_err(|error| error.to_string())).collect()
    }
}

/// Fails unless a PEM document has certificates, and no other blocks. Text around them does no harm.
pub fn check_issued(pem: &[u8]) -> Result<(), String> {
    let blocks = blocks(pem);
    if blocks.is_empty() {
        return Err("must contain at least one CERTIFICATE PEM block".to_owned());
    }
    blocks.iter().try_for_each(|block| match block.label.as_str() {
        CERTIFICATE => parse(&block.contents).map(drop).map_err(|_| MALFORMED.to_owned()),
        other => Err(format!("only CERTIFICATE PEM blocks are allowed, found {other:?}")),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};

    #[test]
    fn no_request_hides_beside_another() {
        let plain = CertificateParams::default().serialize_request(&crate::authority::key_pair().unwrap()).unwrap().pem().unwrap();
        let only_go_reads = plain.replacen("-----\n", "-----\nComment: a\n\n", 1);
        let only_go_skips = plain.replace("END CERTIFICATE REQUEST", "END OTHER");
        for first in [only_go_reads, only_go_skips] {
            assert!(SigningRequest::read(format!("{first}{plain}").as_bytes()).is_err(), "{first}");
        }
        assert!(SigningRequest::read(format!("text before\n{plain}and behind").as_bytes()).is_ok());
    }

    #[test]
    fn a_request_that_was_changed_after_it_was_signed_is_refused() {
        for (algorithm, name) in [(&PKCS_ECDSA_P256_SHA256, "ECDSA"), (&PKCS_ED25519, "Ed25519")] {
            let made = CertificateParams::default().serialize_request(&KeyPair::generate_for(algorithm).unwrap()).unwrap();
            let mut request = SigningRequest::read(made.pem().unwrap().as_bytes()).unwrap();
            assert_eq!(request.check_signature(), Ok(()));
            let own = request.common_names().unwrap().remove(0);
            let at = request.0.contents.windows(own.len()).position(|bytes| bytes == own.as_bytes()).unwrap();
            request.0.contents[at] = b'!';
            assert_eq!(request.check_signature(), Err(format!("x509: {name} verification failure")));
            request.0.contents.truncate(at);
            assert!(request.check_signature().is_err() && request.organizations().is_err());
        }
    }
}
