//! Validation of certificate signing requests (PKCS #10) and of issued certificates. The error texts are those of Go and Kubernetes.

use x509_parser::error::X509Error;
use x509_parser::oid_registry::{OID_X509_COMMON_NAME, OID_X509_ORGANIZATION_NAME, Oid};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

use crate::inspect::parse;
use crate::pair::{CERTIFICATE, MALFORMED, blocks};
use crate::{Subject, VerifiedRequest};

/// The RSA key sizes whose signatures ring can verify.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

pub(crate) const LABEL: &str = "CERTIFICATE REQUEST";

/// A PEM block labelled as a signing request. It is parsed on each method call, which fails if the content is invalid.
pub struct SigningRequest(Pem);

impl SigningRequest {
    /// Takes the first PEM block, and refuses a second request. PEM parsers differ in which invalid blocks they skip, so a signer might
    /// otherwise sign a different request than the one validated here.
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

    /// All organizations of the subject.
    pub fn organizations(&self) -> Result<Vec<String>, String> {
        self.in_subject(&OID_X509_ORGANIZATION_NAME)
    }

    /// Verifies the self-signature. Unsupported keys and algorithms, such as P-521, pass, so a signer must call [`Self::verify`].
    pub fn check_signature(&self) -> Result<(), String> {
        let request = self.parsed()?;
        let message = match request.certification_request_info.subject_pki.parsed() {
            Ok(PublicKey::RSA(key)) if !RSA_BITS.contains(&key.key_size()) => return Ok(()),
            Ok(PublicKey::RSA(_)) => "crypto/rsa: verification error",
            Ok(PublicKey::EC(_)) => "x509: ECDSA verification failure",
            _ => "x509: Ed25519 verification failure",
        };
        match request.verify_signature() {
            Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm) => Ok(()),
            Err(_) => Err(message.to_owned()),
        }
    }

    /// Verifies the self-signature, refusing unsupported keys, and returns what the request asks for.
    pub fn verify(&self) -> Result<VerifiedRequest, String> {
        // Of several common names, Go takes the last.
        let subject = Subject { common_name: self.common_names()?.pop().unwrap_or_default(), organizations: self.organizations()? };
        VerifiedRequest::new(&self.parsed()?, subject)
    }

    fn parsed(&self) -> Result<X509CertificationRequest<'_>, String> {
        X509CertificationRequest::from_der(&self.0.contents).map(|(_, request)| request).map_err(|error| error.to_string())
    }

    fn in_subject(&self, part: &Oid<'_>) -> Result<Vec<String>, String> {
        let request = self.parsed()?;
        // An unreadable name is an error, because another parser might read it as a privileged group.
        let names = request.certification_request_info.subject.iter_by_oid(part);
        names.map(|name| name.as_str().map(str::to_owned).map_err(|error| error.to_string())).collect()
    }
}

/// Fails unless a PEM document has certificates and no other blocks. Text between the blocks is allowed.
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
    use super::*;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};

    #[test]
    fn a_second_request_is_refused() {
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
            let generated = CertificateParams::default().serialize_request(&KeyPair::generate_for(algorithm).unwrap()).unwrap();
            let mut request = SigningRequest::read(generated.pem().unwrap().as_bytes()).unwrap();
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
