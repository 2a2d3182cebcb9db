//! What a signing request asks for, and the certificate that grants it.
//!
//! The certificate is written from the parsed fields, so it cannot hold anything that the signer's checks did not see.

use std::net::IpAddr;
use std::ops::Range;
use std::time::SystemTime;

use rcgen::{KeyPair, PublicKeyData, SigningKey};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{SubjectPublicKeyInfo, X509Certificate, X509CertificationRequest};

use crate::authority::key_pair;
use crate::inspect::{ip_address, parse};
use crate::pair::CERTIFICATE;
use crate::provider::algorithms;
use crate::request::LABEL;
use crate::{Error, Subject, der};

/// Subject attributes, by the last number of their OID, 2.5.4.N.
const COMMON_NAME: u8 = 3;
const ORGANIZATION: u8 = 10;
/// The others that upstream's signers copy: serial number, country, locality, state, street, organizational unit and postal code.
const OTHER_ATTRIBUTES: [u8; 7] = [5, 6, 7, 8, 9, 11, 17];

/// Extensions, by the last number of their OID, 2.5.29.N.
const KEY_USAGE: u8 = 15;
const SUBJECT_ALT_NAME: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const AUTHORITY_KEY_ID: u8 = 35;
const EXTENDED_KEY_USAGE: u8 = 37;

const SERVER_AUTH_OID: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH_OID: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
const EXTENSION_REQUEST_OID: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 9, 14];
const ECDSA_SHA256_OID: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
/// The comment extension, 2.16.840.1.113730.1.13, which openssl prints and verifiers ignore.
const COMMENT_OID: &[u8] = &[0x60, 0x86, 0x48, 1, 0x86, 0xf8, 0x42, 1, 13];
const COMMENT: &str = "Issued for a CertificateSigningRequest";

/// Subject alternative names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlternativeNames {
    /// DNS names, perhaps with wildcards.
    pub dns: Vec<String>,
    /// IP addresses.
    pub addresses: Vec<IpAddr>,
    /// Email addresses.
    pub emails: Vec<String>,
    /// URIs.
    pub uris: Vec<String>,
}

/// The key usages of a certificate for a signing request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUsages {
    /// Server authentication if true, client authentication otherwise. No request gets both.
    pub is_server: bool,
    /// The usage "digital signature".
    pub digital_signature: bool,
    /// The usage "key encipherment".
    pub key_encipherment: bool,
}

/// The content of a signing request whose signature was verified. Requested extensions other than names are dropped.
#[derive(Clone, Debug)]
pub struct VerifiedRequest {
    /// The common name and the organizations.
    pub subject: Subject,
    /// The subject alternative names.
    pub names: AlternativeNames,
    other_attributes: Vec<(u8, String)>,
    /// The SubjectPublicKeyInfo (DER).
    public_key: Vec<u8>,
}

impl VerifiedRequest {
    pub(crate) fn new(request: &X509CertificationRequest<'_>, subject: Subject) -> Result<Self, String> {
        let info = &request.certification_request_info;
        let key = &info.subject_pki;
        if !is_self_signed(request) {
            return Err("unable to verify certificate request signature: the key must be ECDSA on P-256, P-384 or P-521, Ed25519, or RSA \
                        with 2048 to 8192 bits, and the hash SHA-256 or stronger"
                .to_owned());
        }
        let other_attributes = info.subject.iter_attributes().filter_map(|attribute| match attribute.attr_type().as_bytes() {
            [0x55, 4, kind] if OTHER_ATTRIBUTES.contains(kind) => Some((*kind, attribute.as_str().ok()?.to_owned())),
            _ => None,
        });
        Ok(Self { subject, names: requested_names(request)?, other_attributes: other_attributes.collect(), public_key: key.raw.to_vec() })
    }

