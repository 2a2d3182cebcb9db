//! A TLS client configuration that does not verify the server.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};

use crate::{Error, provider};

/// The settings of a client that accepts any server certificate, and presents none.
///
/// Anyone on the network path can read such a connection and impersonate the server. Use it only:
/// - where Kubernetes does not verify either: HTTPS probes and hooks, proxying to pods and Services, kubelets without a configured CA;
/// - where the user asked for it, as with kubectl's `--insecure-skip-tls-verify`;
/// - where the response is verified in another way: a joining node checks the CA certificate against the hash in its token.
///
/// Never send a secret over it.
pub fn unverified_client_config() -> Result<ClientConfig, Error> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::create("TLS client settings", error))?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate)).with_no_client_auth())
}

/// Accepts every certificate. Handshake signatures are not checked either, since a signature by an untrusted key proves nothing.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::crypto::ring::sign::any_supported_type;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::pki_types::pem::PemObject;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::{ClientConnection, Connection, ServerConfig, ServerConnection};

    /// Delivers the pending TLS records of one side to the other.
    fn transfer(from: &mut Connection, to: &mut Connection) {
        let mut wire = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut wire).unwrap();
        }
        to.read_tls(&mut wire.as_slice()).unwrap();
        to.process_new_packets().unwrap();
    }

    #[test]
    fn any_server_certificate_is_accepted() {
        let (key, _) = crate::new_key().unwrap();
        let key = any_supported_type(&PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap()).unwrap();
        let certified = CertifiedKey::new(vec![CertificateDer::from(b"not even a certificate".to_vec())], key);
        let server = ServerConfig::builder_with_provider(Arc::new(provider())).with_safe_default_protocol_versions().unwrap();
        let server = server.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        let mut server = Connection::from(ServerConnection::new(Arc::new(server)).unwrap());
        let client = Arc::new(unverified_client_config().unwrap());
        let mut client = Connection::from(ClientConnection::new(client, ServerName::try_from("10.0.0.1").unwrap()).unwrap());
        transfer(&mut client, &mut server);
        transfer(&mut server, &mut client);
        transfer(&mut client, &mut server);
        assert!(!client.is_handshaking() && !server.is_handshaking());
    }
}
