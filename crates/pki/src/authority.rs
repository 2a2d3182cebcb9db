//! A certificate authority, and the profiles of the certificates that it issues.

use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::derived::DerivedKey;
use crate::inspect::parse;
use crate::{Error, KeyUsages, VerifiedRequest, not_after, sha256_hex};

/// Certificates are backdated by this much, so that a peer whose clock lags (by a wrong daylight saving offset, say) accepts them.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_hours(1);

/// A certificate and the private key that belongs to it, both as PEM.
///
/// `Debug` leaves the key out.
#[derive(Clone)]
pub struct Identity {
    /// The certificate, followed by any intermediate ones.
    pub certificate_pem: String,
    /// The private key, PKCS#8.
    pub key_pem: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("certificate_pem", &self.certificate_pem).finish_non_exhaustive()
    }
}

/// What a certificate may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Server authentication.
    Server,
    /// Client authentication.
    Client,
    /// Both, for members of a cluster.
    Peer,
}

/// The content of a certificate to issue.
#[derive(Clone, Debug)]
pub struct Profile {
    /// The subject's common name: to Kubernetes, the user's name.
    pub common_name: String,
    /// The subject's organizations: to Kubernetes, the user's groups.
    pub organizations: Vec<String>,
    /// The subject alternative names: DNS names and IP addresses.
    pub names: Vec<String>,
    /// What it may be used for.
    pub usage: Usage,
    /// How long it is valid.
    pub lifetime: Duration,
}

impl Profile {
    /// A client called `common_name`, in the groups `organizations`.
    pub fn client(common_name: impl Into<String>, organizations: &[&str], lifetime: Duration) -> Self {
        Self {
            common_name: common_name.into(),
            organizations: organizations.iter().map(ToString::to_string).collect(),
            names: Vec::new(),
            usage: Usage::Client,
            lifetime,
        }
    }

    /// A server with the subject alternative names `names`.
    pub fn server(common_name: impl Into<String>, names: Vec<String>, lifetime: Duration) -> Self {
        Self { common_name: common_name.into(), organizations: Vec::new(), names, usage: Usage::Server, lifetime }
    }

    /// A cluster member, which is both a server at `names` and a client of the other members.
    pub fn peer(common_name: impl Into<String>, names: Vec<String>, lifetime: Duration) -> Self {
        Self { usage: Usage::Peer, ..Self::server(common_name, names, lifetime) }
    }
}

/// A CA certificate and its signing key.
pub struct Authority {
    certificate_pem: String,
    certificate_der: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    /// Follows every certificate that this CA issues. Empty, or the result of [`Self::cross_sign`].
    cross_certificate_pem: String,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").field("hash", &self.hash()).finish_non_exhaustive()
    }
}

impl Authority {
    fn new(certificate_pem: String, certificate_der: CertificateDer<'static>, issuer: Issuer<'static, KeyPair>) -> Self {
        Self { certificate_pem, certificate_der, issuer, cross_certificate_pem: String::new() }
    }

    /// Generates a CA with a new key, valid from shortly before `now` for `lifetime`.
    pub fn create(common_name: &str, now: SystemTime, lifetime: Duration) -> Result<Self, Error> {
        let what = || format!("certificate authority {common_name:?}");
        let key = key_pair().map_err(|error| Error::create(what(), error))?;
        let mut params = authority_params(common_name)?;
        set_validity(&mut params, now, lifetime);
        let certificate = params.self_signed(&key).map_err(|error| Error::create(what(), error))?;
        Ok(Self::new(certificate.pem(), certificate.der().clone(), Issuer::new(params, key)))
    }

    /// A separate root CA with the same validity, whose key is derived from this CA's key and `common_name`. Neither CA's certificates are
    /// valid under the other. The result is the same wherever and whenever it is computed.
    pub fn derive(&self, common_name: &str) -> Result<Self, Error> {
        let what = || format!("certificate authority {common_name:?}");
        let key = DerivedKey::new(self.issuer.key(), common_name).map_err(|error| Error::create(what(), error))?;
        let params = self.params_with_same_validity(common_name)?;
        let certificate = params.self_signed(&key).map_err(|error| Error::create(what(), error))?;
        Ok(Self::new(certificate.pem(), certificate.der().clone(), Issuer::new(params, key.pair)))
    }