    /// The certificate (PEM) that `issuer`, whose key is `key`, issues for this request.
    pub(crate) fn certificate(
        &self,
        usages: KeyUsages,
        validity: Range<SystemTime>,
        issuer: &X509Certificate<'_>,
        key: &KeyPair,
    ) -> Result<String, Error> {
        let mut serial_number = rand::random::<[u8; 17]>();
        // Positive, and with no leading zero.
        serial_number[0] = 1;
        let content = der::sequence(&[
            &der::value(der::CONTEXT_CONSTRUCTED, &der::value(der::INTEGER, &[2])),
            &der::value(der::INTEGER, &serial_number),
            &signature_algorithm(),
            issuer.subject().as_raw(),
            &der::sequence(&[&der::time(validity.start), &der::time(validity.end)]),
            &distinguished_name(&self.subject, &self.other_attributes),
            &self.public_key,
            &der::value(der::CONTEXT_CONSTRUCTED + 3, &self.extensions(usages, issuer)),
        ]);
        signed(CERTIFICATE, &content, key)
    }

    fn extensions(&self, usages: KeyUsages, issuer: &X509Certificate<'_>) -> Vec<u8> {
        // The first byte counts the unused bits.
        let key_usage = match (usages.digital_signature, usages.key_encipherment) {
            (false, false) => None,
            (true, false) => Some([7, 0x80]),
            (false, true) => Some([5, 0x20]),
            (true, true) => Some([5, 0xa0]),
        };
        let purpose = der::value(der::OID, if usages.is_server { SERVER_AUTH_OID } else { CLIENT_AUTH_OID });
        let issuer_key_id = issuer.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(der::sequence(&[&der::value(der::CONTEXT, id.0)])),
            _ => None,
        });
        let extensions = [
            key_usage.map(|bits| extension(&standard(KEY_USAGE), true, &der::value(der::BIT_STRING, &bits))),
            Some(extension(&standard(EXTENDED_KEY_USAGE), false, &der::sequence(&[&purpose]))),
            // Empty, which means that it is not a CA.
            Some(extension(&standard(BASIC_CONSTRAINTS), true, &der::sequence(&[]))),
            issuer_key_id.map(|id| extension(&standard(AUTHORITY_KEY_ID), false, &id)),
            names_extension(&self.names),
            Some(extension(COMMENT_OID, false, &der::value(der::IA5_STRING, COMMENT.as_bytes()))),
        ];
        der::value(der::SEQUENCE, &extensions.into_iter().flatten().flatten().collect::<Vec<u8>>())
    }
}

/// Whether a request is signed by its own key. The algorithms are those of TLS, so a key that fails could not be used to connect either.
pub(crate) fn is_self_signed(request: &X509CertificationRequest<'_>) -> bool {
    let info = &request.certification_request_info;
    let key = &info.subject_pki;
    algorithms().all.iter().any(|algorithm| {
        has_key_type(key, &algorithm.public_key_alg_id())
            && algorithm.verify_signature(&key.subject_public_key.data, info.raw, &request.signature_value.data).is_ok()
    })
}

/// Whether a key has this algorithm identifier, which is given without its outer sequence.
pub(crate) fn has_key_type(key: &SubjectPublicKeyInfo<'_>, algorithm: &[u8]) -> bool {
    let key_type = der::value(der::SEQUENCE, algorithm);
    key.raw.windows(key_type.len()).any(|bytes| bytes == key_type)
}

/// Generates a key and a signing request for it. Returns both as PEM, the key first.
pub fn new_request(subject: &Subject, names: &AlternativeNames) -> Result<(String, String), Error> {
    let key = key_pair().map_err(|error| Error::create("key", error))?;
    let attribute = names_extension(names)
        .map(|names| der::sequence(&[&der::value(der::OID, EXTENSION_REQUEST_OID), &der::value(der::SET, &der::sequence(&[&names]))]));
    let content = der::sequence(&[
        &der::value(der::INTEGER, &[0]),
        &distinguished_name(subject, &[]),
        &key.subject_public_key_info(),
        &der::value(der::CONTEXT_CONSTRUCTED, &attribute.unwrap_or_default()),
    ]);
    Ok((key.serialize_pem(), signed(LABEL, &content, &key)?))
}

