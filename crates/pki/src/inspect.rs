//! Reads the subject, names and validity of a certificate.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;

use crate::Error;

/// A certificate's subject. To Kubernetes, a user and its groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The common name.
    pub common_name: String,
    /// All organizations, in the order of the certificate.
    pub organizations: Vec<String>,
}

/// A summary of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// Its subject.
    pub subject: Subject,
    /// The issuer's common name.
    pub issuer: String,
    /// DNS names and IP addresses.
    pub names: Vec<String>,
    /// The start of its validity.
    pub not_before: SystemTime,
    /// The end of its validity.
    pub not_after: SystemTime,
    /// Whether it is a CA certificate.
    pub is_authority: bool,
}

impl CertificateInfo {
    /// Time left until it expires; `None` when it has.
    pub fn remaining(&self, now: SystemTime) -> Option<Duration> {
        self.not_after.duration_since(now).ok()
    }
}

/// The subject of the certificate `der`. The certificate is not verified.
pub fn subject(der: &[u8]) -> Result<Subject, Error> {
    parse(der).map(|certificate| subject_of(&certificate))
}

/// The DNS names and IP addresses in the certificate `der`.
pub fn names(der: &[u8]) -> Result<Vec<String>, Error> {
    names_of(&parse(der)?)
}

/// The expiry time of the certificate `der`.
pub fn not_after(der: &[u8]) -> Result<SystemTime, Error> {
    parse(der).map(|certificate| system_time(certificate.validity().not_after.timestamp()))
}

/// Reads the first certificate of a PEM document.
pub fn certificate_info(pem: &str) -> Result<CertificateInfo, Error> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| Error::read("certificate", error))?;
    let certificate = parse(&der)?;
    let issuer = certificate.issuer().iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default();
    Ok(CertificateInfo {
        subject: subject_of(&certificate),
        issuer: issuer.to_owned(),
        names: names_of(&certificate)?,
        not_before: system_time(certificate.validity().not_before.timestamp()),
        not_after: system_time(certificate.validity().not_after.timestamp()),
        is_authority: certificate.is_ca(),
    })
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match x509_parser::parse_x509_certificate(der).map_err(|error| Error::read("certificate", error))? {
        ([], certificate) => Ok(certificate),
        _ => Err(Error::read("certificate", "x509: trailing data")),
    }
}

fn subject_of(certificate: &X509Certificate<'_>) -> Subject {
    let subject = certificate.subject();
    Subject {
        // Of several, as in `CN=Users,CN=alice` from a directory, Go takes the last.
        common_name: subject.iter_common_name().last().and_then(|name| name.as_str().ok()).unwrap_or_default().to_owned(),
        organizations: subject.iter_organization().filter_map(|name| name.as_str().ok()).map(str::to_owned).collect(),
    }
}

/// All certificates in `pem`; fails if there is none. `what` names the document in errors.
pub(crate) fn certificates(pem: &str, what: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(|error| Error::read(what, error))?;
    if certificates.is_empty() {
        return Err(Error::read(what, "there is no certificate in it"));
    }
    Ok(certificates)
}

fn names_of(certificate: &X509Certificate<'_>) -> Result<Vec<String>, Error> {
    let alternative = certificate.subject_alternative_name().map_err(|error| Error::read("certificate's names", error))?;
    Ok(alternative.map(|extension| extension.value.general_names.iter().filter_map(name_text).collect()).unwrap_or_default())
}

fn name_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => ip_address(bytes).map(|address| address.to_string()),
        _ => None,
    }
}

pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn system_time(seconds: i64) -> SystemTime {
    let distance = Duration::from_secs(seconds.unsigned_abs());
    if seconds < 0 { SystemTime::UNIX_EPOCH - distance } else { SystemTime::UNIX_EPOCH + distance }
}
