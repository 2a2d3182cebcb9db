//! HTTPS requests to individual API servers, with the administrator's certificate.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use crate::error::{Error, Result};
use crate::network::dialer::Dialer;

const PORT: u16 = 6443;

/// A client that can reach each server of a cluster as the administrator.
#[derive(Clone)]
pub struct ApiAccess {
    tls: TlsConnector,
    dialer: Dialer,
}

impl std::fmt::Debug for ApiAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ApiAccess")
    }
}

impl ApiAccess {
    /// Reads the credentials of `kubeconfig` and connects through `dialer`.
    pub fn new(kubeconfig: &Path, dialer: Dialer) -> Result<Self> {
        let text = std::fs::read_to_string(kubeconfig).map_err(|e| Error::io(format!("read {}", kubeconfig.display()), e))?;
        let tls = tls_config(&text, kubeconfig)?;
        Ok(Self { tls: TlsConnector::from(Arc::new(tls)), dialer })
    }

    /// Gets `path` from the server at `address` and returns the status code and body.
    pub async fn get(&self, address: IpAddr, path: &str, timeout: Duration) -> Result<(u16, Bytes)> {
        let what = format!("GET https://{}{path}", SocketAddr::new(address, PORT));
        let fail = |problem: String| Error::Api { what: what.clone(), problem };
        let request = async { self.exchange(self.dialer.connect(SocketAddr::new(address, PORT), timeout).await?, address, path).await };
        match tokio::time::timeout(timeout, request).await {
            Ok(response) => response.map_err(|e| fail(e.to_string())),
            Err(_) => Err(fail(format!("timed out after {} ms", timeout.as_millis()))),
        }
    }

    /// Gets `path` as JSON. Any status but 200 is an error that quotes the body.
    pub async fn json(&self, address: IpAddr, path: &str, timeout: Duration) -> Result<serde_json::Value> {
        let (code, body) = self.get(address, path, timeout).await?;
        let fail = |problem: String| Error::Api { what: format!("GET https://{}{path}", SocketAddr::new(address, PORT)), problem };
        if code != 200 {
            let excerpt: String = String::from_utf8_lossy(&body).chars().take(300).collect();
            return Err(fail(format!("returned status {code}: {excerpt}")));
        }
        serde_json::from_slice(&body).map_err(|e| fail(format!("returned invalid JSON: {e}")))
    }

    /// Gets `path` over a new connection to the server at `address`.
    pub(super) async fn exchange(
        &self,
        stream: TcpStream,
        address: IpAddr,
        path: &str,
    ) -> std::result::Result<(u16, Bytes), Box<dyn std::error::Error + Send + Sync>> {
        let stream = self.tls.connect(ServerName::IpAddress(address.into()), stream).await?;
        let request = hyper::Request::get(path)
            .header("host", SocketAddr::new(address, PORT).to_string())
            .header("accept", "application/json")
            .header("user-agent", concat!("tricorn-testbed/", env!("CARGO_PKG_VERSION")))
            .body(Empty::<Bytes>::new())?;
        let (response, _connection) = tricorn_net::send_request(stream, request).await?;
        let code = response.status().as_u16();
        let body = response.into_body().collect().await?.to_bytes();
        Ok((code, body))
    }
}

/// Builds the TLS configuration from a kubeconfig's first cluster and user.
fn tls_config(text: &str, path: &Path) -> Result<ClientConfig> {
    let fail = |problem: String| Error::Api { what: format!("use {}", path.display()), problem };
    // Without the snippet, which could quote the private key.
    let config: serde_json::Value = serde_saphyr::from_str(text).map_err(|e| fail(e.without_snippet().to_string()))?;
    let part = |pointer: &str, key: &str| -> Result<Vec<u8>> {
        let entry = config.pointer(pointer).ok_or_else(|| fail(format!("has no {pointer}")))?;
        if let Some(data) = entry.get(format!("{key}-data")).and_then(|v| v.as_str()) {
            return base64::engine::general_purpose::STANDARD.decode(data).map_err(|e| fail(format!("{key}-data: {e}")));
        }
        let file = entry.get(key).and_then(|v| v.as_str()).ok_or_else(|| fail(format!("has no {key}")))?;
        std::fs::read(file).map_err(|e| Error::io(format!("read {file}"), e))
    };
    let mut roots = RootCertStore::empty();
    for cert in CertificateDer::pem_slice_iter(&part("/clusters/0/cluster", "certificate-authority")?) {
        let cert = cert.map_err(|e| fail(e.to_string()))?;
        roots.add(cert).map_err(|e| fail(e.to_string()))?;
    }
    let chain: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&part("/users/0/user", "client-certificate")?).collect();
    let chain = chain.map_err(|e| fail(e.to_string()))?;
    let key = PrivateKeyDer::from_pem_slice(&part("/users/0/user", "client-key")?).map_err(|e| fail(e.to_string()))?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but aws-lc-rs would add a large C library")]
    let provider = Arc::new(crypto::ring::default_provider());
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| fail(e.to_string()))?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(|e| fail(e.to_string()))
}