/// Whether the certificate `der` was issued for a signing request, and not to a component of the cluster.
pub fn was_requested(der: &[u8]) -> bool {
    let is_marker = |extension: &x509_parser::extensions::X509Extension<'_>| {
        extension.oid.as_bytes() == COMMENT_OID && extension.value.ends_with(COMMENT.as_bytes())
    };
    parse(der).is_ok_and(|certificate| certificate.iter_extensions().any(is_marker))
}

fn requested_names(request: &X509CertificationRequest<'_>) -> Result<AlternativeNames, String> {
    let ascii = |name: &str| if name.is_ascii() { Ok(name.to_owned()) } else { Err(format!("subjectAltName {name:?} is not ASCII")) };
    let mut names = AlternativeNames::default();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(requested) = extension else { continue };
        for name in &requested.general_names {
            match name {
                GeneralName::DNSName(name) => names.dns.push(ascii(name)?),
                GeneralName::RFC822Name(name) => names.emails.push(ascii(name)?),
                GeneralName::URI(name) => names.uris.push(ascii(name)?),
                GeneralName::IPAddress(bytes) => {
                    let address = ip_address(bytes).ok_or_else(|| format!("x509: cannot parse IP address of length {}", bytes.len()))?;
                    names.addresses.push(address.to_canonical());
                }
                _ => {}
            }
        }
    }
    Ok(names)
}

fn distinguished_name(subject: &Subject, others: &[(u8, String)]) -> Vec<u8> {
    let attributes = others
        .iter()
        .map(|(kind, text)| (*kind, text))
        .chain(subject.organizations.iter().map(|organization| (ORGANIZATION, organization)))
        .chain((!subject.common_name.is_empty()).then_some((COMMON_NAME, &subject.common_name)));
    let encode =
        |(kind, text): (u8, &String)| der::value(der::SET, &der::sequence(&[&der::value(der::OID, &[0x55, 4, kind]), &der::text(text)]));
    der::value(der::SEQUENCE, &attributes.flat_map(encode).collect::<Vec<u8>>())
}

fn names_extension(names: &AlternativeNames) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    for (tag, texts) in [(2, &names.dns), (1, &names.emails), (6, &names.uris)] {
        content.extend(texts.iter().flat_map(|text| der::value(der::CONTEXT + tag, text.as_bytes())));
    }
    content.extend(names.addresses.iter().flat_map(|address| match address {
        IpAddr::V4(address) => der::value(der::CONTEXT + 7, &address.octets()),
        IpAddr::V6(address) => der::value(der::CONTEXT + 7, &address.octets()),
    }));
    (!content.is_empty()).then(|| extension(&standard(SUBJECT_ALT_NAME), false, &der::value(der::SEQUENCE, &content)))
}

/// The OID of a standard extension.
fn standard(number: u8) -> [u8; 3] {
    [0x55, 29, number]
}

fn extension(oid: &[u8], is_critical: bool, content: &[u8]) -> Vec<u8> {
    let critical = if is_critical { der::BOOLEAN_TRUE } else { &[] };
    der::sequence(&[&der::value(der::OID, oid), critical, &der::value(der::OCTET_STRING, content)])
}

fn signature_algorithm() -> Vec<u8> {
    der::sequence(&[&der::value(der::OID, ECDSA_SHA256_OID)])
}

/// Signs the content of a certificate or a request, and returns the whole as PEM.
fn signed(label: &str, content: &[u8], key: &KeyPair) -> Result<String, Error> {
    let what = || label.to_lowercase();
    if key.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
        return Err(Error::create(what(), "the signing key is not an ECDSA P-256 key"));
    }
    let signature = key.sign(content).map_err(|error| Error::create(what(), error))?;
    Ok(der::pem(label, &der::sequence(&[content, &signature_algorithm(), &der::bits(&signature)])))
}
