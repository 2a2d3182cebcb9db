//! The etcd endpoints that a workload connects to, and their TLS flags.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// etcd v3 servers, and how to connect to them.
#[derive(Clone, Debug, clap::Args)]
pub struct Target {
    /// Client URLs of the members, for example http://127.0.0.1:2379; the load is spread over them
    #[arg(long, value_delimiter = ',', env = "TRICORN_ENDPOINTS", default_value = "http://127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// Used for https endpoints.
    #[command(flatten)]
    pub tls: ClientTls,
    /// Process IDs of the servers, to report their CPU time and memory
    #[arg(long, value_delimiter = ',')]
    pub pids: Vec<u32>,
}

impl Target {
    /// Servers without TLS.
    pub fn plain(endpoints: Vec<String>, pids: Vec<u32>) -> Self {
        Self { endpoints, tls: ClientTls::default(), pids }
    }

    /// Opens `count` connections, spread over the endpoints.
    pub(crate) async fn connect(&self, count: usize) -> Result<Vec<Channel>> {
        if self.endpoints.is_empty() {
            bail!("no endpoints given");
        }
        let mut channels = Vec::with_capacity(count);
        for url in self.endpoints.iter().cycle().take(count.max(1)) {
            let endpoint = self.tls.endpoint(url).with_context(|| format!("endpoint {url}"))?;
            channels.push(endpoint.connect().await.with_context(|| format!("connect to {url}"))?);
        }
        Ok(channels)
    }
}

/// The TLS options of an etcd client, as etcdctl's flags.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClientTls {
    /// CA certificates to verify the endpoints with (PEM)
    #[arg(long, global = true)]
    cacert: Option<PathBuf>,
    /// Client certificate (PEM)
    #[arg(long, global = true, requires = "key")]
    cert: Option<PathBuf>,
    /// Key of the client certificate (PEM)
    #[arg(long, global = true, requires = "cert")]
    key: Option<PathBuf>,
}

impl ClientTls {
    /// Whether any TLS file is given.
    pub fn is_configured(&self) -> bool {
        self.cacert.is_some() || self.cert.is_some()
    }

    /// Builds the endpoint for `url`. As with etcdctl, a URL without a scheme uses TLS if any file is given. Fails if a file cannot be
    /// read.
    pub fn endpoint(&self, url: &str) -> Result<Endpoint> {
        let scheme = if self.is_configured() { "https" } else { "http" };
        let url = if url.contains("://") { url.to_owned() } else { format!("{scheme}://{url}") };
        let endpoint = Endpoint::from_shared(url)?.connect_timeout(Duration::from_secs(5)).tcp_nodelay(true);
        match endpoint.uri().scheme_str() {
            Some("http") => return Ok(endpoint),
            Some("https") => {}
            _ => bail!("expected http://HOST:PORT or https://HOST:PORT"),
        }
        let cacert = self.cacert.as_deref().context("https needs --cacert: the system's trusted CAs are not used")?;
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(cacert)?));
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            tls = tls.identity(Identity::from_pem(read(cert)?, read(key)?));
        }
        // Certificates name IPv6 addresses without brackets.
        let host = endpoint.uri().host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        Ok(endpoint.tls_config(tls.domain_name(host))?)
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("read {}", path.display()))
}
