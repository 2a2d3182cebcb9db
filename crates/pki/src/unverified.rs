//! TLS with whoever answers: any certificate will do.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};

use crate::{Error, provider};

/// The settings of a client that trusts any server, and shows it no certificate.
///
/// Anybody on the way can read such a connection and answer in the server's place. So it is right only
/// - where upstream does not look either, as those who answer sign for themselves: HTTPS probes and hooks, proxies to pods and Services, kubelets
///   whose authority nobody has named;
/// - where a person has asked for it, as with kubectl's `--insecure-skip-tls-verify`;
/// - where the answer proves itself: a joining node asks for the authority, and knows its hash from the token.
///
/// Never send a secret over it that is not meant for whoever may answer.
pub fn unverified_client_config() -> Result<ClientConfig, Error> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::make("TLS client settings", error))?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(Anybody)).with_no_client_auth())
}

/// Takes every certificate. A signature by a key that anybody may have made proves nothing, and is not looked at either.
#[derive(Debug)]
struct Anybody;

impl ServerCertVerifier for Anybody {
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

    /// Hands over what one side has to say.
    fn tell(from: &mut Connection, to: &mut Connection) {
        let mut wire = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut wire).unwrap();
        }
        to.read_tls(&mut wire.as_slice()).unwrap();
        to.process_new_packets().unwrap();
    }

    #[test]
    fn a_server_may_show_what_it_likes() {
        let (key, _) = crate::new_key().unwrap();
        let key = any_supported_type(&PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap()).unwrap();
        let shown = CertifiedKey::new(vec![CertificateDer::from(b"not even a certificate".to_vec())], key);
        let server = ServerConfig::builder_with_provider(Arc::new(provider())).with_safe_default_protocol_versions().unwrap();
        let server = server.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
        let mut server = Connection::from(ServerConnection::new(Arc::new(server)).unwrap());
        let client = Arc::new(unverified_client_config().unwrap());
        let mut client = Connection::from(ClientConnection::new(client, ServerName::try_from("10.0.0.1").unwrap()).unwrap());
        tell(&mut client, &mut server);
        tell(&mut server, &mut client);
        tell(&mut client, &mut server);
        assert!(!client.is_handshaking() && !server.is_handshaking());
    }
}
