//! Who gets through: for whom the right authority has signed, and who of those.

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
use crate::trusted::{Key, Role, Trusted};

const LIST: &str = "certificate revocation list";

/// The authorities that are trusted. They can be exchanged while connections are open: new handshakes go by the new ones.
#[derive(Debug)]
pub struct Authorities(RwLock<Arc<Bundle>>);

impl Authorities {
    /// Starts with those in `pem`, of which there must be one at least.
    pub fn new(pem: &str) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(RwLock::new(Bundle::of(pem)?))))
    }

    /// From now on, those in `pem` count, and no others.
    pub fn replace(&self, pem: &str) -> Result<(), Error> {
        let bundle = Bundle::of(pem)?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = bundle;
        Ok(())
    }

    fn current(&self) -> Arc<Bundle> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The authorities of one time.
#[derive(Debug)]
struct Bundle {
    of_clients: Arc<dyn ClientCertVerifier>,
    of_servers: Arc<WebPkiServerVerifier>,
    /// For the certificates that those two cannot judge.
    trusted: Trusted,
    /// Once a client has been told them. These few bytes are never given back: rustls borrows them for longer than a bundle may last.
    names: OnceLock<&'static [DistinguishedName]>,
}

impl Bundle {
    fn of(pem: &str) -> Result<Arc<Self>, Error> {
        let (trusted, provider) = (Trusted::new(certificates(pem, "certificate authorities")?), Arc::new(provider()));
        let of_clients = WebPkiClientVerifier::builder_with_provider(trusted.signers(Role::Client)?, provider.clone()).build();
        let of_servers = WebPkiServerVerifier::builder_with_provider(trusted.signers(Role::Server)?, provider).build();
        let failed = |error| Error::make("check of certificates", error);
        Ok(Arc::new(Self {
            of_clients: of_clients.map_err(failed)?,
            of_servers: of_servers.map_err(failed)?,
            trusted,
            names: OnceLock::new(),
        }))
    }
}

/// Whose certificates are taken.
#[derive(Clone, Debug, Default)]
pub enum Allowed {
    /// Everybody's.
    #[default]
    Everybody,
    /// Those with one of these common names.
    CommonNames(Vec<String>),
    /// Those that are good for one of these hosts, names or addresses. Common names do not count.
    Hosts(Vec<String>),
    /// Those that are good for a server too, as those of peers are and those of clients are not.
    Servers,
}

impl Allowed {
    fn includes(&self, der: &[u8]) -> Result<bool, Error> {
        Ok(match self {
            Self::Everybody => true,
            Self::CommonNames(names) => names.contains(&crate::subject(der)?.common_name),
            Self::Hosts(hosts) => {
                let certificate = parse(der)?;
                hosts.iter().any(|host| is_for(&certificate, host))
            }
            Self::Servers => matches!(parse(der)?.extended_key_usage(), Ok(Some(usage)) if usage.value.server_auth),
        })
    }
}

fn is_for(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    let address = host.parse::<IpAddr>().ok();
    names.value.general_names.iter().any(|name| match (name, address) {
        (GeneralName::IPAddress(bytes), Some(IpAddr::V4(address))) => *bytes == address.octets(),
        (GeneralName::IPAddress(bytes), Some(IpAddr::V6(address))) => *bytes == address.octets(),
        (GeneralName::DNSName(name), None) => covers(name, host),
        _ => false,
    })
}

/// A name covers itself; with `*` as its first label, also all that have another one there.
fn covers(name: &str, host: &str) -> bool {
    let beyond_the_first = name.strip_prefix("*.").zip(host.split_once('.'));
    name.eq_ignore_ascii_case(host) || beyond_the_first.is_some_and(|(domain, (_, rest))| domain.eq_ignore_ascii_case(rest))
}

/// The numbers of certificates that are not taken any more: a revocation list. It can be exchanged while connections are open.
///
/// As with etcd, who has signed the list does not matter, nor when the next one is due: it is trusted as the file is that it comes from.
#[derive(Debug)]
pub struct Revoked(RwLock<HashSet<Vec<u8>>>);

