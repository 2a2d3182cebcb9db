//! Interprets a CA bundle as Go does. Only its CA certificates may sign others.
//!
//! Two kinds of certificate that webpki refuses are accepted, because OpenSSL creates them by default:
//!
//! - `openssl x509 -req -CA …` issues X.509 version 1, which has no extensions. It names no host, so only clients can use it.
//! - `openssl req -x509` marks every certificate as a CA, even one that is meant for a server or client.
//!
//! No chain is built for either: the certificate must be in the bundle, or be signed directly by a CA in it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore};
use x509_parser::extensions::ExtendedKeyUsage;
use x509_parser::prelude::{ASN1Time, X509Certificate, X509Version};

use crate::Error;
use crate::inspect::{not_after, parse};
use crate::provider::algorithms;

/// The certificates of a CA bundle.
#[derive(Debug)]
pub(crate) struct TrustAnchors {
    all: Vec<CertificateDer<'static>>,
    /// The expiry time of each, if it can be parsed.
    expiries: Vec<Option<SystemTime>>,
}

/// The side of the handshake that presents a certificate.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Client,
    Server,
}

impl TrustAnchors {
    pub fn new(all: Vec<CertificateDer<'static>>) -> Self {
        let expiries = all.iter().map(|one| not_after(one).ok()).collect();
        Self { all, expiries }
    }

    /// The root store for `role`. webpki lets every anchor sign, so the others must be disabled here.
    pub fn signers(&self, role: Role) -> Result<Arc<RootCertStore>, Error> {
        let anchor = |one| {
            let mut anchor =
                webpki::anchor_from_trusted_cert(one).map_err(|error| Error::read("certificate authorities", error))?.to_owned();
            // Keep the name and drop the key: clients use the names to choose their certificate.
            if !parse(one).is_ok_and(|one| may_sign(&one, role)) {
                anchor.subject_public_key_info = Vec::new().into();
            }
            Ok(anchor)
        };
        self.all.iter().map(anchor).collect::<Result<_, _>>().map(Arc::new)
    }

    /// Refuses a chain that depends on an expired CA, which webpki does not check. The bundle may have a renewed CA with the same name and
    /// key, so the chain is built again from the unexpired ones.
    pub fn check_anchor_expiry(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        role: Role,
    ) -> Result<(), rustls::Error> {
        let is_unexpired =
            |end: &Option<SystemTime>| end.is_none_or(|end| SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs()) <= end);
        if self.expiries.iter().all(is_unexpired) {
            return Ok(());
        }
        let signers = self.signers(role).map_err(|_| CertificateError::BadEncoding)?;
        let left: Vec<_> =
            signers.roots.iter().zip(&self.expiries).filter(|(_, end)| is_unexpired(end)).map(|(one, _)| one.clone()).collect();
        let usage = if matches!(role, Role::Client) { webpki::KeyUsage::client_auth() } else { webpki::KeyUsage::server_auth() };
        let certificate = webpki::EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        certificate
            .verify_for_usage(algorithms().all, &left, intermediates, now, usage, None, None)
            .map_err(|_| CertificateError::Expired)?;
        Ok(())
    }

    /// Whether a certificate is valid for `role` without a chain. Its host names are not checked.
    pub fn accepts_without_chain(&self, der: &CertificateDer<'_>, now: UnixTime, role: Role) -> bool {
        let Some(certificate) = parse(der).ok().filter(|certificate| is_valid(certificate, now) && allows_role(certificate, role)) else {
            return false;
        };
        let is_ca_or_v1 = certificate.is_ca() || parse_v1(der).is_some();
        let mut signers = self.all.iter().filter_map(|one| parse(one).ok()).filter(|one| is_valid(one, now) && may_sign(one, role));
        self.all.iter().any(|one| one == der) || (is_ca_or_v1 && signers.any(|signer| has_signed(&signer, &certificate)))
    }
}

fn parse_v1(der: &[u8]) -> Option<X509Certificate<'_>> {
    parse(der).ok().filter(|one| one.version() == X509Version::V1 && one.extensions().is_empty())
}

/// Whether it is valid at `now` and has no unsupported critical extension.
fn is_valid(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let mut critical = certificate.extensions().iter().filter(|one| one.critical).map(|one| one.parsed_extension());
    ASN1Time::from_timestamp(now.as_secs().cast_signed()).is_ok_and(|now| certificate.validity().is_valid_at(now))
        && critical.all(|one| !one.unsupported() && one.error().is_none())
}

fn allows_role(certificate: &X509Certificate<'_>, role: Role) -> bool {
    let allows =
        |usage: &ExtendedKeyUsage<'_>| usage.any || if matches!(role, Role::Client) { usage.client_auth } else { usage.server_auth };
    certificate.extended_key_usage().is_ok_and(|usage| usage.is_none_or(|usage| allows(usage.value)))
}

/// RFC 5280, 4.2.1.3 and 4.2.1.9. A version 1 certificate cannot be marked as a CA, so it counts as one.
fn may_sign(signer: &X509Certificate<'_>, role: Role) -> bool {
    (signer.is_ca() || signer.version() == X509Version::V1)
        && signer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
        && allows_role(signer, role)
}

/// A CA with name constraints is refused, because this code does not enforce them.
fn has_signed(signer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    matches!(signer.name_constraints(), Ok(None))
        && signer.subject().as_raw() == certificate.issuer().as_raw()
        && RawPublicKey(signer.public_key().raw.into()).has_signed(
            algorithms().all,
            certificate.tbs_certificate.as_ref(),
            &certificate.signature_value.data,
        )
}

/// A public key, for verifying the handshake signature of a peer with a version 1 certificate.
pub(crate) struct RawPublicKey<'a>(SubjectPublicKeyInfoDer<'a>);

impl<'a> RawPublicKey<'a> {
    /// The key of a version 1 certificate; `None` for other versions.
    pub fn of(der: &'a [u8]) -> Option<Self> {
        parse_v1(der).map(|certificate| Self(certificate.tbs_certificate.subject_pki.raw.into()))
    }

    pub fn verify_tls13(&self, message: &[u8], signed: &DigitallySignedStruct) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &self.0, signed, &algorithms())
    }

    /// In TLS 1.2 a scheme does not fix the curve, so it may mean several algorithms.
    pub fn verify_tls12(&self, message: &[u8], signed: &DigitallySignedStruct) -> Result<HandshakeSignatureValid, rustls::Error> {
        let mut algorithms_of_scheme = algorithms().mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if algorithms_of_scheme.any(|(_, algorithms_of_scheme)| self.has_signed(algorithms_of_scheme, message, signed.signature())) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn has_signed(&self, algorithms: &[&dyn SignatureVerificationAlgorithm], message: &[u8], signature: &[u8]) -> bool {
        let key = webpki::RawPublicKeyEntity::try_from(&self.0);
        key.is_ok_and(|key| algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok()))
    }
}
