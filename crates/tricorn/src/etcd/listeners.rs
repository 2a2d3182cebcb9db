//! The flags for the client, HTTP and metrics listeners.

use std::time::Duration;

use anyhow::Result;
use clap::ArgAction;
use clap::builder::BoolishValueParser;
use tricorn_etcd_api::{Address, EtcdApiConfig};

use super::urls::{FlagUrl, is_secure, parse_url, resolve};
use crate::process::open_files;
use crate::store::flags::{parse_duration, parse_positive_duration};

const CLIENT_URLS_FLAG: &str = "--listen-client-urls";
const HTTP_URLS_FLAG: &str = "--listen-client-http-urls";
const METRICS_URLS_FLAG: &str = "--listen-metrics-urls";
/// etcd's minimum. It matters because a bare number in the configuration file means nanoseconds.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub struct ClientArgs {
    /// URLs to listen on for clients: http://HOST:PORT or unix://PATH; for TLS, https or unixs
    #[arg(long, env = "ETCD_LISTEN_CLIENT_URLS", value_delimiter = ',', value_parser = parse_url, default_value = "http://localhost:2379")]
    listen_client_urls: Vec<String>,
    /// URLs to listen on for HTTP (the JSON gateway, metrics and health). --listen-client-urls then serves only gRPC
    #[arg(long, env = "ETCD_LISTEN_CLIENT_HTTP_URLS", value_delimiter = ',', value_parser = parse_url)]
    listen_client_http_urls: Vec<String>,
    /// Additional URLs for metrics and health. https uses the TLS settings for clients
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", value_delimiter = ',', value_parser = parse_url)]
    listen_metrics_urls: Vec<String>,
    /// Serve the API as JSON over HTTP as well
    #[arg(
        long, env = "ETCD_ENABLE_GRPC_GATEWAY", default_value_t = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", value_parser = BoolishValueParser::new()
    )]
    enable_grpc_gateway: bool,
    /// Host names that HTTP requests without TLS may use, to prevent DNS rebinding attacks [default: all]
    #[arg(long, env = "ETCD_HOST_WHITELIST", value_delimiter = ',')]
    host_whitelist: Vec<String>,
    /// Origins allowed by CORS, such as https://HOST:PORT; * for all [default: none, unlike etcd]
    #[arg(long, env = "ETCD_CORS", value_delimiter = ',')]
    cors: Vec<String>,
    /// Maximum number of concurrent requests and streams on one connection [default: 10000]
    #[arg(long, env = "ETCD_MAX_CONCURRENT_STREAMS")]
    max_concurrent_streams: Option<u32>,
    /// Idle time before the server pings a client, such as 2h; 0 disables pings [default: 30s]
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_INTERVAL", value_parser = parse_duration)]
    grpc_keepalive_interval: Option<Duration>,
    /// How long to wait for the response to a ping before closing the connection [default: 20s]
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_TIMEOUT", value_parser = parse_duration)]
    grpc_keepalive_timeout: Option<Duration>,
    /// Interval of progress notifications for watches that request them, such as 5s [default: 10m]
    #[arg(long, env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", value_parser = parse_positive_duration)]
    watch_progress_notify_interval: Option<Duration>,
}

impl ClientArgs {
    /// The URLs that the client TLS flags apply to. Plain metrics URLs are left out, because they are common and need no warning.
    pub fn urls(&self) -> Vec<FlagUrl<'_>> {
        let clients = self.listen_client_urls.iter().map(|url| (CLIENT_URLS_FLAG, url.as_str()));
        let http = self.listen_client_http_urls.iter().map(|url| (HTTP_URLS_FLAG, url.as_str()));
        let metrics = self.listen_metrics_urls.iter().map(|url| (METRICS_URLS_FLAG, url.as_str())).filter(|(_, url)| is_secure(url));
        clients.chain(http).chain(metrics).collect()
    }

    /// The listener settings, without TLS and authentication.
    pub async fn config(&self) -> Result<EtcdApiConfig> {
        let defaults = EtcdApiConfig::default();
        let mut seen = Vec::new();
        let timeout = self.grpc_keepalive_timeout.unwrap_or(defaults.ping_timeout);
        let interval = self.grpc_keepalive_interval.or(defaults.ping_interval);
        Ok(EtcdApiConfig {
            listen: listen(&self.listen_client_urls, CLIENT_URLS_FLAG, &mut seen).await?,
            http_listen: listen(&self.listen_client_http_urls, HTTP_URLS_FLAG, &mut seen).await?,
            metrics_listen: listen(&self.listen_metrics_urls, METRICS_URLS_FLAG, &mut seen).await?,
            without_tls: seen.into_iter().filter(|(_, has_tls)| !has_tls).map(|(address, _)| address).collect(),
            gateway: self.enable_grpc_gateway,
            hosts: self.host_whitelist.iter().filter(|host| !host.is_empty()).cloned().collect(),
            origins: self.cors.clone(),
            max_concurrent_streams: self.max_concurrent_streams.unwrap_or(defaults.max_concurrent_streams),
            // As in etcd, zero for either flag disables pings.
            ping_interval: interval.filter(|interval| !interval.is_zero() && !timeout.is_zero()),
            ping_timeout: timeout,
            progress_interval: self.watch_progress_notify_interval.unwrap_or(defaults.progress_interval).max(MIN_PROGRESS_INTERVAL),
            max_connections: open_files::connection_limit(defaults.max_connections, 15),
            max_metrics_connections: open_files::connection_limit(defaults.max_metrics_connections, 1),
            ..defaults
        })
    }
}