impl Revoked {
    /// Starts with `list`, which is DER, or PEM with any number of lists in it.
    pub fn new(list: &[u8]) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(RwLock::new(numbers(list)?))))
    }

    /// From now on, `list` counts.
    pub fn replace(&self, list: &[u8]) -> Result<(), Error> {
        let numbers = numbers(list)?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = numbers;
        Ok(())
    }

    fn includes(&self, der: &[u8]) -> Result<bool, Error> {
        let certificate = parse(der)?;
        Ok(self.0.read().unwrap_or_else(PoisonError::into_inner).contains(certificate.raw_serial()))
    }
}

fn numbers(list: &[u8]) -> Result<HashSet<Vec<u8>>, Error> {
    let mut lists: Vec<CertificateRevocationListDer<'static>> =
        CertificateRevocationListDer::pem_slice_iter(list).collect::<Result<_, _>>().map_err(|error| Error::read(LIST, error))?;
    if lists.is_empty() {
        lists.push(list.to_vec().into());
    }
    let mut numbers = HashSet::new();
    for list in &lists {
        let (_, list) = x509_parser::parse_x509_crl(list).map_err(|error| Error::read(LIST, error))?;
        numbers.extend(list.iter_revoked_certificates().map(|revoked| revoked.raw_serial().to_vec()));
    }
    Ok(numbers)
}

/// The check of the other side's certificate.
#[derive(Debug)]
pub(crate) struct Strict {
    pub(crate) authorities: Arc<Authorities>,
    /// A client may come without one.
    pub(crate) is_optional: bool,
    pub(crate) allowed: Allowed,
    pub(crate) revoked: Option<Arc<Revoked>>,
}

impl Strict {
    fn check(&self, shown: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let unreadable = |_: Error| rustls::Error::from(CertificateError::BadEncoding);
        if let Some(revoked) = &self.revoked {
            for certificate in std::iter::once(shown).chain(intermediates) {
                if revoked.includes(certificate).map_err(unreadable)? {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        if self.allowed.includes(shown).map_err(unreadable)? {
            return Ok(());
        }
        let (name, hosts) = (crate::subject(shown).map_err(unreadable)?.common_name, crate::names(shown).unwrap_or_default());
        let reason = format!("the certificate of {name}, for [{}], is not among those that are allowed here", hosts.join(", "));
        Err(CertificateError::Other(OtherError(Arc::from(Box::<dyn std::error::Error + Send + Sync>::from(reason)))).into())
    }
}

impl ClientCertVerifier for Strict {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        let bundle = self.authorities.current();
        bundle.names.get_or_init(|| bundle.of_clients.root_hint_subjects().to_vec().leak())
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let Bundle { of_clients, trusted, .. } = &*self.authorities.current();
        let chained = of_clients.verify_client_cert(shown, intermediates, now);
        let verified = match chained.and_then(|verified| trusted.still_vouch(shown, intermediates, now, Role::Client).map(|()| verified)) {
            Err(_) if trusted.takes(shown, now, Role::Client) => ClientCertVerified::assertion(),
            verdict => verdict?,
        };
        self.check(shown, intermediates)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let verdict = verify_tls12_signature(message, certificate, signed, &algorithms());
        verdict.or_else(|refusal| Key::of(certificate).ok_or(refusal)?.verify_tls12(message, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let verdict = verify_tls13_signature(message, certificate, signed, &algorithms());
        verdict.or_else(|refusal| Key::of(certificate).ok_or(refusal)?.verify_tls13(message, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

impl ServerCertVerifier for Strict {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Bundle { of_servers, trusted, .. } = &*self.authorities.current();
        let chained = of_servers.verify_server_cert(shown, intermediates, name, ocsp, now);
        let verified = match chained.and_then(|verified| trusted.still_vouch(shown, intermediates, now, Role::Server).map(|()| verified)) {
            Err(_) if trusted.takes(shown, now, Role::Server) => {
                rustls::client::verify_server_name(&shown.try_into()?, name)?;
                ServerCertVerified::assertion()
            }
            verdict => verdict?,
        };
        self.check(shown, intermediates)?;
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