    fn params_with_same_validity(&self, common_name: &str) -> Result<CertificateParams, Error> {
        let (own, mut params) = (parse(&self.certificate_der)?, authority_params(common_name)?);
        (params.not_before, params.not_after) = (own.validity().not_before.to_datetime(), own.validity().not_after.to_datetime());
        Ok(params)
    }

    /// Certifies the name and key of `successor` as an intermediate CA (PEM). With it, a client that trusts only this CA accepts what
    /// `successor` issues. It gives this CA no standing with those who trust only `successor`.
    pub fn cross_sign(&self, successor: &Self) -> Result<String, Error> {
        let name = crate::subject(&successor.certificate_der)?.common_name;
        let mut params = successor.params_with_same_validity(&name)?;
        // Without it, OpenSSL takes a certificate whose subject equals its issuer for self-signed.
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(successor.issuer.key(), &self.issuer);
        Ok(certificate.map_err(|error| Error::create(format!("cross certificate for {name:?}"), error))?.pem())
    }

    /// The same CA, which appends `pem` from [`Self::cross_sign`] to every certificate that it issues.
    #[must_use]
    pub fn with_cross_certificate(self, pem: &str) -> Self {
        Self { cross_certificate_pem: pem.to_owned(), ..self }
    }

    /// What was given to [`Self::with_cross_certificate`], or nothing.
    pub fn cross_certificate_pem(&self) -> &str {
        &self.cross_certificate_pem
    }

    /// A secret of 256 bits in hexadecimal, derived from this CA's key and `purpose` with HKDF-SHA256.
    pub fn derive_secret(&self, purpose: &str) -> Result<String, Error> {
        let (hkdf, mut secret) = (hkdf::Hkdf::<sha2::Sha256>::new(None, self.issuer.key().serialized_der()), [0; 32]);
        hkdf.expand(purpose.as_bytes(), &mut secret).map_err(|error| Error::create(purpose, error))?;
        Ok(crate::hex(&secret))
    }

    /// Loads a CA from the output of [`Self::certificate_pem`] and [`Self::key_pem`].
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, Error> {
        let certificate_der = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|error| Error::read("certificate authority's certificate", error))?;
        let key = KeyPair::from_pem(key_pem).map_err(|error| Error::read("certificate authority's key", error))?;
        if certificate_public_key(&certificate_der)? != rcgen::PublicKeyData::der_bytes(&key) {
            return Err(Error::read("certificate authority", "the key does not belong to the certificate"));
        }
        let issuer =
            Issuer::from_ca_cert_der(&certificate_der, key).map_err(|error| Error::read("certificate authority's certificate", error))?;
        Ok(Self::new(certificate_pem.to_owned(), certificate_der, issuer))
    }

    /// The CA certificate (PEM).
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The signing key (PEM). Its holder can impersonate anyone in the cluster.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// The SHA-256 of the certificate (DER) in hexadecimal, by which a join token identifies its cluster.
    pub fn hash(&self) -> String {
        sha256_hex(&self.certificate_der)
    }

    /// Whether this CA's key signed the certificate (PEM). The issuer name is not enough, since it is the same in all clusters.
    pub fn has_issued(&self, certificate_pem: &str) -> bool {
        let Ok(der) = CertificateDer::from_pem_slice(certificate_pem.as_bytes()) else { return false };
        let (Ok(certificate), Ok(own)) = (parse(&der), parse(&self.certificate_der)) else { return false };
        certificate.verify_signature(Some(own.public_key())).is_ok()
    }

    /// Issues a certificate with a new key.
    pub fn issue(&self, profile: &Profile, now: SystemTime) -> Result<Identity, Error> {
        let what = || format!("certificate for {:?}", profile.common_name);
        let key = key_pair().map_err(|error| Error::create(what(), error))?;
        let certificate = self.params(profile, now)?.signed_by(&key, &self.issuer).map_err(|error| Error::create(what(), error))?;
        Ok(Identity { certificate_pem: certificate.pem() + &self.cross_certificate_pem, key_pem: key.serialize_pem() })
    }

    fn params(&self, profile: &Profile, now: SystemTime) -> Result<CertificateParams, Error> {
        let mut params = CertificateParams::default();
        let organizations: Vec<&str> = profile.organizations.iter().map(String::as_str).collect();
        params.distinguished_name = distinguished_name(&profile.common_name, &organizations)?;
        params.subject_alt_names = profile.names.iter().map(|name| alternative_name(name)).collect::<Result<_, _>>()?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = match profile.usage {
            Usage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            Usage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            Usage::Peer => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        };
        set_validity(&mut params, now, profile.lifetime);
        Ok(params)
    }

    /// Issues a certificate for a public key (PEM), such as one from [`new_key`]. Everything but the key comes from `profile`.
    pub fn certify(&self, profile: &Profile, public_key_pem: &str, now: SystemTime) -> Result<String, Error> {
        let key = SubjectPublicKeyInfo::from_pem(public_key_pem).map_err(|error| Error::read("public key", error))?;
        let params = self.params(profile, now)?;
        let certificate = params.signed_by(&key, &self.issuer);
        certificate
            .map(|certificate| certificate.pem() + &self.cross_certificate_pem)
            .map_err(|error| Error::create(format!("certificate for {:?}", profile.common_name), error))
    }

    /// Issues a certificate (PEM) for a signing request. It expires no later than this CA. The caller must first check that the requester
    /// may have the subject and the names.
    pub fn sign_request(&self, request: &VerifiedRequest, usages: KeyUsages, validity: Range<SystemTime>) -> Result<String, Error> {
        let end = validity.end.min(not_after(&self.certificate_der)?);
        if end <= validity.start {
            return Err(Error::create("certificate for a signing request", "the certificate authority has expired"));
        }
        Ok(request.certificate(usages, validity.start..end, &parse(&self.certificate_der)?, self.issuer.key())?
            + &self.cross_certificate_pem)
    }
}

