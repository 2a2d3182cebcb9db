//! Builds rustls configurations: the own certificate, the trusted CAs, and whether clients need a certificate.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig, SignatureScheme, SupportedCipherSuite, SupportedProtocolVersion};

use crate::inspect::certificates;
use crate::verify::{Allowed, Authorities, PeerVerifier, Revoked};
use crate::{Error, Identity, provider};

/// Whether a server requires client certificates.
#[derive(Clone, Debug)]
pub enum ClientAuth {
    /// No certificate is requested.
    None,
    /// A certificate is optional, but must come from these CAs.
    Optional(Arc<Authorities>),
    /// A certificate from these CAs is required.
    Required(Arc<Authorities>),
}

/// A certificate and key that can be replaced at runtime. New handshakes use the new ones.
#[derive(Debug)]
pub struct RotatingIdentity(RwLock<Arc<CertifiedKey>>);

impl RotatingIdentity {
    /// Starts with `identity`.
    pub fn new(identity: &Identity) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(RwLock::new(certified_key(identity)?))))
    }

    /// Uses `identity` for new handshakes.
    pub fn replace(&self, identity: &Identity) -> Result<(), Error> {
        let key = certified_key(identity)?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = key;
        Ok(())
    }

    fn current(&self) -> Arc<CertifiedKey> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ResolvesServerCert for RotatingIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for RotatingIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// TLS versions, cipher suites and restrictions on the peer. The default allows all safe suites, and any certificate from a trusted CA.
#[derive(Clone, Debug)]
pub struct TlsPolicy {
    /// Versions of the protocol: TLS 1.2, 1.3 or both.
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// Cipher suites of these versions, best first.
    pub suites: Vec<SupportedCipherSuite>,
    /// Which certificates from a trusted CA are accepted.
    pub allowed: Allowed,
    /// Certificates that are refused although a trusted CA issued them.
    pub revoked: Option<Arc<Revoked>>,
}

impl Default for TlsPolicy {
    fn default() -> Self {
        let mut suites = rustls::crypto::ring::DEFAULT_CIPHER_SUITES.to_vec();
        // Prefer AES-128, as Go does. It is as strong as the key exchange, and encryption is much of the cost of a list or a watch.
        suites.sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        Self { versions: rustls::DEFAULT_VERSIONS.to_vec(), suites, allowed: Allowed::Any, revoked: None }
    }
}

impl TlsPolicy {
    /// A server's settings. `protocols` are offered by ALPN, best first: `&["h2", "http/1.1"]`.
    pub fn server_config(&self, identity: Arc<RotatingIdentity>, clients: &ClientAuth, protocols: &[&str]) -> Result<ServerConfig, Error> {
        let mut config = ServerConfig::builder_with_provider(self.provider())
            .with_protocol_versions(&self.versions)
            .map_err(|error| Error::create("TLS server settings", error))?
            .with_client_cert_verifier(self.client_verifier(clients))
            .with_cert_resolver(identity);
        config.alpn_protocols = alpn(protocols);
        config.ignore_client_order = true;
        if !matches!(clients, ClientAuth::None) {
            // A resumed session skips the certificate check, so an expired or revoked certificate would still be accepted.
            config.session_storage = Arc::new(NoServerSessionStorage {});
        }
        Ok(config)
    }

    /// A client's settings: it trusts `authorities`, and presents `identity` when asked for a certificate.
    pub fn client_config(
        &self,
        authorities: Arc<Authorities>,
        identity: Option<Arc<RotatingIdentity>>,
        protocols: &[&str],
    ) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(self.provider())
            .with_protocol_versions(&self.versions)
            .map_err(|error| Error::create("TLS client settings", error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.verifier(authorities)));
        let mut config = match identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = alpn(protocols);
        // A resumed session skips the certificate check, so a revoked server or a removed CA would still be accepted.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    fn client_verifier(&self, clients: &ClientAuth) -> Arc<dyn ClientCertVerifier> {
        match clients {
            ClientAuth::None => WebPkiClientVerifier::no_client_auth(),
            ClientAuth::Optional(authorities) => Arc::new(PeerVerifier { is_optional: true, ..self.verifier(authorities.clone()) }),
            ClientAuth::Required(authorities) => Arc::new(self.verifier(authorities.clone())),
        }
    }

    fn verifier(&self, authorities: Arc<Authorities>) -> PeerVerifier {
        PeerVerifier { authorities, is_optional: false, allowed: self.allowed.clone(), revoked: self.revoked.clone() }
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        Arc::new(CryptoProvider { cipher_suites: self.suites.clone(), ..provider() })
    }
}

/// [`TlsPolicy::server_config`] with the default policy.
pub fn server_config(identity: Arc<RotatingIdentity>, clients: &ClientAuth, protocols: &[&str]) -> Result<ServerConfig, Error> {
    TlsPolicy::default().server_config(identity, clients, protocols)
}

/// [`TlsPolicy::client_config`] with the default policy. Its CAs never change, so session resumption is enabled.
pub fn client_config(authority_pem: &str, identity: Option<Arc<RotatingIdentity>>, protocols: &[&str]) -> Result<ClientConfig, Error> {
    let mut config = TlsPolicy::default().client_config(Authorities::new(authority_pem)?, identity, protocols)?;
    config.resumption = Resumption::default();
    Ok(config)
}

fn certified_key(identity: &Identity) -> Result<Arc<CertifiedKey>, Error> {
    let chain = certificates(&identity.certificate_pem, "certificate")?;
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).map_err(|error| Error::read("private key", error))?;
    let key = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| Error::read("certificate and key", error))?;
    Ok(Arc::new(key))
}

fn alpn(protocols: &[&str]) -> Vec<Vec<u8>> {
    protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect()
}
