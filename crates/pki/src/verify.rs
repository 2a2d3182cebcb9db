//! Verifies a peer's certificate: its chain, revocation lists, and restrictions on its names.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, SignatureScheme};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;

use crate::Error;
use crate::inspect::{certificates, parse};
use crate::provider::{algorithms, provider};
use crate::trust_anchors::{RawPublicKey, Role, TrustAnchors};

const CRL: &str = "certificate revocation list";

/// The trusted CAs. They can be replaced at runtime; new handshakes use the new ones.
#[derive(Debug)]
pub struct Authorities(RwLock<Arc<Bundle>>);

impl Authorities {
    /// Trusts the certificates in `pem`, which must have at least one.
    pub fn new(pem: &str) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(RwLock::new(Bundle::of(pem)?))))
    }

    /// Trusts only the certificates in `pem` from now on.
    pub fn replace(&self, pem: &str) -> Result<(), Error> {
        let bundle = Bundle::of(pem)?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = bundle;
        Ok(())
    }

    fn current(&self) -> Arc<Bundle> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// One version of the trusted CAs.
#[derive(Debug)]
struct Bundle {
    for_clients: Arc<dyn ClientCertVerifier>,
    for_servers: Arc<WebPkiServerVerifier>,
    /// For the certificates that webpki refuses and Go accepts.
    trusted: TrustAnchors,
    /// The CA names that are sent to clients. Leaked on first use, because rustls borrows them for longer than a bundle may live.
    names: OnceLock<&'static [DistinguishedName]>,
}

impl Bundle {
    fn of(pem: &str) -> Result<Arc<Self>, Error> {
        let (trusted, provider) = (TrustAnchors::new(certificates(pem, "certificate authorities")?), Arc::new(provider()));
        let for_clients = WebPkiClientVerifier::builder_with_provider(trusted.signers(Role::Client)?, provider.clone()).build();
        let for_servers = WebPkiServerVerifier::builder_with_provider(trusted.signers(Role::Server)?, provider).build();
        let failed = |error| Error::create("certificate verifier", error);
        Ok(Arc::new(Self {
            for_clients: for_clients.map_err(failed)?,
            for_servers: for_servers.map_err(failed)?,
            trusted,
            names: OnceLock::new(),
        }))
    }
}

/// Which certificates from a trusted CA are accepted.
#[derive(Clone, Debug, Default)]
pub enum Allowed {
    /// All of them.
    #[default]
    Any,
    /// Those with one of these common names.
    CommonNames(Vec<String>),
    /// Those that are valid for one of these host names or addresses. The common name is not considered.
    Hosts(Vec<String>),
    /// Those that are also valid for server authentication, which is true of peers and not of clients.
    Servers,
}

impl Allowed {
    fn includes(&self, der: &[u8]) -> Result<bool, Error> {
        Ok(match self {
            Self::Any => true,
            Self::CommonNames(names) => names.contains(&crate::subject(der)?.common_name),
            Self::Hosts(hosts) => {
                let certificate = parse(der)?;
                hosts.iter().any(|host| is_valid_for_host(&certificate, host))
            }
            Self::Servers => matches!(parse(der)?.extended_key_usage(), Ok(Some(usage)) if usage.value.server_auth),
        })
    }
}

fn is_valid_for_host(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    let address = host.parse::<IpAddr>().ok();
    names.value.general_names.iter().any(|name| match (name, address) {
        (GeneralName::IPAddress(bytes), Some(IpAddr::V4(address))) => *bytes == address.octets(),
        (GeneralName::IPAddress(bytes), Some(IpAddr::V6(address))) => *bytes == address.octets(),
        (GeneralName::DNSName(name), None) => covers(name, host),
        _ => false,
    })
}

/// Whether a certificate's name matches `host`. A leading `*` matches exactly one label.
fn covers(name: &str, host: &str) -> bool {
    let domains = name.strip_prefix("*.").zip(host.split_once('.'));
    name.eq_ignore_ascii_case(host) || domains.is_some_and(|(domain, (_, rest))| domain.eq_ignore_ascii_case(rest))
}

/// The serial numbers of revoked certificates. The list can be replaced at runtime.
///
/// As in etcd, the list's signature and next update time are not checked: it is trusted because the administrator supplied the file.
#[derive(Debug)]
pub struct Revoked(RwLock<HashSet<Vec<u8>>>);

