//! TLS settings made from PEM: who one is, whom one trusts, who must show a certificate.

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
use crate::verify::{Allowed, Authorities, Revoked, Strict};
use crate::{Error, Identity, provider};

/// What a server asks of its clients.
#[derive(Clone, Debug)]
pub enum ClientAuth {
    /// No certificate is asked for.
    None,
    /// A certificate is asked for; one that is shown must come from these authorities.
    Optional(Arc<Authorities>),
    /// Nobody enters without a certificate from these authorities.
    Required(Arc<Authorities>),
}

/// An identity that can be exchanged while connections are open: new handshakes show the new one.
#[derive(Debug)]
pub struct RotatingIdentity(RwLock<Arc<CertifiedKey>>);

impl RotatingIdentity {
    /// Starts with `identity`.
    pub fn new(identity: &Identity) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(RwLock::new(certified_key(identity)?))))
    }

    /// From now on, show `identity`.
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

/// What handshakes are made of, and who gets through them. By default all that is safe, and everybody for whom the authority has signed.
#[derive(Clone, Debug)]
pub struct Handshake {
    /// Versions of the protocol: TLS 1.2, 1.3 or both.
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// Cipher suites of these versions, best first.
    pub suites: Vec<SupportedCipherSuite>,
    /// Whose certificates are taken, of those that are shown.
    pub allowed: Allowed,
    /// Certificates that are not taken any more.
    pub revoked: Option<Arc<Revoked>>,
}

impl Default for Handshake {
    fn default() -> Self {
        let mut suites = rustls::crypto::ring::DEFAULT_CIPHER_SUITES.to_vec();
        // As Go chooses: it is as strong as the keys that are agreed on, and encrypting is much of what a list or a watch costs.
        suites.sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        Self { versions: rustls::DEFAULT_VERSIONS.to_vec(), suites, allowed: Allowed::Everybody, revoked: None }
    }
}

impl Handshake {
    /// A server's settings. `protocols` are offered by ALPN, best first: `&["h2", "http/1.1"]`.
    pub fn server_config(&self, identity: Arc<RotatingIdentity>, clients: &ClientAuth, protocols: &[&str]) -> Result<ServerConfig, Error> {
        let mut config = ServerConfig::builder_with_provider(self.provider())
            .with_protocol_versions(&self.versions)
            .map_err(|error| Error::make("TLS server settings", error))?
            .with_client_cert_verifier(self.client_verifier(clients))
            .with_cert_resolver(identity);
        config.alpn_protocols = alpn(protocols);
        config.ignore_client_order = true;
        if !matches!(clients, ClientAuth::None) {
            // Whoever takes up an earlier session shows no certificate again: one that has expired or was taken back since would still count.
            config.session_storage = Arc::new(NoServerSessionStorage {});
        }
        Ok(config)
    }

    /// A client's settings: it trusts `authorities`, and shows `identity` when asked for a certificate.
    pub fn client_config(
        &self,
        authorities: Arc<Authorities>,
        identity: Option<Arc<RotatingIdentity>>,
        protocols: &[&str],
    ) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(self.provider())
            .with_protocol_versions(&self.versions)
            .map_err(|error| Error::make("TLS client settings", error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.strict(authorities)));
        let mut config = match identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = alpn(protocols);
        // A server shows no certificate to who takes up an earlier session: one that was taken back since, or whose authority was, would still count.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    fn client_verifier(&self, clients: &ClientAuth) -> Arc<dyn ClientCertVerifier> {
        match clients {
            ClientAuth::None => WebPkiClientVerifier::no_client_auth(),
            ClientAuth::Optional(authorities) => Arc::new(Strict { is_optional: true, ..self.strict(authorities.clone()) }),
            ClientAuth::Required(authorities) => Arc::new(self.strict(authorities.clone())),
        }
    }

    fn strict(&self, authorities: Arc<Authorities>) -> Strict {
        Strict { authorities, is_optional: false, allowed: self.allowed.clone(), revoked: self.revoked.clone() }
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        Arc::new(CryptoProvider { cipher_suites: self.suites.clone(), ..provider() })
    }
}

/// What [`Handshake::server_config`] gives by default.
pub fn server_config(identity: Arc<RotatingIdentity>, clients: &ClientAuth, protocols: &[&str]) -> Result<ServerConfig, Error> {
    Handshake::default().server_config(identity, clients, protocols)
}

/// What [`Handshake::client_config`] gives by default, for authorities that stay: so it may take up earlier sessions.
pub fn client_config(authority_pem: &str, identity: Option<Arc<RotatingIdentity>>, protocols: &[&str]) -> Result<ClientConfig, Error> {
    let mut config = Handshake::default().client_config(Authorities::new(authority_pem)?, identity, protocols)?;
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