fn authority_params(common_name: &str) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(common_name, &[])?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Generates a P-256 key: tokens are signed with ES256, and a handshake with P-384 costs several times as much.
pub(crate) fn key_pair() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Generates a key pair as PEM: the private key (PKCS#8), and the public key for [`Authority::certify`].
pub fn new_key() -> Result<(String, String), Error> {
    let key = key_pair().map_err(|error| Error::create("key".to_owned(), error))?;
    Ok((key.serialize_pem(), key.public_key_pem()))
}

/// The public key (PEM) of a private key (PEM).
pub(crate) fn public_key(key_pem: &str) -> Result<String, Error> {
    let key = KeyPair::from_pem(key_pem).map_err(|error| Error::read("private key", error))?;
    Ok(key.public_key_pem())
}

/// The SHA-256 of a public key in hexadecimal, independent of the PEM's formatting.
pub fn public_key_hash(public_key_pem: &str) -> Result<String, Error> {
    let key = SubjectPublicKeyInfo::from_pem(public_key_pem).map_err(|error| Error::read("public key", error))?;
    Ok(sha256_hex(&rcgen::PublicKeyData::subject_public_key_info(&key)))
}

fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) {
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + lifetime).into();
}

/// rcgen keeps one value per attribute type, so a second organization is added under the same OID as a custom type.
fn distinguished_name(common_name: &str, organizations: &[&str]) -> Result<DistinguishedName, Error> {
    const ORGANIZATION: &[u64] = &[2, 5, 4, 10];
    let mut name = DistinguishedName::new();
    match organizations {
        [] => {}
        [only] => name.push(DnType::OrganizationName, *only),
        [first, second] => {
            name.push(DnType::OrganizationName, *first);
            name.push(DnType::CustomDnType(ORGANIZATION.to_vec()), *second);
        }
        more => {
            let what = format!("certificate for {common_name:?}");
            return Err(Error::create(what, format!("{} organizations, at most two are supported", more.len())));
        }
    }
    name.push(DnType::CommonName, common_name);
    Ok(name)
}

fn alternative_name(name: &str) -> Result<SanType, Error> {
    match name.parse::<IpAddr>() {
        Ok(address) => Ok(SanType::IpAddress(address)),
        Err(_) => {
            let name_ia5 = name.try_into().map_err(|error| Error::create(format!("certificate for the name {name:?}"), error))?;
            Ok(SanType::DnsName(name_ia5))
        }
    }
}

/// The bare public key bits of a certificate.
fn certificate_public_key(der: &[u8]) -> Result<Vec<u8>, Error> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|error| Error::read("certificate", error))?;
    Ok(certificate.public_key().subject_public_key.data.to_vec())
}
