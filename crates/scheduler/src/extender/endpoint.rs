//! HTTP and TLS to one extender.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use k8s_openapi::ByteString;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use serde_json::Value;
use tricorn_pki::{Identity, RotatingIdentity};

use super::ExtenderFile;
use crate::framework::args::ensure;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// A filter's answer may repeat every Node that it was sent.
const MAX_RESPONSE_BYTES: usize = 128 << 20;

/// An extender's `tlsConfig`.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct TlsFile {
    insecure: bool,
    server_name: String,
    cert_file: PathBuf,
    key_file: PathBuf,
    ca_file: PathBuf,
    cert_data: ByteString,
    key_data: ByteString,
    ca_data: ByteString,
}

impl TlsFile {
    /// Errors start with a field of `tlsConfig`.
    fn client_config(&self) -> Result<ClientConfig, String> {
        let mut config = match (read_pem("ca", &self.ca_data, &self.ca_file)?, self.insecure) {
            (Some(pem), false) => tricorn_pki::client_config(&pem, None, &[]).map_err(|error| format!("caFile or caData: {error}"))?,
            (None, true) => tricorn_pki::unverified_client_config().map_err(|error| format!("insecure: {error}"))?,
            (Some(_), true) => return Err("insecure: cannot be combined with a CA".to_owned()),
            (None, false) => return Err("caFile: is required for https, unless caData is set or insecure is true".to_owned()),
        };
        match (read_pem("cert", &self.cert_data, &self.cert_file)?, read_pem("key", &self.key_data, &self.key_file)?) {
            (Some(certificate_pem), Some(key_pem)) => {
                let identity = RotatingIdentity::new(&Identity { certificate_pem, key_pem });
                config.client_auth_cert_resolver = identity.map_err(|error| format!("certFile or certData: {error}"))?;
            }
            (Some(_), None) => return Err("keyFile: is required with a certificate, unless keyData is set".to_owned()),
            (None, Some(_)) => return Err("certFile: is required with a key, unless certData is set".to_owned()),
            (None, None) => {}
        }
        Ok(config)
    }
}

/// The contents of the field `{name}Data`, or of the file that `{name}File` names.
fn read_pem(name: &str, data: &ByteString, file: &std::path::Path) -> Result<Option<String>, String> {
    if file.as_os_str().is_empty() {
        return Ok((!data.0.is_empty()).then(|| String::from_utf8_lossy(&data.0).into_owned()));
    }
    ensure(data.0.is_empty(), format!("{name}File"), format!("cannot be combined with {name}Data"))?;
    std::fs::read_to_string(file).map(Some).map_err(|error| format!("{name}File: failed to read {}: {error}", file.display()))
}

pub(super) struct Endpoint {
    prefix: String,
    timeout: Duration,
    client: Client<HttpsConnector<HttpConnector>, String>,
}

impl Endpoint {
    /// Errors start with a field of the extender.
    pub(super) fn new(file: &ExtenderFile) -> Result<Self, String> {
        let url: Uri = file.url_prefix.parse().unwrap_or_default();
        let is_https = url.scheme_str() == Some("https");
        ensure(is_https || url.scheme_str() == Some("http"), "urlPrefix", "must be a URL that starts with http:// or https://")?;
        // The URL is shown in the events of pods.
        let has_user = url.authority().is_some_and(|authority| authority.as_str().contains('@'));
        ensure(!has_user && !file.url_prefix.contains(['?', '#']), "urlPrefix", "must not have a user, a password, a query or a fragment")?;
        ensure(is_https || !(file.enable_https || file.tls_config.is_some()), "urlPrefix", "must start with https:// to use TLS")?;
        // Plain HTTP never uses the connector's TLS settings.
        let tls = file.tls_config.clone().unwrap_or(TlsFile { insecure: !is_https, ..TlsFile::default() });
        let config = tls.client_config().map_err(|error| format!("tlsConfig.{error}"))?;
        let mut connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http();
        if !tls.server_name.is_empty() {
            let name = ServerName::try_from(tls.server_name).map_err(|error| format!("tlsConfig.serverName: {error}"))?;
            connector = connector.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        Ok(Self {
            prefix: file.url_prefix.trim_end_matches('/').to_owned(),
            timeout: if file.http_timeout.is_zero() { DEFAULT_TIMEOUT } else { file.http_timeout },
            client: Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector.enable_http1().wrap_connector(tcp)),
        })
    }

    pub(super) fn url(&self, verb: &str) -> String {
        format!("{}/{verb}", self.prefix)
    }

    pub(super) async fn post(&self, verb: &str, body: &Value) -> Result<Value, String> {
        let exchange = async {
            let request = Request::post(self.url(verb)).header(CONTENT_TYPE, "application/json").body(body.to_string());
            let response = self.client.request(request.map_err(|error| error.to_string())?).await.map_err(|error| with_causes(&error))?;
            if response.status() != StatusCode::OK {
                return Err(format!("it answered {}", response.status()));
            }
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await.map_err(|error| with_causes(&*error))?;
            serde_json::from_slice(&body.to_bytes()).map_err(|error| format!("its answer is not JSON: {error}"))
        };
        tokio::time::timeout(self.timeout, exchange).await.unwrap_or_else(|_| Err(format!("it did not answer within {:?}", self.timeout)))
    }
}

/// hyper's own message does not say why a connection failed.
fn with_causes(error: &(dyn Error + 'static)) -> String {
    let causes: Vec<String> = std::iter::successors(Some(error), |error| Error::source(*error)).map(ToString::to_string).collect();
    causes.join(": ")
}