/// Resolves `urls`, and records each address in `seen` with whether it uses TLS.
async fn listen(urls: &[String], flag: &str, seen: &mut Vec<(Address, bool)>) -> Result<Vec<Address>> {
    let mut addresses = Vec::new();
    // kubeadm names 127.0.0.1 twice where that is the address of the host.
    for (_, url) in urls.iter().enumerate().filter(|(at, url)| !urls[..*at].contains(url)) {
        let address = match url.split_once("://") {
            Some(("unix" | "unixs", path)) if !path.is_empty() => Address::Unix(path.into()),
            Some(("http" | "https", _)) => Address::Tcp(resolve(url, flag).await?),
            _ => anyhow::bail!("{flag} {url}: expected http://HOST:PORT, https://HOST:PORT, unix://PATH or unixs://PATH"),
        };
        // With port 0 both would bind successfully, and neither would use TLS.
        if seen.contains(&(address.clone(), !is_secure(url))) {
            anyhow::bail!("{flag} {url}: {address} is listed both with TLS and without: give each its own port");
        }
        seen.push((address.clone(), is_secure(url)));
        addresses.push(address);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        clients: ClientArgs,
    }

    fn parsed(flags: &str) -> ClientArgs {
        TestCli::try_parse_from(std::iter::once("etcd").chain(flags.split_whitespace())).unwrap().clients
    }

    #[tokio::test]
    async fn each_url_has_its_own_scheme() {
        let args = parsed(
            "--listen-client-urls https://10.0.0.1:1,http://127.0.0.1:1 --listen-client-http-urls https://127.0.0.1:2 \
             --listen-metrics-urls http://127.0.0.1:3,https://[::1]:3",
        );
        let urls: Vec<_> = args.urls().into_iter().map(|(_, url)| url).collect();
        assert_eq!(urls, ["https://10.0.0.1:1", "http://127.0.0.1:1", "https://127.0.0.1:2", "https://[::1]:3"]);
        let config = args.config().await.unwrap();
        assert_eq!((config.listen.len(), config.http_listen.len(), config.metrics_listen.len()), (2, 1, 2));
        assert_eq!(config.without_tls, ["127.0.0.1:1", "127.0.0.1:3"].map(|address| Address::Tcp(address.parse().unwrap())));
    }

    #[tokio::test]
    async fn keepalive_follows_the_flags() {
        let (second, defaults) = (Duration::from_secs(1), EtcdApiConfig::default());
        for (flags, expected) in [
            ("", defaults.ping_interval),
            ("--grpc-keepalive-interval 2h0m0s", Some(second * 7200)),
            // A number in etcd's configuration file.
            ("--grpc-keepalive-interval 1000000000ns --grpc-keepalive-timeout 1s", Some(second)),
            ("--grpc-keepalive-interval 0s", None),
            ("--grpc-keepalive-timeout 0", None),
        ] {
            assert_eq!(parsed(flags).config().await.unwrap().ping_interval, expected, "{flags}");
        }
        assert_eq!(parsed("--watch-progress-notify-interval 5ns").config().await.unwrap().progress_interval, MIN_PROGRESS_INTERVAL);
    }

    #[tokio::test]
    async fn duplicate_urls_are_merged_and_unknown_schemes_are_refused() {
        assert_eq!(parsed("--listen-client-urls http://127.0.0.1:1,http://127.0.0.1:1").config().await.unwrap().listen.len(), 1);
        let sockets = parsed("--listen-client-urls unixs://127.0.0.1:1,unix:///a/b").config().await.unwrap();
        assert_eq!(sockets.listen, ["127.0.0.1:1", "/a/b"].map(|path| Address::Unix(path.into())));
        assert_eq!(sockets.without_tls, sockets.listen[1..]);
        let both = parsed("--listen-client-urls https://127.0.0.1:0 --listen-metrics-urls http://127.0.0.1:0").config().await;
        assert!(both.is_err_and(|error| error.to_string().contains("both with TLS and without")));
        for scheme in ["unixx", "htps", "HTTPS"] {
            let refused = parsed(&format!("--listen-client-urls {scheme}://127.0.0.1:1")).config().await;
            assert!(refused.is_err_and(|error| error.to_string().contains("unix://PATH")), "{scheme}");
        }
    }
}
