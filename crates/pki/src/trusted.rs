//! What a file of trusted certificates vouches for, as Go has it. Only the authorities in it sign for others.
//!
//! And two sorts of certificate count that webpki does not take. People have them, because OpenSSL makes them unless it is told otherwise:
//!
//! - `openssl x509 -req -CA …` signs one of X.509 version 1, which has no extensions. It names no host, so only clients can show it.
//! - `openssl req -x509` calls whatever it makes an authority, also what is meant as an identity.
//!
//! No chain is built for either: it must be in the file, or be signed by an authority that is.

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

/// The certificates that are trusted.
#[derive(Debug)]
pub(crate) struct Trusted {
    all: Vec<CertificateDer<'static>>,
    /// The last second of each that can be read.
    ends: Vec<Option<SystemTime>>,
}

/// What a certificate is shown for.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Client,
    Server,
}

impl Trusted {
    pub fn new(all: Vec<CertificateDer<'static>>) -> Self {
        let ends = all.iter().map(|one| not_after(one).ok()).collect();
        Self { all, ends }
    }

    /// Those that may sign for a role, for webpki, which lets all do so that it is given.
    pub fn signers(&self, role: Role) -> Result<Arc<RootCertStore>, Error> {
        let anchor = |one| {
            let mut anchor =
                webpki::anchor_from_trusted_cert(one).map_err(|error| Error::read("certificate authorities", error))?.to_owned();
            // The others stay, without their keys: clients choose what to show by their names.
            if !parse(one).is_ok_and(|one| may_sign(&one, role)) {
                anchor.subject_public_key_info = Vec::new().into();
            }
            Ok(anchor)
        };
        self.all.iter().map(anchor).collect::<Result<_, _>>().map(Arc::new)
    }

    /// Refuses what webpki has taken on the word of an authority that has expired: it does not look at their times. Another with the same name
    /// and key may stand beside that one, so the chain is built once more.
    pub fn still_vouch(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        role: Role,
    ) -> Result<(), rustls::Error> {
        let lasts = |end: &Option<SystemTime>| end.is_none_or(|end| SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs()) <= end);
        if self.ends.iter().all(lasts) {
            return Ok(());
        }
        let signers = self.signers(role).map_err(|_| CertificateError::BadEncoding)?;
        let left: Vec<_> = signers.roots.iter().zip(&self.ends).filter(|(_, end)| lasts(end)).map(|(one, _)| one.clone()).collect();
        let usage = if matches!(role, Role::Client) { webpki::KeyUsage::client_auth() } else { webpki::KeyUsage::server_auth() };
        let shown = webpki::EndEntityCert::try_from(shown).map_err(|_| CertificateError::BadEncoding)?;
        shown.verify_for_usage(algorithms().all, &left, intermediates, now, usage, None, None).map_err(|_| CertificateError::Expired)?;
        Ok(())
    }

    /// Whether a certificate is good for a role without a chain. The hosts that it names are not looked at.
    pub fn takes(&self, der: &CertificateDer<'_>, now: UnixTime, role: Role) -> bool {
        let Some(shown) = parse(der).ok().filter(|shown| is_good(shown, now) && is_for(shown, role)) else { return false };
        let is_of_either_sort = shown.is_ca() || of_version_1(der).is_some();
        let mut signers = self.all.iter().filter_map(|one| parse(one).ok()).filter(|one| is_good(one, now) && may_sign(one, role));
        self.all.iter().any(|one| one == der) || (is_of_either_sort && signers.any(|signer| has_signed(&signer, &shown)))
    }
}

fn of_version_1(der: &[u8]) -> Option<X509Certificate<'_>> {
    parse(der).ok().filter(|one| one.version() == X509Version::V1 && one.extensions().is_empty())
}

/// It holds now, and asks for nothing that is not understood.
fn is_good(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let mut critical = certificate.extensions().iter().filter(|one| one.critical).map(|one| one.parsed_extension());
    ASN1Time::from_timestamp(now.as_secs().cast_signed()).is_ok_and(|now| certificate.validity().is_valid_at(now))
        && critical.all(|one| !one.unsupported() && one.error().is_none())
}

fn is_for(certificate: &X509Certificate<'_>, role: Role) -> bool {
    let allows =
        |usage: &ExtendedKeyUsage<'_>| usage.any || if matches!(role, Role::Client) { usage.client_auth } else { usage.server_auth };
    certificate.extended_key_usage().is_ok_and(|usage| usage.is_none_or(|usage| allows(usage.value)))
}

/// RFC 5280, 4.2.1.3 and 4.2.1.9. Version 1 has no way to say so.
fn may_sign(signer: &X509Certificate<'_>, role: Role) -> bool {
    (signer.is_ca() || signer.version() == X509Version::V1)
        && signer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
        && is_for(signer, role)
}

/// An authority that may only sign for some names does not count: nobody here looks at those.
fn has_signed(signer: &X509Certificate<'_>, shown: &X509Certificate<'_>) -> bool {
    matches!(signer.name_constraints(), Ok(None))
        && signer.subject().as_raw() == shown.issuer().as_raw()
        && Key(signer.public_key().raw.into()).has_signed(algorithms().all, shown.tbs_certificate.as_ref(), &shown.signature_value.data)
}

/// A public key. By that in a certificate of version 1 its holder's part of a handshake is checked.
pub(crate) struct Key<'a>(SubjectPublicKeyInfoDer<'a>);

impl<'a> Key<'a> {
    /// That in a certificate of version 1; none of others.
    pub fn of(der: &'a [u8]) -> Option<Self> {
        of_version_1(der).map(|certificate| Self(certificate.tbs_certificate.subject_pki.raw.into()))
    }

    pub fn verify_tls13(&self, message: &[u8], signed: &DigitallySignedStruct) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &self.0, signed, &algorithms())
    }

    /// Here a scheme may stand for several algorithms: it does not name the curve.
    pub fn verify_tls12(&self, message: &[u8], signed: &DigitallySignedStruct) -> Result<HandshakeSignatureValid, rustls::Error> {
        let mut meant = algorithms().mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if meant.any(|(_, meant)| self.has_signed(meant, message, signed.signature())) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn has_signed(&self, by_any: &[&dyn SignatureVerificationAlgorithm], message: &[u8], signature: &[u8]) -> bool {
        let key = webpki::RawPublicKeyEntity::try_from(&self.0);
        key.is_ok_and(|key| by_any.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok()))
    }
}