impl Revoked {
    /// Parses `list`: one CRL in DER, or any number in PEM.
    pub fn new(list: &[u8]) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(RwLock::new(serial_numbers(list)?))))
    }

    /// Replaces the revoked serial numbers with those in `list`.
    pub fn replace(&self, list: &[u8]) -> Result<(), Error> {
        let serial_numbers = serial_numbers(list)?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = serial_numbers;
        Ok(())
    }

    fn includes(&self, der: &[u8]) -> Result<bool, Error> {
        let certificate = parse(der)?;
        Ok(self.0.read().unwrap_or_else(PoisonError::into_inner).contains(certificate.raw_serial()))
    }
}

fn serial_numbers(list: &[u8]) -> Result<HashSet<Vec<u8>>, Error> {
    let mut lists: Vec<CertificateRevocationListDer<'static>> =
        CertificateRevocationListDer::pem_slice_iter(list).collect::<Result<_, _>>().map_err(|error| Error::read(CRL, error))?;
    if lists.is_empty() {
        lists.push(list.to_vec().into());
    }
    let mut serial_numbers = HashSet::new();
    for list in &lists {
        let (_, list) = x509_parser::parse_x509_crl(list).map_err(|error| Error::read(CRL, error))?;
        serial_numbers.extend(list.iter_revoked_certificates().map(|revoked| revoked.raw_serial().to_vec()));
    }
    Ok(serial_numbers)
}

/// The rustls verifier for both client and server certificates.
#[derive(Debug)]
pub(crate) struct PeerVerifier {
    pub(crate) authorities: Arc<Authorities>,
    /// Whether a client may connect without a certificate.
    pub(crate) is_optional: bool,
    pub(crate) allowed: Allowed,
    pub(crate) revoked: Option<Arc<Revoked>>,
}

impl PeerVerifier {
    fn check(&self, certificate: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let unreadable = |_: Error| rustls::Error::from(CertificateError::BadEncoding);
        if let Some(revoked) = &self.revoked {
            for certificate in std::iter::once(certificate).chain(intermediates) {
                if revoked.includes(certificate).map_err(unreadable)? {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        if self.allowed.includes(certificate).map_err(unreadable)? {
            return Ok(());
        }
        let (name, hosts) = (crate::subject(certificate).map_err(unreadable)?.common_name, crate::names(certificate).unwrap_or_default());
        let reason = format!("the certificate of {name}, for [{}], is not allowed by this listener's name restrictions", hosts.join(", "));
        Err(CertificateError::Other(OtherError(Arc::from(Box::<dyn std::error::Error + Send + Sync>::from(reason)))).into())
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        let bundle = self.authorities.current();
        bundle.names.get_or_init(|| bundle.for_clients.root_hint_subjects().to_vec().leak())
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let Bundle { for_clients, trusted, .. } = &*self.authorities.current();
        let chained = for_clients.verify_client_cert(certificate, intermediates, now);
        let verified = match chained
            .and_then(|verified| trusted.check_anchor_expiry(certificate, intermediates, now, Role::Client).map(|()| verified))
        {
            Err(_) if trusted.accepts_without_chain(certificate, now, Role::Client) => ClientCertVerified::assertion(),
            verdict => verdict?,
        };
        self.check(certificate, intermediates)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let verdict = verify_tls12_signature(message, certificate, signed, &algorithms());
        verdict.or_else(|error| RawPublicKey::of(certificate).ok_or(error)?.verify_tls12(message, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let verdict = verify_tls13_signature(message, certificate, signed, &algorithms());
        verdict.or_else(|error| RawPublicKey::of(certificate).ok_or(error)?.verify_tls13(message, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Bundle { for_servers, trusted, .. } = &*self.authorities.current();
        let chained = for_servers.verify_server_cert(certificate, intermediates, name, ocsp, now);
        let verified = match chained
            .and_then(|verified| trusted.check_anchor_expiry(certificate, intermediates, now, Role::Server).map(|()| verified))
        {
            Err(_) if trusted.accepts_without_chain(certificate, now, Role::Server) => {
                rustls::client::verify_server_name(&certificate.try_into()?, name)?;
                ServerCertVerified::assertion()
            }
            verdict => verdict?,
        };
        self.check(certificate, intermediates)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}
